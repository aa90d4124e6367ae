//! Merges the replicas of a sliding window by adding their counts, time slice by time slice.
//!
//! A sliding window is a *ring* with one count for each recent slice of time. The ring's newest slice is that of its
//! last charge, made at `updated_at`. A `Grid` says where the slices begin. Counts are `i64`s, stored as `u64`s.
//!
//! Each series is a ring, and so is the total. The local series is not stored: it is the total minus the
//! [`RemoteSum`]. So when a remote series changes, [`update_total`] subtracts the old sum and adds the new one.
//!
//! A count can be negative. Say node B charges 5, the key moves to this node, and the caller asks for a refund. The
//! total falls to 0 while B's series still says 5, so the local series now holds -5 in that slice.
//!
//! Each node cuts time into slices by its own clock, so a [`SliceMapper`] finds the local slice for each remote one.
//! The result depends on the network delay, so B's 5 may land in another local slice when B's series arrives again.
//! The -5 must then move with the 5. Otherwise the refunded charge would count again.
//!
//! Hints follow their counts. A series' hints bound that series alone, so any series can be missing or deleted.

use smallvec::SmallVec;
use tollgate_limit::{
    Nanos, SlidingWindow,
    series::{SeriesRef, SeriesUpdate, SeriesWords},
};

use super::{
    hints::{Hint, HintedUnits, Rate},
    ring::{self, Ring, grid_of},
    sum_units,
};
use crate::algorithm::{
    CounterMut, CounterRef,
    grid::{Grid, count_at, units_at, update_count},
    units_in,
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
    let mut ring = Ring::new(grid, total.words);
    ring.hints.adopt_limit(params.limit);
    RemoteSum::new(SliceMapper::new(grid, now), series).add_to(&mut ring, in_ring);
}

/// The local series: the total minus the `remote` series.
pub(crate) fn local_series(
    params: &SlidingWindow,
    total: CounterRef<'_>,
    remote: &[SeriesRef<'_>],
) -> SeriesWords {
    let mut local = SeriesWords::from(total.words);
    if !remote.is_empty() {
        let grid = grid_of(params);
        // A mapper needs the current time only to keep counts out of the future. No count in the total is later than
        // `updated_at`, so passing that time finds the same slices to which the counts were added.
        let mapper = SliceMapper::new(grid, total.updated_at);
        let in_ring = SliceRange::of_ring(grid, total.updated_at);
        let mut ring = Ring::new(grid, &mut local);
        RemoteSum::new(mapper, remote.iter().copied()).subtract_from(&mut ring, in_ring);
    }
    local
}

/// Updates a total when one remote series changes from `update.old` to `update.new`.
pub(crate) fn update_total(
    params: &SlidingWindow,
    total: CounterMut<'_>,
    now: Nanos,
    update: SeriesUpdate<'_>,
) {
    let updated_at = total.updated_at;
    let grid = grid_of(params);
    let ring = &mut Ring::new(grid, total.words);
    let now = now.max(*updated_at);
    let mapper = SliceMapper::new(grid, now);

    // 1. Subtract all remote series as they were before the update. That leaves the local series in the ring.
    let in_old_ring = SliceRange::of_ring(grid, *updated_at);
    RemoteSum::new(mapper, update.before()).subtract_from(ring, in_old_ring);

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
        let refunds = take_refunds(ring.counts, unexpired);
        ring.advance(cursor);
        for Move { to, units, .. } in refunds.into_iter().filter(|refund| refund.units > 0) {
            update_count(ring.counts, to, |count| count.saturating_sub(units));
            ring.record_refund(to, units.unsigned_abs());
        }
    }

    // 3. Add all remote series as they are after the update. That makes the ring a total again.
    let remote = RemoteSum::new(mapper, update.after());
    remote.add_to(ring, in_new_ring);
    // Other nodes can refund this node's charges too, and such a refund may have landed one slice before its charge.
    remote.move_local_charges_to_refunds(ring, in_new_ring);
}

/// Units that move from one local slice to another.
#[derive(Clone, Copy)]
struct Move {
    from: u64,
    to: u64,
    units: i64,
}

