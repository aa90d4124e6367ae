//! The steps that checks and adjustments share when they write a counter: creating it, growing it, updating it, and
//! telling the evictor and the replicas afterwards.
//!
//! Each step works on the counter's *total*: the sum of this store's counts and those that it has received. The total
//! is stored in a *cell*, a slice of words. This store sends its own counts to the replicas under a *writer id* and a
//! version. For each id, every store keeps only the highest version.
//!
//! # Creating a counter after a reset
//!
//! Say a key is reset while its counts have writer id 7 and version 50. The reset leaves a *tombstone*, a cell that
//! rejects late copies of id 7 up to that version. If the key is charged again, it would need a second cell for the new
//! total. To save that memory, the total takes the tombstone's place where that is safe. It uses id 7 and a version
//! above 50, so it rejects the same late copies.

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
        // This is `None` unless the store charges the key in place of an unreachable owner, under a special id.
        explicit_writer: shard.failover_writer(id.key),
    };
    // Say the wall clock was set back from 12:01:10 to 12:00:50. The key may already have used up the fixed window of
    // 12:00, so its new counter starts in the window of 12:01. Normally there was no such step, and this is `None`.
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

/// A tombstone of the counter whose writer id a new total can safely take over.
fn replaceable_tombstone(shard: &Shard, id: CounterId) -> Option<Tombstone> {
    if shard.table.tombstone_count() == 0 {
        return None;
    }
    // Two stores must never write under one id. So all earlier owners of the key must be known to have stopped (it is
    // *exclusive*), and this store must be deciding it now (it is *open*).
    let is_only_writer = shard.slots.is_exclusive(id.key) && shard.slots.is_open(id.key);
    if !is_only_writer {
        return None;
    }
    let mut chosen: Option<Tombstone> = None;
    shard.table.visit_counter(id, |_, cell| {
        let Some(tombstone) = Tombstone::read(cell) else {
            return;
        };
        // A reset leaves the lasting kind. The other kind soon expires, so there is little memory to save.
        let is_lasting = tombstone.kind == TombstoneKind::Lasting;
        // The id must be an owner's, not a standby's, and must have enough version numbers left for further writes.
        let is_id_reusable = is_holder_series(tombstone.writer, tombstone.version);
        // Any such tombstone would do. Taking the highest id makes the choice independent of the table's order.
        let is_highest = chosen.is_none_or(|chosen| tombstone.writer > chosen.writer);
        if is_lasting && is_id_reusable && is_highest {
            chosen = Some(tombstone);
        }
    });
    chosen
}

/// Removes a tombstone, and inserts a total under its writer id at a higher version.
fn replace_tombstone<'a>(
    shard: &'a mut Shard,
    now: Nanos,
    mut new: NewTotal,
    tombstone: &Tombstone,
) -> &'a mut [u64] {
    shard.table.remove_writer(new.id, tombstone.writer);
    // An earlier owner may have sent a replica later versions than this store has seen. `VERSION_STEP` is large enough
    // to skip them all. A new total starts above the table's version floor.
    let above_all_sent = tombstone.version.saturating_add(VERSION_STEP);
    shard.table.raise_version_floor(above_all_sent);
    new.explicit_writer = Some(tombstone.writer);
    let cell = insert::empty_total(shard, now, new);
    // A total that is refunded to zero is normally dropped. This total must stay, because nothing else now rejects the
    // deleted counts. The flag tells the evictor that other stores' counts are involved, so that it keeps the total.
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

/// Runs `update` on a counter's total, if it has one. `update` also gets the current time on the total's clock, which
/// is shifted if the total took over another store's sliding window.
pub(super) fn update_total(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
    update: impl FnOnce(CounterMut<'_>, ClockReading) -> Written,
) {
    let store_clock = shard.clock(now);
    // The write may record the rule's capacity in the cell, and a very large capacity needs a longer cell.
    insert::widen_for(shard, id, rule.recorded_capacity());
    let Some(cell) = shard.table.total_mut(id) else {
        return;
    };
    let at = total::clock(cell, store_clock);
    let urgency = total::update(cell, rule, |state| update(state, at));
    notify_evictor_and_replicas(shard, now, id.key, urgency.unwrap_or(Urgency::None));
}

/// Call this after writing a key. The evictor must rank the key again, and the replicas must receive the change.
#[inline]
pub(super) fn notify_evictor_and_replicas(
    shard: &mut Shard,
    now: Nanos,
    key: KeyHash,
    urgency: Urgency,
) {
    shard.mark_dirty(now, key);
    shard.schedule_send(now, key, urgency);
}
