//! Merges the replicas of a sliding window by adding their counts, time slice by time slice.
//!
//! A *series* is the counts of one writer (a node), and is *foreign* if that is another node. Checks are decided on the
//! *total*, the sum of all series.
//!
//! Each writer cuts time into slices by its own clock (its *grid*), so a foreign slice can overlap two local slices.
//! Its whole count goes to the later one. The count thus expires at most one slice late, and never early. If the clocks
//! agree, sums are exact. A writer's newest slice is taken to end at its last charge.
//!
//! Example: slices last 10 s, and a foreign slice covers 13..23 s on the local clock. Its count goes to the local slice
//! 20..30. If the writer's last charge was at 17 s, the count goes to 10..20 instead.
//!
//! A negative count is a refund of another writer's charge. The charge may be in either of the overlapped local slices.
//! The refund lowers the older slice first, and takes the rest from the newer one.
//!
//! Invariants: the local series is exactly the total minus the sum of the foreign series, so the order of
//! deliveries does not affect the total. A slice's sum does not depend on which slices the ring currently holds.

use smallvec::SmallVec;

use super::grid::{Cursor, index_of};
use crate::{
    rule::SlidingWindow,
    series::{SeriesRef, SeriesWords, shifted},
    units::Nanos,
};

/// The local slices `oldest..=newest` that a total's ring of counters holds. Each is `width` nanoseconds long.
#[derive(Clone, Copy, Debug)]
struct Frame {
    oldest: u64,
    newest: u64,
    width: u64,
    /// The latest local time that a foreign charge can get, so that none lies in the future.
    bound: Nanos,
}

impl Frame {
    /// The frame of a total that was last charged at `latest`.
    fn ending_at(rule: &SlidingWindow, latest: Nanos, bound: Nanos) -> Self {
        let cursor = Cursor::new(rule, latest, latest);
        Self {
            oldest: cursor.slice.saturating_sub(u64::from(rule.slices)),
            newest: cursor.slice,
            width: cursor.width(),
            bound,
        }
    }

    fn contains(&self, slice: u64) -> bool {
        (self.oldest..=self.newest).contains(&slice)
    }

    fn slice_of(&self, instant: u64) -> u64 {
        instant.checked_div(self.width).unwrap_or(0)
    }
}

/// One slice of a foreign series, which overlaps the local slices `from..=to`.
#[derive(Clone, Copy, Debug)]
struct MappedSlice {
    /// The slice number on the writer's grid.
    slice: u64,
    count: i64,
    from: u64,
    to: u64,
}

/// The non-zero slices of a series, newest first.
fn mapped_slices(
    rule: &SlidingWindow,
    frame: Frame,
    source: SeriesRef<'_>,
) -> impl Iterator<Item = MappedSlice> {
    let newest = frame.slice_of(source.latest.as_nanos());
    let words = source.words;
    (0..=u64::from(rule.slices)).filter_map(move |age| {
        let slice = newest.checked_sub(age)?;
        let word = words.get(index_of(slice, words.len()))?;
        let first = slice.saturating_mul(frame.width);
        let last = first.saturating_add(frame.width.saturating_sub(1));
        let last = last.min(source.latest.as_nanos());
        let mapped = MappedSlice {
            slice,
            count: word.cast_signed(),
            from: frame.slice_of(source.local_time(first, frame.bound)),
            to: frame.slice_of(source.local_time(last, frame.bound)),
        };
        (mapped.count != 0).then_some(mapped)
    })
}

/// The sum of several series on the local grid, including slices outside the frame.
#[derive(Clone, Debug, Default)]
struct Sums {
    /// `(slice, count)`, in order of time.
    counts: SmallVec<[(u64, i64); 12]>,
    /// `(from, to, negative count)` of refunds that found no charge in the slices `from..=to`.
    unmatched: SmallVec<[(u64, u64, i64); 2]>,
}

