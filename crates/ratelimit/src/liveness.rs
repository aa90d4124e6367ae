//! Decides whether a node is down while patient calls wait for it.
//!
//! Silence is counted in ticks, and a late tick counts only once. Time in which this process did not run is therefore
//! no evidence against the node (P13).

use std::time::Duration;

use tokio::time::Instant;

const TICKS_PER_TIMEOUT: u32 = 5;
/// The resolution of tokio's timer.
const MIN_TICK: Duration = Duration::from_millis(1);
/// What each further waiting call adds to the timeout, and the most that this can raise it to.
const PATIENCE_PER_CALL: Duration = Duration::from_millis(5);
pub(crate) const MAX_PATIENCE: Duration = Duration::from_millis(500);

/// Measures how long a node has not responded.
#[derive(Debug)]
pub(crate) struct Liveness {
    timeout: Duration,
    silence: Duration,
    /// Whether the node has responded since the last tick.
    has_responded: bool,
    next_tick: Instant,
}

/// The state of a node at a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Alive,
    /// The node needs a probe, which tells a slow call from a silent node.
    Suspect,
    /// The node has been silent for this long.
    Down(Duration),
}

impl Liveness {
    pub(crate) fn new(now: Instant, timeout: Duration) -> Self {
        Self {
            timeout,
            silence: Duration::ZERO,
            has_responded: false,
            next_tick: now + tick_length(timeout),
        }
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) const fn silence(&self) -> Duration {
        self.silence
    }

    pub(crate) fn tick_length(&self) -> Duration {
        tick_length(self.timeout)
    }

    pub(crate) const fn next_tick(&self) -> Instant {
        self.next_tick
    }

    pub(crate) const fn handle_response(&mut self) {
        self.has_responded = true;
    }

    /// Returns `None` before the next tick.
    pub(crate) fn handle_tick(&mut self, now: Instant, waiting: usize) -> Option<Health> {
        if now < self.next_tick {
            return None;
        }
        let tick = tick_length(self.timeout);
        self.next_tick = (self.next_tick + tick).max(now + tick / 2);
        if std::mem::take(&mut self.has_responded) {
            self.silence = Duration::ZERO;
            return Some(Health::Alive);
        }
        self.silence += tick;
        Some(if self.silence < patience(self.timeout, waiting) {
            Health::Suspect
        } else {
            Health::Down(self.silence)
        })
    }
}

/// The timeout while this many calls wait. A flood also delays the node and drops packets, and a wrong verdict would
/// admit all of it.
pub(crate) fn patience(timeout: Duration, waiting: usize) -> Duration {
    let further = u32::try_from(waiting.saturating_sub(1)).unwrap_or(u32::MAX);
    (timeout + PATIENCE_PER_CALL * further)
        .min(MAX_PATIENCE)
        .max(timeout)
}

fn tick_length(timeout: Duration) -> Duration {
    (timeout / TICKS_PER_TIMEOUT).max(MIN_TICK)
}
