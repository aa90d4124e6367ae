//! Deletes counters by leaving tombstones, and decides how long those are kept.
//!
//! Say a reset simply removed B's series at version 5. A delayed copy would bring the counts back. So a tombstone takes
//! the place of the series, and rejects B's versions up to 5.
//!
//! A reset leaves *lasting* tombstones: they stay until every copy of the counts has expired.
//!
//! A series that is *absorbed* (added to another series, to save memory) leaves a *brief* one. After a crash, that may
//! happen to every key that the crashed node decided. For a monthly quota, so many lasting tombstones would take too
//! much memory. A brief tombstone stays only for 30 s, and then until no node is unreachable.
//!
//! If a tombstone is gone too early, a delayed copy may count again, which can only cause extra refusals. The store
//! accepts the same risk to bound its memory: see [`store_tombstone`].

use smallvec::SmallVec;

use super::urgency::Urgency;
use crate::{
    counter::{ClockReading, merge},
    key::KeyHash,
    rule::Rule,
    series::{BASELINE_WRITER, FINAL_VERSION, SeriesRef},
    store::{
        ban,
        cell::{
            self, CounterId, Role,
            foreign::{self, OwnedSeries},
            tombstone::{BRIEF_LIFETIME, Tombstone, TombstoneKind},
            total,
        },
        shard::{
            Shard, insert, room,
            writer_ids::{is_holder_series, version_above_copies},
        },
        table::Table,
    },
    units::Nanos,
};

pub(super) const MAX_TOMBSTONES: usize = 32;
/// The minimum lifetime of the tombstone of a ban, which has no window to derive one from.
const BAN_TOMBSTONE_LIFETIME: Nanos = Nanos::from_millis(3_600_000);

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
            // The next total must start at a higher version, or the tombstone would delete it too.
            shard.table.raise_version_floor(tombstone.version);
        } else {
            shard.table.remove_writer(id, tombstone.writer);
        }
        // Leave the tombstone. The series under the reserved baseline id needs none, because it is never sent.
        if tombstone.writer != BASELINE_WRITER {
            store_tombstone(shard, at.now, id, tombstone);
            shard.schedule_if_replicated(at.now, id, Urgency::Urgent);
        }
    }
}

/// The tombstone that deletes the series stored in `cell`, or `None` if that is a tombstone already.
fn tombstone_for(shard: &Shard, at: ClockReading, key: KeyHash, cell: &[u64]) -> Option<Tombstone> {
    let rule = cell::rule_of(cell);
    let lasting = |writer, version: u64, counts| Tombstone {
        writer,
        // Peers refuse any version above the final one.
        version: version.min(FINAL_VERSION),
        reset_at: Some(at.now),
        expiry: lasting_expiry(at, rule.as_ref(), counts),
        kind: TombstoneKind::Lasting,
    };
    match cell::role(cell) {
        Role::Total => {
            let writer = shard.writer_ids.of_total(key, cell);
            let counts = total::read(cell).map(|it| SeriesRef::from_total(it.updated_at, it.words));
            // Deleting this store's own series is a write, so the version rises.
            let version = cell::version(cell).saturating_add(1);
            Some(lasting(writer, version, counts))
        }
        Role::Foreign => {
            let (writer, version) = (cell::writer(cell), cell::version(cell));
            Some(lasting(writer, version, foreign::read(cell)))
        }
        Role::Tombstone => None,
    }
}

/// Leaves the brief tombstone of an absorbed series, whose cell the caller has removed.
pub(super) fn delete_absorbed(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    absorbed: &OwnedSeries,
) {
    // An earlier holder never writes its series again, so the tombstone also covers versions that have not arrived
    // here. A standby, or this store, may write under the same id again, and the tombstone must not delete those
    // writes.
    let is_of_earlier_holder = is_holder_series(absorbed.writer, absorbed.version)
        && absorbed.writer != shard.writer_ids.as_holder(id.key);
    let tombstone = Tombstone {
        writer: absorbed.writer,
        version: if is_of_earlier_holder {
            version_above_copies(absorbed, now)
        } else {
            absorbed.version
        },
        reset_at: None,
        expiry: now.saturating_add(BRIEF_LIFETIME),
        kind: TombstoneKind::Brief,
    };
    room::reuse_removed(shard, Tombstone::CELL_LEN);
    store_tombstone(shard, now, id, &tombstone);
    // The statistics count every series that is added to another as a compaction.
    shard.compactions = shard.compactions.saturating_add(1);
}

