//! Borrowed *series* (one node's contribution to a counter), as the store passes them to an algorithm's merge.
//!
//! Nodes share no clock, so times in a series are on the monotonic clock of its *writer*, the node that made it. The
//! sender attaches that clock's reading. If a series sent at 100 s arrives when the local clock reads 530 s, its *clock
//! offset* is 430 s, and its charge at 97 s is dated 527 s. This ignores the time in transit, so counts expire late by
//! the delivery delay, and never early.

use smallvec::SmallVec;

use crate::units::Nanos;

/// A borrowed series, with times on its writer's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesRef<'a> {
    /// The number of its [`WriterId`](super::WriterId).
    pub(crate) writer: u64,
    /// The time of the last charge.
    pub(crate) updated_at: Nanos,
    /// The local clock minus the writer's, in two's complement.
    pub(crate) clock_offset: u64,
    /// The counts, encoded by the counter's algorithm.
    pub(crate) words: &'a [u64],
}

impl<'a> SeriesRef<'a> {
    /// Wraps the words of a *total*, the sum of a counter's series, as a series on the local clock.
    pub(crate) const fn from_total(updated_at: Nanos, words: &'a [u64]) -> Self {
        Self {
            // A total has no writer, and this id is never read.
            writer: super::BASELINE_WRITER,
            updated_at,
            clock_offset: 0,
            words,
        }
    }

    /// The series as seen from a local clock that is ahead by `nanos`.
    pub(crate) const fn ahead_by(self, nanos: u64) -> Self {
        Self {
            clock_offset: self.clock_offset.wrapping_add(nanos),
            ..self
        }
    }

    pub(crate) const fn is_on_local_clock(&self) -> bool {
        self.clock_offset == 0
    }

    /// The writer's clock minus the local one, in nanoseconds.
    pub(crate) const fn writer_clock_lead(&self) -> i64 {
        self.clock_offset.wrapping_neg().cast_signed()
    }

    /// Converts a time on the writer's clock to the local clock.
    pub(crate) const fn to_local_clock(self, time: Nanos) -> Nanos {
        Nanos::new(add_clock_offset(time.as_nanos(), self.clock_offset))
    }

    /// Like [`Self::to_local_clock`], but no later than `not_after`.
    pub(crate) fn local_time(&self, time: Nanos, not_after: Nanos) -> Nanos {
        self.to_local_clock(time).min(not_after)
    }

    /// The time of the last charge on the local clock, no later than `not_after`.
    pub(crate) fn local_updated_at(&self, not_after: Nanos) -> Nanos {
        self.local_time(self.updated_at, not_after)
    }
}

/// The time of the last charge in any of `series` on the local clock, no later than `not_after`.
pub(crate) fn last_update<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    not_after: Nanos,
) -> Option<Nanos> {
    series.map(|it| it.local_updated_at(not_after)).max()
}

/// The series that a counter has from other nodes, as one of them changes from `old` to `new`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesUpdate<'a> {
    /// The series that do not change.
    pub(crate) others: &'a [SeriesRef<'a>],
    /// `None` if the series is being added.
    pub(crate) old: Option<SeriesRef<'a>>,
    /// `None` if the series is being deleted.
    pub(crate) new: Option<SeriesRef<'a>>,
}

impl<'a> SeriesUpdate<'a> {
    pub(crate) fn before(self) -> impl Iterator<Item = SeriesRef<'a>> {
        self.others.iter().copied().chain(self.old)
    }

    pub(crate) fn after(self) -> impl Iterator<Item = SeriesRef<'a>> + Clone {
        self.others.iter().copied().chain(self.new)
    }
}

/// The writer ids that the merge of a token or leaky bucket must recognise. A bucket's `words` also list the charges
/// that its writer has heard of from other writers. Those can include this node's own charges, or deleted ones.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketWriters<'a> {
    /// The id under which this node writes.
    pub(crate) local: u64,
    /// The writers whose series have been replaced by a tombstone. Their charges no longer count.
    pub(crate) deleted: &'a [u64],
    /// The same list before the update that is being merged. The difference is what that update deletes.
    pub(crate) deleted_before: &'a [u64],
}

impl<'a> BucketWriters<'a> {
    /// For an operation that does not change which writers are deleted.
    pub(crate) const fn new(local: u64, deleted: &'a [u64]) -> Self {
        Self {
            local,
            deleted,
            deleted_before: deleted,
        }
    }
}

/// Owns the lists of the [`BucketWriters`] for one update.
pub(crate) struct OwnedBucketWriters {
    local: u64,
    deleted: SmallVec<[u64; 2]>,
    deleted_before: SmallVec<[u64; 2]>,
}

impl OwnedBucketWriters {
    /// For an `update` of the series of `writer`. `deleted_before` are the writers that have a tombstone so far.
    pub(crate) fn new(
        local: u64,
        mut deleted_before: SmallVec<[u64; 2]>,
        writer: u64,
        update: SeriesUpdate<'_>,
    ) -> Self {
        // A reset may have left a tombstone under this node's id. The node's current charges came after that reset.
        deleted_before.retain(|it| *it != local);
        let mut deleted = deleted_before.clone();
        deleted.retain(|it| *it != writer);
        if update.new.is_none() {
            deleted.push(writer);
        }
        Self {
            local,
            deleted,
            deleted_before,
        }
    }

    pub(crate) fn borrowed(&self) -> BucketWriters<'_> {
        BucketWriters {
            local: self.local,
            deleted: &self.deleted,
            deleted_before: &self.deleted_before,
        }
    }
}

/// The [`SeriesRef::clock_offset`] of a series that was sent at `sent_at` on its writer's clock and arrives at `now`.
pub(crate) const fn clock_offset(now: Nanos, sent_at: u64, updated_at: Nanos) -> u64 {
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
pub(crate) const fn add_clock_offset(instant: u64, offset: u64) -> u64 {
    instant.saturating_add_signed(offset.cast_signed())
}
