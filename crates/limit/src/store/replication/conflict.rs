//! Handles a received *series* (versioned counts under a writer id) that has one of this store's own writer ids.
//!
//! Normally that is an old copy of what this store has sent. But during a partition, B may wrongly assume that this
//! store has stopped, and take its series over. That is a *conflict*, which loses the charges of one side:
//!
//! | Received | Meaning | Result |
//! | --- | --- | --- |
//! | Counts, at no higher version | An old copy | Ignored |
//! | Counts, at a higher version | Conflict: B has gone on writing the series | The side with more units wins |
//! | A tombstone | The counter was reset | The local counts are deleted |
//! | A brief tombstone | Conflict: B has added the series to its own | The local counts are deleted |
//!
//! The local counts are stored in the counter's *total*, the sum on which checks are decided.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{
    continuation::{self, VERSION_STEP},
    deletion, export,
    incoming::Incoming,
    retirement,
};
use crate::{
    counter::{ClockReading, merge},
    series::SeriesRef,
    store::{
        cell::{
            self, CounterId,
            tombstone::{Tombstone, TombstoneKind},
            total,
        },
        shard::{Shard, writer_ids::is_holder_series},
        slot_mask::SlotMask,
    },
    units::Nanos,
};

/// What became of a received series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resolution {
    /// This store does not write the series, or has just stopped. The caller must merge it like any other.
    NotLocal,
    Ignored,
    /// It was a tombstone, and has deleted the local counts.
    DeletedLocal,
}

/// Handles `incoming` if it has a writer id of this store. Adds any conflict to `conflicts`.
#[inline]
pub(super) fn resolve(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    conflicts: &AtomicU64,
) -> Resolution {
    let (id, writer, version) = (incoming.id, incoming.header.writer, incoming.header.version);
    let local_version = match shard.table.total(id) {
        Some(total) if shard.writer_ids.of_total(id.key, total) == writer => cell::version(total),
        // A copy of counts that this store has since dropped.
        _ if shard.writer_ids.is_local(id.key, writer) => return Resolution::Ignored,
        _ => return Resolution::NotLocal,
    };

    let Some(received) = incoming.counts() else {
        if version < local_version {
            return Resolution::Ignored;
        }
        // Store the tombstone at the local version: the peer's may be higher, and would delete future local writes too.
        let tombstone = Tombstone {
            version: local_version,
            ..incoming.to_tombstone(at, None)
        };
        delete_local(shard, at.now, id, &tombstone);
        // Being added to the owner's series is the normal end of a standby's series, and no conflict.
        if tombstone.kind == TombstoneKind::Brief && is_holder_series(writer, version) {
            conflicts.fetch_add(1, Ordering::Relaxed);
        }
        return Resolution::DeletedLocal;
    };

    if !incoming.is_from_holder() || version <= local_version {
        return Resolution::Ignored;
    }
    conflicts.fetch_add(1, Ordering::Relaxed);
    if has_more_units_than(shard, at.now, id, received) {
        overrule(shard, at.now, id, version);
        Resolution::Ignored
    } else {
        give_up(shard, at.now, id);
        Resolution::NotLocal
    }
}

fn delete_local(shard: &mut Shard, now: Nanos, id: CounterId, tombstone: &Tombstone) {
    shard.table.remove_total(id);
    if tombstone.kind == TombstoneKind::Brief {
        shard.slots.moved_charges.record(now, id.key);
    }
    deletion::delete_series(shard, now, id, tombstone);
    shard.mark_dirty(now, id.key);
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

/// Sends the local series again, at a version so high that every store prefers it to the peer's.
fn overrule(shard: &mut Shard, now: Nanos, id: CounterId, peer_version: u64) {
    if let Some(cell) = shard.table.total_mut(id) {
        total::set_version(cell, peer_version.saturating_add(VERSION_STEP));
    }
    continuation::resend(shard, now, id);
}

/// Makes the local series a read-only copy, which the peer's version can replace. Writer ids change per slot (range of
/// keys), so this applies to the whole slot.
fn give_up(shard: &mut Shard, now: Nanos, id: CounterId) {
    shard.slots.pending_retirement.insert(SlotMask::of(id.key));
    retirement::run_pending(shard, now);
}
