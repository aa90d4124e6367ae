//! Makes this store stop writing its series for good, so that another store can take them over.
//!
//! A *series* is one store's counts for a counter, with a writer id and a version. Every store keeps only the highest
//! version under each id. Keys move between stores in ranges called *slots*. A slot's *holder* is the store that
//! decides its checks, and a new holder goes on writing the series of the previous one.
//!
//! Say A hands off a series at version 10, and B charges it, which makes version 11. If A then charged the same series,
//! there would be two versions 11, and one charge would be lost. So before A charges the slot again, it *retires* the
//! series. It turns the series into a read-only copy, as if another store had sent it, and takes a new writer id.
//!
//! Retiring visits every counter of the slot, which would delay a handoff. The handoff therefore only marks the slot's
//! retirement as *pending*. The work runs before the next write to the slot, or in the background.
//!
//! A *standby* is a store that charges a key while the holder is unreachable. It retires its series too, once they are
//! idle. The holder can then add them to its own series, which saves memory.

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

/// Runs all of the shard's pending retirements if one of them is in `slots`. Call it before every write.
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
    let ids = shard.table.counters_with(Role::Total, slots);
    for id in &ids {
        retire_series(shard, now, *id);
    }
    shard.writer_ids.advance(slots);
    if !ids.is_empty() {
        // Return the memory of the removed totals to the budget.
        shard.trim();
    }
}

/// Replaces a counter's total with a read-only copy of this store's series.
///
/// The *total* is the record that checks write to. It holds the sum of this store's series and all *foreign* series,
/// the read-only copies from other stores. With a total of 9 and a foreign series of 5, this store's series is 4. The
/// counter is then left with two foreign series, of 5 and 4.
fn retire_series(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(mut series) = export::local_series(shard, now, id) else {
        return;
    };
    let Some(total) = shard.table.total(id) else {
        return;
    };
    // A standby gives its series the final version, which tells the holder that it may add the series to its own. That
    // is pointless for bans and very short windows, whose series a holder neither continues nor adds to.
    // (A standby's id has a tag. A holder's series with too few versions left for a next holder is treated the same.)
    let is_of_standby = !is_holder_series(series.writer, series.version);
    let must_finalize = is_of_standby && id.identity.is_continuable();
    if must_finalize {
        series.version = FINAL_VERSION;
    }
    // The copy must be replicated if other stores lack its new version or its last charges.
    let must_send = must_finalize || cell::is_unsent(total);
    let header = series.header(total);
    let rule = cell::rule_of(total);
    let cell_len = foreign::cell_len(id, &header, rule.as_ref(), series.words.len());

    shard.table.remove_total(id);
    // An earlier reset may have left a deletion marker under this writer id. The copy is newer, and replaces it.
    shard.table.remove_writer(id, series.writer);
    // Release the removed records' memory now if necessary, so that storing the copy need not evict a counter.
    room::reuse_removed(shard, cell_len);
    insert::cell_with(shard, now, id.key, cell_len, |cell| {
        foreign::init(cell, id, &header, &series.words);
        // The mark lets an export of only this store's counts find the copy.
        foreign::mark_retired(cell);
        if must_send {
            cell::mark_unsent(cell);
        }
    });
    if must_send {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
    // A refund normally undoes its charge in the total. Tell refunds that this total is gone.
    shard.slots.moved_charges.record(now, id.key);
}

/// Retires the series that this store has written as a standby and has not charged after `idle_cutoff`.
///
/// All keys of a slot share a writer id, so one idle counter retires its whole slot. A counter that is still in use
/// loses nothing: its next charge starts a series under the new id.
pub(super) fn retire_standby_series(shard: &mut Shard, now: Nanos, idle_cutoff: Nanos) {
    // A slot is *open* while this store is its holder. A total in any other slot is taken to be a standby's.
    let open_slots = shard.slots.open_slots();
    if open_slots == SlotMask::ALL || shard.table.total_count() == 0 {
        return;
    }
    let mut idle_slots = SlotMask::NONE;
    for (_, cell) in shard.table.cells() {
        if cell::role(cell) == Role::Total
            && total::read(cell).is_some_and(|counter| counter.updated_at <= idle_cutoff)
            && let Some(key) = cell::key_of(cell)
        {
            idle_slots.insert(SlotMask::of(key));
        }
    }
    let standby_slots = idle_slots.without(open_slots);
    shard.slots.pending_retirement.insert(standby_slots);
    run_if_pending(shard, now, SlotMask::ALL);
}
