//! Validates a series from a peer or from disk, and merges it unless its version is already known.
//!
//! This store keeps a read-only *copy* of the highest version from each other writer. If it has charged the counter
//! itself, it also has a total. Say the total is 9, of which 5 are B's, and B now sends 7. The merge takes three steps:
//!
//! 1. The total becomes 9 - 5 + 7 = 11.
//! 2. The copy of B's series becomes 7.
//! 3. If this store is the key's owner, it queues the copy for its replicas.
//!
//! A tombstone is merged in the same three steps, with no new counts. A sum also takes the place of the series
//! that it [`supersedes`].
//!
//! Invariant: duplicated or reordered updates give the same state, unless two sums overlap only in part.

use std::sync::atomic::{AtomicU64, Ordering};

use smallvec::SmallVec;
use tollgate_limit::{
    Algorithm, LimitId, MAX_SLICES, Nanos, Rule,
    series::{
        BASELINE_WRITER, Body, CounterKind, FINAL_VERSION, MergeOutcome, OwnedBucketWriters,
        Series, SeriesRef, SeriesUpdate, clock_offset,
        span::{Span, supersedes},
    },
};

use super::{conflict, fold, sum, tombstones, urgency::Urgency};
use crate::{
    counter::{ClockReading, merge},
    sabotage::{self, Sabotage},
    store::{
        ban,
        cell::{
            self, CounterId, Identity, Part, Role, length,
            remote::{self, OwnedSeries, SeriesHeader},
            tombstone::Tombstone,
            total,
        },
        eviction::class::EvictionClass,
        shard::{Shard, insert, room, writer_ids::is_owner_series},
        used_receipts,
    },
};