/// The charges that land in another local slice in the `new` version of a remote series than in the `old` one.
fn moved_charges(
    mapper: SliceMapper,
    old: SeriesRef<'_>,
    new: SeriesRef<'_>,
) -> impl Iterator<Item = Move> {
    mapper.slices_of(old).filter_map(move |before| {
        let mut new_slices = mapper.slices_of(new);
        let after = new_slices.find(|it| it.remote_slice == before.remote_slice)?;
        let (from, to) = (before.local_slice, after.local_slice);
        // If the count has changed, only the units that are in both versions have moved.
        let units = before.count.min(after.count).max(0);
        (from != to).then_some(Move { from, to, units })
    })
}

/// Removes the refunds of the `moved` charges from the local series. Returns where those refunds must go.
fn take_refunds(local: &mut [u64], moved: impl Iterator<Item = Move>) -> SmallVec<Move, 12> {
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

/// What to add to the local clock so that its slices begin where those of `base` do. Less than one slice.
///
/// If slices last 10 s and the other node's clock is 23 s ahead, the result is 3 s. A total adopts this offset, so that
/// the counts do not expire a slice later.
///
/// `others` usually have the same slices, apart from their delivery delays. If theirs begin a little later, those are
/// chosen: a slice that ended just after a local one would move to the next.
pub(crate) fn grid_offset(
    params: &SlidingWindow,
    base: SeriesRef<'_>,
    others: &[SeriesRef<'_>],
) -> u64 {
    let width = i128::from(grid_of(params).width.get());
    let within_slice = |nanos: i128| nanos.checked_rem_euclid(width).unwrap_or(0);
    let lead = i128::from(base.writer_clock_lead());
    let lags = (others.iter())
        .map(|other| within_slice(lead.saturating_sub(other.writer_clock_lead().into())));
    let lag = lags
        .filter(|lag| *lag < width / NEARLY_ALIGNED_DIVISOR)
        .max();
    u64::try_from(within_slice(lead.saturating_sub(lag.unwrap_or(0)))).unwrap_or(0)
}

/// Two grids count as one if they differ by less than this part of a slice.
const NEARLY_ALIGNED_DIVISOR: i128 = 32;

/// The units in all slices of a series, expired or not.
pub(crate) fn charged_units(params: &SlidingWindow, series: SeriesRef<'_>) -> u64 {
    sum_units(counts_of(params, series))
}

/// The words of a series without its hints.
pub(crate) fn counts_of<'a>(params: &SlidingWindow, series: SeriesRef<'a>) -> &'a [u64] {
    ring::read(grid_of(params), series.words).0
}

/// When the last charge has left the window of a total, wherever that total's slices begin. On the local clock.
///
/// If the series were dropped any sooner, the total would keep its units in the oldest slice, and take them for its own.
pub(crate) fn expires_at(params: &SlidingWindow, series: SeriesRef<'_>) -> Nanos {
    let ring_length = grid_of(params).expiry_of(0);
    let last_charge = series.to_local_clock(series.updated_at);
    last_charge.saturating_add(ring_length)
}

/// The sum of several series in local slices, including slices that the local ring does not hold.
///
/// An update computes the old sum anew, so the sum must depend on the series alone: not on their order or on the ring.
///
/// A remote slice can overlap two local slices. Its whole count goes to the newer one, and thus never expires early.
/// Say slices last 10 s, and a remote slice covers 13..23 s on the local clock. Its count goes to 20..30. But if the
/// slice's last charge was at 17 s, the count goes to 10..20.
///
/// A negative count is a refund of a charge that a different node made. That charge may be in either of the two
/// overlapped slices. The refund lowers the older slice first, because what remains then expires later: if the slices
/// hold 2 and 4, a refund of 5 leaves 0 and 1. The charge is sought in two steps:
///
/// 1. [`RemoteSum::new`] takes the refund from the remote charges. Any rest is *unmatched*, and stays in the sum as a
///    negative count in the older slice. There it cancels local charges when the sum is added to the ring.
/// 2. [`RemoteSum::move_local_charges_to_refunds`] then looks for local charges in the newer slice.
#[derive(Clone, Debug, Default)]
struct RemoteSum {
    /// One for each slice, in order of time.
    charges: SmallVec<SliceCount, 12>,
    /// What remains of the refunds after they were taken from `charges`.
    unmatched_refunds: SmallVec<Refund, 2>,
    /// Each remote slice that has a hint.
    hinted: SmallVec<LocalPart, 12>,
}

