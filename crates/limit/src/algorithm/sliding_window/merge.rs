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
//! A negative count is a refund of another writer's charge. That charge may be in either of the two overlapped local
//! slices, so the refund lowers the older slice first and takes the rest from the newer one. That is the strict choice,
//! because what remains expires later. If the slices hold 2 and 4, a refund of 5 leaves 0 and 1. Three functions bring
//! refunds and charges together:
//!
//! | Refund | Charge | Function |
//! | --- | --- | --- |
//! | foreign | foreign | [`Sums::cancel_foreign_charges`] |
//! | foreign | local | [`Sums::cancel_local_charges`] |
//! | local | foreign, and a new delivery maps it to another slice | [`move_local_refunds`] |
//!
//! A total is passed as `(words, latest)`: its ring of counts, and the time of its last charge.
//!
//! Invariants: the local series is not stored, but is the total minus the sum of the foreign series. That sum does not
//! depend on the order of deliveries. The last two functions in the table move counts of the local series to other
//! slices, but add none. A slice's sum does not depend on which slices the ring currently holds.

use smallvec::SmallVec;

use super::grid::{Cursor, index_of};
use crate::{
    rule::SlidingWindow,
    series::{SeriesRef, SeriesWords, add_clock_offset},
    units::Nanos,
};

/// The local slices `oldest..=newest` that a total's ring of counters holds. Each is `width` nanoseconds long.
#[derive(Clone, Copy, Debug)]
struct Frame {
    oldest: u64,
    newest: u64,
    width: u64,
    /// Foreign times are clamped to this local time, so that no charge lies in the future.
    not_after: Nanos,
}

impl Frame {
    /// The frame of a total that was last charged at `latest`.
    fn ending_at(rule: &SlidingWindow, latest: Nanos, not_after: Nanos) -> Self {
        let cursor = Cursor::new(rule, latest, latest);
        Self {
            oldest: cursor.current.saturating_sub(u64::from(rule.slices)),
            newest: cursor.current,
            width: cursor.width(),
            not_after,
        }
    }

    fn contains(&self, slice: u64) -> bool {
        (self.oldest..=self.newest).contains(&slice)
    }

    fn slice_of(&self, instant: u64) -> u64 {
        instant.checked_div(self.width).unwrap_or(0)
    }
}

/// One slice of a foreign series, which overlaps the local slices `older..=newer`. These may be the same slice.
#[derive(Clone, Copy, Debug)]
struct MappedSlice {
    /// The slice number on the writer's grid.
    writer_slice: u64,
    count: i64,
    older: u64,
    newer: u64,
}

/// The non-zero slices of a series, newest first.
fn mapped_slices(
    rule: &SlidingWindow,
    frame: Frame,
    source: SeriesRef<'_>,
) -> impl Iterator<Item = MappedSlice> {
    let newest = frame.slice_of(source.updated_at.as_nanos());
    let words = source.words;
    (0..=u64::from(rule.slices)).filter_map(move |age| {
        let slice = newest.checked_sub(age)?;
        let word = words.get(index_of(slice, words.len()))?;
        let first = slice.saturating_mul(frame.width);
        let last = first.saturating_add(frame.width.saturating_sub(1));
        let last = last.min(source.updated_at.as_nanos());
        let mapped = MappedSlice {
            writer_slice: slice,
            count: word.cast_signed(),
            older: frame.slice_of(source.local_time(first, frame.not_after)),
            newer: frame.slice_of(source.local_time(last, frame.not_after)),
        };
        (mapped.count != 0).then_some(mapped)
    })
}

/// A foreign refund of a charge in the local slices `older..=newer`. Refunds sort by time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Refund {
    older: u64,
    newer: u64,
    /// Negative.
    count: i64,
}

/// The sum of several series on the local grid, including slices outside the frame.
#[derive(Clone, Debug, Default)]
struct Sums {
    /// `(slice, count)`, in order of time.
    counts: SmallVec<[(u64, i64); 12]>,
    /// What remains of the refunds that found too few charges in `counts`.
    unmatched: SmallVec<[Refund; 2]>,
}

