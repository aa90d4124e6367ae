//! The events that wait in memory for one destination. They stay until a write succeeds; a full outbox drops new ones.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use parking_lot::{Condvar, Mutex};
use thiserror::Error;
use tollgate_config::EventType;

use crate::{
    Events,
    batch::Batch,
    status::{DropReason, Status},
};

const MAX_LINE_BYTES: usize = 8 << 20;
/// The part of the meter's budget that a blocked destination can hold, unless one batch is larger.
const MAX_BATCH_BYTES: usize = 48 << 20;
/// Events are written in chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;
/// How long an event waits for others to share its write.
const LINGER: Duration = Duration::from_millis(20);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Outbox {
    types: Vec<EventType>,
    /// Completes "cannot" in a warning.
    activity: &'static str,
    error_reason: DropReason,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    lines: VecDeque<Box<str>>,
    line_bytes: usize,
    batches: VecDeque<Arc<Batch>>,
    /// How many events of the first batch are written.
    written: usize,
    /// Why the last attempt failed.
    failure: Option<DropReason>,
    is_closed: bool,
}

/// The event file, standard output or the webhook's spool. Its calls may block.
pub trait Destination: Send {
    /// Appends all of the lines or none.
    fn append(&mut self, events: &Events, lines: &str) -> Result<(), WriteError>;

    /// Makes the appended lines durable.
    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Runs between writes, at least once a second.
    fn maintain(&mut self, _events: &Events) {}
}

/// The events stay in the outbox.
#[derive(Debug, Error)]
pub enum WriteError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it is full; fix the receiver, or raise events.max_disk_mb")]
    SpoolFull,
}

impl Outbox {
    pub fn for_file(types: Vec<EventType>) -> Self {
        Self {
            types,
            activity: "write events.file",
            error_reason: DropReason::FileError,
            queue: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    pub(crate) fn for_spool(types: Vec<EventType>) -> Self {
        Self {
            activity: "write the webhook's spool",
            error_reason: DropReason::SpoolError,
            ..Self::for_file(types)
        }
    }

    #[inline]
    pub(crate) fn takes(&self, kind: EventType) -> bool {
        self.types.contains(&kind)
    }

    /// Returns whether there was room.
    pub(crate) fn push_line(&self, line: &str, status: &Status) -> bool {
        let mut queue = self.queue.lock();
        if queue.line_bytes + line.len() > MAX_LINE_BYTES {
            status.count_dropped(queue.failure.unwrap_or(DropReason::Memory), 1);
            return false;
        }
        queue.line_bytes += line.len();
        queue.lines.push_back(line.into());
        status.pending.fetch_add(1, Ordering::Relaxed);
        if queue.lines.len() == 1 {
            self.changed.notify_one();
        }
        true
    }

    pub(crate) fn push_batch(&self, batch: &Arc<Batch>, status: &Status) {
        let mut queue = self.queue.lock();
        let waiting: usize = queue.batches.iter().map(|batch| batch.bytes()).sum();
        if waiting > 0 && waiting + batch.bytes() > MAX_BATCH_BYTES {
            return status.count_dropped(
                queue.failure.unwrap_or(DropReason::Memory),
                batch.len() as u64,
            );
        }
        queue.batches.push_back(Arc::clone(batch));
        status
            .pending
            .fetch_add(batch.len() as u64, Ordering::Relaxed);
        self.changed.notify_one();
    }

    /// Makes [`run`](Self::run) return after one more attempt.
    pub(crate) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.changed.notify_one();
    }

    pub(crate) fn run(&self, events: &Events, destination: &mut dyn Destination) {
        loop {
            let mut queue = self.queue.lock();
            let must_wait = |queue: &mut Queue| {
                !queue.is_closed
                    && (queue.failure.is_some()
                        || (queue.lines.is_empty() && queue.batches.is_empty()))
            };
            if !self
                .changed
                .wait_while_for(&mut queue, must_wait, RETRY_PAUSE)
                .timed_out()
            {
                self.changed
                    .wait_while_for(&mut queue, |queue| !queue.is_closed, LINGER);
            }
            let is_last = queue.is_closed;
            drop(queue);
            self.drain(events, destination);
            if is_last {
                // The journal keeps the batches.
                let queue = self.queue.lock();
                return events.status.count_dropped(
                    queue.failure.unwrap_or(DropReason::Memory),
                    queue.lines.len() as u64,
                );
            }
            destination.maintain(events);
        }
    }

    /// Writes until the outbox is empty or a write fails.
    pub fn drain(&self, events: &Events, destination: &mut dyn Destination) {
        let error = self.write_all(events, destination).err();
        self.queue.lock().failure = error.as_ref().map(|error| match error {
            WriteError::Io(_) => self.error_reason,
            WriteError::SpoolFull => DropReason::SpoolCap,
        });
        events.status.record_attempt(self.activity, error);
    }

    fn write_all(
        &self,
        events: &Events,
        destination: &mut dyn Destination,
    ) -> Result<(), WriteError> {
        let mut needs_sync = false;
        loop {
            // The two kinds take turns, so that a notice does not wait for a whole batch.
            let has_lines = self.write_lines(events, destination)?;
            needs_sync |= has_lines;
            if !self.write_records(events, destination)? && !has_lines {
                return Ok(if needs_sync {
                    destination.sync()
                } else {
                    Ok(())
                }?);
            }
        }
    }

    /// Writes one chunk. Returns whether there was any.
    fn write_lines(
        &self,
        events: &Events,
        destination: &mut dyn Destination,
    ) -> Result<bool, WriteError> {
        let mut chunk = String::new();
        let mut count = 0;
        let queue = self.queue.lock();
        while let Some(line) = queue.lines.get(count).filter(|_| chunk.len() < CHUNK_BYTES) {
            chunk.push_str(line);
            count += 1;
        }
        drop(queue);
        if count > 0 {
            destination.append(events, &chunk)?;
            let mut queue = self.queue.lock();
            queue.lines.drain(..count);
            queue.line_bytes -= chunk.len();
            events
                .status
                .pending
                .fetch_sub(count as u64, Ordering::Relaxed);
        }
        Ok(count > 0)
    }

    /// Writes one chunk of the first batch, or ends that batch. Returns whether there was any.
    fn write_records(
        &self,
        events: &Events,
        destination: &mut dyn Destination,
    ) -> Result<bool, WriteError> {
        let queue = self.queue.lock();
        let Some(batch) = queue.batches.front().cloned() else {
            return Ok(false);
        };
        let written = queue.written;
        drop(queue);
        if written < batch.len() {
            let mut chunk = String::new();
            let count = batch.render(written, CHUNK_BYTES, &mut chunk);
            destination.append(events, &chunk)?;
            self.queue.lock().written += count;
        } else {
            // The journal forgets a batch that no outbox holds.
            destination.sync()?;
            let mut queue = self.queue.lock();
            queue.batches.pop_front();
            queue.written = 0;
            events
                .status
                .pending
                .fetch_sub(written as u64, Ordering::Relaxed);
        }
        Ok(true)
    }
}
