//! Series: one writer's contribution to a counter, and the unit of replication, handoff and persistence.
//!
//! A *writer* is a node that charges the counter, and each has one series. Only that writer changes the series, and it
//! increments the version each time. Every store keeps the highest version, so reordered and repeated deliveries give
//! the same state. `counter::merge` combines the series into the *total*, on which checks are decided.
//!
//! Times in a series are on its writer's monotonic clock. The sender attaches that clock's reading, and the receiver
//! shifts the times by `now - clock`. Counts therefore expire late by the delivery delay, and never early.

use smallvec::SmallVec;

use crate::{key::KeyHash, rule::Algorithm, units::Nanos};

/// A writer's id. A node gets a new one when it restarts, and for each slot (range of keys) whose counts it drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Writer(u64);

impl Writer {
    /// The writer with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The writer's number.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// Identifies one of a key's counters. Only the algorithm's kind, window and slices distinguish counters; its other
/// parameters are those that the writer used last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Counter {
    /// The charges of checks.
    Charges(Algorithm),
    /// The reported failures.
    Failures(Algorithm),
    /// The ban of the key.
    Ban,
}

/// The highest version. It marks a series that can never change, such as the sum of two old ones.
pub(crate) const LAST_VERSION: u64 = (1 << 48) - 1;

/// The counts of a series as `u64` words, in its algorithm's layout. Up to twelve need no allocation.
pub type SeriesWords = SmallVec<[u64; 12]>;

/// The content of a series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// All of the writer's counts. A negative count, in two's complement, is a refund of another writer's charge.
    Counts {
        /// The capacity of the rule that last charged the counter; for a bucket, its `Rule::ceiling`.
        seen: u64,
        /// The time of the last charge.
        latest: Nanos,
        /// The counts, in the layout of the counter's algorithm.
        words: SeriesWords,
    },
    /// A tombstone: the series is deleted up to this version, by a reset or because it was summed into another.
    Void,
}

/// One version of a writer's contribution to a counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Series {
    /// The key.
    pub key: KeyHash,
    /// The counter of that key.
    pub counter: Counter,
    /// The only writer that changes this series.
    pub writer: Writer,
    /// Incremented with each write; below 2^48.
    pub version: u64,
    /// The writer's clock at the time of export. Differences from it wrap, because either clock may be ahead.
    pub clock: u64,
    /// The counts, or a tombstone.
    pub body: Body,
}

/// The result of merging a series into a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Merged {
    /// The series was new, or newer than the stored one.
    Taken,
    /// The store already had this version or a later one.
    Known,
    /// The store is the series' writer and ignored it.
    Own,
    /// The counter has too many series, or the words are malformed.
    Refused,
}

/// A borrowed series, with times on its writer's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesRef<'a> {
    pub(crate) writer: u64,
    /// The time of the last charge.
    pub(crate) latest: Nanos,
    /// The local clock minus the writer's, in two's complement.
    pub(crate) offset: u64,
    pub(crate) words: &'a [u64],
}

impl<'a> SeriesRef<'a> {
    /// Wraps the words of a total as a series on the local clock. Its writer is a placeholder.
    pub(crate) const fn from_total(latest: Nanos, words: &'a [u64]) -> Self {
        Self {
            writer: SEED,
            latest,
            offset: 0,
            words,
        }
    }

    /// Converts a time on the writer's clock to the local clock, clamped to `0..=bound`.
    pub(crate) fn local_time(&self, instant: u64, bound: Nanos) -> u64 {
        shifted(instant, self.offset).min(bound.as_nanos())
    }

    /// The time of the last charge on the local clock, at most `bound`.
    pub(crate) fn local_latest(&self, bound: Nanos) -> Nanos {
        Nanos::new(self.local_time(self.latest.as_nanos(), bound))
    }
}

/// The ids of the local and the deleted writers of a counter. Only buckets use them when they merge.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writers<'a> {
    /// The local writer.
    pub(crate) own: u64,
    /// The writers whose series are tombstones after this merge.
    pub(crate) tombstoned: &'a [u64],
    /// The writers whose series were tombstones before it.
    pub(crate) was_tombstoned: &'a [u64],
}

/// The writer id of a *seed*: initial usage that another store has counted. No store has this id or sends a seed.
pub(crate) const SEED: u64 = u64::MAX;

/// Adds a two's complement `offset` to an instant, saturating at both ends.
pub(crate) fn shifted(instant: u64, offset: u64) -> u64 {
    match offset.cast_signed() {
        back @ ..0 => instant.saturating_sub(back.unsigned_abs()),
        ahead => instant.saturating_add(ahead.unsigned_abs()),
    }
}

/// The [`SeriesRef::offset`] of a series that was sent at `clock` and arrives at `now`: `now - clock`. If a faulty
/// writer dates its `latest` charge after `clock`, it is `now - latest`, so that no charge lies in the future.
pub(crate) fn clock_offset(now: Nanos, clock: u64, latest: Nanos) -> u64 {
    let ahead = latest.as_nanos().wrapping_sub(clock).cast_signed().max(0);
    let clock = clock.wrapping_add(ahead.unsigned_abs());
    now.as_nanos().wrapping_sub(clock)
}