/// Stores `tombstone` in place of its writer's received series or earlier tombstone. If this store decides the key, it
/// passes the tombstone on to its replicas.
///
/// A counter keeps at most [`MAX_TOMBSTONES`], and drops the one that expires first. The tombstone is not stored at all
/// if that would evict a counter that is refusing checks.
pub(super) fn store_tombstone(shard: &mut Shard, now: Nanos, id: CounterId, tombstone: &Tombstone) {
    let was_queued = shard.table.has_unsent_copy(id);
    shard.table.remove_writer(id, tombstone.writer);
    drop_earliest_if_full(&mut shard.table, id);
    if !room::make_for_optional(shard, now, Tombstone::CELL_LEN) {
        return;
    }
    // A slot is open if this store decides its checks.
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

/// Drops the expired brief tombstones. Call it only while every node is reachable, because an unreachable node may have
/// a copy that a tombstone has to reject.
pub(in crate::store) fn drop_expired_brief_tombstones(shard: &mut Shard, now: Nanos) {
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

/// The time by which every copy of a deleted series has expired. `deleted` is this store's copy, if it has one. `rule`
/// is `None` if the series records a ban.
pub(super) fn lasting_expiry(
    at: ClockReading,
    rule: Option<&Rule>,
    deleted: Option<SeriesRef<'_>>,
) -> Nanos {
    let Some(rule) = rule else {
        // A ban's series outlives the ban. It records a level, which lengthens the key's next ban and falls with time.
        let earliest = at.now.saturating_add(BAN_TOMBSTONE_LIFETIME);
        return deleted.map_or(earliest, |series| {
            earliest.max(ban::level_zero_at(series.words, series.clock_offset))
        });
    };
    // A charge counts for at most two windows, or until a token bucket has refilled.
    let window = rule.window().span();
    let lifetime = window
        .saturating_add(window)
        .max(rule.algorithm.refill_time());
    let earliest = at.now.saturating_add(lifetime);
    deleted.map_or(earliest, |series| {
        earliest.max(merge::expires_at(rule, at, series))
    })
}

/// A delayed copy cannot restore the counts that a reset or a ban has deleted.
#[cfg(test)]
mod tests {
    use crate::{
        rule::{Ban, Rule},
        series::MergeOutcome,
        store::{Change, ClusterState, SHARD_COUNT, tests::*},
        units::Nanos,
        verdict::Mode,
    };

    #[test]
    fn a_delayed_copy_does_not_undo_a_reset() {
        for algorithm in every_algorithm(20, 60_000) {
            let (owner, standby) = (store_of(1), store_of(2));
            let ask = ask(key(1), algorithm.into(), 1);
            let slots = slot_of(&ask);
            standby.decide(NOW, &ask, Mode::Consume);
            let reported = exported(&standby, NOW, &slots);
            merge_all(&owner, NOW, &reported);
            owner.decide(NOW, &ask, Mode::Consume);
            let copied = exported(&owner, NOW, &slots);
            owner.adjust(NOW, &ask, Change::Reset);
            assert_eq!(used(&owner, &ask), 0);
            assert_eq!((owner.stats().keys, owner.stats().voids), (0, 2));
            assert!(owner.has_urgent(), "a reset is sent at once");
            let sent = due(&owner, NOW);
            assert_eq!(sent.len(), 2);
            for late in [&reported, &copied] {
                merge_all(&owner, NOW, late);
                assert_eq!(used(&owner, &ask), 0, "{algorithm:?}");
            }
            // The tombstones also delete the standby's own series.
            merge_all(&standby, NOW, &copied);
            assert_eq!(used(&standby, &ask), 2);
            merge_all(&standby, NOW, &sent);
            merge_all(&standby, NOW, &copied);
            assert_eq!(used(&standby, &ask), 0, "{algorithm:?}");
            // Later charges count normally.
            owner.decide(NOW, &ask, Mode::Consume);
            standby.decide(NOW, &ask, Mode::Consume);
            let third = store_of(3);
            for series in [
                exported(&owner, NOW, &slots),
                exported(&standby, NOW, &slots),
            ] {
                merge_all(&third, NOW, &copied);
                merge_all(&third, NOW, &series);
            }
            assert_eq!(used(&third, &ask), 2, "{algorithm:?}");
        }
    }

    /// A tombstone covers only earlier versions. Other stores also accept the writer's later charges.
    #[test]
    fn charges_after_a_reset_survive_a_round_trip() {
        for algorithm in every_algorithm(20, 60_000) {
            let (owner, standby, third) = (store_of(1), store_of(2), store_of(3));
            let ask = |cost| ask(key(1), algorithm.into(), cost);
            let slots = slot_of(&ask(1));
            owner.decide(NOW, &ask(1), Mode::Consume);
            owner.adjust(NOW, &ask(1), Change::Reset);
            let reset = exported(&owner, NOW, &slots);
            let now = later(1);
            for _ in 0..10 {
                owner.decide(now, &ask(1), Mode::Consume);
            }
            merge_all(&standby, now, &exported(&owner, now, &slots));
            // This gives the standby a total, of which little is its own.
            standby.decide(now, &ask(1), Mode::Consume);
            let sent = exported(&standby, now, &slots);
            merge_all(&owner, now, &sent);
            assert_eq!(used_at(&owner, now, &ask(1)), 11, "{algorithm:?}");
            for round in 0..2 {
                merge_all(&third, now, &reset);
                merge_all(&third, now, &sent);
                merge_all(&third, now, &exported(&owner, now, &slots));
                assert_eq!(used_at(&third, now, &ask(1)), 11 + round, "{algorithm:?}");
                third.decide(now, &ask(1), Mode::Consume);
            }
        }
    }

    /// A series that has grown beyond the deleted version survives whole, because its old and new
    /// charges cannot be separated.
    #[test]
    fn a_reset_deletes_only_the_versions_that_the_owner_has() {
        let (owner, standby) = (store_of(1), store_of(2));
        let ask = ask(key(1), per_minute(20), 1);
        let slots = slot_of(&ask);
        standby.decide(NOW, &ask, Mode::Consume);
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        standby.decide(NOW, &ask, Mode::Consume);
        owner.adjust(NOW, &ask, Change::Reset);
        assert_eq!(
            merge_all(&standby, NOW, &due(&owner, NOW)),
            [MergeOutcome::Own]
        );
        assert_eq!(used(&standby, &ask), 2);
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        assert_eq!(used(&owner, &ask), 2);
    }

    #[test]
    fn a_stopping_standby_that_missed_a_reset_keeps_its_series_only_if_it_has_charged_since() {
        for algorithm in every_algorithm(20, 3_600_000) {
            for (charged_at, expected) in [(1, 0), (3, 2)] {
                let (owner, standby, third) = (store_of(1), store_of(2), store_of(3));
                let ask = ask(key(1), algorithm.into(), 1);
                let slots = slot_of(&ask);
                standby.set_cluster_state(NOW, ClusterState::Unsettled);
                standby.close(&slots);
                standby.decide(NOW, &ask, Mode::Consume);
                merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
                owner.adjust(later(2), &ask, Change::Reset);
                standby.decide(later(charged_at), &ask, Mode::Consume);

                let now = later(4);
                standby.end_failovers(now);
                for store in [&owner, &third] {
                    merge_all(store, now, &exported(&standby, now, &slots));
                }
                merge_all(&third, now, &exported(&owner, now, &slots));
                let used = [&owner, &third].map(|it| used_at(it, now, &ask));
                assert_eq!(used, [expected; 2], "{algorithm:?}");
            }
        }
    }

    #[test]
    fn a_ban_deletes_the_charges_and_failures_that_caused_it() {
        let (owner, standby) = (store_of(1), store_of(2));
        let rule = Rule {
            ban: Some(Ban {
                length: Nanos::from_millis(10_000),
                escalation: 1000,
                longest: Nanos::from_millis(10_000),
            }),
            ..per_minute(3)
        };
        let ask = ask(key(1), rule, 1);
        let slots = slot_of(&ask);
        owner.decide(NOW, &ask, Mode::Consume);
        owner.adjust(NOW, &ask, Change::Failure);
        let copied = exported(&owner, NOW, &slots);
        merge_all(&standby, NOW, &copied);
        for _ in 0..2 {
            owner.adjust(NOW, &ask, Change::Failure);
        }
        merge_all(&standby, NOW, &due(&owner, NOW));
        merge_all(&standby, NOW, &copied);
        assert!(!standby.decide(NOW, &ask, Mode::Consume).is_allowed());
        let after = later(11);
        assert!(standby.decide(after, &ask, Mode::Consume).is_allowed());
        assert_eq!(used_at(&standby, after, &ask), 1);
        for _ in 0..2 {
            standby.adjust(after, &ask, Change::Failure);
        }
        assert!(standby.decide(after, &ask, Mode::Consume).is_allowed());
    }

    #[test]
    fn a_tombstone_expires_after_every_copy_of_its_series() {
        let store = store_of(1);
        let ask = ask(key(1), per_minute(20), 1);
        store.decide(NOW, &ask, Mode::Consume);
        store.adjust(NOW, &ask, Change::Reset);
        assert_eq!(store.sweep(later(66), SHARD_COUNT), 0);
        assert_eq!(store.stats().voids, 1);
        assert_eq!(store.sweep(later(121), SHARD_COUNT), 1);
        assert_eq!(store.stats().voids, 0);
    }
}