impl Sums {
    fn of<'a>(
        rule: &SlidingWindow,
        frame: Frame,
        series: impl Iterator<Item = SeriesRef<'a>>,
    ) -> Self {
        let mut sums = Self::default();
        for mapped in series.flat_map(|source| mapped_slices(rule, frame, source)) {
            if mapped.count < 0 {
                sums.unmatched.push((mapped.from, mapped.to, mapped.count));
            } else {
                sums.counts.push((mapped.to, mapped.count));
            }
        }
        sums.counts.sort_unstable();
        sums.counts.dedup_by(|next, previous| {
            let is_same = next.0 == previous.0;
            if is_same {
                previous.1 = previous.1.saturating_add(next.1);
            }
            is_same
        });
        // Apply refunds in order of time, so that the order of the series does not matter.
        sums.unmatched.sort_unstable();
        for (from, to, unmatched) in &mut sums.unmatched {
            let first = sums.counts.partition_point(|(slice, _)| slice < from);
            let touched = sums.counts.iter_mut().skip(first);
            for (_, count) in touched.take_while(|(slice, _)| slice <= to) {
                let taken = unmatched.saturating_neg().min(*count);
                *count = count.saturating_sub(taken);
                *unmatched = unmatched.saturating_add(taken);
            }
        }
        sums.unmatched.retain(|(_, _, unmatched)| *unmatched < 0);
        sums
    }

    /// The counts within `frame`. An unmatched refund is placed in the first slice that it overlaps.
    fn in_frame(&self, frame: Frame) -> impl Iterator<Item = (u64, i64)> {
        let unmatched = self
            .unmatched
            .iter()
            .map(|(from, _, count)| (*from, *count));
        let all = self.counts.iter().copied().chain(unmatched);
        all.filter(move |(slice, _)| frame.contains(*slice))
    }

    fn add_to(&self, words: &mut [u64], frame: Frame) {
        for (slice, count) in self.in_frame(frame) {
            update_slice(words, slice, |word| word.saturating_add(count));
        }
    }

    fn subtract_from(&self, words: &mut [u64], frame: Frame) {
        for (slice, count) in self.in_frame(frame) {
            update_slice(words, slice, |word| word.saturating_sub(count));
        }
    }

    /// Cancels unmatched foreign refunds against local charges. [`Self::add_to`] put each refund in slice `from`. If
    /// that slice is now negative, the charge may be in slice `to`, so the excess moves there, up to that count.
    fn match_refunds(&self, words: &mut [u64], frame: Frame) {
        let length = words.len();
        for (from, to, unmatched) in &self.unmatched {
            if from == to || !frame.contains(*from) || !frame.contains(*to) {
                continue;
            }
            let at = |slice: u64| {
                words
                    .get(index_of(slice, length))
                    .map_or(0, |word| word.cast_signed())
            };
            let deficit = at(*from).max(*unmatched).min(0).saturating_neg();
            let moved = deficit.min(at(*to).max(0));
            update_slice(words, *from, |word| word.saturating_add(moved));
            update_slice(words, *to, |word| word.saturating_sub(moved));
        }
    }
}

fn update_slice(words: &mut [u64], slice: u64, change: impl FnOnce(i64) -> i64) {
    let length = words.len();
    if let Some(word) = words.get_mut(index_of(slice, length)) {
        *word = change(word.cast_signed()).cast_unsigned();
    }
}

pub(crate) fn combine<'a>(
    rule: &SlidingWindow,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
) {
    let last = series.clone().map(|source| source.local_latest(now)).max();
    *latest = last.unwrap_or(*latest);
    words.fill(0);
    let frame = Frame::ending_at(rule, *latest, now);
    Sums::of(rule, frame, series).add_to(words, frame);
}

