//! Records a bucket's recent charges, so that a refund does not cancel later charges.
//!
//! A bucket drains 1 unit per second. It is charged 10, and 8 seconds later 5, so its level is 7. Refunding all 10
//! would now erase the 5 too. The refund must stop at the level that the later charges alone would have left. Here that
//! is 5, so only 2 units are refunded.
//!
//! A refund first removes its own charge from the history, and then calls [`History::level_from_charges_since`] to
//! compute that level. It finds its charge by the *position*, a number in the check's receipt, or else by its age.
//!
//! The history covers a length of time called its *span*, which is about the time that a full bucket takes to drain.
//! The span is cut into seven *slices*. A ring holds the units charged in each, and in the slice that is in progress.
//!
//! The history does not know when in its slice a charge was made, and assumes the latest possible time. The computed
//! level can therefore be too high by what drains in one slice.
//!
//! Invariant: take any slice, and add up its count and all newer counts. That sum is at least the units that were
//! charged since the slice began and not refunded. So the computed level is never too low.
//!
//! The history costs each bucket 80 bytes. Simpler rules fail when reservations settle in any order, as those for a
//! language model do. Take twenty requests a second that each reserve 4,000, use 500 and last 2 to 18 s, and so use 60%
//! of the limit. Refunding the level minus all later charges refused a sixth of them, and draining all charges in
//! proportion a ninth. Always refunding in full would admit a burst twice.
//!
//! If the limit or the burst has changed since the charge, the history does not apply. If an owner missed a refund and
//! the bucket has since emptied, that refund may cancel later charges when the key returns, once and within one window.

use smallvec::SmallVec;
use tollgate_limit::{Nanos, Window, series::SeriesRef};

use super::{
    BucketParams, Position, charge_sum::SLICE_PERIOD, layout, params::Parts, refund::Charge,
};
use crate::algorithm::grid::{Cursor, Grid, units_at};

/// The history is stored as two `u64` words, for [`Recorded::span`] and [`Recorded::since`], and a ring of counts.
pub(super) const WORDS: usize = RING_START + RING_LENGTH;
const RING_START: usize = 2;
/// One count for each slice of the span, and one for the current slice.
const RING_LENGTH: usize = 8;
const SLICES_PER_SPAN: u8 = 7;

/// A refund needs the check's receipt, which expires after an hour, so older charges need no history.
const MAX_SPAN: Nanos = Nanos::from_millis(3_600_000);
/// How far a refund may overstate its charge's age. Receipts record only whole seconds, so the sender of a refund adds
/// a safety margin of about two seconds.
const MAX_AGE_ERROR: Nanos = Nanos::from_millis(2_500);

/// A bucket's history, borrowed for writing.
pub(super) struct History<'a> {
    words: &'a mut [u64],
    /// The time up to which the ring has been advanced.
    updated_at: Nanos,
}

impl<'a> History<'a> {
    /// The history within the words of a bucket that was last written at `updated_at`.
    pub(super) fn new(bucket_words: &'a mut [u64], updated_at: Nanos) -> Self {
        Self {
            words: layout::history_mut(bucket_words),
            updated_at,
        }
    }

    /// Replaces a bucket's history with the history in `source`, which is another node's copy of the bucket.
    ///
    /// The two nodes have different clocks, so their slices do not line up. Each count is therefore added anew, at the
    /// latest local time at which it can have been charged.
    pub(super) fn copied_from(
        source: SeriesRef<'_>,
        bucket_words: &'a mut [u64],
        window: Window,
        now: Nanos,
    ) -> Self {
        // On the source's clock: read each count, with its age at the source's last write.
        let original = Recorded::decode(layout::history_of(source.words), source.updated_at);
        let oldest_slice = original.cursor(source.updated_at).oldest_slice();
        let newest_first: SmallVec<SliceCharges, RING_LENGTH> = original
            .charges_since(oldest_slice, source.updated_at)
            .collect();

        // On the local clock: add the counts at the same ages, oldest first. A ring cannot go back in time, so the copy
        // starts at time zero.
        let mut copy = Self::new(bucket_words, Nanos::ZERO);
        copy.restart(
            original.valid_span(),
            source.local_time(original.since, now),
        );
        let last_write = source.local_updated_at(now);
        for charges in newest_first.iter().rev() {
            let charged_at = last_write.saturating_sub(charges.min_age);
            copy.add(window, charged_at, charges.units);
        }
        copy
    }

