//! Validates a [`Series`] from a peer or from disk, and converts it to the store's own types.
//!
//! Each store that charges a counter is a *writer* of that counter. It sends its counts as a *series*, with a writer id
//! and a version, and the highest version under each id wins. In place of counts, a series may carry a *tombstone*,
//! which deletes that writer's counts up to the version.
//!
//! A key can have three kinds of counter: the charges of its checks, the failures that callers report (such as wrong
//! passwords), and the ban that too many failures start. Every kind but the ban has a rule, with an algorithm.
//!
//! After validation, nothing in a series can cause a panic. This file also compares the series with the version that
//! is stored, and builds the stored form of a tombstone.

use super::tombstones;
use crate::{
    counter::{ClockReading, merge},
    rule::{Algorithm, MAX_SLICES, Rule},
    series::{BASELINE_WRITER, Body, CounterKind, FINAL_VERSION, Series, SeriesRef, clock_offset},
    store::{
        ban,
        cell::{
            self, CounterId, Identity, Part, Role,
            foreign::SeriesHeader,
            length,
            tombstone::{Tombstone, TombstoneKind},
        },
        shard::writer_ids::is_holder_series,
    },
    units::Nanos,
};

/// A received series that has passed validation.
pub(in crate::store) struct Incoming<'a> {
    pub(in crate::store) id: CounterId,
    /// `None` for a ban.
    pub(in crate::store) rule: Option<Rule>,
    pub(in crate::store) header: SeriesHeader,
    pub(in crate::store) payload: Payload<'a>,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::store) enum Payload<'a> {
    /// The writer's counts, in the layout of the algorithm.
    Counts(&'a [u64]),
    /// The counts are deleted, for example by a reset. The tombstone must last until every copy of them has expired.
    Tombstone,
    /// The node that decides the key has moved the counts into another series, to save memory. That can happen to every
    /// key at once, so this tombstone is kept only for `lifetime`, long enough to reach the other stores.
    BriefTombstone { lifetime: Nanos },
}

impl<'a> Incoming<'a> {
    /// Returns `None` if the slice count, words, writer or version are invalid.
    pub(in crate::store) fn validate(now: Nanos, series: &'a Series) -> Option<Self> {
        let (part, algorithm) = match series.counter {
            CounterKind::Charges(algorithm) => (Part::Charges, Some(algorithm)),
            CounterKind::Failures(algorithm) => (Part::Failures, Some(algorithm)),
            CounterKind::Ban => (Part::Ban, None),
        };
        if let Some(Algorithm::SlidingWindow(window)) = algorithm
            && !(1..=MAX_SLICES).contains(&window.slices)
        {
            return None;
        }
        let writer = series.writer.number();
        // No store sends the id `BASELINE_WRITER`, which is reserved for local use. `FINAL_VERSION` is the highest
        // version that a series can have.
        if writer == BASELINE_WRITER || series.version > FINAL_VERSION {
            return None;
        }

        // `recorded_capacity` is the capacity of the rule that last charged the series, such as 100 for 100 per minute.
        // The wire format calls it `seen`. A tombstone has neither a capacity nor a time of last charge.
        let (payload, recorded_capacity, updated_at) = match &series.body {
            Body::Counts {
                seen,
                latest,
                words,
            } => (Payload::Counts(words), *seen, *latest),
            // The wire format has no field for a lifetime, so a brief tombstone encodes its lifetime in `clock`.
            Body::Void => match Tombstone::decode_brief_lifetime(series.clock) {
                Some(lifetime) => (Payload::BriefTombstone { lifetime }, 0, Nanos::ZERO),
                None => (Payload::Tombstone, 0, Nanos::ZERO),
            },
        };
        // Several rules can share one bucket. `ceiling` is their largest capacity, which is what a bucket records.
        let rule = algorithm.map(|algorithm| Rule {
            ceiling: recorded_capacity,
            ..Rule::new(algorithm)
        });
        if let Payload::Counts(words) = payload
            && !are_valid_counts(rule.as_ref(), words)
        {
            return None;
        }

        Some(Self {
            id: CounterId {
                key: series.key,
                identity: algorithm.map_or(Identity::BAN, |it| Identity::of(&it, part)),
            },
            rule,
            header: SeriesHeader {
                writer,
                version: series.version,
                recorded_capacity,
                // A sliding window's option to count its oldest time slice in full, instead of weighting it.
                has_full_oldest_slice: algorithm.as_ref().is_some_and(cell::has_full_oldest_slice),
                updated_at,
                // Converts the times in the counts to the local clock. A tombstone has no such times, and ignores this.
                clock_offset: clock_offset(now, series.clock, updated_at),
            },
            payload,
        })
    }

    pub(in crate::store) const fn is_tombstone(&self) -> bool {
        !matches!(self.payload, Payload::Counts(_))
    }

    /// Whether these counts were written by a *holder*, a store that decided the key's checks, and not a stand-in.
    pub(in crate::store) const fn is_from_holder(&self) -> bool {
        !self.is_tombstone() && is_holder_series(self.header.writer, self.header.version)
    }

    /// Whether this series replaces `stored`, the store's record of the same writer's counts or tombstone.
    pub(in crate::store) fn is_newer_than(&self, stored: &[u64]) -> bool {
        if self.header.version == cell::version(stored) {
            // A tombstone deletes the counts of its own version too.
            self.is_tombstone() && cell::role(stored) != Role::Tombstone
        } else {
            self.header.version > cell::version(stored)
        }
    }

    /// The counts, or `None` for a tombstone.
    pub(in crate::store) const fn counts(&self) -> Option<SeriesRef<'a>> {
        let Payload::Counts(words) = self.payload else {
            return None;
        };
        Some(SeriesRef {
            writer: self.header.writer,
            updated_at: self.header.updated_at,
            clock_offset: self.header.clock_offset,
            words,
        })
    }

    /// The stored form of a received tombstone. `deleted` is the counts that it replaces, if this store has them.
    pub(in crate::store) fn to_tombstone(
        &self,
        at: ClockReading,
        deleted: Option<SeriesRef<'_>>,
    ) -> Tombstone {
        let (kind, expiry) = match self.payload {
            Payload::BriefTombstone { lifetime } => {
                (TombstoneKind::Brief, at.now.saturating_add(lifetime))
            }
            Payload::Tombstone | Payload::Counts(_) => {
                let expiry = tombstones::lasting_expiry(at, self.rule.as_ref(), deleted);
                (TombstoneKind::Lasting, expiry)
            }
        };
        Tombstone {
            writer: self.header.writer,
            version: self.header.version,
            recorded_capacity: self.header.recorded_capacity,
            expiry,
            kind,
        }
    }
}

/// Whether `words` fit into the store, and have the layout of the rule's algorithm, or of a ban if there is no rule.
fn are_valid_counts(rule: Option<&Rule>, words: &[u64]) -> bool {
    words.len() <= length::MAX_RING_WORDS
        && match rule {
            Some(rule) => merge::is_valid(rule, words),
            None => ban::is_valid(words),
        }
}
