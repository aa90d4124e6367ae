//! Stops this store from writing its series in a *slot* (range of keys) that it has *closed*, that is, no longer
//! decides.
//!
//! A *series* is a counter's versioned counts under one *writer* id. The slot's next owner goes on writing the same
//! series, and all stores keep only its highest version. Say A hands off version 10, and B charges, which makes version
//! 11. If A then charged the same series, one of the two charges would be lost.
//!
//! So A *retires* the series first. It replaces its *total* (the cell that it writes) with a read-only copy, as if it
//! had received that series from another store, and takes a new writer id for the slot. Closing only marks the slot in
//! `Tenure::closing`. The retirement runs before the next write or in the background, so that it does not delay a
//! handoff.
//!
//! A standby that charges a key of a closed slot does so in a *failover series*. Retiring that series also *finalizes*
//! it: the version becomes [`FINAL_VERSION`], which tells the owner that it can add the series to its own.
use super::{continuation, export, outbox::Urgency, tenure};
use crate::{
    series::FINAL_VERSION,
    store::{
        cell::{self, CounterId, Role},
        shard::{ALL_SLOTS, Shard, slot_bit},
    },
    units::Nanos,
};

impl Shard {
    /// Runs the pending retirements if one of them is in the mask `slots`. Call it before every write.
    #[inline]
    pub(in crate::store) fn retire_if_pending(&mut self, now: Nanos, slots: u64) {
        if self.tenure.closing & slots != 0 {
            retire(self, now);
        }
    }
}

/// Retires the totals of all marked slots, and gives those slots new writer ids.
#[cold]
pub(super) fn retire(shard: &mut Shard, now: Nanos) {
    let slots = std::mem::take(&mut shard.tenure.closing);
    let ids = shard.counters_with(Role::Total, slots);
    for id in &ids {
        retire_total(shard, now, *id);
    }
    shard.advance_epochs(slots);
    if !ids.is_empty() {
        shard.trim();
    }
}

fn retire_total(shard: &mut Shard, now: Nanos, id: CounterId) {
    let (Some(series), Some(total)) = (
        export::local_snapshot(shard, now, id),
        shard.table.total(id),
    ) else {
        return;
    };
    let (mut header, mut is_unsent) = (series.header(total), cell::is_unsent(total));
    // The owner must learn that a failover series has ended, so its finalized version is sent.
    let is_failover_series = !tenure::is_holder_series(series.writer, series.version);
    if is_failover_series && continuation::is_continuable(id) {
        (header.version, is_unsent) = (FINAL_VERSION, true);
    }
    let rule = cell::rule_of(total);
    let length = cell::series_length(id, &header, rule.as_ref(), series.words.len());
    shard.table.remove_total(id);
    // The writer may also have a tombstone, from a reset before this total.
    shard.table.remove_writer(id, series.writer);
    shard.trim_unless_room(length);
    shard.insert_cell(now, id.key, length, |cell| {
        cell::init_foreign(cell, id, &header, &series.words);
        cell::mark_retired(cell);
        if is_unsent {
            cell::mark_unsent(cell);
        }
    });
    if is_unsent {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
    shard.tenure.record_moved_charges(now, slot_bit(id.key));
}

/// Retires each closed slot in which some failover series has not been charged since `idle_since`.
pub(super) fn end_failovers(shard: &mut Shard, now: Nanos, idle_since: Nanos) {
    if shard.open_slots == ALL_SLOTS || shard.table.total_count() == 0 {
        return;
    }
    let cells = shard.table.cells().map(|(_, cell)| cell);
    let totals = cells.filter(|cell| cell::role(cell) == Role::Total);
    let idle = totals.filter(|cell| cell::read(cell).is_some_and(|it| it.updated_at <= idle_since));
    let slots = idle
        .filter_map(cell::key_of)
        .fold(0, |slots, key| slots | slot_bit(key));
    shard.tenure.closing |= slots & !shard.open_slots;
    shard.retire_if_pending(now, ALL_SLOTS);
}
