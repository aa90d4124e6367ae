//! Records a bucket's recent charges, so that a refund does not cancel later charges.
//!
//! A bucket drains 1 unit per second. It is charged 10, and 8 seconds later 5, so its *level* (used capacity) is 7.
//! Refunding all 10 would now erase the 5 too. The refund must stop at the *floor*: the level that the later charges
//! alone would have produced. Here the floor is 5, so only 2 units are refunded.
//!
//! To find the floor, the history counts the charged units per time slice, with the `sliding_window` algorithm. It is
//! stored in the last ten of the bucket's `u64` words. It does not know when in its slice a charge was made, so a floor
//! can be too high by one slice's drain. That error does not depend on the number or order of refunds.
//!
//! Invariant: the counts from any slice onwards are at least the unrefunded charges since that slice began,
//! so the floor is never too low. See `docs/decisions/0014-reservations-of-buckets.md`.

use smallvec::SmallVec;

use super::{BucketParams, BucketUsage, REFUNDED, limit_of, position, word};
use crate::{
    algorithm::sliding_window::{self, Slice},
    rule::{OldestSlice, SlidingWindow},
    series::SeriesRef,
    units::{Cost, Nanos, Window},
};

/// The index of the *span*: how far back the history reaches, in nanoseconds. It is zero until recording starts.
const SPAN: usize = REFUNDED + 1;
/// The index of the time at which recording started. Earlier charges are not in the history.
const STARTED_AT: usize = SPAN + 1;
/// The index of the first count. There is one for each slice of the span, and one for the current slice.
const FIRST_COUNT: usize = SPAN + 2;
const COUNTS: usize = 8;
const SLICES_PER_SPAN: u8 = 7;
/// The end of the history, and of the bucket's words.
pub(super) const END: usize = FIRST_COUNT + COUNTS;

/// A refund needs the check's receipt, which expires after an hour, so older charges need no history.
const MAX_SPAN: Nanos = Nanos::from_millis(3_600_000);
/// How far a refund may overstate a charge's age, because receipts record whole seconds.
const MAX_AGE_ERROR: Nanos = Nanos::from_millis(2_500);
/// A [`position`] keeps only the low bits of its slice number. From this age in spans of 7 slices, those may have
/// wrapped around.
const AMBIGUOUS_AFTER_SPANS: u64 = position::SLICE_PERIOD / 7 - 1;

/// Records a local charge and returns its slice. Restarts the history if the bucket's parameters have changed.
pub(super) fn charge(words: &mut [u64], usage: &BucketUsage, now: Nanos, mut units: u64) -> u64 {
    let params = &usage.params;
    let span = span_for(params);
    if limit_of(words) != params.limit || word(words, SPAN) != span.as_nanos() {
        // History from another drain rate is useless. Assume that the whole level was charged now.
        restart(words, span, now);
        units = units.saturating_add(params.parts_to_units(usage.level));
    }
    record(words, params.window, (usage.latest, now), units)
}

/// Adds `units` to the slice that contains `now`, and returns that slice. `latest` is the time of the previous record.
/// If recording has not started, it starts with a span of one `window`.
pub(super) fn record(
    words: &mut [u64],
    window: Window,
    (mut latest, now): (Nanos, Nanos),
    units: u64,
) -> u64 {
    if word(words, SPAN) == 0 {
        restart(words, window.span(), now);
    }
    sliding_window::charge(&slicing(words), counts_mut(words), &mut latest, now, units)
}

/// Removes a charge that is at most `age` old; its `position`, from the receipt, names its slice.
/// Returns the floor in *parts* (fractions of a unit), or `None` if the history is too short.
pub(super) fn remove_by_position(
    words: &mut [u64],
    usage: &BucketUsage,
    now: Nanos,
    (position, age, cost): (u64, Nanos, Cost),
) -> Option<u128> {
    let (slicing, latest) = (slicing(words), usage.latest);
    if age.as_nanos() / AMBIGUOUS_AFTER_SPANS >= slicing.window.span().as_nanos() {
        return None;
    }
    let slice = position::slice(position, sliding_window::slice_at(&slicing, latest, now))?;
    sliding_window::refund_at(&slicing, counts_mut(words), latest, now, (slice, cost));
    let later = sliding_window::since(&slicing, counts(words), (latest, now), slice)?;
    Some(floor(&usage.params, later))
}