/// Stores a series if it is its writer's newest. Adds to `conflicts` if a peer has written this store's own series.
pub(in crate::store) fn merge_series(
    shard: &mut Shard,
    now: Nanos,
    series: &Series,
    conflicts: &AtomicU64,
) -> MergeOutcome {
    if crate::is_packed_receipts(series) {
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
    let adds_series = stored.is_none_or(|stored| cell::role(stored) == Role::Tombstone);
    if adds_series && !incoming.is_tombstone() {
        if is_outdated(shard, at, &incoming) {
            return MergeOutcome::Known;
        }
        if !fold::make_room_for_series(shard, at, id, incoming.header.writer) {
            return refuse(shard);
        }
        shard.slots.record_new_series(id.key);
    }
    // Background work takes over the series of owners that have stopped. Warn it that this one may not have.
    if incoming.is_from_owner() {
        shard.slots.record_other_owner(now, id.key);
    }
    if store(shard, at, &incoming).is_some_and(|own| is_owner_series(own, 0))
        && !incoming.is_tombstone()
    {
        conflicts.fetch_add(1, Ordering::Relaxed);
    }
    MergeOutcome::Taken
}

/// Whether a stored sum supersedes these counts. An expired sum supersedes nothing, whether stored or incoming: its key
/// may have started again under an id in its span.
fn is_outdated(shard: &Shard, at: ClockReading, incoming: &Incoming<'_>) -> bool {
    let (table, writer) = (&shard.table, incoming.header.writer);
    let has_expired = |(rule, counts)| merge::expires_at(&rule, at, counts) <= at.now;
    let sum = table.superseding(incoming.id, writer);
    let sum = sum.filter(|_| !counts_beside_sums(writer));
    sum.is_some_and(|sum| !EvictionClass::is_empty(table, sum, at))
        || (incoming.is_sum()
            && incoming
                .rule
                .zip(incoming.counts())
                .is_some_and(has_expired))
}

/// False unless a mutant is on.
fn counts_beside_sums(writer: u64) -> bool {
    sabotage::is(match Span::of(writer).is_sum() {
        true => Sabotage::OverlappingSumsCount,
        false => Sabotage::PartCountsBesideSum,
    })
}

/// Takes the three steps. Returns the id of this store's own series if `incoming` has superseded that.
pub(super) fn store(shard: &mut Shard, at: ClockReading, incoming: &Incoming<'_>) -> Option<u64> {
    let (id, writer) = (incoming.id, incoming.header.writer);
    let old_copy = shard
        .table
        .writer_cell(id, writer)
        .and_then(OwnedSeries::of);
    let old = old_copy.as_ref().map(OwnedSeries::borrowed);
    let is_new_sum = old.is_none() && incoming.is_sum();
    if is_new_sum {
        shard.writer_ids.leave_tick();
    }
    let mut superseded_own = None;
    if incoming.is_sum() {
        let own = shard.table.total(id).and_then(total::explicit_writer);
        superseded_own = own.filter(|own| supersedes(writer, *own));
    }
    if superseded_own.is_some() {
        // The next check rebuilds the total from the copies. Refunds must then look elsewhere for their charges.
        shard.table.remove_total(id);
        shard.slots.moved_charges.record(at.now, id.key);
    }
    if let Some(new) = incoming.counts().filter(|_| old.is_none()) {
        sum::align_with_larger(shard, at, id, new);
    }
    update_total(shard, at, incoming, old);
    if incoming.is_sum() {
        let copies = shard.table.remote_series(id).into_iter();
        let mut parts: SmallVec<u64, 4> = copies.map(|copy| copy.writer).collect();
        parts.retain(|part| {
            supersedes(writer, *part) && !(counts_beside_sums(*part) && Span::of(*part).is_sum())
        });
        for part in parts {
            shard.table.remove_writer(id, part);
        }
    }
    match incoming.words {
        Some(words) => store_copy(shard, at.now, incoming, words, is_new_sum),
        None => tombstones::store_tombstone(shard, at.now, id, &incoming.to_tombstone(at, old)),
    }
    shard.notify_evictor(at.now, id.key);
    superseded_own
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
    let others: SmallVec<_, 4> = other_copies.iter().map(OwnedSeries::borrowed).collect();
    let update = SeriesUpdate {
        writer,
        others: &others,
        old,
        new: incoming.counts(),
    };
    // The capacity of the rule under which the writer last charged, such as 100 for 100 a minute.
    let capacity = incoming.header.recorded_capacity;
    insert::grow_for_update(shard, at, id, &rule, update, capacity);

    // The bucket algorithms also need to know which writers have a tombstone.
    let deleted = shard.table.deleted_writers(id);
    let writers = OwnedBucketWriters::new(own_writer, deleted, update);
    if let Some(cell) = shard.table.total_mut(id) {
        total::apply_update(cell, &rule, at, update, writers.borrowed(), capacity);
    }
}

/// Steps 2 and 3: stores counts in place of their writer's previous copy or tombstone, and queues them.
fn store_copy(
    shard: &mut Shard,
    now: Nanos,
    incoming: &Incoming<'_>,
    words: &[u64],
    replaces_parts: bool,
) {
    let (id, header) = (incoming.id, &incoming.header);
    let is_owner = shard.slots.is_open(id.key);
    // A counter with an unsent copy is in the queue already. Test that before the new copy is marked as unsent.
    let was_queued = shard.table.has_unsent_copy(id);

    let cell_len = remote::cell_len(id, header, incoming.rule.as_ref(), words.len());
    if replaces_parts {
        room::reuse_removed(shard, cell_len);
    }
    insert::replace_series(shard, now, id, header.writer, cell_len, |cell| {
        remote::init(cell, id, header, words);
        if is_owner {
            cell::mark_unsent(cell);
        }
    });
    if is_owner && !was_queued {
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
    /// The writer's counts, in the layout of the algorithm. `None` for a tombstone.
    pub(in crate::store) words: Option<&'a [u64]>,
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
        let (words, recorded_capacity, updated_at) = match &series.body {
            Body::Counts {
                seen,
                latest,
                words,
            } => (Some(&words[..]), *seen, *latest),
            Body::Tombstone => (None, 0, Nanos::ZERO),
        };
        // Several rules can share one bucket. `ceiling` is their largest capacity, which is what a bucket records.
        let rule = algorithm.map(|algorithm| Rule::new(algorithm.with_ceiling(recorded_capacity)));
        if words.is_some_and(|words| !are_valid_counts(rule.as_ref(), words)) {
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
                updated_at,
                // Converts the times in the counts to the local clock. A tombstone has no such times, and ignores this.
                clock_offset: clock_offset(now, series.clock, updated_at),
            },
            words,
        })
    }

    pub(in crate::store) const fn is_tombstone(&self) -> bool {
        self.words.is_none()
    }

    fn is_sum(&self) -> bool {
        Span::of(self.header.writer).is_sum() && self.id.identity.can_combine_series()
    }

    /// Whether these counts were written by an owner, and not by a standby or a fallback.
    pub(in crate::store) const fn is_from_owner(&self) -> bool {
        !self.is_tombstone() && is_owner_series(self.header.writer, self.header.version)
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
        let Some(words) = self.words else {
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
        Tombstone {
            writer: self.header.writer,
            version: self.header.version,
            reset_at: None,
            expiry: tombstones::lasting_expiry(at, self.rule.as_ref(), deleted),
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
