//! Series: one node's contribution to a counter, and the unit of replication, handoff and persistence.
//!
//! Several nodes may charge one counter, for example during a partition. If they exchanged plain counts, a repeated
//! message would count twice. So each node, a *writer*, keeps its counts in its own series, and increments the series'
//! version with each change. Every store keeps the highest version of each series, so reordered and repeated deliveries
//! give the same state. If A's series holds 4 and B's holds 5, checks are decided on their *total*, 9.
//!
//! To bound the number of series, a store may *compact* two old ones: it replaces them with their sum.
//!
//! Nodes share no clock, so times in a series are on its writer's monotonic clock. The receiver converts them.

mod view;

use smallvec::SmallVec;

pub(crate) use self::view::{
    BucketWriters, OwnedBucketWriters, SeriesRef, SeriesUpdate, add_clock_offset, clock_offset,
    last_update,
};
use crate::{key::KeyHash, rule::Algorithm, units::Nanos};

/// The id that tells a counter's series apart. One node at a time writes under it.
///
/// A node begins the series of many keys under one id, say 7. When it hands those keys off to another node, that node
/// may *continue* the series: it writes the next versions, still under 7. The first node takes a new id, as it also
/// does after losing its counts. Its new series then cannot overwrite the old ones, which other nodes still hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriterId(u64);

impl WriterId {
    /// The id with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The id as a number.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// Identifies one of a key's counters. Algorithms of the same kind, window and slice count name the same counter, so
/// changing a limit from 100 to 200 per minute keeps its counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CounterKind {
    /// The charges of checks.
    Charges(Algorithm),
    /// The failures that callers report, such as wrong passwords. Too many start a ban.
    Failures(Algorithm),
    /// The ban of the key.
    Ban,
}

/// The writer id reserved for a *baseline*. A node that cannot reach a key's owner starts its own counter from the
/// usage that the owner last reported. It stores that usage as a series of this writer, and never sends it.
pub(crate) const BASELINE_WRITER: u64 = u64::MAX;

/// The highest version. It marks a series that can never change, such as the result of a compaction.
pub(crate) const FINAL_VERSION: u64 = (1 << 48) - 1;

/// The counts of a series as `u64` words, in its algorithm's layout. Up to twelve need no allocation.
pub type SeriesWords = SmallVec<[u64; 12]>;

/// The content of a series.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// All of the writer's counts. A negative count, in two's complement, is a refund of another writer's charge.
    Counts {
        /// The capacity of the rule that last charged the counter, so that a store without that rule can tell how full
        /// the counter is. If several rules share a bucket, it is the largest of their capacities.
        seen: u64,
        /// The time of the last charge.
        latest: Nanos,
        /// The counts, in the layout of the counter's algorithm.
        words: SeriesWords,
    },
    /// A tombstone: the series is deleted up to this version, by a reset or by a compaction.
    Void,
}

/// One version of a writer's contribution to a counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Series {
    /// The key.
    pub key: KeyHash,
    /// The counter of that key.
    pub counter: CounterKind,
    /// The id that tells this series from the counter's others.
    pub writer: WriterId,
    /// Incremented with each write; below 2^48.
    pub version: u64,
    /// The reading of the writer's clock when the series was sent, in nanoseconds.
    pub clock: u64,
    /// The counts, or a tombstone.
    pub body: Body,
}

/// The result of merging a series into a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MergeOutcome {
    /// The series was new, or newer than the stored one.
    Taken,
    /// The store already had this version or a later one.
    Known,
    /// The store is the series' writer and ignored it.
    Own,
    /// The counter has too many series, or the words are malformed.
    Refused,
}
