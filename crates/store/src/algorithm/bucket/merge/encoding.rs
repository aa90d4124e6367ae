//! Encodes, reads and validates a bucket's series.
//!
//! A series starts with the bucket's own [`WORDS`], which [`layout`] describes. They hold the level and the writer's
//! [`Progress`]: how much it has charged and refunded. Up to [`MAX_OTHER_WRITERS`] records follow, with the progress of
//! the other writers whose charges the level includes.

use tollgate_limit::{MAX_UNITS, Nanos, Window, series::SeriesRef};

use super::progress::WriterProgress;
use crate::algorithm::bucket::{
    layout::{self, HEADER_WORDS, Progress, WORDS},
    params::{Parts, Tier},
};

/// The most other writers that a series lists.
pub(crate) const MAX_OTHER_WRITERS: usize = 8;
/// A record holds a writer's id, and its progress: when its counts started, and how much it has charged and refunded.
const RECORD_WORDS: usize = 4;

/// The fields of a bucket that merging needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BucketState {
    /// At the last write.
    pub(super) level: Parts,
    pub(super) tier: Tier,
    pub(super) progress: Progress,
}

impl BucketState {
    /// Reads only the first [`HEADER_WORDS`], which hold these fields. Fewer words read as an empty bucket.
    pub(super) fn decode(words: &[u64]) -> Self {
        if words.len() < HEADER_WORDS {
            return Self::default();
        }
        Self {
            level: layout::level_of(words),
            tier: layout::tier_of(words),
            progress: layout::progress_of(words),
        }
    }

    /// The level that remains after draining for `elapsed` at `limit` units per window.
    pub(super) fn level_after(self, elapsed: Nanos, limit: u64) -> Parts {
        self.level.saturating_sub(Parts::drained_in(elapsed, limit))
    }

    /// The bucket's limit, or `cap` if that is lower.
    pub(super) fn capped_limit(self, cap: Option<u64>) -> u64 {
        cap.map_or(self.tier.limit, |cap| cap.min(self.tier.limit))
    }
}

pub(super) const fn lists_other_writers(series: &[u64]) -> bool {
    series.len() > WORDS
}

pub(super) fn decode_other_writers(series: &[u64]) -> impl Iterator<Item = WriterProgress> {
    let after_bucket = series.get(WORDS..).unwrap_or_default();
    let (records, _padding) = after_bucket.as_chunks();
    records.iter().copied().map(decode_record)
}

/// The words to append to a bucket. Writers beyond [`MAX_OTHER_WRITERS`] are left out.
pub(super) fn encode_other_writers(
    writers: impl Iterator<Item = WriterProgress>,
) -> impl Iterator<Item = u64> {
    writers.take(MAX_OTHER_WRITERS).flat_map(encode_record)
}

const fn decode_record(record: [u64; RECORD_WORDS]) -> WriterProgress {
    let [writer, started_at, charged, refunded] = record;
    let progress = Progress {
        started_at: Nanos::new(started_at),
        charged,
        refunded,
    };
    WriterProgress::new(writer, progress)
}

const fn encode_record(WriterProgress { writer, progress }: WriterProgress) -> [u64; RECORD_WORDS] {
    let started_at = progress.started_at.as_nanos();
    [writer, started_at, progress.charged, progress.refunded]
}

/// The units that the writer of a series has ever charged.
pub(crate) fn charged_units(series: SeriesRef<'_>) -> u64 {
    BucketState::decode(series.words).progress.charged
}

/// A series expires one window after it has drained. Until then a merge needs it to tell new charges from old.
///
/// Its refunds may cancel another series' charges, which would count again without it. So the
/// refunded units must have had time to drain too, up to a full bucket.
pub(crate) fn expires_at(window: Window, series: SeriesRef<'_>) -> Nanos {
    let bucket = BucketState::decode(series.words);
    let last_write = series.to_local_clock(series.updated_at);
    let refunded = layout::scaled_refunds_to_parts(bucket.progress.refunded.into(), window);
    let full = Parts::from_units(bucket.tier.capacity, window);
    let level = bucket
        .level
        .saturating_add(refunded)
        .min(full)
        .max(bucket.level);
    let drained_at = last_write.saturating_add(level.time_to_drain(bucket.tier.limit));
    drained_at.saturating_add(window.span())
}

/// The length of a series that is stored in `allocated` words. The store pads it by less than one record.
pub(crate) const fn words_in_use(allocated: usize) -> usize {
    let padding = allocated.saturating_sub(WORDS) % RECORD_WORDS;
    allocated.saturating_sub(padding)
}

pub(crate) fn is_valid(words: &[u64]) -> bool {
    let Tier { limit, capacity } = layout::tier_of(words);
    let has_valid_length = words.len() >= WORDS
        && words_in_use(words.len()) == words.len()
        && decode_other_writers(words).count() <= MAX_OTHER_WRITERS;
    has_valid_length && limit <= MAX_UNITS && capacity <= MAX_UNITS
}