impl RemoteSum {
    /// Adds up `series`, and cancels their refunds against their charges.
    fn new<'a>(mapper: SliceMapper, series: impl Iterator<Item = SeriesRef<'a>>) -> Self {
        let mut sum = Self::default();
        let all: SmallVec<_, 4> = series.collect();
        let slices = all
            .iter()
            .flat_map(|it| mapper.slices_of(*it).map(|mapped| (it.writer, mapped)));
        for (writer, mapped) in slices {
            let (overlap, count) = (mapped.overlap, mapped.count);
            let slice = mapped.local_slice;
            if count < 0 {
                // If the charge has left its writer's ring, the refund would cancel a later one.
                let mut others = all.iter().filter(|other| other.writer != writer);
                if !others.any(|other| mapper.last_dropped(*other) >= Some(overlap.oldest)) {
                    sum.unmatched_refunds.push(Refund { overlap, count });
                }
            } else {
                sum.charges.push(SliceCount { slice, count });
            }
            sum.hinted.extend(mapped.hint.map(|(hint, rate)| LocalPart {
                slice,
                part: HintedUnits {
                    units: units_in(count),
                    hint,
                },
                rate,
            }));
        }
        sum.add_up_charges_by_slice();
        sum.cancel_remote_charges();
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
    fn cancel_remote_charges(&mut self) {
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
    fn add_to(&self, ring: &mut Ring<'_>, in_ring: SliceRange) {
        let rate = ring.hints.rate();
        let local = (in_ring.oldest..=in_ring.newest).filter_map(|slice| {
            let part = ring.slice(slice)?;
            Some(LocalPart { slice, part, rate })
        });
        let remote = self.hinted.iter().copied();
        let mut parts: SmallVec<LocalPart, 24> = local
            .chain(remote.filter(|it| in_ring.contains(it.slice)))
            .collect();
        for remote in self.counts_within(in_ring) {
            update_count(ring.counts, remote.slice, |it| {
                it.saturating_add(remote.count)
            });
        }
        set_hints(ring, &mut parts);
    }

    fn subtract_from(&self, ring: &mut Ring<'_>, in_ring: SliceRange) {
        let rate = ring.hints.rate();
        for SliceCount { slice, count } in self.counts_within(in_ring) {
            let hint = ring.slice(slice).map(|total| total.hint);
            update_count(ring.counts, slice, |it| it.saturating_sub(count));
            // After a refund, a count of zero can still hide local charges.
            let hint = hint.filter(|hint| hint.has_refund || count_at(ring.counts, slice) > 0);
            ring.hints
                .set(slice, hint.map(|hint| hint.without(units_in(count), rate)));
        }
    }

    /// Moves local charges one slice back, to the unmatched refunds that cancel them. Call this after [`Self::add_to`].
    ///
    /// If the older slice holds -3 and the newer one 4, then 3 units move, which leaves 0 and 1. Only the local charges
    /// change, and not this sum. So the sum can still be subtracted later.
    fn move_local_charges_to_refunds(&self, ring: &mut Ring<'_>, in_ring: SliceRange) {
        for refund in &self.unmatched_refunds {
            let SliceRange { oldest, newest } = refund.overlap;
            if oldest == newest || !in_ring.contains(oldest) || !in_ring.contains(newest) {
                continue;
            }
            // Move no more than the older slice lacks, than this refund is worth, or than the newer slice holds.
            let lacking = deficit(count_at(ring.counts, oldest));
            let available = count_at(ring.counts, newest).max(0);
            let units = lacking.min(deficit(refund.count)).min(available);
            if units > 0 {
                update_count(ring.counts, oldest, |count| count.saturating_add(units));
                update_count(ring.counts, newest, |count| count.saturating_sub(units));
                ring.record_refund(newest, units.unsigned_abs());
            }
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

/// What one series has charged in a local slice, and the rate of its hint.
#[derive(Clone, Copy, Debug)]
struct LocalPart {
    slice: u64,
    part: HintedUnits,
    rate: Rate,
}

/// Gives each slice of a total the hint of its `parts`.
fn set_hints(ring: &mut Ring<'_>, parts: &mut [LocalPart]) {
    let rate = ring.hints.rate();
    for slower in parts.iter_mut().filter(|it| it.rate < rate) {
        slower.part.hint = slower.part.hint.flattened();
    }
    parts.sort_unstable_by_key(|it| (it.slice, it.part.hint.knee, it.part.units));
    for of_slice in parts.chunk_by(|one, next| one.slice == next.slice) {
        let Some((first, others)) = of_slice.split_first() else {
            continue;
        };
        let sum = (others.iter()).fold(first.part, |sum, it| sum.join(it.part, rate));
        // A refund across writers leaves it unknown whose units are left.
        let is_mixed = (sum.hint.has_refund && !others.is_empty())
            || sum.units != units_at(ring.counts, first.slice);
        let hint = match is_mixed {
            true => sum.hint.flattened().with_refund(),
            false => sum.hint,
        };
        ring.hints.set(first.slice, Some(hint));
    }
}

/// A count in a local slice. Sorts by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SliceCount {
    slice: u64,
    count: i64,
}

/// A remote slice with a negative count. Sorts by time.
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

/// Maps remote slices to local ones.
#[derive(Clone, Copy, Debug)]
struct SliceMapper {
    grid: Grid,
    /// Remote times are clamped to this local time, so that no charge lies in the future.
    not_after: Nanos,
}

impl SliceMapper {
    const fn new(grid: Grid, not_after: Nanos) -> Self {
        Self { grid, not_after }
    }

    /// The slices that a series has written, newest first.
    fn slices_of(self, series: SeriesRef<'_>) -> impl Iterator<Item = MappedSlice> {
        let in_series = SliceRange::of_ring(self.grid, series.updated_at);
        let newest_first = (in_series.oldest..=in_series.newest).rev();
        newest_first.filter_map(move |slice| self.map(series, slice))
    }

    /// The newest local slice of which a series may have forgotten charges.
    fn last_dropped(self, series: SeriesRef<'_>) -> Option<u64> {
        let oldest = SliceRange::of_ring(self.grid, series.updated_at).oldest;
        let before_ring = series
            .to_local_clock(self.grid.start_of(oldest))
            .as_nanos()
            .checked_sub(1);
        before_ring
            .filter(|_| oldest > 0)
            .map(|time| self.grid.slice_at(Nanos::new(time)))
    }

    fn map(self, series: SeriesRef<'_>, remote_slice: u64) -> Option<MappedSlice> {
        let grid = self.grid;
        let (counts, hints) = ring::read(grid, series.words);
        let count = count_at(counts, remote_slice);
        let hint = hints.of(remote_slice, units_in(count));
        if count == 0 && hint.is_none() {
            return None;
        }
        let last_offset = grid.width.get().saturating_sub(1);
        let local_time = |offset: u64| {
            let offset = Nanos::new(offset.min(last_offset));
            let time = grid.start_of(remote_slice).saturating_add(offset);
            series.local_time(time.min(series.updated_at), self.not_after)
        };
        let local_slice = grid.slice_at(local_time(hint.map_or(last_offset, |hint| hint.last)));
        let local_hint = |hint: Hint| Hint {
            knee: grid.offset_in(local_slice, local_time(hint.knee)),
            last: grid.offset_in(local_slice, local_time(hint.last)),
            ..hint
        };
        Some(MappedSlice {
            remote_slice,
            count,
            overlap: SliceRange {
                oldest: grid.slice_at(local_time(0)),
                newest: grid.slice_at(local_time(last_offset)),
            },
            local_slice,
            hint: hint.map(|hint| (local_hint(hint), hints.rate())),
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct MappedSlice {
    /// Its number by the other node's clock.
    remote_slice: u64,
    count: i64,
    /// The one or two local slices that it overlaps.
    overlap: SliceRange,
    /// The local slice in which its charges count: that of the last one.
    local_slice: u64,
    /// With times in that local slice.
    hint: Option<(Hint, Rate)>,
}

/// How far a count is below zero: 3 for -3, and 0 for 3.
fn deficit(count: i64) -> i64 {
    count.min(0).saturating_neg()
}
