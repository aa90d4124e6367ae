//! Deletes counters by leaving *tombstones*, and decides how long those are kept.
//!
//! A counter has one *series* (versioned counts) for each store that has charged it. Simply removing a series would let
//! a delayed copy bring it back. A tombstone takes its place and rejects every version up to the deleted one.
//!
//! | Kind | Left by | Kept |
//! | --- | --- | --- |
//! | Lasting | A reset, the start of a ban, or replacing two old series by their sum | Until all copies have expired |
//! | Brief | A key's owner, when it moves a series' counts into its own | 30 s, or while a node may be absent |
//!
//! Brief tombstones exist because the crash of a node can leave one for every key. Month-long tombstones would then
//! multiply the memory of a monthly quota.
//!
//! A tombstone can be lost early in two ways. A counter has at most [`MAX_TOMBSTONES`], and a new one replaces the one
//! that expires first. A tombstone is also not stored if that would evict a counter that is refusing checks. In both
//! cases a delayed copy may count again, which can only cause extra refusals.

use smallvec::SmallVec;

use super::outbox::Urgency;
use crate::{
    counter::{ClockReading, merge},
    key::KeyHash,
    rule::Rule,
    series::{BASELINE_WRITER, FINAL_VERSION, SeriesRef},
    store::{
        ban,
        cell::{
            self, CounterId, Role, foreign,
            tombstone::{Tombstone, TombstoneKind},
            total,
        },
        shard::{Shard, insert, room},
        table::Table,
    },
    units::Nanos,
};

pub(super) const MAX_TOMBSTONES: usize = 32;
/// The minimum lifetime of the tombstone of a ban, which has no window to derive one from.
const BAN_TOMBSTONE_LIFETIME: Nanos = Nanos::from_millis(3_600_000);

/// Deletes all counters of a key.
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
    // This store's own series is stored in the counter's total, the sum of all series.
    let total = shard.table.total(id);
    let local_writer = total.map(|total| shard.writer_ids.of_total(id.key, total));
    let mut tombstones: SmallVec<[Tombstone; 4]> = SmallVec::new();
    shard.table.visit_counter(id, |_, cell| {
        tombstones.extend(tombstone_for(shard, at, id.key, cell));
    });
    for tombstone in &tombstones {
        if Some(tombstone.writer) == local_writer {
            shard.table.remove_total(id);
            // The next total must start above the tombstone.
            shard.table.raise_version_floor(tombstone.version);
        } else {
            // `delete_series` would do this too, but is skipped for a baseline.
            shard.table.remove_writer(id, tombstone.writer);
        }
        // A baseline (usage that the counter started with) is never sent, so no copy of it can return.
        if tombstone.writer != BASELINE_WRITER {
            delete_series(shard, at.now, id, tombstone);
            // `delete_series` at most queues the tombstone for the next regular send.
            shard.schedule_if_replicated(at.now, id, Urgency::Urgent);
        }
    }
}

/// The tombstone that deletes the series stored in `cell`, or `None` if that is a tombstone already.
fn tombstone_for(shard: &Shard, at: ClockReading, key: KeyHash, cell: &[u64]) -> Option<Tombstone> {
    let rule = cell::rule_of(cell);
    let lasting = |writer, version: u64, counts| Tombstone {
        writer,
        version: version.min(FINAL_VERSION),
        recorded_capacity: rule.map_or(0, |rule| rule.recorded_capacity()),
        expiry: lasting_expiry(at, rule.as_ref(), counts),
        kind: TombstoneKind::Lasting,
    };
    match cell::role(cell) {
        Role::Total => {
            let counts = total::read(cell).map(|it| SeriesRef::from_total(it.updated_at, it.words));
            // Deleting this store's own series is a write, so the version rises.
            let version = cell::version(cell).saturating_add(1);
            Some(lasting(
                shard.writer_ids.of_total(key, cell),
                version,
                counts,
            ))
        }
        Role::Foreign => Some(lasting(
            cell::writer(cell),
            cell::version(cell),
            foreign::read(cell),
        )),
        Role::Tombstone => None,
    }
}

/// Removes a writer's received series or earlier tombstone, and stores `tombstone` if there is room. If this store
/// decides the key, it passes the tombstone on to its replicas.
pub(super) fn delete_series(shard: &mut Shard, now: Nanos, id: CounterId, tombstone: &Tombstone) {
    let was_queued = shard.table.has_unsent_copy(id);
    shard.table.remove_writer(id, tombstone.writer);
    drop_earliest_if_full(&mut shard.table, id);
    if !room::make_for_optional(shard, now, Tombstone::CELL_LEN) {
        return;
    }
    // A slot (range of keys) is open if this store decides its checks.
    let must_pass_on = shard.slots.is_open(id.key);
    insert::cell_with(shard, now, id.key, Tombstone::CELL_LEN, |cell| {
        tombstone.write_to(cell, id);
        if must_pass_on {
            cell::mark_unsent(cell);
        }
    });
    if must_pass_on && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}

fn drop_earliest_if_full(table: &mut Table, id: CounterId) {
    let (mut count, mut earliest) = (0_usize, None);
    table.visit_counter(id, |handle, cell| {
        if let Some(Tombstone { expiry, .. }) = Tombstone::read(cell) {
            count = count.saturating_add(1);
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

/// Drops the expired brief tombstones. The caller knows that no node with a copy of their series is absent.
pub(super) fn drop_expired_brief_tombstones(shard: &mut Shard, now: Nanos) {
    if shard.table.tombstone_count() == 0 {
        return;
    }
    let mut expired = Vec::new();
    for (handle, cell) in shard.table.cells() {
        if let Some(tombstone) = Tombstone::read(cell)
            && tombstone.kind == TombstoneKind::Brief
            && tombstone.expiry <= now
        {
            expired.push(handle);
        }
    }
    shard.needs_trim |= !expired.is_empty();
    shard.table.remove_all(expired);
}

/// When a lasting tombstone may be dropped: after `max(2 * window, refill time)`, and not before the `deleted` series
/// expires, if this store has it. No copy can count by then. `rule` is `None` for a ban, whose series expires once it
/// no longer lengthens the key's next ban.
pub(super) fn lasting_expiry(
    at: ClockReading,
    rule: Option<&Rule>,
    deleted: Option<SeriesRef<'_>>,
) -> Nanos {
    let Some(rule) = rule else {
        let earliest = at.now.saturating_add(BAN_TOMBSTONE_LIFETIME);
        return deleted.map_or(earliest, |series| {
            // Repeated bans raise a key's level, which lengthens its next ban. The level falls again with time.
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
