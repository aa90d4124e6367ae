//! Reads, validates and edits a bucket's *series*: the `u64` words that one *writer* (a node) replicates to the others.
//!
//! A series starts with the bucket's own [`WORDS`], whose layout `algorithm::bucket` describes. They hold the *level*
//! (the used capacity) and the writer's running totals of charges and refunds. Up to [`MAX_OTHER_WRITERS`] records
//! follow, with the running totals of the other writers whose charges the level includes.

use super::totals::WriterTotals;
use crate::{
    algorithm::bucket::{CHARGED, REFUNDED, WORDS, level_of, parts_to_units},
    series::SeriesRef,
    units::{MAX_UNITS, Nanos, Window},
};

/// The most other writers that a series lists. An owner keeps at most this many series of a bucket.
pub(crate) const MAX_OTHER_WRITERS: usize = 8;

/// The fields of a bucket that merging needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BucketState {
    /// In *parts*: fractions of a unit, sized so that exactly `limit` parts drain per nanosecond.
    pub(super) level: u128,
    pub(super) limit: u64,
    pub(super) capacity: u64,
    /// The writer's running totals; see [`WriterTotals`].
    pub(super) charged: u64,
    pub(super) started_at: u64,
    pub(super) refunded: u64,
}

impl BucketState {
    pub(super) fn decode(words: &[u64]) -> Self {
        let Some(&[_, _, limit, capacity, _, charged, started_at, refunded]) = words.first_chunk()
        else {
            return Self::default();
        };
        Self {
            level: level_of(words),
            limit,
            capacity,
            charged,
            started_at,
            refunded,
        }
    }

    /// Whether the limit or capacity is set. Both are zero if the bucket was never charged, but created by a refund.
    pub(super) const fn has_params(self) -> bool {
        self.limit > 0 || self.capacity > 0
    }

    /// The level that remains after draining for `elapsed` at `limit` units per window.
    pub(super) fn level_after(self, elapsed: Nanos, limit: u64) -> u128 {
        let drained = u128::from(limit).saturating_mul(u128::from(elapsed.as_nanos()));
        self.level.saturating_sub(drained)
    }

    pub(super) const fn totals_of(self, writer: u64) -> WriterTotals {
        WriterTotals::decode([writer, self.started_at, self.charged, self.refunded])
    }
}

pub(super) fn other_writers(series: &[u64]) -> impl Iterator<Item = WriterTotals> {
    let (records, _) = series.get(WORDS..).unwrap_or_default().as_chunks();
    records.iter().copied().map(WriterTotals::decode)
}

pub(super) fn encode_others(all: impl Iterator<Item = WriterTotals>) -> impl Iterator<Item = u64> {
    all.take(MAX_OTHER_WRITERS).flat_map(WriterTotals::encode)
}

pub(super) fn set_totals(words: &mut [u64], charged: u64, started_at: u64, refunded: u64) {
    if let Some(totals) = words.get_mut(CHARGED..=REFUNDED) {
        totals.copy_from_slice(&[charged, started_at, refunded]);
    }
}

/// Zeroes the writer's running totals, so that no part of the level is attributed to it.
pub(crate) fn clear_local_charges(words: &mut [u64]) {
    set_totals(words, 0, 0, 0);
}

/// Prepares the series that a writer sends when it hands a bucket over, `elapsed` after its last charge.
///
/// A receiver that has never seen this writer takes all its charges for new, and ignores its refunds. So only what is
/// left counts as charged: 3 units, if 90 of 100 have drained and 7 were refunded.
pub(crate) fn finalize(window: Window, words: &mut [u64], elapsed: Nanos) {
    // If the series lists other writers, the level includes their charges, so this writer's share is unknown.
    if words.len() == WORDS {
        let bucket = BucketState::decode(words);
        let undrained = parts_to_units(bucket.level_after(elapsed, bucket.limit), window);
        set_totals(words, undrained, bucket.started_at, 0);
    }
}

/// A series expires one window after it has drained. Until then a merge needs its totals to tell new charges from old.
pub(crate) fn expires_at(window: Window, source: SeriesRef<'_>) -> Nanos {
    let bucket = BucketState::decode(source.words);
    let time_to_drain = match (bucket.level, bucket.limit) {
        (0, _) => 0,
        (_, 0) => u64::MAX,
        (level, limit) => u64::try_from(level.div_ceil(limit.into())).unwrap_or(u64::MAX),
    };
    let no_upper_bound = Nanos::MAX;
    let last_charge = source.local_updated_at(no_upper_bound);
    let drained_at = last_charge.saturating_add(Nanos::new(time_to_drain));
    drained_at.saturating_add(window.span())
}

/// The length of a series that is stored in `allocated` words. The store pads it by less than one record.
pub(crate) const fn words_in_use(allocated: usize) -> usize {
    let padding = allocated.saturating_sub(WORDS) % WriterTotals::WORDS;
    allocated.saturating_sub(padding)
}

pub(crate) fn is_valid(words: &[u64]) -> bool {
    let bucket = BucketState::decode(words);
    let has_valid_length = words.len() >= WORDS
        && words_in_use(words.len()) == words.len()
        && other_writers(words).count() <= MAX_OTHER_WRITERS;
    has_valid_length && bucket.limit <= MAX_UNITS && bucket.capacity <= MAX_UNITS
}
