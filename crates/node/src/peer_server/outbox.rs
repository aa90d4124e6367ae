//! The responses to one stream's deferred checks. The checks' tasks add them, and the stream's task
//! writes them.
//!
//! A check holds a permit until its response is taken for writing. Without a permit, it is rejected as
//! too late and not charged.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tollgate_wire::CodecError;

/// The most deferred checks of one stream.
pub(super) const MAX_DEFERRED: usize = 4_096;

/// Encoded responses that wait for the stream's task.
#[derive(Debug)]
pub(super) struct Outbox {
    unwritten: Mutex<Unwritten>,
    ready: Notify,
    capacity: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct Unwritten {
    bytes: Vec<u8>,
    /// The permits of those responses, merged into one.
    permits: Option<Permit>,
}

/// Capacity for one response.
#[derive(Debug)]
pub(super) struct Permit(OwnedSemaphorePermit);

impl Outbox {
    pub(super) fn new() -> Self {
        Self {
            unwritten: Mutex::default(),
            ready: Notify::new(),
            capacity: Arc::new(Semaphore::new(MAX_DEFERRED)),
        }
    }

    /// Returns `None` if no permit is left.
    pub(super) fn reserve(&self) -> Option<Permit> {
        Arc::clone(&self.capacity)
            .try_acquire_owned()
            .ok()
            .map(Permit)
    }

    /// Adds a response and wakes the stream's task.
    pub(super) fn put(
        &self,
        permit: Permit,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        let mut unwritten = self.unwritten.lock();
        let Unwritten { bytes, permits } = &mut *unwritten;
        write(bytes)?;
        match permits {
            Some(permits) => permits.0.merge(permit.0),
            None => *permits = Some(permit),
        }
        drop(unwritten);
        self.ready.notify_one();
        Ok(())
    }

    /// Waits for responses and moves them into `out`. Cancel safe.
    pub(super) async fn take(&self, out: &mut Vec<u8>) {
        loop {
            self.ready.notified().await;
            let mut unwritten = self.unwritten.lock();
            if unwritten.bytes.is_empty() {
                continue;
            }
            out.clear();
            std::mem::swap(&mut unwritten.bytes, out);
            unwritten.permits = None;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_DEFERRED, Outbox};

    #[tokio::test]
    async fn permits_are_bounded_and_released_when_responses_are_written() {
        let outbox = Outbox::new();
        let permits: Vec<_> = (0..MAX_DEFERRED).filter_map(|_| outbox.reserve()).collect();
        assert_eq!(permits.len(), MAX_DEFERRED);
        assert!(outbox.reserve().is_none());
        for permit in permits {
            let put = outbox.put(permit, |bytes| {
                bytes.push(7);
                Ok(())
            });
            assert_eq!(put, Ok(()));
        }
        assert!(outbox.reserve().is_none(), "nothing is written yet");
        let mut out = Vec::new();
        outbox.take(&mut out).await;
        assert_eq!(out, vec![7; MAX_DEFERRED]);
        assert!(outbox.reserve().is_some());
    }
}
