//! The responses to one stream's *deferred* checks, which wait for a handoff or a relay. The checks' tasks add them,
//! and the stream's task writes them. A check reserves a [`Ticket`], capacity for one response, and holds it until the
//! response is taken for writing. If no ticket is left, the check gets the reply `TooLate`, which tells the peer that
//! nothing was charged and that it should fail over.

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
    /// The tickets of those responses, merged into one.
    tickets: Option<Ticket>,
}

#[derive(Debug)]
pub(super) struct Ticket(OwnedSemaphorePermit);

impl Outbox {
    pub(super) fn new() -> Self {
        Self {
            unwritten: Mutex::default(),
            ready: Notify::new(),
            capacity: Arc::new(Semaphore::new(MAX_DEFERRED)),
        }
    }

    pub(super) fn reserve(&self) -> Option<Ticket> {
        Arc::clone(&self.capacity)
            .try_acquire_owned()
            .ok()
            .map(Ticket)
    }

    pub(super) fn put(
        &self,
        ticket: Ticket,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        let mut unwritten = self.unwritten.lock();
        let Unwritten { bytes, tickets } = &mut *unwritten;
        write(bytes)?;
        match tickets {
            Some(tickets) => tickets.0.merge(ticket.0),
            None => *tickets = Some(ticket),
        }
        drop(unwritten);
        self.ready.notify_one();
        Ok(())
    }

    /// Waits for responses and replaces the contents of `out` with them. Cancel safe.
    pub(super) async fn take(&self, out: &mut Vec<u8>) {
        loop {
            self.ready.notified().await;
            let mut unwritten = self.unwritten.lock();
            if unwritten.bytes.is_empty() {
                continue;
            }
            out.clear();
            std::mem::swap(&mut unwritten.bytes, out);
            // Dropping the tickets frees their capacity.
            unwritten.tickets = None;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_DEFERRED, Outbox};

    #[tokio::test]
    async fn tickets_are_bounded_and_released_when_responses_are_written() {
        let outbox = Outbox::new();
        let tickets: Vec<_> = (0..MAX_DEFERRED).filter_map(|_| outbox.reserve()).collect();
        assert_eq!(tickets.len(), MAX_DEFERRED);
        assert!(outbox.reserve().is_none());
        for ticket in tickets {
            let put = outbox.put(ticket, |bytes| {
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
