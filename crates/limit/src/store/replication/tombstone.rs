//! Deletes counters by leaving *tombstones*, and decides how long those are kept.
//!
//! Each store that charges a counter is a *writer*, and its versioned counts are a *series*. A tombstone deletes one
//! series up to a version, so that a delayed copy cannot bring it back; a later version replaces the tombstone. A
//! counter is stored as *cells*: one for each tombstone, one for each *foreign* (received) series, and the *total*,
//! which is the sum of all series and the only place that holds this store's own.
//!
//! - A reset, the start of a ban and the compaction of two old series leave tombstones that outlast the deleted counts.
//! - A key's new owner may add several series into one that it goes on writing. That happens to every key after a
//!   failure, so month-long tombstones would multiply the memory of a monthly quota. These tombstones are therefore
//!   *brief*: they last for [`BRIEF_LIFETIME`], or longer while a node that may have a copy is absent.
//!
//! Invariant: a counter has at most [`MAX_TOMBSTONES`]; a new one replaces the one that expires first. A tombstone is
//! also dropped if storing it would evict a counter that is refusing checks. A delayed copy may then count again, which
//! can only cause extra refusals.

use smallvec::SmallVec;

use super::outbox::Urgency;
use crate::{
    counter::{ClockReading, merge},
    key::KeyHash,
    rule::Rule,
    series::{BASELINE_WRITER, FINAL_VERSION, SeriesRef},
    store::{
        ban,
        cell::{self, CounterId, Role, Tombstone},
        shard::Shard,
        table::Table,
    },
    units::Nanos,
};

pub(super) const MAX_TOMBSTONES: usize = 32;
/// The minimum lifetime of the tombstone of a ban, which has no window to derive one from.
const BAN_TOMBSTONE_LIFETIME: Nanos = Nanos::from_millis(3_600_000);

/// Long enough for every connected replica to receive the tombstone, and for every former replica to drop its copy.
pub(super) const BRIEF_LIFETIME: Nanos = Nanos::from_millis(30_000);
/// The wire format has no flag for a brief tombstone. Its [`Series::clock`](crate::Series::clock) is therefore sent as
/// this value minus the remaining lifetime. No real clock comes near that, and older releases ignore a tombstone's
/// clock.
const BRIEF_EXPIRY_CLOCK: u64 = 0xf0 << 56;
/// A clock within this distance of [`BRIEF_EXPIRY_CLOCK`] marks a brief tombstone.
const BRIEF_CLOCK_RANGE: u64 = 1 << 56;

/// The value to send as a tombstone's clock.
pub(super) fn encode_clock(tombstone: &[u64], now: Nanos) -> u64 {
    if !cell::is_brief(tombstone) {
        return now.as_nanos();
    }
    BRIEF_EXPIRY_CLOCK.saturating_sub(cell::expiry(tombstone).saturating_sub(now).as_nanos())
}

/// The remaining lifetime of a tombstone that was sent with `clock`, if it is a brief one.
pub(super) fn decode_brief_lifetime(clock: u64) -> Option<Nanos> {
    let remaining = Nanos::new(BRIEF_EXPIRY_CLOCK.saturating_sub(clock));
    (clock.abs_diff(BRIEF_EXPIRY_CLOCK) < BRIEF_CLOCK_RANGE).then(|| remaining.min(BRIEF_LIFETIME))
}

pub(in crate::store) fn delete_key(shard: &mut Shard, at: ClockReading, key: KeyHash) {
    let mut ids: SmallVec<[CounterId; 4]> = SmallVec::new();
    shard.table.visit_key(key, |_, cell| {
        ids.extend(CounterId::of_cell(cell).filter(|id| !ids.contains(id)));
    });
    for id in ids {
        delete_counter(shard, at, id);
    }
}

