//! Records a bucket's recent charges, so that a refund does not cancel later charges (decision 14).
//!
//! A bucket drains 1 unit per second. It is charged 10, and 8 seconds later 5, so its *level* (used capacity) is 7.
//! Refunding all 10 would now erase the 5 too. The refund must stop at the *floor*: the level that the later charges
//! alone would have produced. Here the floor is 5, so only 2 units are refunded.
//!
//! The floor is the largest `charges since t - drain since t` for any time `t` after the charge (Lindley, 1952).
//! The history knows only the time slice of each charge, so its floor can be too high by one slice's drain.
//! That error does not grow with the number of refunds, and does not depend on their order.
//!
//! The history is the last ten `u64` words of a bucket: the *span* of time that it covers, the time at which recording
//! started, and the eight counters of a sliding window that divides the span into seven slices.
//!
//! Invariant: the counts from any slice onwards are at least the unrefunded charges since that slice began,
//! so the floor is never too low.

use smallvec::SmallVec;

use super::{BucketParams, BucketUsage, REFUNDED, limit_of};
use crate::{
    algorithm::sliding_window,
    rule::{OldestSlice, SlidingWindow},
    series::SeriesRef,
    units::{Cost, Nanos, Window},
};

const SPAN: usize = REFUNDED + 1;
/// The index of the time since which the slices are complete.
const STARTED_AT: usize = SPAN + 1;
const FIRST_SLICE: usize = SPAN + 2;
/// Seven slices for the span, and the current one.
const SLICES: usize = 8;
/// The end of the history, and of the bucket's words.
pub(super) const END: usize = FIRST_SLICE + SLICES;
/// Receipts expire after an hour, so older charges need no history.
const MAX_SPAN: Nanos = Nanos::from_millis(3_600_000);

/// How far a refund may overstate a charge's age, because receipts record whole seconds.
const AGE_PADDING: Nanos = Nanos::from_millis(2_500);

/// A *position* identifies a charge for its refund. Its low bits hold the bucket's cumulative charges, which cannot
/// wrap around in a receipt's lifetime. Its high eight bits hold the slice number, modulo 256.
const CUMULATIVE_BITS: u32 = 56;
const CUMULATIVE_MASK: u64 = (1 << CUMULATIVE_BITS) - 1;
/// The age, in spans, below which eight bits identify a position's slice.
const UNAMBIGUOUS_SPANS: u64 = 256 / 7 - 1;

/// Packs a charge's slice and the cumulative charges after it into a position.
pub(super) const fn position(slice: u64, cumulative: u64) -> u64 {
    slice.unbounded_shl(CUMULATIVE_BITS) | (cumulative & CUMULATIVE_MASK)
}

pub(super) const fn charged_after(position: u64, cumulative: u64) -> u64 {
    cumulative.wrapping_sub(position) & CUMULATIVE_MASK
}

/// Identifies the charge to refund.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Locator {
    /// By its position and maximum age.
    Position(u64, Nanos),
    /// By its maximum age alone.
    Age(Nanos),
}

/// Records a charge and returns its slice. Restarts the history if the bucket's parameters have changed.
pub(super) fn charge(words: &mut [u64], usage: &BucketUsage, now: Nanos, units: u64) -> u64 {
    let params = &usage.params;
    let span = span_of(params);
    let mut units = units;
    if limit_of(words) != params.limit || words.get(SPAN) != Some(&span) {
        // History from another drain rate is useless. Assume that the whole level was charged now.
        reset(words, span, now);
        units = units.saturating_add(params.parts_to_units(usage.level));
    }
    record(words, params.window, (usage.latest, now), units)
}

/// Records `units` at `now` on the existing grid and returns their slice.
pub(super) fn record(
    words: &mut [u64],
    window: Window,
    (mut latest, now): (Nanos, Nanos),
    units: u64,
) -> u64 {
    if words.get(SPAN) == Some(&0) {
        reset(words, window.span().as_nanos(), now);
    }
    let (grid, slices) = split_words(words);
    sliding_window::charge(&grid, slices, &mut latest, now, units)
}

