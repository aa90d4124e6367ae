//! The steps that checks and adjustments share when they write a counter: creating it, growing it, and telling the
//! evictor and the replicas afterwards.
//!
//! They all write the counter's *total*, the stored sum of this store's counts and those that it has received. Each
//! total is replicated under a *writer id* and a version.

use super::{
    cell::{
        self, CounterId,
        tombstone::{Tombstone, TombstoneKind},
        total::{self, NewTotal, Written},
    },
    replication::{continuation::VERSION_STEP, outbox::Urgency},
    shard::{Shard, insert, writer_ids::is_holder_series},
};
use crate::{
    algorithm::fixed_window,
    counter::{self, ClockReading, CounterMut, CounterUsage},
    key::KeyHash,
    rule::Rule,
    units::Nanos,
};

/// Adds the empty total of a new counter.
pub(super) fn create_counter<'a>(
    shard: &'a mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
) -> &'a mut [u64] {
    let new = NewTotal {
        id,
        recorded_capacity: rule.recorded_capacity(),
        updated_at: now,
        body_len: counter::word_count(&rule.algorithm),
        explicit_writer: shard.failover_writer(id.key),
    };
    // If the wall clock has stepped back into the previous fixed window, the key may have used that window up already.
    // Its new counter then starts in the window that the clock left.
    let later_window = shard
        .corrections
        .window_after_rewind(shard.clock(now), rule);
    let cell = match replaceable_tombstone(shard, id) {
        Some(tombstone) => replace_tombstone(shard, now, new, &tombstone),
        None => insert::empty_total(shard, now, new),
    };
    if let Some(window) = later_window {
        fixed_window::set_window(cell::body_mut(cell), window);
    }
    cell
}

/// The tombstone that a reset has left for an owner's counts, if no other store can still write under its writer id.
/// Of several, this is the one with the highest id.
fn replaceable_tombstone(shard: &Shard, id: CounterId) -> Option<Tombstone> {
    let is_only_writer = || shard.slots.is_exclusive(id.key) && shard.slots.is_open(id.key);
    if shard.table.tombstone_count() == 0 || !is_only_writer() {
        return None;
    }
    let mut best: Option<Tombstone> = None;
    shard.table.visit_counter(id, |_, cell| {
        if let Some(tombstone) = Tombstone::read(cell)
            && tombstone.kind == TombstoneKind::Lasting
            && is_holder_series(tombstone.writer, tombstone.version)
            && best.is_none_or(|best| tombstone.writer > best.writer)
        {
            best = Some(tombstone);
        }
    });
    best
}

/// Inserts a total under a tombstone's writer id, at a higher version. The total then rejects the deleted counts in
/// the tombstone's place, so the key needs only one cell.
fn replace_tombstone<'a>(
    shard: &'a mut Shard,
    now: Nanos,
    mut new: NewTotal,
    tombstone: &Tombstone,
) -> &'a mut [u64] {
    shard.table.remove_writer(new.id, tombstone.writer);
    let above_copies = tombstone.version.saturating_add(VERSION_STEP);
    shard.table.raise_version_floor(above_copies);
    new.explicit_writer = Some(tombstone.writer);
    let cell = insert::empty_total(shard, now, new);
    // This keeps the total stored even if it is refunded to zero.
    total::set_includes_foreign(cell);
    cell
}

/// Makes room for one more entry in a *ring*: the entries of a sliding log or a concurrency limit.
pub(super) fn grow_ring_if_full(shard: &mut Shard, at: ClockReading, id: CounterId, rule: &Rule) {
    let Some(state) = shard.table.total(id).and_then(total::read) else {
        return;
    };
    if let Some(body_len) = CounterUsage::at(rule, state, at).words_to_grow() {
        insert::grow_ring(shard, at.now, id, body_len);
    }
}

/// Runs `update` on a counter's total, if it has one. `update` also gets the time on that total's clock.
pub(super) fn update_total(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
    update: impl FnOnce(CounterMut<'_>, ClockReading) -> Written,
) {
    let store_clock = shard.clock(now);
    insert::widen_for(shard, id, rule.recorded_capacity());
    if let Some(cell) = shard.table.total_mut(id) {
        let at = total::clock(cell, store_clock);
        let written = total::write(cell, rule, |state| ((), update(state, at)));
        let urgency = written.map_or(Urgency::None, |((), urgency)| urgency);
        finish(shard, now, id.key, urgency);
    }
}

/// Tells the evictor and the replication queue that a key was written.
#[inline]
pub(super) fn finish(shard: &mut Shard, now: Nanos, key: KeyHash, urgency: Urgency) {
    shard.mark_dirty(now, key);
    shard.schedule_send(now, key, urgency);
}
