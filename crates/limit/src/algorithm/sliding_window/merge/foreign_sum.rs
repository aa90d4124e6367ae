//! Adds up other nodes' sliding windows (*foreign series*) in this node's time slices.
//!
//! This node decides checks on a *ring* with one signed count for each recent slice. The ring holds the local charges
//! plus this sum. When a foreign series changes, the node subtracts the old sum from the ring and adds the new one. The
//! old sum is computed anew for that, so it must depend on the series alone: not on their order, nor on the ring.
//!
//! Each node cuts time into slices by its own clock, so a foreign slice can overlap two local slices. Its whole count
//! goes to the newer one, and thus never expires early. Say slices last 10 s, and a foreign slice covers 13..23 s on
//! the local clock. Its count goes to 20..30. But if the series' last charge was at 17 s, the count goes to 10..20.
//!
//! A negative count is a refund of a charge that a different node made. That charge may be in either of the two
//! overlapped slices. The refund lowers the older slice first, because what remains then expires later: if the slices
//! hold 2 and 4, a refund of 5 leaves 0 and 1. The charge is sought in two steps:
//!
//! 1. [`ForeignSum::new`] takes the refund from the foreign charges. Any rest is *unmatched*, and stays in the sum as a
//!    negative count in the older slice. There it cancels local charges when the sum is added to the ring.
//! 2. [`ForeignSum::move_local_charges_to_refunds`] then looks for local charges in the newer slice.

use smallvec::SmallVec;

use crate::{
    algorithm::grid::{Grid, count_at, update_count},
    series::SeriesRef,
    units::Nanos,
};

/// The sum of several series in local slices, including slices that the local ring does not hold.
#[derive(Clone, Debug, Default)]
pub(super) struct ForeignSum {
    /// One for each slice, in order of time.
    charges: SmallVec<[SliceCount; 12]>,
    /// What remains of the refunds after they were taken from `charges`.
    unmatched_refunds: SmallVec<[Refund; 2]>,
}

impl ForeignSum {
    /// Adds up `series`, and cancels their refunds against their charges.
    pub(super) fn new<'a>(
        mapper: SliceMapper,
        series: impl Iterator<Item = SeriesRef<'a>>,
    ) -> Self {
        let mut sum = Self::default();
        for mapped in series.flat_map(|it| mapper.slices_of(it)) {
            let (overlap, count) = (mapped.overlap, mapped.count);
            if count < 0 {
                sum.unmatched_refunds.push(Refund { overlap, count });
            } else {
                let slice = mapped.local_slice();
                sum.charges.push(SliceCount { slice, count });
            }
        }
        sum.add_up_charges_by_slice();
        sum.cancel_foreign_charges();
        sum
    }

    fn add_up_charges_by_slice(&mut self) {
        self.charges.sort_unstable();
        self.charges.dedup_by(|next, kept| {
            let is_same_slice = next.slice == kept.slice;
            if is_same_slice {
                kept.count = kept.count.saturating_add(next.count);
            }
            is_same_slice
        });
    }

    /// Takes each refund from the charges that it overlaps. Refunds go in order of time, so that the order of the
    /// series does not matter.
    fn cancel_foreign_charges(&mut self) {
        self.unmatched_refunds.sort_unstable();
        for refund in &mut self.unmatched_refunds {
            let SliceRange { oldest, newest } = refund.overlap;
            let too_old = self.charges.partition_point(|it| it.slice < oldest);
            let candidates = self.charges.iter_mut().skip(too_old);
            for charge in candidates.take_while(|it| it.slice <= newest) {
                let cancelled = deficit(refund.count).min(charge.count);
                charge.count = charge.count.saturating_sub(cancelled);
                refund.count = refund.count.saturating_add(cancelled);
            }
        }
        self.unmatched_refunds.retain(|refund| refund.count < 0);
    }

    /// Adds the sum to `ring`, which holds the slices `in_ring`.
    pub(super) fn add_to(&self, ring: &mut [u64], in_ring: SliceRange) {
        for foreign in self.counts_within(in_ring) {
            update_count(ring, foreign.slice, |it| it.saturating_add(foreign.count));
        }
    }

    pub(super) fn subtract_from(&self, ring: &mut [u64], in_ring: SliceRange) {
        for foreign in self.counts_within(in_ring) {
            update_count(ring, foreign.slice, |it| it.saturating_sub(foreign.count));
        }
    }

    /// Moves local charges one slice back, to the unmatched refunds that cancel them. Call this after [`Self::add_to`].
    ///
    /// If the older slice holds -3 and the newer one 4, then 3 units move, which leaves 0 and 1. Only the local charges
    /// change, and not this sum. So the sum can still be subtracted later.
    pub(super) fn move_local_charges_to_refunds(&self, ring: &mut [u64], in_ring: SliceRange) {
        for refund in &self.unmatched_refunds {
            let SliceRange { oldest, newest } = refund.overlap;
            if oldest == newest || !in_ring.contains(oldest) || !in_ring.contains(newest) {
                continue;
            }
            // Move no more than the older slice lacks, than this refund is worth, or than the newer slice holds.
            let lacking = deficit(count_at(ring, oldest));
            let available = count_at(ring, newest).max(0);
            let units = lacking.min(deficit(refund.count)).min(available);
            update_count(ring, oldest, |count| count.saturating_add(units));
            update_count(ring, newest, |count| count.saturating_sub(units));
        }
    }

    /// The charges and the unmatched refunds in `range`. A refund is placed in its older slice.
    fn counts_within(&self, range: SliceRange) -> impl Iterator<Item = SliceCount> {
        let refunds = self.unmatched_refunds.iter().map(|refund| SliceCount {
            slice: refund.overlap.oldest,
            count: refund.count,
        });
        let all = self.charges.iter().copied().chain(refunds);
        all.filter(move |it| range.contains(it.slice))
    }
}

