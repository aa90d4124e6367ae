//! Makes this store's series in a slot read-only, so that each series keeps a single writer.
//!
//! A slot's new owner continues the series of the previous one, and every store keeps only the highest version.
//!
//! Say A hands off a series at version 10, and B charges it, which makes version 11. If A then charged the same series,
//! there would be two versions 11, and one charge would be lost. So before A charges the slot again, it *retires* the
//! series. It turns the series into a read-only copy, as if another store had sent it, and takes a new writer id.
//!
//! Retiring visits every counter of the slot, which would delay a handoff. The handoff therefore only marks the slot's
//! retirement as *pending*. The work runs before the next write to the slot, or in the background.
//!
//! [Compaction](crate::store::compaction) also retires the idle series of a standby. Those are *finalized*: they get the
//! highest version, which promises no more changes, so that the owner can add them to its own series.

use tollgate_limit::{Nanos, series::FINAL_VERSION};

use super::{export, urgency::Urgency};
use crate::store::{
    cell::{self, CounterId, Role, remote},
    shard::{Shard, insert, room, writer_ids::is_owner_series},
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
/// The total is the counter's merged value. If it is 9 and another store's series has 5, this store's series has 4. The
/// counter is then left with two read-only series, of 5 and 4.
fn retire_series(shard: &mut Shard, now: Nanos, counter: CounterId) {
    let Some(mut series) = export::local_series(shard, now, counter) else {
        return;
    };
    let Some(total) = shard.table.total(counter) else {
        return;
    };
    // Finalize a series that the next owner will not go on writing, such as a standby's, so that the owner can add it
    // to its own. Skip counters that are never added up: bans have no sum, and windows under 2 s expire too soon.
    let next_owner_can_write = is_owner_series(series.writer, series.version);
    let must_finalize = !next_owner_can_write && counter.identity.can_combine_series();
    if must_finalize {
        series.version = FINAL_VERSION;
    }
    // The copy must be replicated if other stores lack its new version or its last charges.
    let must_send = must_finalize || cell::is_unsent(total);
    let header = series.header(total);
    let rule = cell::rule_of(total);
    let cell_len = remote::cell_len(counter, &header, rule.as_ref(), series.words.len());

    shard.table.remove_total(counter);
    // If the key was once reset, a tombstone may remain under this writer id. The copy replaces it.
    shard.table.remove_writer(counter, series.writer);
    // Release the removed cells' memory now if necessary, so that storing the copy need not evict a counter.
    room::reuse_removed(shard, cell_len);
    insert::cell_with(shard, now, counter.key, cell_len, |cell| {
        remote::init(cell, counter, &header, &series.words);
        // Unlike other remote series, this copy must be included when the store exports only its own counts.
        remote::mark_retired(cell);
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
