//! Merges the replicas of a sliding window by adding their counts, time slice by time slice.
//!
//! A sliding window is a *ring* with one count for each recent slice of time. The ring's newest slice is that of its
//! last charge, made at `updated_at`. A `Grid` says where the slices begin. Counts are `i64`s, stored as `u64`s.
//!
//! Each series is a ring, and so is the total. The local series is not stored: it is the total minus the
//! [`ForeignSum`]. So when a foreign series changes, [`update_total`] subtracts the old sum and adds the new one.
//!
//! A count can be negative. Say node B charges 5, the key moves to this node, and the caller asks for a refund. The
//! total falls to 0 while B's series still says 5, so the local series now holds -5 in that slice.
//!
//! Each node cuts time into slices by its own clock, so a [`SliceMapper`] finds the local slice for each foreign one.
//! The result depends on the network delay, so B's 5 may land in another local slice when B's series arrives again.
//! The -5 must then move with the 5. Otherwise the refunded charge would count again.

use smallvec::SmallVec;

use super::{grid_of, sum_units};
use crate::{
    algorithm::{
        CounterMut, CounterRef,
        grid::{Grid, count_at, update_count},
    },
    rule::SlidingWindow,
    series::{SeriesRef, SeriesUpdate, SeriesWords},
    units::Nanos,
};