    /// Whether the history reaches back exactly as far as a bucket with `params` needs.
    pub(super) fn has_span_for(&self, params: &BucketParams) -> bool {
        self.recorded().span == span_for(params)
    }

    /// Forgets all charges, and records `level` as one charge at `now`.
    pub(super) fn restart_with_level(&mut self, params: &BucketParams, level: Parts, now: Nanos) {
        self.restart(span_for(params), now);
        self.add(params.window, now, level.ceil_units(params.window));
    }

    /// Adds `units` to the current slice, and returns that slice's number.
    pub(super) fn add(&mut self, window: Window, now: Nanos, units: u64) -> u64 {
        if self.recorded().span == Nanos::ZERO {
            // A merge or a refund has come before the first local charge. One window serves as the span for now. The
            // next charge checks `has_span_for`, and restarts the history if the bucket needs another span.
            self.restart(window.span(), now);
        }
        let cursor = self.recorded().cursor(now);
        cursor.charge(self.ring_mut(), units);
        self.updated_at = cursor.clamped_now;
        cursor.current_slice
    }

    /// Moves on to the current slice without adding anything.
    pub(super) fn advance(&mut self, window: Window, now: Nanos) {
        self.add(window, now, 0);
    }

    /// Removes a charge from its slice, and returns that slice's number.
    ///
    /// `position` holds only the low 8 bits of that number, so the result is `None` for a very old charge. It is also
    /// `None` if those bits match no slice so far.
    pub(super) fn remove_by_position(
        &mut self,
        charge: Charge,
        position: Position,
        now: Nanos,
    ) -> Option<u64> {
        let recorded = self.recorded();
        if recorded.may_slice_number_have_wrapped(charge.max_age) {
            return None;
        }
        let cursor = recorded.cursor(now);
        let slice = position.slice(cursor.current_slice)?;
        cursor.take_from_slice(self.ring_mut(), slice, charge.cost.units());
        Some(slice)
    }

    /// Removes a charge of which only the maximum age is known. Returns the oldest slice in which the charge can have
    /// been made, or `None` if the history does not reach back that far.
    pub(super) fn remove_by_age(&mut self, charge: Charge, now: Nanos) -> Option<u64> {
        let recorded = self.recorded();
        let cursor = recorded.cursor(now);
        let earliest = now.saturating_sub(charge.max_age);
        let slice = cursor.grid.slice_at(earliest.max(recorded.since));
        // The age may be overstated, so the charge may really be up to `MAX_AGE_ERROR` later than `earliest`. If even
        // that time is before recording started, the charge is not in the ring.
        let predates_recording = earliest.saturating_add(MAX_AGE_ERROR) < recorded.since;
        if predates_recording || slice < cursor.oldest_slice() {
            return None;
        }
        // The charge is in this slice or a newer one. Taking from the oldest of them can only leave the newer counts
        // too high, which the invariant allows.
        cursor.take_oldest_first(self.ring_mut(), slice, charge.cost.units());
        Some(slice)
    }

    /// The level that the charges from `slice` onwards leave in a bucket that starts empty; `None` if `slice` expired.
    ///
    /// It is the largest `charged since t - drained since t` for any time `t` (Lindley, 1952). At 1 unit per second,
    /// 9 charged 3 s ago and 2 now leave `max(2, 11 - 3) = 8`.
    pub(super) fn level_from_charges_since(
        &self,
        slice: u64,
        params: &BucketParams,
        now: Nanos,
    ) -> Option<Parts> {
        let recorded = self.recorded();
        if slice < recorded.cursor(now).oldest_slice() {
            return None;
        }
        let (mut charged, mut level) = (Parts::ZERO, Parts::ZERO);
        for SliceCharges { units, min_age } in recorded.charges_since(slice, now) {
            charged = charged.saturating_add(params.to_parts(units));
            level = level.max(charged.saturating_sub(params.drained_in(min_age)));
        }
        Some(level)
    }

