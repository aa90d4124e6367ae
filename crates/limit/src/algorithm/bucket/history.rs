//! What a bucket was charged lately, by slices of the time in which a full one drains: how much of a charge may go
//! back, in whatever order charges do.
//!
//! Had a charge never been, the level would be lower by all of it, unless the bucket had run empty since. Then it would
//! be what has been charged after that less what has drained since (the queue's recursion of Lindley, 1952): the
//! most that this can be, for any instant after the charge, is the level's floor. Counts of slices say it within what
//! drains in one slice, once for all charges and not for each.
//!
//! Another store that takes a series over takes its slices too, each for as late as it can have been.
//!
//! Pure functions on the bucket's words: the time that seven slices span, since when they count, and a count for each of
//! eight. Invariant: from each slice on there is at least what was charged from then on and stands, so that no floor is
//! too low.

use smallvec::SmallVec;

use super::{BucketUsage, GIVEN, Numbers, limit_of};
use crate::{
    algorithm::sliding_window,
    rule::{OldestSlice, SlidingWindow},
    series::SeriesRef,
    units::{Cost, Nanos, Window},
};

/// The word of the span; the next is that of the instant since which the slices have everything.
const SPAN: usize = GIVEN + 1;
const FIRST_SLICE: usize = SPAN + 2;
/// Slices that are told apart: seven make the span.
const SLICES: usize = 8;
/// All words of a bucket: these are the last.
pub(super) const END: usize = FIRST_SLICE + SLICES;
/// Receipts live no longer, so that no slices are needed for older charges.
const LONGEST: Nanos = Nanos::from_millis(3_600_000);

/// An age may be told as so much more than it is: receipts tell whole seconds.
const TOLD_OLDER: Nanos = Nanos::from_millis(2_500);

/// Bits of a place that are a mark: more than a limit of any size lets through in the life of a receipt. The
/// others are the slice's.
const MARK_BITS: u32 = 56;
const MARKS: u64 = (1 << MARK_BITS) - 1;
/// For so many spans a place's slice is that slice and no later one.
const SPANS_APART: u64 = 256 / 7 - 1;

/// The place of what was charged in that slice, up to that mark.
pub(super) const fn place(slice: u64, mark: u64) -> u64 {
    slice.unbounded_shl(MARK_BITS) | (mark & MARKS)
}

/// Units that were charged after a place.
pub(super) const fn charged_after(place: u64, mark: u64) -> u64 {
    mark.wrapping_sub(place) & MARKS
}

/// Which charge goes back.
#[derive(Clone, Copy, Debug)]
pub(super) enum Which {
    /// The one of that place, which is so old at most.
    Place(u64, Nanos),
    /// One that is so old at most.
    Age(Nanos),
}

/// Counts units at an instant. Returns their slice.
pub(super) fn charge(words: &mut [u64], reading: &BucketUsage, now: Nanos, units: u64) -> u64 {
    let numbers = &reading.numbers;
    let span = span_of(numbers);
    let mut units = units;
    if limit_of(words) != numbers.limit || words.get(SPAN) != Some(&span) {
        // What drained at another rate says nothing at this one. All that is there may have been charged now.
        begin(words, span, now);
        units = units.saturating_add(numbers.units_of(reading.level));
    }
    note(words, numbers.window, (reading.latest, now), units)
}

/// Counts units at an instant, whatever the numbers. Returns their slice.
pub(super) fn note(
    words: &mut [u64],
    window: Window,
    (mut latest, now): (Nanos, Nanos),
    units: u64,
) -> u64 {
    if words.get(SPAN) == Some(&0) {
        begin(words, window.span().as_nanos(), now);
    }
    let (grid, slices) = parts_of(words);
    sliding_window::charge(&grid, slices, &mut latest, now, units)
}