impl Sums {
    fn of<'a>(
        rule: &SlidingWindow,
        frame: Frame,
        series: impl Iterator<Item = SeriesRef<'a>>,
    ) -> Self {
        let mut sums = Self::default();
        for mapped in series.flat_map(|source| mapped_slices(rule, frame, source)) {
            let MappedSlice {
                count,
                older,
                newer,
                ..
            } = mapped;
            if count < 0 {
                sums.unmatched.push(Refund {
                    older,
                    newer,
                    count,
                });
            } else {
                sums.counts.push((newer, count));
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
        sums.cancel_foreign_charges();
        sums
    }

    /// Takes each refund from the counts that it overlaps. Refunds go in order of time, so that the order of the series
    /// does not matter.
    fn cancel_foreign_charges(&mut self) {
        self.unmatched.sort_unstable();
        for refund in &mut self.unmatched {
            let first = self
                .counts
                .partition_point(|(slice, _)| *slice < refund.older);
            let from_older = self.counts.iter_mut().skip(first);
            for (_, count) in from_older.take_while(|(slice, _)| *slice <= refund.newer) {
                let taken = deficit(refund.count).min(*count);
                *count = count.saturating_sub(taken);
                refund.count = refund.count.saturating_add(taken);
            }
        }
        self.unmatched.retain(|refund| refund.count < 0);
    }

    /// The counts within `frame`. An unmatched refund is placed in its older slice.
    fn in_frame(&self, frame: Frame) -> impl Iterator<Item = (u64, i64)> {
        let unmatched = self.unmatched.iter().map(|it| (it.older, it.count));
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

    /// Finishes the unmatched refunds, which [`Self::add_to`] took wholly from their older slice. If that made the
    /// slice negative, the local charge may be in the newer slice. So counts of -3 and 4 become 0 and 1.
    fn cancel_local_charges(&self, words: &mut [u64], frame: Frame) {
        for refund in &self.unmatched {
            let Refund { older, newer, .. } = *refund;
            if older == newer || !frame.contains(older) || !frame.contains(newer) {
                continue;
            }
            let left_to_refund = deficit(count_at(words, older)).min(deficit(refund.count));
            let units = left_to_refund.min(count_at(words, newer).max(0));
            update_slice(words, older, |word| word.saturating_add(units));
            update_slice(words, newer, |word| word.saturating_sub(units));
        }
    }
}

/// How far a count is below zero: 3 for -3, and 0 for 3.
fn deficit(count: i64) -> i64 {
    count.min(0).saturating_neg()
}

fn count_at(words: &[u64], slice: u64) -> i64 {
    let word = words.get(index_of(slice, words.len()));
    word.map_or(0, |word| word.cast_signed())
}

fn update_slice(words: &mut [u64], slice: u64, change: impl FnOnce(i64) -> i64) {
    let length = words.len();
    if let Some(word) = words.get_mut(index_of(slice, length)) {
        *word = change(word.cast_signed()).cast_unsigned();
    }
}

/// Builds a total from all `series` of a counter. They hold every charge, so there are no local charges to cancel.
pub(crate) fn combine<'a>(
    rule: &SlidingWindow,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
) {
    let last = series
        .clone()
        .map(|source| source.local_updated_at(now))
        .max();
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
        // No charge in the total is later than `latest`, so clamping to it maps each charge as when it was added.
        let frame = Frame::ending_at(rule, latest, latest);
        Sums::of(rule, frame, foreign).subtract_from(&mut local, frame);
    }
    local
}

