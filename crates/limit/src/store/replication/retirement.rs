//! Stops this store from writing its counts in a *slot* (range of keys) that another store takes over.
//!
//! The counts of a key are replicated as a *series*, with a writer id and a version. The slot's next owner goes on
//! writing the same series, and all stores keep only its highest version. Say A hands off version 10, and B charges,
//! which makes version 11. If A then charged the same series, one of the two charges would be lost.
//!
//! So A *retires* the series first. It replaces its *total* (the stored counter that it writes) with a read-only copy,
//! as if it had received the series from another store, and takes a new writer id for the slot. A handoff only marks
//! the retirement as pending, so that it is not delayed. The work runs before the next write, or in the background.
//!
//! A standby that has charged keys in their owner's place retires its series too. It also gives them the
//! [`FINAL_VERSION`], which tells the owner that it can add them to its own.

use super::{export, outbox::Urgency};
use crate::{
    series::FINAL_VERSION,
    store::{
        cell::{self, CounterId, Role, foreign, total},
        shard::{Shard, insert, room, writer_ids::is_holder_series},
        slot_mask::SlotMask,
    },
    units::Nanos,
};

/// Runs all pending retirements if one of them is in `slots`. Call it before every write.
#[inline]
pub(in crate::store) fn run_if_pending(shard: &mut Shard, now: Nanos, slots: SlotMask) {
    if shard.slots.pending_retirement.overlaps(slots) {
        run_pending(shard, now);
    }
}

/// Retires the totals of all slots whose retirement is pending, and gives those slots new writer ids.
#[cold]
pub(super) fn run_pending(shard: &mut Shard, now: Nanos) {
    let slots = std::mem::take(&mut shard.slots.pending_retirement);
    let ids = shard.table.counters_with(Role::Total, slots);
    for id in &ids {
        retire_total(shard, now, *id);
    }
    shard.writer_ids.advance(slots);
    if !ids.is_empty() {
        shard.trim();
    }
}

fn retire_total(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(mut series) = export::local_series(shard, now, id) else {
        return;
    };
    let Some(total) = shard.table.total(id) else {
        return;
    };
    let is_of_standby = !is_holder_series(series.writer, series.version);
    let must_finalize = is_of_standby && id.identity.is_continuable();
    if must_finalize {
        series.version = FINAL_VERSION;
    }
    let must_send = must_finalize || cell::is_unsent(total);
    let header = series.header(total);
    let rule = cell::rule_of(total);
    let cell_len = foreign::cell_len(id, &header, rule.as_ref(), series.words.len());

    shard.table.remove_total(id);
    // The writer may also have a tombstone, from a reset before this total.
    shard.table.remove_writer(id, series.writer);
    room::reuse_removed(shard, cell_len);
    insert::cell_with(shard, now, id.key, cell_len, |cell| {
        foreign::init(cell, id, &header, &series.words);
        foreign::mark_retired(cell);
        if must_send {
            cell::mark_unsent(cell);
        }
    });
    if must_send {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
    shard.slots.moved_charges.record(now, id.key);
}

/// Retires each slot in which this store has counted as a standby, if one of those counters has not been charged after
/// `idle_since`.
pub(super) fn end_failovers(shard: &mut Shard, now: Nanos, idle_since: Nanos) {
    let open_slots = shard.slots.open_slots();
    if open_slots == SlotMask::ALL || shard.table.total_count() == 0 {
        return;
    }
    let mut idle_slots = SlotMask::NONE;
    for (_, cell) in shard.table.cells() {
        if cell::role(cell) == Role::Total
            && total::read(cell).is_some_and(|counter| counter.updated_at <= idle_since)
            && let Some(key) = cell::key_of(cell)
        {
            idle_slots.insert(SlotMask::of(key));
        }
    }
    // In an open slot, this store counts as the owner.
    shard
        .slots
        .pending_retirement
        .insert(idle_slots.without(open_slots));
    run_if_pending(shard, now, SlotMask::ALL);
}