/// Takes units of a charge out. Returns the floor of the level without them, in parts; `None` if it cannot be told.
pub(super) fn take_out(
    words: &mut [u64],
    reading: &BucketUsage,
    now: Nanos,
    (which, cost): (Which, Cost),
) -> Option<u128> {
    let begun = Nanos::new(words.get(SPAN.saturating_add(1)).copied().unwrap_or(0));
    let (grid, slices) = parts_of(words);
    let instants = (reading.latest, now);
    let slice = match which {
        Which::Place(place, age) => {
            if age.as_nanos() / SPANS_APART >= grid.window.span().as_nanos() {
                return None;
            }
            let newest = sliding_window::slice_at(&grid, reading.latest, now);
            let apart = newest.wrapping_sub(place.unbounded_shr(MARK_BITS));
            let slice = newest.checked_sub(apart & (u64::MAX >> MARK_BITS))?;
            sliding_window::refund_at(&grid, slices, reading.latest, now, (slice, cost));
            slice
        }
        Which::Age(age) => {
            let at = now.saturating_sub(age);
            if at.saturating_add(TOLD_OLDER) < begun {
                return None;
            }
            let slice = sliding_window::slice_at(&grid, Nanos::ZERO, at.max(begun));
            let is_within = sliding_window::since(&grid, slices, instants, slice).is_some();
            if !is_within {
                return None;
            }
            // It is there or later. From the oldest on, so that nothing is missing from where it was charged.
            sliding_window::refund_since(&grid, slices, instants, (slice, cost));
            slice
        }
    };
    let since = sliding_window::since(&grid, slices, instants, slice)?;
    Some(floor(&reading.numbers, since))
}

/// The highest that a level can be that was empty at some instant, of what was charged in each slice since, the newest
/// first, and how long ago it ended.
fn floor(numbers: &Numbers, since: impl Iterator<Item = sliding_window::Slice>) -> u128 {
    let (mut charged, mut highest) = (0_u128, 0_u128);
    for sliding_window::Slice { units, ago } in since {
        charged = charged.saturating_add(numbers.parts_of(units));
        highest = highest.max(charged.saturating_sub(numbers.drained(ago)));
    }
    highest
}

/// Begins a new total with what a series tells of its slices, and units more that were charged now.
pub(super) fn adopt(
    words: &mut [u64],
    window: Window,
    kept: SeriesRef<'_>,
    (now, more): (Nanos, u64),
) {
    let mut told: SmallVec<[u64; END]> = kept.words.iter().copied().take(END).collect();
    let (grid, slices) = parts_of(&mut told);
    let begun = kept.words.get(SPAN.saturating_add(1)).copied().unwrap_or(0);
    let begun = Nanos::new(kept.local_time(begun, now));
    begin(words, grid.window.span().as_nanos(), begun);
    let last = sliding_window::slice_at(&grid, kept.latest, kept.latest);
    let oldest = last.saturating_sub(u64::from(grid.slices));
    let since = sliding_window::since(&grid, slices, (kept.latest, kept.latest), oldest);
    let mut newest_first: SmallVec<[_; SLICES]> = since.into_iter().flatten().collect();
    let mut latest = Nanos::ZERO;
    while let Some(slice) = newest_first.pop() {
        let at = kept.local_latest(now).saturating_sub(slice.ago).max(latest);
        note(words, window, (latest, at), slice.units);
        latest = at;
    }
    note(words, window, (latest, now), more);
}

/// The time in which a full bucket drains, a window at least.
fn span_of(numbers: &Numbers) -> u64 {
    let window = numbers.window.span();
    let span = if numbers.limit == 0 || numbers.ceiling <= numbers.limit {
        // Spares most charges a division.
        window
    } else {
        let drain = numbers.time_to_drain(numbers.parts_of(numbers.ceiling));
        drain.max(window)
    };
    span.min(LONGEST).as_nanos()
}

fn begin(words: &mut [u64], span: u64, now: Nanos) {
    if let Some([own, begun, slices @ ..]) = words.get_mut(SPAN..END) {
        (*own, *begun) = (span, now.as_nanos());
        slices.fill(0);
    }
}

/// The slices, and their grid.
fn parts_of(words: &mut [u64]) -> (SlidingWindow, &mut [u64]) {
    let (span, slices) = match words.get_mut(SPAN..END) {
        Some([span, _, slices @ ..]) => (*span, slices),
        _ => (0, &mut [][..]),
    };
    let grid = SlidingWindow {
        limit: 0,
        window: Window::new(Nanos::new(span).min(LONGEST)).unwrap_or(Window::SHORTEST),
        slices: 7,
        oldest: OldestSlice::Full,
    };
    (grid, slices)
}