    fn restart(&mut self, span: Nanos, now: Nanos) {
        if let [stored_span, since, ring @ ..] = self.words {
            (*stored_span, *since) = (span.as_nanos(), now.as_nanos());
            ring.fill(0);
        }
    }

    fn recorded(&self) -> Recorded<'_> {
        Recorded::decode(self.words, self.updated_at)
    }

    fn ring_mut(&mut self) -> &mut [u64] {
        self.words.get_mut(RING_START..).unwrap_or_default()
    }
}

/// A history, decoded for reading.
#[derive(Clone, Copy)]
struct Recorded<'a> {
    /// How far back the ring reaches. Zero until recording starts.
    span: Nanos,
    /// When recording started. Earlier charges are not in the ring.
    since: Nanos,
    ring: &'a [u64],
    updated_at: Nanos,
}

impl<'a> Recorded<'a> {
    fn decode(words: &'a [u64], updated_at: Nanos) -> Self {
        let ([span, since], ring) = words.split_first_chunk().unwrap_or((&[0; RING_START], &[]));
        Self {
            span: Nanos::new(*span),
            since: Nanos::new(*since),
            ring,
            updated_at,
        }
    }

    /// The span, forced into the range that the ring supports. The stored value can be outside that range: it is zero
    /// before recording starts, `add` may store a very long window, and a peer can send anything.
    fn valid_span(self) -> Nanos {
        self.span.clamp(Window::MIN, MAX_SPAN)
    }

    fn cursor(self, now: Nanos) -> Cursor {
        Grid::new(self.valid_span(), SLICES_PER_SPAN).cursor(self.updated_at, now)
    }

    /// Whether a charge of this `age` may be too old for its position to identify its slice.
    ///
    /// The slice numbers in positions repeat every 256 slices, which is 36 whole spans. This stops one span short of
    /// that, as a margin.
    fn may_slice_number_have_wrapped(self, age: Nanos) -> bool {
        let spans_per_period = SLICE_PERIOD.div_euclid(SLICES_PER_SPAN.into());
        let age_in_spans = age.as_nanos().div_euclid(self.valid_span().as_nanos());
        age_in_spans >= spans_per_period.saturating_sub(1)
    }

    /// The charges from `first_slice` onwards, newest first.
    fn charges_since(self, first_slice: u64, now: Nanos) -> impl Iterator<Item = SliceCharges> {
        let cursor = self.cursor(now);
        let newest_first = (first_slice..=cursor.last_charged_slice).rev();
        newest_first.map(move |slice| {
            let slice_end = cursor.grid.start_of(slice.saturating_add(1));
            SliceCharges {
                units: units_at(self.ring, slice),
                min_age: now.saturating_sub(slice_end.min(self.updated_at)),
            }
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct SliceCharges {
    units: u64,
    /// The time since the slice ended, or since the last write if that was earlier. No charge in it is younger.
    min_age: Nanos,
}

/// The span that a bucket needs: the time in which its highest level drains, but at least one window and at most
/// [`MAX_SPAN`]. That level is `params.ceiling`, the largest capacity that any caller of the bucket can have.
fn span_for(params: &BucketParams) -> Nanos {
    let mut span = params.window.span();
    // With a limit of zero, nothing ever drains. A ceiling of at most the limit drains within the one window.
    if params.limit > 0 && params.ceiling > params.limit {
        span = span.max(params.time_to_drain(params.to_parts(params.ceiling)));
    }
    span.min(MAX_SPAN)
}
