//! Series: one node's contribution to a counter, and the unit of replication, handoff and persistence.
//!
//! Several nodes may charge one counter, for example during a partition. If they exchanged plain counts, a repeated
//! message would count twice. So each node, a *writer*, keeps its counts in its own series, and increments the series'
//! version with each change. Every store keeps the highest version of each series, so reordered and repeated deliveries
//! give the same state. If A's series holds 4 and B's holds 5, checks are decided on their *total*, 9.
//!
//! To bound the number of series, a store may *fold* some: it replaces them with their sum. [`span`] explains why no
//! unit then counts twice.
//!
//! Nodes share no clock, so times in a series are on its writer's monotonic clock. The sender attaches that clock's
//! reading. If a series sent at 100 s arrives when the local clock reads 530 s, its *clock offset* is 430 s, and its
//! charge at 97 s is dated 527 s. This ignores the time in transit, so counts expire late by the delivery delay, and
//! never early.

pub mod hints;
pub mod span;

use smallvec::SmallVec;

use self::span::supersedes;
use crate::{key::KeyHash, rule::Algorithm, units::Nanos};

/// The id that tells a counter's series apart. One node at a time writes under it.
///
/// A node begins the series of many keys under one id, say 7. When it hands those keys off to another node, that node
/// may continue the series: it writes the next versions, still under 7. The first node takes a new id, as it also does
/// after losing its counts. Its new series then cannot overwrite the old ones, which other nodes still hold.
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
pub const BASELINE_WRITER: u64 = u64::MAX;

/// The highest version. It marks a series that can never change.
pub const FINAL_VERSION: u64 = (1 << 48) - 1;

/// The counts of a series as `u64` words, in its algorithm's layout. Those of the default window need no allocation.
pub type SeriesWords = SmallVec<u64, 14>;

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
    /// A tombstone: the series is deleted up to this version, as by a reset.
    Tombstone,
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
    /// The store already had this version, a later one, or a sum that supersedes the series.
    Known,
    /// The store is the series' writer and ignored it.
    Own,
    /// The counter has too many series, or the words are malformed.
    Refused,
}

// Borrowed series, as the store passes them to an algorithm's merge.

/// A borrowed series, with times on its writer's clock.
#[derive(Clone, Copy, Debug)]
pub struct SeriesRef<'a> {
    /// The number of its [`WriterId`].
    pub writer: u64,
    /// The time of the last charge.
    pub updated_at: Nanos,
    /// The local clock minus the writer's, in two's complement.
    pub clock_offset: u64,
    /// The counts, encoded by the counter's algorithm.
    pub words: &'a [u64],
}

impl<'a> SeriesRef<'a> {
    /// Wraps the words of a *total*, the sum of a counter's series, as a series on the local clock.
    pub const fn from_total(updated_at: Nanos, words: &'a [u64]) -> Self {
        Self {
            // A total has no writer, and this id is never read.
            writer: BASELINE_WRITER,
            updated_at,
            clock_offset: 0,
            words,
        }
    }

    /// The series as seen from a local clock that is ahead by `nanos`.
    pub const fn ahead_by(self, nanos: u64) -> Self {
        Self {
            clock_offset: self.clock_offset.wrapping_add(nanos),
            ..self
        }
    }

    pub const fn is_on_local_clock(&self) -> bool {
        self.clock_offset == 0
    }

    /// The writer's clock minus the local one, in nanoseconds.
    pub const fn writer_clock_lead(&self) -> i64 {
        self.clock_offset.wrapping_neg().cast_signed()
    }

    /// Converts a time on the writer's clock to the local clock.
    pub const fn to_local_clock(self, time: Nanos) -> Nanos {
        Nanos::new(add_clock_offset(time.as_nanos(), self.clock_offset))
    }

    /// Like [`Self::to_local_clock`], but no later than `not_after`.
    pub fn local_time(&self, time: Nanos, not_after: Nanos) -> Nanos {
        self.to_local_clock(time).min(not_after)
    }

    /// The time of the last charge on the local clock, no later than `not_after`.
    pub fn local_updated_at(&self, not_after: Nanos) -> Nanos {
        self.local_time(self.updated_at, not_after)
    }
}

