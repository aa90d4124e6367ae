//! Copying counters between nodes.
//!
//! `sender` streams *series* (one node's part of a counter) to a member that keeps replicas, and `receiver` merges them
//! there. `reports` sends counts that a node made during failover or fallback back to the key's owner, and
//! `unreported_slots` marks where such counts are.

pub(crate) mod receiver;
pub(crate) mod reports;
pub(crate) mod sender;
pub(crate) mod unreported_slots;

use tollgate_limit::{Nanos, Series};

/// A series that has been read from a store, and waits to be sent.
#[derive(Debug)]
struct WaitingSeries {
    since: Nanos,
    series: Series,
}

impl WaitingSeries {
    /// A series carries the sender's clock, from which the receiver works out the age of the counts. The clock was
    /// stamped when the series was read from the store, so this adds the time that the series has waited since.
    fn into_series(mut self, now: Nanos) -> Series {
        let waited = now.saturating_sub(self.since);
        self.series.clock = self.series.clock.wrapping_add(waited.as_nanos());
        self.series
    }
}
