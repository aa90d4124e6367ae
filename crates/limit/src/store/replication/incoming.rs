//! Validates a [`Series`] from a peer or from disk, and converts it to the store's own types.
//!
//! A series carries either one writer's counts of a counter, or a *tombstone*, which deletes those counts up to a
//! version. After validation, nothing in it can cause a panic.

use super::deletion;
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
    /// The counts are deleted.
    Tombstone,
    /// The counts were added to another series. This tombstone is needed only for `lifetime`.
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
        // The id `BASELINE_WRITER` is reserved for the usage that a counter starts with, which no store sends.
        if writer == BASELINE_WRITER || series.version > FINAL_VERSION {
            return None;
        }

        let (payload, recorded_capacity, updated_at) = match &series.body {
            Body::Counts {
                seen: capacity,
                latest,
                words,
            } => (Payload::Counts(words), *capacity, *latest),
            Body::Void => match Tombstone::decode_brief_lifetime(series.clock) {
                Some(lifetime) => (Payload::BriefTombstone { lifetime }, 0, Nanos::ZERO),
                None => (Payload::Tombstone, 0, Nanos::ZERO),
            },
        };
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
                has_full_oldest_slice: algorithm.as_ref().is_some_and(cell::has_full_oldest_slice),
                updated_at,
                clock_offset: clock_offset(now, series.clock, updated_at),
            },
            payload,
        })
    }

    pub(in crate::store) const fn is_tombstone(&self) -> bool {
        !matches!(self.payload, Payload::Counts(_))
    }

    /// Whether these are the counts of a *holder*: a store that decided the key as its owner, and not as a standby.
    pub(in crate::store) const fn is_from_holder(&self) -> bool {
        !self.is_tombstone() && is_holder_series(self.header.writer, self.header.version)
    }

    /// Compares with the cell that is stored for the same writer.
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

    /// A tombstone for this series' writer and version. `deleted` is the counts that it replaces, if known.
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
                let expiry = deletion::lasting_expiry(at, self.rule.as_ref(), deleted);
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

fn are_valid_counts(rule: Option<&Rule>, words: &[u64]) -> bool {
    words.len() <= length::MAX_RING_WORDS
        && match rule {
            Some(rule) => merge::is_valid(rule, words),
            None => ban::is_valid(words),
        }
}
