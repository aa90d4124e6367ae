//! Schedules the requests of a fixed-rate load.

use std::time::{Duration, Instant};

use super::clock;

/// The pace of one connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    due: Instant,
    interval: Duration,
}

impl Pace {
    /// Creates the schedule of connection `number`, counted from 0. The connections take turns, and together
    /// send `per_second` requests a second.
    pub(super) fn new(per_second: u32, (number, connections): (u32, u32)) -> Self {
        let turn = Duration::from_secs(1) / per_second.max(1);
        Self {
            due: clock::now() + turn * number,
            interval: turn * connections,
        }
    }

    /// Waits until the next request is due, and returns the start of its latency. If the connection was still
    /// busy, that is the scheduled time, which avoids coordinated omission.
    pub(super) async fn next(&mut self) -> Instant {
        let due = self.due;
        self.due += self.interval;
        if due <= clock::now() {
            return due;
        }
        tokio::time::sleep_until(due.into()).await;
        clock::now()
    }
}
