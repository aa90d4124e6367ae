//! Validates a series from a peer or from disk, and merges it unless its version is already known.
//!
//! This store keeps a read-only *copy* of the highest version from each other writer. If it has charged the counter
//! itself, it also has a total. Say the total is 9, of which 5 are B's, and B now sends 7. The merge takes three steps:
//!
//! 1. The total becomes 9 - 5 + 7 = 11.
//! 2. The copy of B's series becomes 7.
//! 3. If this store is the key's holder, it queues the copy for its replicas.
//!
//! A tombstone is merged in the same three steps, with no new counts.
//!
//! Invariant: merging is idempotent and commutative, so duplicated or reordered updates give the same state.

use std::sync::atomic::AtomicU64;

use smallvec::SmallVec;

use super::{conflict, series_cap, tombstones, urgency::Urgency};
use crate::{
    counter::{ClockReading, merge},
    key::LimitId,
    rule::{Algorithm, MAX_SLICES, Rule},
    series::{
        BASELINE_WRITER, Body, CounterKind, FINAL_VERSION, MergeOutcome, OwnedBucketWriters,
        Series, SeriesRef, SeriesUpdate, clock_offset,
    },
    store::{
        ban,
        cell::{
            self, CounterId, Identity, Part, Role,
            foreign::{self, OwnedSeries, SeriesHeader},
            length,
            tombstone::{Tombstone, TombstoneKind},
            total,
        },
        shard::{Shard, insert, writer_ids::is_holder_series},
        used_receipts,
    },
    units::Nanos,
};

/// Stores a series if it is its writer's newest. Adds to `conflicts` if a peer has written this store's own series.
pub(in crate::store) fn merge_series(
    shard: &mut Shard,
    now: Nanos,
    series: &Series,
    conflicts: &AtomicU64,
) -> MergeOutcome {
    if series.is_packed_receipts() {
        return used_receipts::merge(shard, now, series);
    }
    let Some(mut incoming) = Incoming::validate(now, series) else {
        return refuse(shard);
    };
    let mut key = shard.table.share_limit(series.key);
    if incoming
        .rule
        .is_some_and(|rule| used_receipts::is_claim_of(key, &rule.algorithm))
    {
        used_receipts::pack_if_full(shard, now);
        key = shard
            .table
            .share_limit(key.with_limit(LimitId::USED_RECEIPTS));
    }
    incoming.id.key = key;
    let (id, at) = (incoming.id, shard.clock(now));
    // A series with this store's own writer id follows other rules.
    if let Some(outcome) = conflict::resolve(shard, at, &incoming, conflicts) {
        return outcome;
    }

    let stored = shard.table.writer_cell(id, incoming.header.writer);
    if stored.is_some_and(|stored| !incoming.is_newer_than(stored)) {
        return MergeOutcome::Known;
    }
    // A standby that stops writing raises its series to the final version, even if it has missed a reset. The
    // tombstone follows, so that it also deletes the copies in other stores.
    if let Some(mut tombstone) = stored.and_then(Tombstone::read)
        && tombstone
            .reset_at
            .is_some_and(|at| incoming.has_ended_before(at, now))
    {
        tombstone.version = FINAL_VERSION;
        tombstones::store_tombstone(shard, now, id, &tombstone);
        return MergeOutcome::Known;
    }
    let old_copy = stored.and_then(OwnedSeries::of);
    let old = old_copy.as_ref().map(OwnedSeries::borrowed);

    // The number of series in a counter is capped.
    let adds_series = old.is_none() && !incoming.is_tombstone();
    if adds_series {
        if !series_cap::make_room_for_series(shard, at, id) {
            return refuse(shard);
        }
        shard.slots.record_new_series(id.key);
    }
    // Background work takes over the series of holders that have stopped. Warn it that this one may not have.
    if incoming.is_from_holder() {
        shard.slots.record_other_holder(now, id.key);
    }

    // Step 1, and then steps 2 and 3.
    update_total(shard, at, &incoming, old);
    match incoming.counts() {
        Some(counts) => store_copy(shard, now, &incoming, counts.words),
        None => tombstones::store_tombstone(shard, now, id, &incoming.to_tombstone(at, old)),
    }
    shard.notify_evictor(now, id.key);
    MergeOutcome::Taken
}

const fn refuse(shard: &mut Shard) -> MergeOutcome {
    shard.refused_series = shard.refused_series.saturating_add(1);
    MergeOutcome::Refused
}

/// Step 1: replaces the writer's `old` counts in the total with the incoming ones, if the counter has a total.
fn update_total(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    old: Option<SeriesRef<'_>>,
) {
    let (id, writer) = (incoming.id, incoming.header.writer);
    let Some(cell) = shard.table.total(id) else {
        return;
    };
    // Only a counter that records a key's ban has no rule. Bans do not add up, so its total stays as it is.
    let Some(rule) = cell::rule_of(cell) else {
        return;
    };
    let own_writer = shard.writer_ids.of_total(id.key, cell);

    let other_copies = shard.table.series_except(id, writer);
    let others: SmallVec<[_; 4]> = other_copies.iter().map(OwnedSeries::borrowed).collect();
    let update = SeriesUpdate {
        others: &others,
        old,
        new: incoming.counts(),
    };
    // The capacity of the rule under which the writer last charged, such as 100 for 100 a minute.
    let capacity = incoming.header.recorded_capacity;
    insert::grow_for_update(shard, at, id, &rule, update, capacity);

    // The bucket algorithms also need to know which writers have a tombstone.
    let deleted = shard.table.deleted_writers(id);
    let writers = OwnedBucketWriters::new(own_writer, deleted, writer, update);
    if let Some(cell) = shard.table.total_mut(id) {
        total::apply_update(cell, &rule, at, update, writers.borrowed(), capacity);
    }
}

/// Steps 2 and 3: stores counts in place of their writer's previous copy or tombstone, and queues them.
fn store_copy(shard: &mut Shard, now: Nanos, incoming: &Incoming<'_>, words: &[u64]) {
    let (id, header) = (incoming.id, &incoming.header);
    let is_holder = shard.slots.is_open(id.key);
    // A counter with an unsent copy is in the queue already. Test that before the new copy is marked as unsent.
    let was_queued = shard.table.has_unsent_copy(id);

    let cell_len = foreign::cell_len(id, header, incoming.rule.as_ref(), words.len());
    insert::replace_series(shard, now, id, header.writer, cell_len, |cell| {
        foreign::init(cell, id, header, words);
        if is_holder {
            cell::mark_unsent(cell);
        }
    });
    if is_holder && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}

/// A received series that has passed validation, so that nothing in it can cause a panic.
///
/// It belongs to one of a key's three counters: its charges, its reported failures or its ban.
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

    /// Whether these counts were written by a holder, and not by a standby or a fallback.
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

    /// Whether these counts are final, and were all made before the local time `instant`.
    fn has_ended_before(&self, instant: Nanos, now: Nanos) -> bool {
        self.header.version == FINAL_VERSION
            && self
                .counts()
                .is_some_and(|it| it.local_updated_at(now) < instant)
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
            reset_at: None,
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
