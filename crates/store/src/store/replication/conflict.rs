//! Handles a received series that has one of this store's own writer ids.
//!
//! A series that comes back to its writer is usually just an echo, and is ignored.
//!
//! But say this store, A, is a key's owner. A partition makes node B believe that A has stopped, so B becomes the
//! owner too. To save memory, B goes on writing the series under A's id. A later receives counts at a higher version
//! than its own. Only one of the two versions can survive, and the one with more units wins.
//!
//! Charges that were made during the partition are then lost. That is a *conflict*, and it is counted for the operator.
//! A reset of the key sends A a tombstone for its own id, but that is no conflict.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::{
    Nanos,
    series::{MergeOutcome, SeriesRef},
};

use super::{export, merge_series::Incoming, retirement, tombstones};
use crate::{
    counter::{ClockReading, merge},
    store::{
        cell::{self, CounterId, tombstone::Tombstone, total},
        shard::{Shard, writer_ids::VERSION_STEP},
        slot_mask::SlotMask,
    },
};

/// Handles `incoming` if it has a writer id of this store, and adds any conflict to `conflicts`.
///
/// Returns `Own` if the series was ignored, and `Taken` if it was stored. Returns `None` if the series belongs to
/// another store, so that the caller must merge it.
#[inline]
pub(super) fn resolve(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    conflicts: &AtomicU64,
) -> Option<MergeOutcome> {
    let (id, writer, version) = (incoming.id, incoming.header.writer, incoming.header.version);
    // After a planned handoff, B is meant to write A's series. Finish giving up the id, so that this is no conflict.
    retirement::run_if_pending(shard, at.now, SlotMask::of(id.key));
    // A counter's total is the stored sum of this store's series and all received ones. It carries the writer id and
    // version of this store's series.
    let total = shard.table.total(id);
    let Some(total) = total.filter(|total| shard.writer_ids.of_total(id.key, total) == writer)
    else {
        // This store is not writing the series. If the id is still its own, these are counts that it has dropped.
        let is_echo = writer == shard.writer_ids.of_slot(id.key);
        return is_echo.then_some(MergeOutcome::Own);
    };
    let local_version = cell::version(total);
    let Some(received) = incoming.counts() else {
        return Some(resolve_tombstone(shard, at, incoming, local_version));
    };

    // A peer can only go on writing an owner's series, and raises the version when it does. Anything else is an echo.
    if !incoming.is_from_owner() || version <= local_version {
        return Some(MergeOutcome::Own);
    }
    conflicts.fetch_add(1, Ordering::Relaxed);
    if has_more_units_than(shard, at.now, id, received) {
        overrule(shard, at.now, id, version);
        Some(MergeOutcome::Own)
    } else {
        give_up(shard, at.now, id);
        None
    }
}

/// Handles a tombstone for the series that this store is writing.
fn resolve_tombstone(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    local_version: u64,
) -> MergeOutcome {
    let id = incoming.id;
    if incoming.header.version < local_version {
        return MergeOutcome::Own;
    }
    // Store the tombstone at the local version. The peer's higher version would also delete this store's next writes.
    let tombstone = Tombstone {
        version: local_version,
        ..incoming.to_tombstone(at, None)
    };
    // The local counts exist only as part of the total. The next check rebuilds the total from the received series.
    shard.table.remove_total(id);
    tombstones::store_tombstone(shard, at.now, id, &tombstone);
    shard.notify_evictor(at.now, id.key);
    MergeOutcome::Taken
}

/// Whether this store's series has more units than `received`. False for a ban, which has no units.
fn has_more_units_than(shard: &Shard, now: Nanos, id: CounterId, received: SeriesRef<'_>) -> bool {
    let Some(local) = export::local_series(shard, now, id) else {
        return false;
    };
    let Some(rule) = shard.table.total(id).and_then(cell::rule_of) else {
        return false;
    };
    merge::charged_units(&rule, local.borrowed()) > merge::charged_units(&rule, received)
}

/// Wins a conflict: sends the local series again, at a version so high that every store prefers it to the peer's.
fn overrule(shard: &mut Shard, now: Nanos, id: CounterId, peer_version: u64) {
    if let Some(cell) = shard.table.total_mut(id) {
        total::set_version(cell, peer_version.saturating_add(VERSION_STEP));
    }
    shard.resend(now, id);
}

/// Loses a conflict. This *retires* the local series: it becomes a read-only copy, which the peer's version can
/// replace. The store then needs a new writer id. All keys of a slot share that id, so the whole slot is retired.
fn give_up(shard: &mut Shard, now: Nanos, id: CounterId) {
    shard.slots.pending_retirement.insert(SlotMask::of(id.key));
    retirement::run_pending(shard, now);
}
