//! Detects clients that are idle, send a request head too slowly or do not read their responses.
//!
//! Requests only increment counters and never touch a timer. One slow timer per connection samples
//! the counters. Relaxed ordering suffices, because nothing depends on the order of the updates.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::{front_end::Authentication, http::HttpConfig};

/// Samples per period of the shorter timeout, which makes timeouts accurate to a quarter of that period.
const SAMPLES_PER_TIMEOUT: u32 = 4;
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(5);

/// Counts a connection's reads, requests and responses.
#[derive(Debug)]
pub(super) struct Activity {
    /// Completed by the first request, which ends the risk of eviction.
    first_request: Arc<Authentication>,
    /// Reads that returned bytes, other than HTTP/2 frames.
    reads: AtomicU64,
    /// The value of `reads` when the last request ended.
    reads_at_last_request: AtomicU64,
    started: AtomicU64,
    finished: AtomicU64,
    /// HTTP/2 responses passed to hyper, where they may wait for the client to read.
    responses_queued: AtomicU64,
    /// HTTP/2 responses that have been written completely.
    responses_sent: AtomicU64,
    /// Whether the last read found no input, and nothing has been written or left unflushed since.
    awaits_input: AtomicBool,
    /// Whether an HTTP/2 client has sent only part of a frame or of a head.
    has_unfinished_frame: AtomicBool,
}

impl Activity {
    pub(super) const fn new(first_request: Arc<Authentication>) -> Self {
        Self {
            first_request,
            reads: AtomicU64::new(0),
            reads_at_last_request: AtomicU64::new(0),
            started: AtomicU64::new(0),
            finished: AtomicU64::new(0),
            responses_queued: AtomicU64::new(0),
            responses_sent: AtomicU64::new(0),
            awaits_input: AtomicBool::new(false),
            has_unfinished_frame: AtomicBool::new(false),
        }
    }

    /// Counts a read that returned bytes.
    pub(super) fn record_read(&self) {
        // Only the connection's task reads, so the increment need not be atomic.
        let reads = self.reads.load(Ordering::Relaxed);
        self.reads.store(reads + 1, Ordering::Relaxed);
    }

    pub(super) fn set_awaits_input(&self, awaits_input: bool) {
        self.awaits_input.store(awaits_input, Ordering::Relaxed);
    }

    pub(super) fn set_has_unfinished_frame(&self, is_unfinished: bool) {
        self.has_unfinished_frame
            .store(is_unfinished, Ordering::Relaxed);
    }

    /// Whether part of a head has arrived. Valid only while no request is in flight.
    fn is_in_head(&self) -> bool {
        self.has_unfinished_frame.load(Ordering::Relaxed)
            || self.reads.load(Ordering::Relaxed)
                > self.reads_at_last_request.load(Ordering::Relaxed)
    }

    /// The number of requests so far, if a pending HTTP/1 connection has sent all responses and waits for a head.
    ///
    /// hyper flushes after it reads, so an unsent response clears `awaits_input`. It does not wait for the rest of a
    /// body that the handler has dropped, but shuts the connection down.
    pub(super) fn requests_if_awaiting_head(&self) -> Option<u64> {
        let finished = self.finished.load(Ordering::Relaxed);
        let is_between_requests = finished == self.started.load(Ordering::Relaxed);
        (is_between_requests && self.awaits_input.load(Ordering::Relaxed)).then_some(finished)
    }

    /// Counts a request as in flight until the guard is dropped.
    pub(super) fn start_request(&self) -> InFlight<'_> {
        if self.started.fetch_add(1, Ordering::Relaxed) == 0 {
            self.first_request.complete();
        }
        InFlight(self)
    }

    /// Counts a response as unsent until the guard is dropped.
    pub(super) fn queue_response(self: &Arc<Self>) -> UnsentGuard {
        self.responses_queued.fetch_add(1, Ordering::Relaxed);
        UnsentGuard(Arc::clone(self))
    }
}

