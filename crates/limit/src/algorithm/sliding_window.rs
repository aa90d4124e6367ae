//! Reads and charges a sliding window: a ring of counts, one for each slice. `algorithm::grid` maintains the ring.
//!
//! The window rarely starts at a slice boundary, so its oldest slice lies partly outside it. [`oldest_slice`]
//! decides how much of that slice counts, which is its *weight*. Newer slices count in full.
//!
//! Each count is an `i64`, stored in a `u64`.
//!
//! Invariants:
//! - A refusal or a peek (a check that only reads) writes nothing. This is P4 in `docs/reference/guarantees.md`.
//! - The state records usage, not the remaining capacity, so it stays valid if the limit changes.
//! - Usage only falls between charges, so the first instant at which a cost fits has a closed form in each slice.
//! - A negative count (another node's refund, replicated before its charge) weighs zero and awaits that charge.
//! - No arithmetic overflows.
//! - If the clock goes back, the time is clamped to that of the last charge.

pub(crate) mod merge;
mod oldest_slice;

use self::oldest_slice::{time_until_weight_fits, weight};
use super::{
    CounterMut,
    admission::{Admission, Usage},
    grid::{Cursor, Grid, LiveCounts, units_at, update_count},
    to_u64, units_in,
};
use crate::{
    rule::SlidingWindow,
    units::{Cost, Nanos},
    verdict::{Mode, Outcome, Verdict},
};

/// Decides one check, and charges it if it is admitted and not a peek.
#[inline]
pub(crate) fn decide(
    params: &SlidingWindow,
    admission: &Admission,
    counter: CounterMut<'_>,
    now: Nanos,
    cost: Cost,
    mode: Mode,
) -> Verdict {
    let (ring, updated_at) = (counter.words, counter.updated_at);
    let usage = WindowUsage::at(params, ring, *updated_at, now);
    let outcome = admission.outcome(&usage, cost, Cost::ZERO);
    if outcome != Outcome::Allow || mode == Mode::Peek || cost == Cost::ZERO {
        return usage.verdict(admission, outcome, cost);
    }
    let WindowUsage {
        cursor,
        unweighted,
        used,
        ..
    } = usage;
    let cursor = cursor.charge(ring, cost.units());
    *updated_at = cursor.clamped_now;
    // If the slice's count was negative, part of the charge only cancelled that refund.
    let added = units_at(ring, cursor.current_slice).min(cost.units());
    // The current slice counts in full, so the ring need not be summed again.
    let after_charge = WindowUsage {
        params,
        cursor,
        counts: cursor.live_counts(ring),
        unweighted: unweighted.saturating_add(added),
        used: used.saturating_add(added),
    };
    after_charge.verdict(admission, outcome, cost)
}

/// Adds `units` to the current slice without checking the limit. Returns the slice.
pub(crate) fn charge(
    params: &SlidingWindow,
    counter: CounterMut<'_>,
    now: Nanos,
    units: u64,
) -> u64 {
    let cursor = grid_of(params).cursor(*counter.updated_at, now);
    cursor.charge(counter.words, units);
    *counter.updated_at = cursor.clamped_now;
    cursor.current_slice
}

/// Refunds from one slice, down to zero. Returns false if the slice is empty or has left the window.
pub(crate) fn refund_at(
    params: &SlidingWindow,
    counter: CounterMut<'_>,
    now: Nanos,
    slice: u64,
    cost: Cost,
) -> bool {
    let cursor = grid_of(params).cursor(*counter.updated_at, now);
    cursor.take_from_slice(counter.words, slice, cost.units()) > 0
}

/// Refunds from the oldest slices first, down to zero. Returns whether the state changed.
pub(crate) fn refund_oldest(
    params: &SlidingWindow,
    counter: CounterMut<'_>,
    now: Nanos,
    cost: Cost,
) -> bool {
    let cursor = grid_of(params).cursor(*counter.updated_at, now);
    cursor.take_oldest_first(counter.words, cursor.oldest_slice(), cost.units()) > 0
}

