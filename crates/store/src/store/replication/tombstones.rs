//! Deletes counters by leaving tombstones, and decides how long those are kept.
//!
//! Say a reset simply removed B's series at version 5. A delayed copy would bring the counts back. So a tombstone takes
//! the place of the series, and rejects B's versions up to 5.
//!
//! A tombstone stays until every copy of the counts has expired, unless memory is full: see [`store_tombstone`].
//!
//! What a standby counted before a reset can return if the standby misses the reset, and either its replica of the key
//! changes afterwards or the owner restarts.

use smallvec::SmallVec;
use tollgate_limit::{
    KeyHash, Nanos, Rule,
    series::{BASELINE_WRITER, FINAL_VERSION, SeriesRef},
};

use super::urgency::Urgency;
use crate::{
    counter::{ClockReading, merge},
    store::{
        ban,
        cell::{
            self, CounterId, Role, remote,
            tombstone::Tombstone,
            total::{self, NewTotal},
        },
        shard::{
            Shard, insert, room,
            writer_ids::{VERSION_STEP, is_owner_series},
        },
    },
};

/// The minimum lifetime of the tombstone of a ban, which has no window to derive one from.
const BAN_TOMBSTONE_LIFETIME: Nanos = Nanos::from_millis(3_600_000);

/// Replaces each series of a counter with a tombstone, and queues the counter to be sent at once.
pub(in crate::store) fn delete_counter(shard: &mut Shard, at: ClockReading, id: CounterId) {
    // This store's own series is stored in the counter's total, the sum of all series.
    let total = shard.table.total(id);
    let local_writer = total.map(|total| shard.writer_ids.of_total(id.key, total));
    let mut tombstones: SmallVec<Tombstone, 4> = SmallVec::new();
    shard.table.visit_counter(id, |_, cell| {
        tombstones.extend(tombstone_for(shard, at, id.key, cell));
    });
    for tombstone in &tombstones {
        if Some(tombstone.writer) == local_writer {
            shard.table.remove_total(id);
            // The next total must start at a higher version, or the tombstone would delete it too.
            shard.table.raise_highest_removed_version(tombstone.version);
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
    };
    match cell::role(cell) {
        Role::Total => {
            let writer = shard.writer_ids.of_total(key, cell);
            let counts = total::read(cell).map(|it| SeriesRef::from_total(it.updated_at, it.words));
            // Deleting this store's own series is a write, so the version rises.
            let version = cell::version(cell).saturating_add(1);
            Some(lasting(writer, version, counts))
        }
        Role::Remote => {
            let (writer, version) = (cell::writer(cell), cell::version(cell));
            Some(lasting(writer, version, remote::read(cell)))
        }
        Role::Tombstone => None,
    }
}

/// Stores `tombstone` in place of its writer's received series or earlier tombstone. If this store decides the key, it
/// passes the tombstone on to its replicas.
///
/// The tombstone is not stored if that would evict a counter that is refusing checks.
pub(super) fn store_tombstone(shard: &mut Shard, now: Nanos, id: CounterId, tombstone: &Tombstone) {
    let was_queued = shard.table.has_unsent_copy(id);
    shard.table.remove_writer(id, tombstone.writer);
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
/// Finds a tombstone of the counter for [`replace_with_total`].
pub(in crate::store) fn find_replaceable(shard: &Shard, id: CounterId) -> Option<Tombstone> {
    if shard.table.tombstone_count() == 0 || !shard.slots.is_open(id.key) {
        return None;
    }
    // If two stores wrote under one id at once, they would overwrite each other's counts.
    let has_no_other_writer =
        |writer| shard.slots.is_exclusive(id.key) || shard.plain_id(id.key).is_like(writer);
    let mut chosen: Option<Tombstone> = None;
    shard.table.visit_counter(id, |_, cell| {
        // If there are several, taking the highest id makes the choice independent of the table's order.
        if let Some(tombstone) = Tombstone::read(cell)
            && is_owner_series(tombstone.writer, tombstone.version)
            && has_no_other_writer(tombstone.writer)
            && chosen.is_none_or(|chosen| tombstone.writer > chosen.writer)
            && shard.table.superseding(id, tombstone.writer).is_none()
        {
            chosen = Some(tombstone);
        }
    });
    chosen
}

/// Replaces a tombstone with an empty total, which saves a cell when a key is charged again after a reset.
///
/// Say the tombstone rejects late copies of writer 7 up to version 50. A total of writer 7 with a higher version rejects
/// the same copies. `new` must have the tombstone's writer id.
pub(in crate::store) fn replace_with_total<'a>(
    shard: &'a mut Shard,
    now: Nanos,
    new: NewTotal,
    tombstone: &Tombstone,
) -> &'a mut [u64] {
    shard.table.remove_writer(new.id, tombstone.writer);
    // A replica may have seen versions above 50 that never reached this store. `VERSION_STEP` skips them: it is more
    // writes than a store makes between two updates of its replicas.
    let above_all_sent = tombstone.version.saturating_add(VERSION_STEP);
    // All new totals of the shard then start above that version, which does the other counters no harm.
    shard.table.raise_highest_removed_version(above_all_sent);
    let cell = insert::empty_total(shard, now, new);
    // Only this total now rejects the late copies, so it must stay even if it is refunded to zero.
    total::keep_at_zero(cell);
    cell
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Ban, Change, Mode, Nanos, Rule, SHARD_COUNT, series::MergeOutcome};

    use crate::store::{ClusterState, tests::*};

    #[test]
    fn a_delayed_copy_does_not_undo_a_reset() {
        for algorithm in every_algorithm(20, 60_000) {
            let (owner, standby) = (store_of(1), store_of(2));
            let request = request(key(1), algorithm.into(), 1);
            let slots = slot_of(&request);
            standby.decide(NOW, &request, Mode::Consume);
            let reported = exported(&standby, NOW, &slots);
            merge_all(&owner, NOW, &reported);
            owner.decide(NOW, &request, Mode::Consume);
            let copied = exported(&owner, NOW, &slots);
            owner.adjust(NOW, &request, Change::Reset);
            assert_eq!(used(&owner, &request), 0);
            assert_eq!((owner.stats().keys, owner.stats().tombstones), (0, 2));
            assert!(owner.has_urgent(), "a reset is sent at once");
            let sent = due(&owner, NOW);
            assert_eq!(sent.len(), 2);
            for late in [&reported, &copied] {
                merge_all(&owner, NOW, late);
                assert_eq!(used(&owner, &request), 0, "{algorithm:?}");
            }
            // The tombstones also delete the standby's own series.
            merge_all(&standby, NOW, &copied);
            assert_eq!(used(&standby, &request), 2);
            merge_all(&standby, NOW, &sent);
            merge_all(&standby, NOW, &copied);
            assert_eq!(used(&standby, &request), 0, "{algorithm:?}");
            // Later charges count normally.
            owner.decide(NOW, &request, Mode::Consume);
            standby.decide(NOW, &request, Mode::Consume);
            let third = store_of(3);
            for series in [
                exported(&owner, NOW, &slots),
                exported(&standby, NOW, &slots),
            ] {
                merge_all(&third, NOW, &copied);
                merge_all(&third, NOW, &series);
            }
            assert_eq!(used(&third, &request), 2, "{algorithm:?}");
        }
    }

    /// A tombstone covers only earlier versions. Other stores also accept the writer's later charges.
    #[test]
    fn charges_after_a_reset_survive_a_round_trip() {
        for algorithm in every_algorithm(20, 60_000) {
            let (owner, standby, third) = (store_of(1), store_of(2), store_of(3));
            let request = |cost| request(key(1), algorithm.into(), cost);
            let slots = slot_of(&request(1));
            owner.decide(NOW, &request(1), Mode::Consume);
            owner.adjust(NOW, &request(1), Change::Reset);
            let reset = exported(&owner, NOW, &slots);
            let now = later(1);
            for _ in 0..10 {
                owner.decide(now, &request(1), Mode::Consume);
            }
            merge_all(&standby, now, &exported(&owner, now, &slots));
            // This gives the standby a total, of which little is its own.
            standby.decide(now, &request(1), Mode::Consume);
            let sent = exported(&standby, now, &slots);
            merge_all(&owner, now, &sent);
            assert_eq!(used_at(&owner, now, &request(1)), 11, "{algorithm:?}");
            for round in 0..2 {
                merge_all(&third, now, &reset);
                merge_all(&third, now, &sent);
                merge_all(&third, now, &exported(&owner, now, &slots));
                assert_eq!(
                    used_at(&third, now, &request(1)),
                    11 + round,
                    "{algorithm:?}"
                );
                third.decide(now, &request(1), Mode::Consume);
            }
        }
    }

    /// A series that has grown beyond the deleted version survives whole, because its old and new
    /// charges cannot be separated.
    #[test]
    fn a_reset_deletes_only_the_versions_that_the_owner_has() {
        let (owner, standby) = (store_of(1), store_of(2));
        let request = request(key(1), per_minute(20), 1);
        let slots = slot_of(&request);
        standby.decide(NOW, &request, Mode::Consume);
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        standby.decide(NOW, &request, Mode::Consume);
        owner.adjust(NOW, &request, Change::Reset);
        assert_eq!(
            merge_all(&standby, NOW, &due(&owner, NOW)),
            [MergeOutcome::Own]
        );
        assert_eq!(used(&standby, &request), 2);
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        assert_eq!(used(&owner, &request), 2);
    }

    #[test]
    fn a_stopping_standby_that_missed_a_reset_keeps_its_series_only_if_it_has_charged_since() {
        for algorithm in every_algorithm(20, 3_600_000) {
            for (charged_at, expected) in [(1, 0), (3, 2)] {
                let (owner, standby, third) = (store_of(1), store_of(2), store_of(3));
                let request = request(key(1), algorithm.into(), 1);
                let slots = slot_of(&request);
                standby.set_cluster_state(NOW, ClusterState::Unsettled);
                standby.close(&slots);
                standby.decide(NOW, &request, Mode::Consume);
                merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
                owner.adjust(later(2), &request, Change::Reset);
                standby.decide(later(charged_at), &request, Mode::Consume);

                let now = later(4);
                standby.end_failovers(now);
                for store in [&owner, &third] {
                    merge_all(store, now, &exported(&standby, now, &slots));
                }
                merge_all(&third, now, &exported(&owner, now, &slots));
                let used = [&owner, &third].map(|it| used_at(it, now, &request));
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
        let request = request(key(1), rule, 1);
        let slots = slot_of(&request);
        owner.decide(NOW, &request, Mode::Consume);
        owner.adjust(NOW, &request, Change::Failure);
        let copied = exported(&owner, NOW, &slots);
        merge_all(&standby, NOW, &copied);
        for _ in 0..2 {
            owner.adjust(NOW, &request, Change::Failure);
        }
        merge_all(&standby, NOW, &due(&owner, NOW));
        merge_all(&standby, NOW, &copied);
        assert!(!standby.decide(NOW, &request, Mode::Consume).is_allowed());
        let after = later(11);
        assert!(standby.decide(after, &request, Mode::Consume).is_allowed());
        assert_eq!(used_at(&standby, after, &request), 1);
        for _ in 0..2 {
            standby.adjust(after, &request, Change::Failure);
        }
        assert!(standby.decide(after, &request, Mode::Consume).is_allowed());
    }

    #[test]
    fn a_tombstone_expires_after_every_copy_of_its_series() {
        let store = store_of(1);
        let request = request(key(1), per_minute(20), 1);
        store.decide(NOW, &request, Mode::Consume);
        store.adjust(NOW, &request, Change::Reset);
        assert_eq!(store.sweep(later(66), SHARD_COUNT), 0);
        assert_eq!(store.stats().tombstones, 1);
        assert_eq!(store.sweep(later(121), SHARD_COUNT), 1);
        assert_eq!(store.stats().tombstones, 0);
    }
}