/// A count in a local slice. Sorts by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SliceCount {
    slice: u64,
    count: i64,
}

/// A foreign slice with a negative count. Sorts by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Refund {
    overlap: SliceRange,
    count: i64,
}

/// The local slices `oldest..=newest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SliceRange {
    oldest: u64,
    newest: u64,
}

impl SliceRange {
    /// The slices that a ring holds if it was last charged at `updated_at`.
    pub(super) fn of_ring(grid: Grid, updated_at: Nanos) -> Self {
        let newest = grid.slice_at(updated_at);
        Self {
            oldest: newest.saturating_sub(grid.slices_per_window),
            newest,
        }
    }

    pub(super) fn contains(self, slice: u64) -> bool {
        (self.oldest..=self.newest).contains(&slice)
    }
}

/// Maps foreign slices to local ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct SliceMapper {
    grid: Grid,
    /// Foreign times are clamped to this local time, so that no charge lies in the future.
    not_after: Nanos,
}

impl SliceMapper {
    pub(super) const fn new(grid: Grid, not_after: Nanos) -> Self {
        Self { grid, not_after }
    }

    /// The non-zero slices of a series, newest first.
    pub(super) fn slices_of(self, series: SeriesRef<'_>) -> impl Iterator<Item = MappedSlice> {
        let in_series = SliceRange::of_ring(self.grid, series.updated_at);
        let newest_first = (in_series.oldest..=in_series.newest).rev();
        let mapped = newest_first.map(move |slice| self.map(series, slice));
        mapped.filter(|it| it.count != 0)
    }

    fn map(self, series: SeriesRef<'_>, foreign_slice: u64) -> MappedSlice {
        let first_instant = self.grid.start_of(foreign_slice);
        let offset_of_last = Nanos::new(self.grid.width.get().saturating_sub(1));
        let last_instant = first_instant.saturating_add(offset_of_last);
        let local_slice_at = |time| self.grid.slice_at(series.local_time(time, self.not_after));
        MappedSlice {
            foreign_slice,
            count: count_at(series.words, foreign_slice),
            overlap: SliceRange {
                oldest: local_slice_at(first_instant),
                newest: local_slice_at(last_instant.min(series.updated_at)),
            },
        }
    }
}

/// One slice of a foreign series.
#[derive(Clone, Copy, Debug)]
pub(super) struct MappedSlice {
    /// Its number by the other node's clock.
    pub(super) foreign_slice: u64,
    pub(super) count: i64,
    /// The one or two local slices that it overlaps.
    overlap: SliceRange,
}

impl MappedSlice {
    /// The local slice in which its charges count.
    pub(super) const fn local_slice(self) -> u64 {
        self.overlap.newest
    }
}

/// How far a count is below zero: 3 for -3, and 0 for 3.
pub(super) fn deficit(count: i64) -> i64 {
    count.min(0).saturating_neg()
}