/// Updates a total when one writer's series changes from `old` to `new`. `others` are the remaining foreign series.
pub(crate) fn replace(
    rule: &SlidingWindow,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) {
    let not_after = now.max(*latest);
    let old_frame = Frame::ending_at(rule, *latest, not_after);
    // 1. Subtract the foreign series, which leaves the local series in `words`.
    let series = others.iter().copied().chain(old);
    Sums::of(rule, old_frame, series).subtract_from(words, old_frame);
    // Its negative slices are local refunds of foreign charges.
    let refunded: SmallVec<[i64; 12]> = words
        .iter()
        .map(|word| deficit(word.cast_signed()))
        .collect();
    // 2. Advance the ring to the last charge of `new`, and let the local refunds follow their charges.
    let until = new.map_or(*latest, |new| new.local_updated_at(not_after));
    Cursor::new(rule, *latest, until).advance(words, latest);
    let new_frame = Frame::ending_at(rule, *latest, not_after);
    if let (Some(old), Some(new)) = (old, new)
        && refunded.iter().any(|units| *units > 0)
    {
        move_local_refunds(rule, (words, refunded), (old_frame, old), (new_frame, new));
    }
    // 3. Add the foreign series back, which makes `words` a total again.
    let series = others.iter().copied().chain(new);
    let sums = Sums::of(rule, new_frame, series);
    sums.add_to(words, new_frame);
    sums.cancel_local_charges(words, new_frame);
}

/// Moves local refunds along with the foreign charges that they cancel; otherwise those would count again.
///
/// A foreign slice can map to another local slice in `new` than in `old`: it is dated by its last charge, and the
/// conversion to the local clock varies with the delivery delay. Say a foreign 5 was in local slice 1, and this node
/// refunded it there. If the 5 now maps to slice 2, the -5 must move to slice 2 as well.
///
/// `refunded` holds the units of the local refunds, by ring index.
fn move_local_refunds(
    rule: &SlidingWindow,
    (words, mut refunded): (&mut [u64], SmallVec<[i64; 12]>),
    (old_frame, old): (Frame, SeriesRef<'_>),
    (new_frame, new): (Frame, SeriesRef<'_>),
) {
    let length = words.len();
    for old_slice in mapped_slices(rule, old_frame, old).filter(|it| old_frame.contains(it.newer)) {
        let new_slice = mapped_slices(rule, new_frame, new)
            .find(|it| it.writer_slice == old_slice.writer_slice);
        let Some(new_slice) = new_slice else { continue };
        // A charge counts in the newer of the two local slices that it overlaps.
        let (from, to) = (old_slice.newer, new_slice.newer);
        if from == to || !new_frame.contains(to) {
            continue;
        }
        let Some(refunded) = refunded.get_mut(index_of(from, length)) else {
            continue;
        };
        let charged_in_both = old_slice.count.min(new_slice.count).max(0);
        let units = charged_in_both.min(*refunded);
        *refunded = refunded.saturating_sub(units);
        // If `from` has left the ring, advancing the ring has already erased the refund there.
        if new_frame.contains(from) {
            update_slice(words, from, |word| word.saturating_add(units));
        }
        update_slice(words, to, |word| word.saturating_sub(units));
    }
}

/// What to add to the local clock to align its grid with that of `source`. Less than one slice.
///
/// If slices last 10 s and the writer's clock is 23 s ahead, the result is 3 s. A node that takes over writing `source`
/// adopts that grid, so that the counts do not expire a slice later.
pub(crate) fn phase(rule: &SlidingWindow, source: SeriesRef<'_>) -> u64 {
    let width = Cursor::new(rule, Nanos::ZERO, Nanos::ZERO).width();
    // `offset` is the local clock minus the writer's.
    let writer_lead = source.clock_offset.wrapping_neg().cast_signed();
    let phase = writer_lead.checked_rem_euclid(width.cast_signed());
    phase.map_or(0, i64::unsigned_abs)
}

/// When the slice of the last charge leaves the window, on the local clock.
pub(crate) fn expires_at(rule: &SlidingWindow, source: SeriesRef<'_>) -> Nanos {
    let latest = Nanos::new(add_clock_offset(
        source.updated_at.as_nanos(),
        source.clock_offset,
    ));
    let cursor = Cursor::new(rule, latest, latest);
    let slices = u64::from(rule.slices).saturating_add(1);
    let end = cursor.current.saturating_add(slices);
    Nanos::new(end.saturating_mul(cursor.width()))
}
