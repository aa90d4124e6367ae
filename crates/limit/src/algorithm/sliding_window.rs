//! The sliding window: a ring of `slices + 1` counters, one for each slice of time.
//!
//! The window rarely starts at a slice boundary, so its oldest slice lies partly outside it. `OldestSlice::Weighted`
//! counts the share inside, rounded up, and `OldestSlice::Full` counts the whole slice. Newer slices count in full.
//! For example, a 60 s window has six slices. At 64 s, 10 units charged in the slice from 0 s to 10 s weigh 6.
//!
//! All keys share one grid. Slice `n` starts at `n * ceil(window / slices)`, and uses counter `n mod (slices + 1)`.
//!
//! A counter is negative, in two's complement, if another node's refund was replicated before its charge. It counts as
//! zero and is kept until the charge arrives.
//!
//! Invariants:
//! - A refusal or a peek (a check that only reads) writes nothing. This is P4 in `docs/guarantees.md`.
//! - The state records usage, not the remaining capacity, so it stays valid if the limit changes.
//! - Usage only falls between charges, so the first instant at which a cost fits has a closed form in each slice.
//! - No arithmetic overflows.
//! - If the clock goes back, the time is clamped to that of the last charge.

mod grid;
pub(crate) mod merge;

pub(crate) use self::grid::to_u64;
use self::grid::{Cursor, index_of, live_counts, units_of};
use crate::{
    algorithm::admission::{self, Admission},
    rule::SlidingWindow,
    units::{Cost, Nanos},
    verdict::{Mode, Outcome, Verdict},
};

/// Decides one check, and charges it if it is admitted and not a peek.
///
/// `counters` has `slices + 1` words. `latest` is the time of the last charge.
#[inline]
pub(crate) fn decide(
    (rule, admission): (&SlidingWindow, &Admission),
    counters: &mut [u64],
    latest: &mut Nanos,
    now: Nanos,
    (cost, mode): (Cost, Mode),
) -> Verdict {
    let cursor = Cursor::new(rule, *latest, now);
    let usage = WindowUsage::new(rule, cursor, counters);
    let outcome = admission.outcome(&usage, cost, Cost::ZERO);
    if outcome != Outcome::Allow || mode == Mode::Peek || cost == Cost::ZERO {
        return verdict_of(admission, &usage, outcome, cost);
    }
    // The charge goes to the current slice, which counts in full, so the ring need not be summed again.
    let (used, total) = (usage.used, usage.total);
    let cursor = cursor.charge(counters, latest, cost.units());
    let counter = counters.get(index_of(cursor.current, counters.len()));
    // If the counter was negative, part of the charge only cancelled that refund.
    let counted = units_of(counter.copied().unwrap_or(0)).min(cost.units());
    let (used, total) = (used.saturating_add(counted), total.saturating_add(counted));
    let charged = WindowUsage {
        rule,
        cursor,
        counters,
        total,
        used,
    };
    verdict_of(admission, &charged, outcome, cost)
}

#[inline]
fn verdict_of(
    admission: &Admission,
    usage: &WindowUsage<'_>,
    outcome: Outcome,
    cost: Cost,
) -> Verdict {
    Verdict {
        charged_slice: usage.cursor.current,
        ..admission.verdict(usage, outcome, (cost, Cost::ZERO))
    }
}

/// Adds `units` to the current slice without checking the limit. Returns the slice.
pub(crate) fn charge(
    rule: &SlidingWindow,
    counters: &mut [u64],
    latest: &mut Nanos,
    now: Nanos,
    units: u64,
) -> u64 {
    let cursor = Cursor::new(rule, *latest, now).charge(counters, latest, units);
    cursor.current
}

/// The slice that contains `now`, or `latest` if that is later.
pub(crate) fn slice_at(rule: &SlidingWindow, latest: Nanos, now: Nanos) -> u64 {
    Cursor::new(rule, latest, now).current
}

/// The charges in one slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slice {
    pub(crate) units: u64,
    /// The minimum age of those charges.
    pub(crate) ago: Nanos,
}

/// The slices from `slice` onwards, newest first; `None` if `slice` has left the window.
pub(crate) fn since(
    rule: &SlidingWindow,
    counters: &[u64],
    (latest, now): (Nanos, Nanos),
    slice: u64,
) -> Option<impl Iterator<Item = Slice>> {
    let cursor = Cursor::new(rule, latest, now);
    let oldest = cursor.current.saturating_sub(u64::from(rule.slices));
    (slice >= oldest).then(|| {
        (slice..=cursor.last_charged).rev().map(move |number| {
            let counter = counters.get(index_of(number, counters.len()));
            let end = number.saturating_add(1).saturating_mul(cursor.width());
            Slice {
                units: units_of(counter.copied().unwrap_or(0)),
                ago: now.saturating_sub(latest.min(Nanos::new(end))),
            }
        })
    })
}