/// A response that has not been written completely.
pub(super) struct UnsentGuard(Arc<Activity>);

impl Drop for UnsentGuard {
    fn drop(&mut self) {
        self.0.responses_sent.fetch_add(1, Ordering::Relaxed);
    }
}

/// A request in flight.
pub(super) struct InFlight<'a>(&'a Activity);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let reads = self.0.reads.load(Ordering::Relaxed);
        self.0.reads_at_last_request.store(reads, Ordering::Relaxed);
        self.0.finished.fetch_add(1, Ordering::Relaxed);
    }
}

/// Why a connection has timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    /// The client has sent no request, but may be about to.
    Idle,
    /// The client is too slow to send or to read, or has stayed after [`Expiry::Idle`].
    Stalled,
}

/// Enforces the header and idle timeouts by sampling an [`Activity`].
#[derive(Debug)]
pub(super) struct Timeouts {
    activity: Arc<Activity>,
    interval: Duration,
    max_head_samples: u128,
    max_idle_samples: u128,
    was_idle: bool,
}

impl Timeouts {
    pub(super) fn new(config: &HttpConfig, activity: Arc<Activity>) -> Self {
        let shorter = config.header_timeout.min(config.idle_timeout);
        let interval = (shorter / SAMPLES_PER_TIMEOUT).max(MIN_SAMPLE_INTERVAL);
        let samples = |timeout: Duration| timeout.as_nanos().div_ceil(interval.as_nanos());
        Self {
            max_head_samples: samples(config.header_timeout),
            max_idle_samples: samples(config.idle_timeout),
            activity,
            interval,
            was_idle: false,
        }
    }

    /// Completes when one of these has happened:
    ///
    /// - The first request has not arrived within the header timeout.
    /// - Part of a request head has been pending for the header timeout.
    /// - No request has been in flight for the idle timeout.
    /// - Responses have been queued for the idle timeout and none was sent, even if requests keep arriving.
    ///
    /// After [`Expiry::Idle`], one more sample without a request ends the connection.
    ///
    /// Cancelling the future restarts the timeouts.
    pub(super) async fn expired(&mut self) -> Expiry {
        let mut last_finished = self.activity.finished.load(Ordering::Relaxed);
        let mut idle_samples: u128 = 0;
        let mut head_samples: u128 = 0;
        let mut last_sent = self.activity.responses_sent.load(Ordering::Relaxed);
        let mut unread_samples: u128 = 0;
        loop {
            tokio::time::sleep(self.interval).await;
            let sent = self.activity.responses_sent.load(Ordering::Relaxed);
            let has_unsent = sent != self.activity.responses_queued.load(Ordering::Relaxed);
            let is_stuck = has_unsent && sent == last_sent;
            unread_samples = if is_stuck { unread_samples + 1 } else { 0 };
            last_sent = sent;
            if unread_samples > self.max_idle_samples {
                return Expiry::Stalled;
            }
            let finished = self.activity.finished.load(Ordering::Relaxed);
            if finished != self.activity.started.load(Ordering::Relaxed) {
                (idle_samples, head_samples) = (0, 0);
                continue;
            }
            if finished == last_finished {
                idle_samples += 1;
            } else {
                last_finished = finished;
                (idle_samples, head_samples) = (0, 0);
            }
            head_samples = if self.activity.is_in_head() {
                head_samples + 1
            } else {
                0
            };
            if head_samples > self.max_head_samples {
                return Expiry::Stalled;
            }
            let max_idle_samples = match (self.was_idle, finished) {
                (true, _) => 1,
                (false, 0) => self.max_head_samples.min(self.max_idle_samples),
                (false, _) => self.max_idle_samples,
            };
            if idle_samples >= max_idle_samples {
                let is_stalled = mem::replace(&mut self.was_idle, true) || has_unsent;
                return if is_stalled {
                    Expiry::Stalled
                } else {
                    Expiry::Idle
                };
            }
        }
    }
}