/// Replaces each series of a counter with a tombstone, and queues the counter to be sent at once.
pub(in crate::store) fn delete_counter(shard: &mut Shard, at: ClockReading, id: CounterId) {
    let total = shard.table.total(id);
    let local = total.map(|total| shard.writer_of(id.key, total));
    let mut tombstones: SmallVec<[Tombstone; 4]> = SmallVec::new();
    shard.table.visit_counter(id, |_, cell| {
        let (writer, version, series) = match cell::role(cell) {
            // The total (the sum of all series) holds the local one. Deleting it is a write, so the version rises.
            Role::Total => (
                shard.writer_of(id.key, cell),
                cell::version(cell).saturating_add(1),
                cell::read(cell).map(|state| SeriesRef::from_total(state.updated_at, state.words)),
            ),
            Role::Foreign => (
                cell::writer(cell),
                cell::version(cell),
                cell::foreign_series(cell),
            ),
            Role::Tombstone => return,
        };
        let rule = cell::rule_of(cell);
        tombstones.push(Tombstone {
            writer,
            version: version.min(FINAL_VERSION),
            recorded_capacity: rule.map_or(0, |rule| rule.recorded_capacity()),
            expiry: expiry(at, rule.as_ref(), series),
            is_brief: false,
        });
    });
    for tombstone in &tombstones {
        if Some(tombstone.writer) == local {
            shard.table.remove_total(id);
            // The next total must start above the tombstone.
            shard.table.raise_version_floor(tombstone.version);
        } else {
            shard.table.remove_writer(id, tombstone.writer);
        }
        // A seed (usage that the counter started with) is never sent, so no copy of it can return.
        if tombstone.writer != BASELINE_WRITER {
            insert(shard, at.now, id, tombstone);
            shard.schedule_if_replicated(at.now, id, Urgency::Urgent);
        }
    }
}

/// Replaces a writer's series or tombstone with `tombstone`. If this store decides the key, it tells the replicas.
pub(super) fn insert(shard: &mut Shard, now: Nanos, id: CounterId, tombstone: &Tombstone) {
    // A counter with an unsent foreign series or tombstone is already in the queue for replication.
    let was_queued = shard.table.has_unsent_foreign(id);
    shard.table.remove_writer(id, tombstone.writer);
    drop_earliest_if_full(&mut shard.table, id);
    let length = cell::length(0);
    if !shard.try_make_room(now, length) {
        return;
    }
    let decides_key = shard.is_open(id.key);
    shard.insert_cell(now, id.key, length, |cell| {
        cell::init_tombstone(cell, id, tombstone);
        if decides_key {
            cell::mark_unsent(cell);
        }
    });
    if decides_key && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}

/// Drops the expired brief tombstones. The caller knows that no node with a copy of their series is absent.
pub(super) fn drop_expired_brief(shard: &mut Shard, now: Nanos) {
    if shard.table.tombstone_count() == 0 {
        return;
    }
    let cells = shard.table.cells();
    let expired = cells.filter(|(_, cell)| cell::is_brief(cell) && cell::expiry(cell) <= now);
    let expired: Vec<_> = expired.map(|(handle, _)| handle).collect();
    shard.needs_trim |= !expired.is_empty();
    shard.table.remove_all(expired);
}

fn drop_earliest_if_full(table: &mut Table, id: CounterId) {
    let (mut count, mut earliest) = (0_usize, None);
    table.visit_counter(id, |handle, cell| {
        if cell::role(cell) == Role::Tombstone {
            count = count.saturating_add(1);
            let expiry = cell::expiry(cell);
            if earliest.is_none_or(|(other, _)| expiry < other) {
                earliest = Some((expiry, handle));
            }
        }
    });
    if count >= MAX_TOMBSTONES
        && let Some((_, handle)) = earliest
    {
        table.remove(handle);
    }
}

/// When a tombstone may be dropped: after `max(2 * window, refill time)`, and not before the `deleted` series expires,
/// if this store has it. No copy can count by then. `rule` is `None` for a ban, whose series expires once it no longer
/// lengthens the key's next ban.
pub(super) fn expiry(
    at: ClockReading,
    rule: Option<&Rule>,
    deleted: Option<SeriesRef<'_>>,
) -> Nanos {
    let Some(rule) = rule else {
        let earliest = at.now.saturating_add(BAN_TOMBSTONE_LIFETIME);
        return deleted.map_or(earliest, |series| {
            earliest.max(ban::level_zero_at(series.words, series.clock_offset))
        });
    };
    // A count lasts a window plus a slice, which is at most two windows, or until a bucket refills.
    let window = rule.window().span();
    let lifetime = window
        .saturating_add(window)
        .max(rule.algorithm.refill_time());
    let earliest = at.now.saturating_add(lifetime);
    deleted.map_or(earliest, |series| {
        earliest.max(merge::expires_at(rule, at, series))
    })
}
