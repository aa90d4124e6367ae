//! Makes this store stop writing its series for good, so that another store can take them over.
//!
//! A slot's new holder continues the series of the previous one, and every store keeps only the highest version.
//!
//! Say A hands off a series at version 10, and B charges it, which makes version 11. If A then charged the same series,
//! there would be two versions 11, and one charge would be lost. So before A charges the slot again, it *retires* the
//! series. It turns the series into a read-only copy, as if another store had sent it, and takes a new writer id.
//!
//! Retiring visits every counter of the slot, which would delay a handoff. The handoff therefore only marks the slot's
//! retirement as *pending*. The work runs before the next write to the slot, or in the background.
//!
//! A standby retires its idle series too, at the *final version*, which promises no more changes. The holder can then
//! add them to its own series, which saves memory.

use tollgate_limit::{Nanos, series::FINAL_VERSION};

use super::{export, urgency::Urgency};
use crate::store::{
    cell::{self, CounterId, Role, foreign, total},
    shard::{Shard, insert, room, writer_ids::is_holder_series},
    slot_mask::SlotMask,
};

/// Call this before every write to `slots`. If any of `slots` is pending, all pending slots of the shard are retired
/// together.
#[inline]
pub(in crate::store) fn run_if_pending(shard: &mut Shard, now: Nanos, slots: SlotMask) {
    if shard.slots.pending_retirement.overlaps(slots) {
        run_pending(shard, now);
    }
}

/// Retires this store's series in all slots whose retirement is pending, and gives those slots new writer ids.
#[cold]
pub(super) fn run_pending(shard: &mut Shard, now: Nanos) {
    let slots = std::mem::take(&mut shard.slots.pending_retirement);
    let counters = shard.table.counters_with(Role::Total, slots);
    for counter in &counters {
        retire_series(shard, now, *counter);
    }
    shard.writer_ids.advance(slots);
    if !counters.is_empty() {
        shard.trim();
    }
}

/// Replaces a counter's total with a read-only copy of this store's series. Does nothing if there is no total.
///
/// The total is what checks write to. It is the sum of this store's series and all *foreign* series, the read-only
/// copies from other stores. With a total of 9 and a foreign series of 5, this store's series is 4. The counter is then
/// left with two foreign series, of 5 and 4.
fn retire_series(shard: &mut Shard, now: Nanos, counter: CounterId) {
    let Some(mut series) = export::local_series(shard, now, counter) else {
        return;
    };
    let Some(total) = shard.table.total(counter) else {
        return;
    };
    // Finalize a series that the next holder will not go on writing, such as a standby's, so that the holder can add it
    // to its own. Skip counters that are never added up: bans have no sum, and windows under 2 s expire too soon.
    let next_holder_can_write = is_holder_series(series.writer, series.version);
    let must_finalize = !next_holder_can_write && counter.identity.can_combine_series();
    if must_finalize {
        series.version = FINAL_VERSION;
    }
    // The copy must be replicated if other stores lack its new version or its last charges.
    let must_send = must_finalize || cell::is_unsent(total);
    let header = series.header(total);
    let rule = cell::rule_of(total);
    let cell_len = foreign::cell_len(counter, &header, rule.as_ref(), series.words.len());

    shard.table.remove_total(counter);
    // If the key was once reset, a record of that deletion may remain under this writer id. The copy replaces it.
    shard.table.remove_writer(counter, series.writer);
    // Release the removed cells' memory now if necessary, so that storing the copy need not evict a counter.
    room::reuse_removed(shard, cell_len);
    insert::cell_with(shard, now, counter.key, cell_len, |cell| {
        foreign::init(cell, counter, &header, &series.words);
        // Unlike other foreign series, this copy must be included when the store exports only its own counts.
        foreign::mark_retired(cell);
        if must_send {
            cell::mark_unsent(cell);
        }
    });
    if must_send {
        shard.schedule_if_replicated(now, counter, Urgency::Due);
    }
    // A refund looks for its charge at a remembered position in the total. Record that those positions are now stale.
    shard.slots.moved_charges.record(now, counter.key);
}

/// Retires each slot in which this store, as a standby, has a counter that was not charged after `idle_cutoff`. Also
/// runs the retirements that handoffs have left pending.
///
/// The whole slot is retired because its keys share a writer id. A busy counter in that slot loses nothing: its next
/// charge starts a series under the new id.
///
/// This should wait until every node is reachable. An unreachable node may have reset the key, which deletes each
/// series up to the version that the node knew. The final version is higher, so the series counts again until it
/// reaches that node.
pub(in crate::store) fn retire_standby_series(shard: &mut Shard, now: Nanos, idle_cutoff: Nanos) {
    // A slot is *open* while this store is its holder. A total in any other slot is taken to be a standby's.
    let open_slots = shard.slots.open_slots();
    if open_slots == SlotMask::ALL || shard.table.total_count() == 0 {
        return;
    }
    if let Some(summary) = shard.table.summary()
        && summary.slots_with_totals.without(open_slots) == SlotMask::NONE
    {
        return run_if_pending(shard, now, SlotMask::ALL);
    }
    let mut idle_slots = SlotMask::NONE;
    for (_, cell) in shard.table.cells() {
        if cell::role(cell) == Role::Total
            && total::read(cell).is_some_and(|state| state.updated_at <= idle_cutoff)
            && let Some(key) = cell::key_of(cell)
        {
            idle_slots.insert(SlotMask::of(key));
        }
    }
    let standby_slots = idle_slots.without(open_slots);
    shard.slots.pending_retirement.insert(standby_slots);
    run_if_pending(shard, now, SlotMask::ALL);
}