/// Builds a total from all `series` of a counter.
pub(crate) fn build_total(
    params: &SlidingWindow,
    mut total: CounterMut<'_>,
    now: Nanos,
    series: &[SeriesRef<'_>],
) {
    let series = series.iter().copied();
    total.date_by_last_charge(series.clone(), now);
    let grid = grid_of(params);
    let in_ring = SliceRange::of_ring(grid, *total.updated_at);
    total.words.fill(0);
    ForeignSum::new(SliceMapper::new(grid, now), series).add_to(total.words, in_ring);
}

/// The local series: the total minus the `foreign` series.
pub(crate) fn local_series(
    params: &SlidingWindow,
    total: CounterRef<'_>,
    foreign: &[SeriesRef<'_>],
) -> SeriesWords {
    let mut local = SeriesWords::from_slice(total.words);
    if !foreign.is_empty() {
        let grid = grid_of(params);
        // A mapper needs the current time only to keep counts out of the future. No count in the total is later than
        // `updated_at`, so passing that time finds the same slices to which the counts were added.
        let mapper = SliceMapper::new(grid, total.updated_at);
        let in_ring = SliceRange::of_ring(grid, total.updated_at);
        ForeignSum::new(mapper, foreign.iter().copied()).subtract_from(&mut local, in_ring);
    }
    local
}

/// Updates a total when one foreign series changes from `update.old` to `update.new`.
pub(crate) fn update_total(
    params: &SlidingWindow,
    total: CounterMut<'_>,
    now: Nanos,
    update: SeriesUpdate<'_>,
) {
    let (ring, updated_at) = (total.words, total.updated_at);
    let grid = grid_of(params);
    let now = now.max(*updated_at);
    let mapper = SliceMapper::new(grid, now);

    // 1. Subtract all foreign series as they were before the update. That leaves the local series in the ring.
    let in_old_ring = SliceRange::of_ring(grid, *updated_at);
    ForeignSum::new(mapper, update.before()).subtract_from(ring, in_old_ring);

    // 2. Advance the ring to the new version's last charge, if that is later. Advancing erases the oldest slices, so
    // the refunds that must move are taken out first, and put into their new slices afterwards.
    let mut in_new_ring = in_old_ring;
    if let Some(new) = update.new {
        let cursor = grid.cursor(*updated_at, new.local_updated_at(now));
        *updated_at = cursor.clamped_now;
        in_new_ring = SliceRange::of_ring(grid, *updated_at);

        let moves = update
            .old
            .into_iter()
            .flat_map(|old| moved_charges(mapper, old, new));
        let unexpired =
            moves.filter(|it| in_old_ring.contains(it.from) && in_new_ring.contains(it.to));
        let refunds = take_refunds(ring, unexpired);
        cursor.advance(ring);
        for Move { to, units, .. } in refunds {
            update_count(ring, to, |count| count.saturating_sub(units));
        }
    }

    // 3. Add all foreign series as they are after the update. That makes the ring a total again.
    let foreign = ForeignSum::new(mapper, update.after());
    foreign.add_to(ring, in_new_ring);
    // Other nodes can refund this node's charges too, and such a refund may have landed one slice before its charge.
    foreign.move_local_charges_to_refunds(ring, in_new_ring);
}

/// Units that move from one local slice to another.
#[derive(Clone, Copy)]
struct Move {
    from: u64,
    to: u64,
    units: i64,
}

/// The charges that land in another local slice in the `new` version of a foreign series than in the `old` one.
fn moved_charges(
    mapper: SliceMapper,
    old: SeriesRef<'_>,
    new: SeriesRef<'_>,
) -> impl Iterator<Item = Move> {
    mapper.slices_of(old).filter_map(move |before| {
        let mut new_slices = mapper.slices_of(new);
        let after = new_slices.find(|it| it.foreign_slice == before.foreign_slice)?;
        let (from, to) = (before.local_slice(), after.local_slice());
        // If the count has changed, only the units that are in both versions have moved.
        let units = before.count.min(after.count).max(0);
        (from != to).then_some(Move { from, to, units })
    })
}

/// Removes the refunds of the `moved` charges from the local series. Returns where those refunds must go.
fn take_refunds(local: &mut [u64], moved: impl Iterator<Item = Move>) -> SmallVec<[Move; 12]> {
    let mut refunds = SmallVec::new();
    if local.iter().all(|count| count.cast_signed() >= 0) {
        return refunds;
    }
    for charge in moved {
        // If 5 units have moved and their old slice holds -3, a refund of 3 moves too, and the slice returns to 0.
        let units = deficit(count_at(local, charge.from)).min(charge.units);
        update_count(local, charge.from, |count| count.saturating_add(units));
        refunds.push(Move { units, ..charge });
    }
    refunds
}

/// What to add to the local clock so that its slices begin where those of `series` do. Less than one slice.
///
/// If slices last 10 s and the other node's clock is 23 s ahead, the result is 3 s. A node that takes over writing
/// `series` adopts this offset, so that the counts do not expire a slice later.
pub(crate) fn grid_offset(params: &SlidingWindow, series: SeriesRef<'_>) -> u64 {
    let width = grid_of(params).width.get().cast_signed();
    let offset = series.writer_clock_lead().checked_rem_euclid(width);
    offset.map_or(0, i64::unsigned_abs)
}

/// The units in all slices of a series, expired or not.
pub(crate) fn charged_units(series: SeriesRef<'_>) -> u64 {
    sum_units(series.words)
}

/// When the slice of the last charge leaves the window, on the local clock.
pub(crate) fn expires_at(params: &SlidingWindow, series: SeriesRef<'_>) -> Nanos {
    let grid = grid_of(params);
    grid.expiry_of(grid.slice_at(series.to_local_clock(series.updated_at)))
}

/// The sum of several series in local slices, including slices that the local ring does not hold.
///
/// An update computes the old sum anew, so the sum must depend on the series alone: not on their order or on the ring.
///
/// A foreign slice can overlap two local slices. Its whole count goes to the newer one, and thus never expires early.
/// Say slices last 10 s, and a foreign slice covers 13..23 s on the local clock. Its count goes to 20..30. But if the
/// series' last charge was at 17 s, the count goes to 10..20.
///
/// A negative count is a refund of a charge that a different node made. That charge may be in either of the two
/// overlapped slices. The refund lowers the older slice first, because what remains then expires later: if the slices
/// hold 2 and 4, a refund of 5 leaves 0 and 1. The charge is sought in two steps:
///
/// 1. [`ForeignSum::new`] takes the refund from the foreign charges. Any rest is *unmatched*, and stays in the sum as a
///    negative count in the older slice. There it cancels local charges when the sum is added to the ring.
/// 2. [`ForeignSum::move_local_charges_to_refunds`] then looks for local charges in the newer slice.
#[derive(Clone, Debug, Default)]
struct ForeignSum {
    /// One for each slice, in order of time.
    charges: SmallVec<[SliceCount; 12]>,
    /// What remains of the refunds after they were taken from `charges`.
    unmatched_refunds: SmallVec<[Refund; 2]>,
}

impl ForeignSum {
    /// Adds up `series`, and cancels their refunds against their charges.
    fn new<'a>(mapper: SliceMapper, series: impl Iterator<Item = SeriesRef<'a>>) -> Self {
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
    fn add_to(&self, ring: &mut [u64], in_ring: SliceRange) {
        for foreign in self.counts_within(in_ring) {
            update_count(ring, foreign.slice, |it| it.saturating_add(foreign.count));
        }
    }

    fn subtract_from(&self, ring: &mut [u64], in_ring: SliceRange) {
        for foreign in self.counts_within(in_ring) {
            update_count(ring, foreign.slice, |it| it.saturating_sub(foreign.count));
        }
    }

    /// Moves local charges one slice back, to the unmatched refunds that cancel them. Call this after [`Self::add_to`].
    ///
    /// If the older slice holds -3 and the newer one 4, then 3 units move, which leaves 0 and 1. Only the local charges
    /// change, and not this sum. So the sum can still be subtracted later.
    fn move_local_charges_to_refunds(&self, ring: &mut [u64], in_ring: SliceRange) {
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
struct SliceRange {
    oldest: u64,
    newest: u64,
}

impl SliceRange {
    /// The slices that a ring holds if it was last charged at `updated_at`.
    fn of_ring(grid: Grid, updated_at: Nanos) -> Self {
        let newest = grid.slice_at(updated_at);
        Self {
            oldest: newest.saturating_sub(grid.slices_per_window),
            newest,
        }
    }

    fn contains(self, slice: u64) -> bool {
        (self.oldest..=self.newest).contains(&slice)
    }
}

/// Maps foreign slices to local ones.
#[derive(Clone, Copy, Debug)]
struct SliceMapper {
    grid: Grid,
    /// Foreign times are clamped to this local time, so that no charge lies in the future.
    not_after: Nanos,
}

impl SliceMapper {
    const fn new(grid: Grid, not_after: Nanos) -> Self {
        Self { grid, not_after }
    }

    /// The non-zero slices of a series, newest first.
    fn slices_of(self, series: SeriesRef<'_>) -> impl Iterator<Item = MappedSlice> {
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

#[derive(Clone, Copy, Debug)]
struct MappedSlice {
    /// Its number by the other node's clock.
    foreign_slice: u64,
    count: i64,
    /// The one or two local slices that it overlaps.
    overlap: SliceRange,
}

impl MappedSlice {
    /// The local slice in which its charges count.
    const fn local_slice(self) -> u64 {
        self.overlap.newest
    }
}

/// How far a count is below zero: 3 for -3, and 0 for 3.
fn deficit(count: i64) -> i64 {
    count.min(0).saturating_neg()
}
