//! Merges the replicas of a sliding window by adding their counts, time slice by time slice.
//!
//! A sliding window is a *ring* with one count for each recent *slice* of time. The ring's newest slice is that of its
//! last charge, made at `updated_at`. A `Grid` says where the slices begin. Counts are `i64`s, stored as `u64`s.
//!
//! A *series* is one node's ring, and is *foreign* if that is another node. Checks are decided on the *total*, the ring
//! that holds the sum of all series. The local series is not stored: it is the total minus the [`ForeignSum`]. So when
//! a foreign series changes, [`update_total`] subtracts the old sum and adds the new one.
//!
//! A count can be negative. Say node B charges 5, the key moves to this node, and the caller asks for a refund. The
//! total falls to 0 while B's series still says 5, so the local series now holds -5 in that slice.
//!
//! Each node cuts time into slices by its own clock, so a [`SliceMapper`] finds the local slice for each foreign one.
//! The result depends on the network delay, so B's 5 may land in another local slice when B's series arrives again.
//! The -5 must then move with the 5. Otherwise the refunded charge would count again.

mod foreign_sum;

use smallvec::SmallVec;

use self::foreign_sum::{ForeignSum, SliceMapper, SliceRange, deficit};
use super::{grid_of, sum_units};
use crate::{
    algorithm::{
        CounterMut, CounterRef,
        grid::{count_at, update_count},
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
