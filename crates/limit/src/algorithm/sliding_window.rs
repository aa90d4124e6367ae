//! The sliding window: a *ring* of counts, one for each *slice* of time. `algorithm::grid` maintains the ring.
//!
//! The window rarely starts at a slice boundary, so its oldest slice lies partly outside it. `OldestSlice::Weighted`
//! counts the share inside, rounded up, and `OldestSlice::Full` counts the whole slice. Newer slices count in full. For
//! example, a 60 s window has slices of 10 s. At 64 s, 10 units charged in the slice from 0 s to 10 s weigh 6.
//!
//! Each count is an `i64`, stored in a `u64`.
//!
//! Invariants:
//! - A refusal or a peek (a check that only reads) writes nothing. This is P4 in `docs/guarantees.md`.
//! - The state records usage, not the remaining capacity, so it stays valid if the limit changes.
//! - Usage only falls between charges, so the first instant at which a cost fits has a closed form in each slice.
//! - A negative count (another node's refund, replicated before its charge) weighs zero and awaits that charge.
//! - No arithmetic overflows.
//! - If the clock goes back, the time is clamped to that of the last charge.

pub(crate) mod merge;

use std::num::NonZeroU64;

use super::{
    CounterMut,
    admission_and_retry_after::{Admission, Usage},
    grid::{Cursor, Grid, LiveCounts, units_at},
    to_u64, units_in,
};
use crate::{
    rule::{OldestSlice, SlidingWindow},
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
        ring,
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

fn grid_of(params: &SlidingWindow) -> Grid {
    Grid::new(params.window.span(), params.slices)
}

/// A sliding window's usage at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowUsage<'a> {
    params: &'a SlidingWindow,
    cursor: Cursor,
    ring: &'a [u64],
    /// The sum of the window's slices, with the oldest in full.
    unweighted: u64,
    /// The same sum with the oldest slice weighted as `params` require.
    used: u64,
}

impl<'a> WindowUsage<'a> {
    /// Reads a ring that was last charged at `updated_at`.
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
        let oldest_weight = match params.oldest {
            OldestSlice::Full => in_oldest,
            OldestSlice::Weighted => share_in_window(in_oldest, cursor),
        };
        let in_others = unweighted.saturating_sub(in_oldest);
        Self {
            params,
            cursor,
            ring,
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

    /// The oldest slice loses weight as it leaves the window. Returns how long it takes, from when a slice with `units`
    /// becomes the oldest, until its weight is at most `room`. `None` if that happens only once it has left entirely.
    fn time_until_weight_fits(&self, units: u64, room: u64) -> Option<Nanos> {
        if units <= room {
            return Some(Nanos::ZERO);
        }
        match self.params.oldest {
            OldestSlice::Full => None,
            // ceil(units · inside / width) <= room  ⇔  inside <= floor(room · width / units)
            OldestSlice::Weighted => {
                let width = self.cursor.grid.width.get();
                let inside = scale(room, width, NonZeroU64::new(units)?, Rounding::Down);
                (inside > 0).then(|| Nanos::new(width.saturating_sub(inside)))
            }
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
        let mut future_slice = self.cursor.current_slice;
        let mut in_others = self.unweighted;
        let LiveCounts { older, newer } = self.cursor.live_counts(self.ring);
        for count in older.iter().chain(newer) {
            let in_oldest = units_in(count.cast_signed());
            in_others = in_others.saturating_sub(in_oldest);
            if let Some(room_for_oldest) = room.checked_sub(in_others)
                && let Some(into_slice) = self.time_until_weight_fits(in_oldest, room_for_oldest)
            {
                let slice_start = self.cursor.grid.start_of(future_slice);
                return self.wait_until(slice_start.saturating_add(into_slice));
            }
            future_slice = future_slice.saturating_add(1);
        }
        self.wait_until_empty()
    }

    fn wait_until_empty(&self) -> Nanos {
        let LiveCounts { older, newer } = self.cursor.live_counts(self.ring);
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

/// The share of the oldest slice's `units` that is still in the window, rounded up.
fn share_in_window(units: u64, cursor: Cursor) -> u64 {
    if units == 0 {
        return 0;
    }
    let width = cursor.grid.width;
    let outside = cursor.clamped_now.as_nanos() % width;
    let inside = width.get().saturating_sub(outside);
    scale(units, inside, width, Rounding::Up)
}

#[derive(Clone, Copy)]
enum Rounding {
    Up,
    Down,
}

/// `value · numerator / denominator`, exact, at most `u64::MAX`.
fn scale(value: u64, numerator: u64, denominator: NonZeroU64, rounding: Rounding) -> u64 {
    if let Some(product) = value.checked_mul(numerator) {
        return match rounding {
            Rounding::Up => product.div_ceil(denominator.get()),
            Rounding::Down => product / denominator,
        };
    }
    let product = u128::from(value).saturating_mul(u128::from(numerator));
    let denominator = u128::from(denominator.get());
    let scaled = match rounding {
        Rounding::Up => product.div_ceil(denominator),
        Rounding::Down => product.checked_div(denominator).unwrap_or(u128::MAX),
    };
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