/// The time of the last charge in any of `series` on the local clock, no later than `not_after`.
pub fn last_update<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    not_after: Nanos,
) -> Option<Nanos> {
    series.map(|it| it.local_updated_at(not_after)).max()
}

/// The series that a counter has from other nodes, as one of them changes from `old` to `new`.
#[derive(Clone, Copy, Debug)]
pub struct SeriesUpdate<'a> {
    /// The id of the series that changes.
    pub writer: u64,
    /// The other series. If `writer` is a sum, the update removes those that it supersedes.
    pub others: &'a [SeriesRef<'a>],
    /// `None` if the series is being added.
    pub old: Option<SeriesRef<'a>>,
    /// `None` if the series is being deleted.
    pub new: Option<SeriesRef<'a>>,
}

impl<'a> SeriesUpdate<'a> {
    pub fn before(self) -> impl Iterator<Item = SeriesRef<'a>> {
        self.others.iter().copied().chain(self.old)
    }

    pub fn after(self) -> impl Iterator<Item = SeriesRef<'a>> + Clone {
        self.unchanged().chain(self.new)
    }

    pub fn unchanged(self) -> impl Iterator<Item = SeriesRef<'a>> + Clone {
        let others = self.others.iter().copied();
        others.filter(move |other| !supersedes(self.writer, other.writer))
    }
}

/// The writer ids that the merge of a token or leaky bucket must recognise. A bucket's `words` also list the charges
/// that its writer has heard of from other writers. Those can include this node's own charges, or deleted ones.
#[derive(Clone, Copy, Debug)]
pub struct BucketWriters<'a> {
    /// The id under which this node writes.
    pub local: u64,
    /// The writers whose series have been replaced by a tombstone. Their charges no longer count.
    pub deleted: &'a [u64],
    /// The same list before the update that is being merged. The difference is what that update deletes.
    pub deleted_before: &'a [u64],
}

impl<'a> BucketWriters<'a> {
    /// For an operation that does not change which writers are deleted.
    pub const fn new(local: u64, deleted: &'a [u64]) -> Self {
        Self {
            local,
            deleted,
            deleted_before: deleted,
        }
    }
}

/// Owns the lists of the [`BucketWriters`] for one update.
#[derive(Debug)]
pub struct OwnedBucketWriters {
    local: u64,
    deleted: SmallVec<u64, 2>,
    deleted_before: SmallVec<u64, 2>,
}

impl OwnedBucketWriters {
    /// `deleted_before` are the writers that have a tombstone so far.
    pub fn new(local: u64, mut deleted_before: SmallVec<u64, 2>, update: SeriesUpdate<'_>) -> Self {
        // A reset may have left a tombstone under this node's id. The node's current charges came after that reset.
        deleted_before.retain(|it| *it != local);
        let mut deleted = deleted_before.clone();
        deleted.retain(|it| *it != update.writer);
        if update.new.is_none() {
            deleted.push(update.writer);
        }
        Self {
            local,
            deleted,
            deleted_before,
        }
    }

    pub fn borrowed(&self) -> BucketWriters<'_> {
        BucketWriters {
            local: self.local,
            deleted: &self.deleted,
            deleted_before: &self.deleted_before,
        }
    }
}

/// The [`SeriesRef::clock_offset`] of a series that was sent at `sent_at` on its writer's clock and arrives at `now`.
pub const fn clock_offset(now: Nanos, sent_at: u64, updated_at: Nanos) -> u64 {
    // A faulty writer may date its last charge after `sent_at`. Use the later time, so no charge is in the future.
    let is_faulty = updated_at.as_nanos().wrapping_sub(sent_at).cast_signed() > 0;
    let writer_now = if is_faulty {
        updated_at.as_nanos()
    } else {
        sent_at
    };
    now.as_nanos().wrapping_sub(writer_now)
}

/// Adds a two's complement `offset` to an instant, saturating at both ends.
pub const fn add_clock_offset(instant: u64, offset: u64) -> u64 {
    instant.saturating_add_signed(offset.cast_signed())
}