/// Like [`remove_by_position`], for a charge known only by its maximum `age`.
pub(super) fn remove_by_age(
    words: &mut [u64],
    usage: &BucketUsage,
    now: Nanos,
    (cost, age): (Cost, Nanos),
) -> Option<u128> {
    let (slicing, times) = (slicing(words), (usage.latest, now));
    let started_at = Nanos::new(word(words, STARTED_AT));
    let earliest = now.saturating_sub(age);
    let slice = slice_containing(&slicing, earliest.max(started_at));
    let predates_history = earliest.saturating_add(MAX_AGE_ERROR) < started_at;
    let has_expired = sliding_window::since(&slicing, counts(words), times, slice).is_none();
    if predates_history || has_expired {
        return None;
    }
    // The charge is in this slice or a later one. Removing the oldest counts first keeps the invariant.
    sliding_window::refund_since(&slicing, counts_mut(words), times, (slice, cost));
    let later = sliding_window::since(&slicing, counts(words), times, slice)?;
    Some(floor(&usage.params, later))
}

/// The level that these charges leave in a bucket that starts empty: the largest `charged since t - drained since t`
/// for any time `t` (Lindley, 1952). At 1 unit per second, 9 charged 3 s ago and 2 now leave `max(2, 11 - 3) = 8`.
fn floor(params: &BucketParams, newest_first: impl Iterator<Item = Slice>) -> u128 {
    let (mut charged, mut highest) = (0_u128, 0_u128);
    for Slice { units, ago } in newest_first {
        charged = charged.saturating_add(params.units_to_parts(units));
        highest = highest.max(charged.saturating_sub(params.drained(ago)));
    }
    highest
}

/// Replaces the history with that of `source`, another node's copy of the bucket. The two clocks differ, so each count
/// is recorded anew, at the latest local time at which it can have been charged. Returns the time of the last record.
pub(super) fn copy_from(
    words: &mut [u64],
    window: Window,
    source: SeriesRef<'_>,
    now: Nanos,
) -> Nanos {
    let slicing = slicing(source.words);
    let started_at = source.local_time(word(source.words, STARTED_AT), now);
    restart(words, slicing.window.span(), Nanos::new(started_at));
    let newest = slice_containing(&slicing, source.updated_at);
    let oldest = newest.saturating_sub(u64::from(SLICES_PER_SPAN));
    let at_last_charge = (source.updated_at, source.updated_at);
    let slices = sliding_window::since(&slicing, counts(source.words), at_last_charge, oldest);
    let newest_first: SmallVec<[Slice; COUNTS]> = slices.into_iter().flatten().collect();
    let (last_charge, mut latest) = (source.local_updated_at(now), Nanos::ZERO);
    for slice in newest_first.iter().rev() {
        let at = last_charge.saturating_sub(slice.ago).max(latest);
        record(words, window, (latest, at), slice.units);
        latest = at;
    }
    latest
}

/// The span that a bucket needs: the time to drain its ceiling (the largest capacity of any rule that shares it), at
/// least one window and at most [`MAX_SPAN`].
fn span_for(params: &BucketParams) -> Nanos {
    let mut span = params.window.span();
    if params.limit > 0 && params.ceiling > params.limit {
        span = span.max(params.time_to_drain(params.units_to_parts(params.ceiling)));
    }
    span.min(MAX_SPAN)
}

fn restart(words: &mut [u64], span: Nanos, now: Nanos) {
    if let Some([stored_span, started_at, counts @ ..]) = words.get_mut(SPAN..END) {
        (*stored_span, *started_at) = (span.as_nanos(), now.as_nanos());
        counts.fill(0);
    }
}

/// How the history cuts time into slices, as a rule for the `sliding_window` functions. Its limit is unused.
fn slicing(words: &[u64]) -> SlidingWindow {
    let span = Nanos::new(word(words, SPAN)).min(MAX_SPAN);
    SlidingWindow {
        limit: 0,
        window: Window::new(span).unwrap_or(Window::SHORTEST),
        slices: SLICES_PER_SPAN,
        oldest: OldestSlice::Full,
    }
}

fn slice_containing(slicing: &SlidingWindow, time: Nanos) -> u64 {
    sliding_window::slice_at(slicing, time, time)
}

fn counts(words: &[u64]) -> &[u64] {
    words.get(FIRST_COUNT..END).unwrap_or_default()
}

fn counts_mut(words: &mut [u64]) -> &mut [u64] {
    words.get_mut(FIRST_COUNT..END).unwrap_or_default()
}