/// Zeroes the negative counts in the window, and returns their units.
pub(crate) fn take_unmatched_refunds(
    params: &SlidingWindow,
    counter: CounterMut<'_>,
    now: Nanos,
) -> u64 {
    let cursor = grid_of(params).cursor(*counter.updated_at, now);
    let mut units = 0_u64;
    for slice in cursor.oldest_slice()..=cursor.last_charged_slice {
        update_count(counter.words, slice, |count| {
            units = units.saturating_add(count.min(0).unsigned_abs());
            count.max(0)
        });
    }
    units
}

fn grid_of(params: &SlidingWindow) -> Grid {
    Grid::new(params.window.span(), params.slices)
}

/// A sliding window's usage at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowUsage<'a> {
    params: &'a SlidingWindow,
    cursor: Cursor,
    counts: LiveCounts<'a>,
    /// The sum of the window's slices, with the oldest in full.
    unweighted: u64,
    /// The same sum with the oldest slice weighted as `params` require.
    used: u64,
}

impl<'a> WindowUsage<'a> {
    /// Reads a ring that was last charged at `updated_at`.
    #[inline]
    pub(crate) fn at(
        params: &'a SlidingWindow,
        ring: &'a [u64],
        updated_at: Nanos,
        now: Nanos,
    ) -> Self {
        let cursor = grid_of(params).cursor(updated_at, now);
        // The ring wraps, so its live counts come in two runs.
        let LiveCounts { older, newer } = cursor.live_counts(ring);
        let unweighted = sum_units(older).saturating_add(sum_units(newer));
        let oldest_count = older.first().or_else(|| newer.first());
        let in_oldest = oldest_count.map_or(0, |count| units_in(count.cast_signed()));
        let oldest_weight = weight(params.oldest, in_oldest, cursor);
        let in_others = unweighted.saturating_sub(in_oldest);
        Self {
            params,
            cursor,
            counts: LiveCounts { older, newer },
            unweighted,
            used: in_others.saturating_add(oldest_weight),
        }
    }

    #[inline]
    fn verdict(&self, admission: &Admission, outcome: Outcome, cost: Cost) -> Verdict {
        Verdict {
            charged_slice: self.cursor.current_slice,
            ..admission.verdict(self, outcome, cost, Cost::ZERO)
        }
    }

    /// If the clock has gone back, no wait ends before it has caught up.
    fn wait_until(&self, time: Nanos) -> Nanos {
        let end = time.max(self.cursor.clamped_now);
        end.saturating_sub(self.cursor.now)
    }
}

impl Usage for WindowUsage<'_> {
    fn used(&self) -> u64 {
        self.used
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        if self.used <= room {
            return Nanos::ZERO;
        }
        // Step into the future, slice by slice. In each, another count is the oldest and the others count in full.
        let LiveCounts { older, newer } = self.counts;
        let counts = older.iter().chain(newer);
        // Nothing expires before the first slice with a count, and the ring of a new key is mostly empty.
        let empty_slices = counts.clone().position(|count| *count != 0).unwrap_or(0);
        let mut future_slice = self
            .cursor
            .current_slice
            .saturating_add(to_u64(empty_slices));
        let mut in_others = self.unweighted;
        for count in counts.skip(empty_slices) {
            let in_oldest = units_in(count.cast_signed());
            in_others = in_others.saturating_sub(in_oldest);
            if let Some(room_for_oldest) = room.checked_sub(in_others)
                && let Some(into_slice) = time_until_weight_fits(
                    self.params.oldest,
                    in_oldest,
                    room_for_oldest,
                    self.cursor,
                )
            {
                let slice_start = self.cursor.grid.start_of(future_slice);
                return self.wait_until(slice_start.saturating_add(into_slice));
            }
            future_slice = future_slice.saturating_add(1);
        }
        self.wait_until_empty()
    }

    fn wait_until_empty(&self) -> Nanos {
        let LiveCounts { older, newer } = self.counts;
        let mut newest_first = newer.iter().rev().chain(older.iter().rev());
        let Some(empty_slices) = newest_first.position(|count| count.cast_signed() > 0) else {
            return Nanos::ZERO;
        };
        let last_charged = self.cursor.last_charged_slice;
        let newest_used = last_charged.saturating_sub(to_u64(empty_slices));
        self.wait_until(self.cursor.grid.expiry_of(newest_used))
    }
}

fn sum_units(counts: &[u64]) -> u64 {
    let units = counts.iter().map(|count| units_in(count.cast_signed()));
    units.fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests;
