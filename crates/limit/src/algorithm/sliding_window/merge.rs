//! Merges the replicas of a sliding window by adding their counts, time slice by time slice.
//!
//! A sliding window is a *ring* with one count for each recent *slice* of time. The ring's newest slice is that of its
//! last charge, made at `updated_at`. A `Grid` says where the slices begin.
//!
//! A *series* is one node's ring, and is *foreign* if that is another node. Checks are decided on the *total*, the ring
//! that holds the sum of all series. The local series is not stored: it is the total minus the [`ForeignSum`]. So when
//! a foreign series changes, [`update_total`] subtracts the old sum and adds the new one.
//!
//! Each node cuts time into slices by its own clock. A [`SliceMapper`] finds the local slice for each foreign slice. It
//! converts the foreign times to the local clock, and moves any that are later than a given time back to that time.
//!
//! A negative count in a series is a refund of another node's charge. Because the clocks differ, the refund and the
//! charge can land in different slices of the total. Three functions bring them together:
//!
//! | Refund | Charge | Function |
//! | --- | --- | --- |
//! | foreign | foreign | [`ForeignSum::new`] |
//! | foreign | local | [`ForeignSum::cancel_local_charges`] |
//! | local | foreign | [`LocalRefunds::follow_charges`] |
//!
//! Invariant: `cancel_local_charges` and `follow_charges` only move local counts between slices. They never create a
//! charge or a refund.

mod foreign_sum;

use smallvec::SmallVec;

use self::foreign_sum::{ForeignSum, SliceMapper, SliceRange, deficit};
use super::{grid_of, sum_units};
use crate::{
    algorithm::{
        CounterMut, CounterRef,
        grid::{index_of, update_count},
    },
    rule::SlidingWindow,
    series::{SeriesRef, SeriesUpdate, SeriesWords, last_update},
    units::Nanos,
};

/// Builds a total from all `series` of a counter. They hold every charge, so there are no local charges to cancel.
pub(crate) fn build_total(
    params: &SlidingWindow,
    total: CounterMut<'_>,
    now: Nanos,
    series: &[SeriesRef<'_>],
) {
    let series = series.iter().copied();
    if let Some(updated_at) = last_update(series.clone(), now) {
        *total.updated_at = updated_at;
    }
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
        // Each foreign count must be subtracted from the slice to which it was added. Adding it advanced `updated_at`
        // to at least the count's time, so `updated_at` can stand in for the current time here.
        let mapper = SliceMapper::new(grid, total.updated_at);
        let in_ring = SliceRange::of_ring(grid, total.updated_at);
        ForeignSum::new(mapper, foreign.iter().copied()).subtract_from(&mut local, in_ring);
    }
    local
}

/// Updates a total when one foreign series changes from `update.old` to `update.new`. `update.before()` yields all
/// foreign series before that change, and `update.after()` yields all of them after it.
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

    // 1. Subtract the foreign series, which leaves the local series in the ring.
    let in_old_ring = SliceRange::of_ring(grid, *updated_at);
    ForeignSum::new(mapper, update.before()).subtract_from(ring, in_old_ring);
    let local_refunds = LocalRefunds::find(ring, in_old_ring);

    // 2. Advance the ring to the last charge of the new version, and move the local refunds.
    if let Some(new) = update.new {
        let cursor = grid.cursor(*updated_at, new.local_updated_at(now));
        cursor.advance(ring);
        // This is the later of the two times, so the ring never goes back.
        *updated_at = cursor.clamped_now;
    }
    let in_new_ring = SliceRange::of_ring(grid, *updated_at);
    local_refunds.follow_charges(mapper, update, ring, in_new_ring);

    // 3. Add the foreign series back, which makes the ring a total again.
    let foreign = ForeignSum::new(mapper, update.after());
    foreign.add_to(ring, in_new_ring);
    foreign.cancel_local_charges(ring, in_new_ring);
}

/// This node's refunds of foreign charges: the negative counts of the local series.
struct LocalRefunds {
    /// The refunded units of each slice, indexed like the ring.
    units: SmallVec<[i64; 12]>,
    /// The slices that the ring held when the refunds were found.
    slices: SliceRange,
}

impl LocalRefunds {
    fn find(local_ring: &[u64], slices: SliceRange) -> Self {
        let units = local_ring.iter().map(|count| deficit(count.cast_signed()));
        Self {
            units: units.collect(),
            slices,
        }
    }

    /// Moves the refunds in `ring` along with the charges that they cancel. Otherwise those charges would count again.
    ///
    /// Say a foreign 5 was in local slice 1, and this node refunded it there. If the next version of the foreign series
    /// puts the 5 in local slice 2, the -5 must move to slice 2 as well. A foreign count can move for two reasons:
    /// - The conversion between the clocks includes the network delay, which differs for each delivery.
    /// - The newest foreign slice is mapped by the time of its last charge, and a further charge makes that time later.
    ///
    /// `ring` has been advanced since the refunds were found. It held `self.slices` then, and holds `in_ring` now.
    fn follow_charges(
        mut self,
        mapper: SliceMapper,
        update: SeriesUpdate<'_>,
        ring: &mut [u64],
        in_ring: SliceRange,
    ) {
        let (Some(old), Some(new)) = (update.old, update.new) else {
            return;
        };
        if self.units.iter().all(|units| *units == 0) {
            return;
        }
        for old_slice in mapper.slices_of(old) {
            let from = old_slice.local_slice();
            // The charge had already expired, so the ring held no refund of it.
            if !self.slices.contains(from) {
                continue;
            }
            let mut new_slices = mapper.slices_of(new);
            let Some(new_slice) = new_slices.find(|it| it.foreign_slice == old_slice.foreign_slice)
            else {
                continue;
            };
            let to = new_slice.local_slice();
            // The charge has not moved, or it has now expired.
            if from == to || !in_ring.contains(to) {
                continue;
            }
            // Only units that are in both versions have moved, so no more than that may be moved of the refund.
            let charged_in_both = old_slice.count.min(new_slice.count).max(0);
            let units = self.take(from, charged_in_both);
            // A refund is a negative count, so adding removes it from `from`, and subtracting puts it in `to`. If
            // `from` has left the ring, advancing the ring has already erased the refund there.
            if in_ring.contains(from) {
                update_count(ring, from, |count| count.saturating_add(units));
            }
            update_count(ring, to, |count| count.saturating_sub(units));
        }
    }

    /// Takes up to `max_units` of the refunds in `slice`, so that none is moved twice. Returns the units taken.
    fn take(&mut self, slice: u64, max_units: i64) -> i64 {
        let index = index_of(slice, self.units.len());
        let Some(refunded) = self.units.get_mut(index) else {
            return 0;
        };
        let taken = max_units.min(*refunded);
        *refunded = refunded.saturating_sub(taken);
        taken
    }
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