/// Removes a charge from the history. Returns the floor of the level without it, in *parts* (the fractions of a unit
/// in which levels are measured), or `None` if the history does not cover the charge.
pub(super) fn remove(
    words: &mut [u64],
    usage: &BucketUsage,
    now: Nanos,
    (locator, cost): (Locator, Cost),
) -> Option<u128> {
    let started_at = Nanos::new(words.get(STARTED_AT).copied().unwrap_or(0));
    let (grid, slices) = split_words(words);
    let instants = (usage.latest, now);
    let slice = match locator {
        Locator::Position(position, age) => {
            if age.as_nanos() / UNAMBIGUOUS_SPANS >= grid.window.span().as_nanos() {
                return None;
            }
            // The position holds the slice number modulo 256. Take the most recent slice that matches.
            let newest = sliding_window::slice_at(&grid, usage.latest, now);
            let slices_ago = newest.wrapping_sub(position.unbounded_shr(CUMULATIVE_BITS));
            let slice = newest.checked_sub(slices_ago & (u64::MAX >> CUMULATIVE_BITS))?;
            sliding_window::refund_at(&grid, slices, usage.latest, now, (slice, cost));
            slice
        }
        Locator::Age(age) => {
            let at = now.saturating_sub(age);
            if at.saturating_add(AGE_PADDING) < started_at {
                return None;
            }
            let slice = sliding_window::slice_at(&grid, Nanos::ZERO, at.max(started_at));
            let is_within = sliding_window::since(&grid, slices, instants, slice).is_some();
            if !is_within {
                return None;
            }
            // The charge is in this slice or a later one. Removing the oldest counts first keeps the invariant.
            sliding_window::refund_since(&grid, slices, instants, (slice, cost));
            slice
        }
    };
    let since = sliding_window::since(&grid, slices, instants, slice)?;
    Some(floor(&usage.params, since))
}

/// The highest level that the charges in `since`, newest first, can produce in a bucket that starts empty.
fn floor(params: &BucketParams, since: impl Iterator<Item = sliding_window::Slice>) -> u128 {
    let (mut charged, mut highest) = (0_u128, 0_u128);
    for sliding_window::Slice { units, ago } in since {
        charged = charged.saturating_add(params.units_to_parts(units));
        highest = highest.max(charged.saturating_sub(params.drained(ago)));
    }
    highest
}

/// Builds a merged bucket's history from that of one replica, `source`, dating each slice as late as possible. Then
/// records the `unseen` units, which other nodes charged and `source` lacks, as charged now.
pub(super) fn adopt(
    words: &mut [u64],
    window: Window,
    source: SeriesRef<'_>,
    (now, unseen): (Nanos, u64),
) {
    let mut copy: SmallVec<[u64; END]> = source.words.iter().copied().take(END).collect();
    let (grid, slices) = split_words(&mut copy);
    let started_at = source.words.get(STARTED_AT).copied().unwrap_or(0);
    let started_at = Nanos::new(source.local_time(started_at, now));
    reset(words, grid.window.span().as_nanos(), started_at);
    let last = sliding_window::slice_at(&grid, source.latest, source.latest);
    let oldest = last.saturating_sub(u64::from(grid.slices));
    let since = sliding_window::since(&grid, slices, (source.latest, source.latest), oldest);
    let mut newest_first: SmallVec<[_; SLICES]> = since.into_iter().flatten().collect();
    let mut latest = Nanos::ZERO;
    while let Some(slice) = newest_first.pop() {
        let at = source
            .local_latest(now)
            .saturating_sub(slice.ago)
            .max(latest);
        record(words, window, (latest, at), slice.units);
        latest = at;
    }
    record(words, window, (latest, now), unseen);
}

/// The time for a full bucket to drain, at least one window and at most [`MAX_SPAN`].
fn span_of(params: &BucketParams) -> u64 {
    let window = params.window.span();
    let span = if params.limit == 0 || params.ceiling <= params.limit {
        // Saves most charges a division.
        window
    } else {
        let drain = params.time_to_drain(params.units_to_parts(params.ceiling));
        drain.max(window)
    };
    span.min(MAX_SPAN).as_nanos()
}

fn reset(words: &mut [u64], span: u64, now: Nanos) {
    if let Some([stored_span, started_at, slices @ ..]) = words.get_mut(SPAN..END) {
        (*stored_span, *started_at) = (span, now.as_nanos());
        slices.fill(0);
    }
}

/// The history as a sliding window: its rule and its counters.
fn split_words(words: &mut [u64]) -> (SlidingWindow, &mut [u64]) {
    let (span, slices) = match words.get_mut(SPAN..END) {
        Some([span, _, slices @ ..]) => (*span, slices),
        _ => (0, &mut [][..]),
    };
    let grid = SlidingWindow {
        limit: 0,
        window: Window::new(Nanos::new(span).min(MAX_SPAN)).unwrap_or(Window::SHORTEST),
        slices: 7,
        oldest: OldestSlice::Full,
    };
    (grid, slices)
}
