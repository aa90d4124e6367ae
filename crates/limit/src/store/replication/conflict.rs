//! Handles a received series that has one of this store's own writer ids.
//!
//! A *series* is one store's counts for a counter, with a writer id and a version. Every store keeps only the highest
//! version under each id. When a key moves to another node, that node goes on writing the old series under the same id.
//!
//! Say this store, A, decides a key and has written version 10 of its series. A partition makes node B believe that A
//! has stopped, so B takes the series over. A is still running, and goes on writing too. That is a *conflict*: only
//! one version of the series can survive, so the charges of one side are lost.
//!
//! When A receives counts under its own id, there are two cases:
//!
//! - They are a copy of what A has sent, which is the usual case. A rejects them.
//! - They are B's continuation, at a higher version. That is a conflict, and the side with more units wins.
//!
//! A may also receive a *tombstone*, which deletes a series up to a version. A rejects a tombstone that is older than
//! its series. Otherwise A deletes its own counts. That is a conflict only if B has added those counts to another
//! series while A was deciding the key, because B may have missed A's last charges.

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
    /// The series belongs to another store, possibly because this store has just lost a conflict over it. The caller
    /// must merge it like any other.
    Foreign,
    /// The received series is discarded, and the local counts stay.
    Rejected,
    /// The received series was a tombstone, and has deleted the local counts.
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
    // A counter's *total* is the stored sum of the local counts and the series received from other stores. The total
    // also carries the writer id and version of the local series.
    let local_version = match shard.table.total(id) {
        Some(total) if shard.writer_ids.of_total(id.key, total) == writer => cell::version(total),
        // A copy of counts that this store has since dropped.
        _ if shard.writer_ids.is_local(id.key, writer) => return Resolution::Rejected,
        _ => return Resolution::Foreign,
    };

    let Some(received) = incoming.counts() else {
        if version < local_version {
            return Resolution::Rejected;
        }
        // The peer's version may be higher than the local one. A tombstone at that version would also delete this
        // store's next writes, so store it at the local version.
        let tombstone = Tombstone {
            version: local_version,
            ..incoming.to_tombstone(at, None)
        };
        delete_local(shard, at.now, id, &tombstone);
        // A brief tombstone means that the peer has added the counts to another series. (A reset leaves a lasting one.)
        // That is a conflict only for a series written as the key's *holder*, the store that decides its checks. It is
        // the normal end of any other series, such as one written while standing in for the holder.
        if tombstone.kind == TombstoneKind::Brief && is_holder_series(writer, version) {
            conflicts.fetch_add(1, Ordering::Relaxed);
        }
        return Resolution::DeletedLocal;
    };

    // A peer can only take over a holder's series, and raises the version when it does. Anything else is a copy.
    if !incoming.is_from_holder() || version <= local_version {
        return Resolution::Rejected;
    }
    conflicts.fetch_add(1, Ordering::Relaxed);
    if has_more_units_than(shard, at.now, id, received) {
        overrule(shard, at.now, id, version);
        Resolution::Rejected
    } else {
        give_up(shard, at.now, id);
        Resolution::Foreign
    }
}

/// Deletes the local counts, and stores `tombstone` in their place.
///
/// The local counts exist only as part of the total, so the whole total is removed. The received series are also stored
/// separately, and the next check sums them into a new total.
fn delete_local(shard: &mut Shard, now: Nanos, id: CounterId, tombstone: &Tombstone) {
    shard.table.remove_total(id);
    if tombstone.kind == TombstoneKind::Brief {
        // The charges live on in the peer's series, so a refund must not look for them in their old position.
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

/// Wins a conflict: sends the local series again, at a version so high that every store prefers it to the peer's.
fn overrule(shard: &mut Shard, now: Nanos, id: CounterId, peer_version: u64) {
    if let Some(cell) = shard.table.total_mut(id) {
        total::set_version(cell, peer_version.saturating_add(VERSION_STEP));
    }
    continuation::resend(shard, now, id);
}

/// *Retires* the local series: turns it into a read-only copy, which the peer's version can replace. This store then
/// needs a new writer id. All keys of a slot (range of keys) share that id, so the whole slot is retired.
fn give_up(shard: &mut Shard, now: Nanos, id: CounterId) {
    shard.slots.pending_retirement.insert(SlotMask::of(id.key));
    retirement::run_pending(shard, now);
}