/// Refunds from one slice, down to zero. Returns false if the slice is empty or has left the window.
pub(crate) fn refund_at(
    rule: &SlidingWindow,
    counters: &mut [u64],
    latest: Nanos,
    now: Nanos,
    (slice, cost): (u64, Cost),
) -> bool {
    let cursor = Cursor::new(rule, latest, now);
    let oldest = cursor.current.saturating_sub(u64::from(rule.slices));
    if slice > cursor.last_charged || slice < oldest {
        return false;
    }
    let Some(counter) = counters.get_mut(index_of(slice, counters.len())) else {
        return false;
    };
    let taken = cost.units().min(units_of(*counter));
    *counter = counter.wrapping_sub(taken);
    taken > 0
}

/// Refunds from the oldest slices first, down to zero. Returns whether the state changed.
pub(crate) fn refund(
    rule: &SlidingWindow,
    counters: &mut [u64],
    latest: Nanos,
    now: Nanos,
    cost: Cost,
) -> bool {
    refund_since(rule, counters, (latest, now), (0, cost))
}

/// Like [`refund`], but leaves the slices before `first` alone.
pub(crate) fn refund_since(
    rule: &SlidingWindow,
    counters: &mut [u64],
    (latest, now): (Nanos, Nanos),
    (first, cost): (u64, Cost),
) -> bool {
    let cursor = Cursor::new(rule, latest, now);
    let oldest = cursor.current.saturating_sub(u64::from(rule.slices));
    let mut remaining = cost.units();
    for slice in oldest.max(first)..=cursor.last_charged {
        if let Some(counter) = counters.get_mut(index_of(slice, counters.len())) {
            let taken = remaining.min(units_of(*counter));
            *counter = counter.wrapping_sub(taken);
            remaining = remaining.saturating_sub(taken);
        }
    }
    remaining < cost.units()
}

/// A sliding window's usage at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowUsage<'a> {
    rule: &'a SlidingWindow,
    cursor: Cursor,
    counters: &'a [u64],
    /// The sum of the window's slices, with the oldest in full.
    total: u64,
    /// The same sum with the oldest slice weighted as the rule requires.
    used: u64,
}

impl<'a> WindowUsage<'a> {
    /// Reads a ring that was last charged at `latest`.
    pub(crate) fn at(
        rule: &'a SlidingWindow,
        counters: &'a [u64],
        latest: Nanos,
        now: Nanos,
    ) -> Self {
        Self::new(rule, Cursor::new(rule, latest, now), counters)
    }

    fn new(rule: &'a SlidingWindow, cursor: Cursor, counters: &'a [u64]) -> Self {
        let mut total = 0_u64;
        let mut oldest = None;
        for counts in live_counts(counters, cursor) {
            oldest = oldest.or_else(|| counts.first().copied());
            for count in counts {
                total = total.saturating_add(units_of(*count));
            }
        }
        let oldest = units_of(oldest.unwrap_or(0));
        let whole = total.saturating_sub(oldest);
        Self {
            rule,
            cursor,
            counters,
            total,
            used: whole.saturating_add(cursor.oldest_share(oldest, rule.oldest)),
        }
    }
}

impl admission::Usage for WindowUsage<'_> {
    fn used(&self) -> u64 {
        self.used
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        if self.used <= room {
            return Nanos::ZERO;
        }
        // Step through future slices. In each, the oldest count is expiring and the `younger` ones count in full.
        let mut younger = self.total;
        let mut expiry_slice = self.cursor.current;
        for counts in live_counts(self.counters, self.cursor) {
            for count in counts {
                let count = units_of(*count);
                younger = younger.saturating_sub(count);
                if let Some(room) = room.checked_sub(younger)
                    && let Some(offset) =
                        self.cursor
                            .time_until_weight_fits(count, room, self.rule.oldest)
                {
                    return self.cursor.wait_until(expiry_slice, offset);
                }
                expiry_slice = expiry_slice.saturating_add(1);
            }
        }
        self.wait_until_empty()
    }

    fn wait_until_empty(&self) -> Nanos {
        let [older, younger] = live_counts(self.counters, self.cursor);
        let mut from_newest = younger.iter().rev().chain(older.iter().rev());
        let Some(age) = from_newest.position(|count| units_of(*count) > 0) else {
            return Nanos::ZERO;
        };
        let newest_used = self.cursor.last_charged.saturating_sub(to_u64(age));
        let span = u64::from(self.rule.slices).saturating_add(1);
        self.cursor.wait_until(newest_used.saturating_add(span), 0)
    }
}

#[cfg(test)]
mod tests;