/// The local writer's series: the total minus the `foreign` series.
pub(crate) fn local_series<'a>(
    rule: &SlidingWindow,
    (words, latest): (&[u64], Nanos),
    foreign: impl Iterator<Item = SeriesRef<'a>>,
) -> SeriesWords {
    let mut local = SeriesWords::from_slice(words);
    let mut foreign = foreign.peekable();
    if foreign.peek().is_some() {
        let frame = Frame::ending_at(rule, latest, latest);
        Sums::of(rule, frame, foreign).subtract_from(&mut local, frame);
    }
    local
}

/// Updates a total when one writer's series changes from `old` to `new`: subtracts all foreign series,
/// advances the ring, and adds them again.
pub(crate) fn replace(
    rule: &SlidingWindow,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) {
    let bound = now.max(*latest);
    let before = Frame::ending_at(rule, *latest, bound);
    let series = others.iter().copied().chain(old);
    Sums::of(rule, before, series).subtract_from(words, before);
    // Only the local series remains. Its negative slices are local refunds of foreign charges.
    let deficits: SmallVec<[i64; 12]> =
        words.iter().map(|word| word.cast_signed().min(0)).collect();
    let until = new.map_or(*latest, |new| new.local_latest(bound));
    Cursor::new(rule, *latest, until).charge(words, latest, 0);
    let after = Frame::ending_at(rule, *latest, bound);
    if let (Some(old), Some(new)) = (old, new)
        && deficits.iter().any(|deficit| *deficit < 0)
    {
        move_refunds(rule, (words, deficits), (before, old), (after, new));
    }
    let series = others.iter().copied().chain(new);
    let sums = Sums::of(rule, after, series);
    sums.add_to(words, after);
    sums.match_refunds(words, after);
}

/// Moves local refunds along with the foreign charges that they cancel; otherwise those would count again.
///
/// A foreign slice can map to another local slice in `new` than in `old`: it is dated by its last charge, and the
/// conversion to the local clock varies with the delivery delay. `deficits` holds the local refunds, by ring index.
fn move_refunds(
    rule: &SlidingWindow,
    (words, mut deficits): (&mut [u64], SmallVec<[i64; 12]>),
    (before, old): (Frame, SeriesRef<'_>),
    (after, new): (Frame, SeriesRef<'_>),
) {
    let length = words.len();
    for mapped in mapped_slices(rule, before, old).filter(|mapped| before.contains(mapped.to)) {
        let moved = mapped_slices(rule, after, new).find(|moved| moved.slice == mapped.slice);
        let Some(moved) = moved.filter(|moved| moved.to != mapped.to && after.contains(moved.to))
        else {
            continue;
        };
        let Some(deficit) = deficits.get_mut(index_of(mapped.to, length)) else {
            continue;
        };
        let count = mapped
            .count
            .min(moved.count)
            .min(deficit.saturating_neg())
            .max(0);
        *deficit = deficit.saturating_add(count);
        if after.contains(mapped.to) {
            update_slice(words, mapped.to, |word| word.saturating_add(count));
        }
        update_slice(words, moved.to, |word| word.saturating_sub(count));
    }
}

/// What to add to the local clock to align its grid with that of `source`. Less than one slice.
pub(crate) fn phase(rule: &SlidingWindow, source: SeriesRef<'_>) -> u64 {
    let width = Cursor::new(rule, Nanos::ZERO, Nanos::ZERO).width();
    let behind = source.offset.wrapping_neg().cast_signed();
    let phase = behind.checked_rem_euclid(width.cast_signed());
    phase.map_or(0, i64::unsigned_abs)
}

/// When the slice of the last charge leaves the window, on the local clock.
pub(crate) fn expires_at(rule: &SlidingWindow, source: SeriesRef<'_>) -> Nanos {
    let latest = Nanos::new(shifted(source.latest.as_nanos(), source.offset));
    let cursor = Cursor::new(rule, latest, latest);
    let slices = u64::from(rule.slices).saturating_add(1);
    let end = cursor.slice.saturating_add(slices);
    Nanos::new(end.saturating_mul(cursor.width()))
}
