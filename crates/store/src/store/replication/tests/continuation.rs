//! A counter keeps one series through handoffs and failures, and its counts stay exact.

use std::assert_matches;

use tollgate_limit::series::Body;

use super::*;
use crate::store::{
    ClusterState,
    cell::{CounterId, Part},
    replication::{export, merge_series},
    shard::Shard,
};

const YEAR_MS: u64 = 365 * DAY * 1_000;

/// A store that has just joined a cluster, with all slots closed.
pub(super) fn member(writer: u64) -> Store {
    let store = store_of(writer);
    store.close(&SlotSet::all());
    store.set_cluster_state(NOW, ClusterState::Unsettled);
    store
}

pub(super) fn first_owner() -> Store {
    let store = store_of(1);
    store.set_cluster_state(NOW, ClusterState::Alone);
    store
}

/// Each store comes with the time on its own clock.
pub(super) fn hand_off(from: (&Store, Nanos), to: (&Store, Nanos), slots: &SlotSet) {
    from.0.close(slots);
    merge_all(to.0, to.1, &exported(from.0, from.1, slots));
    to.0.accept_exclusive(slots, &from.0.release_exclusive(slots));
    to.0.open(slots);
}

/// A new owner that has a replica of `from`, which did not hand off.
pub(super) fn fail_over(from: &Store, writer: u64, now: Nanos, slots: &SlotSet) -> Store {
    let next = member(writer);
    merge_all(&next, now, &exported(from, now, slots));
    next.open(slots);
    next
}

fn cells(store: &Store) -> (u64, u64, u64) {
    let stats = store.stats();
    (stats.keys, stats.remote, stats.tombstones)
}

pub(super) fn settle(store: &Store, now: Nanos) {
    store.compact(now, SHARD_COUNT, ClusterState::Settled);
}

/// Replicates and sweeps, which drops the tombstones of a sum's parts.
fn tidy(store: &Store, now: Nanos) {
    due(store, now.saturating_add(Nanos::new(SECOND)));
    store.sweep(now, SHARD_COUNT);
}

fn yearly_requests() -> impl Iterator<Item = CounterRequest> {
    let algorithms = every_algorithm(100, YEAR_MS).into_iter();
    algorithms.map(|algorithm| request(key(1), algorithm.into(), 1))
}

#[test]
fn handoffs_leave_one_series_that_replaces_every_old_copy() {
    for request in yearly_requests() {
        let (slots, mut owner, mut copies) = (slot_of(&request), first_owner(), Vec::new());
        for round in 1..=30 {
            assert_eq!(charge(&owner, later(round), &request), round, "{request:?}");
            assert_eq!(cells(&owner), (1, 0, 0), "{request:?}");
            copies.extend(exported(&owner, later(round), &slots));
            let next = member(round + 1);
            hand_off((&owner, later(round)), (&next, later(round)), &slots);
            owner = next;
        }
        assert_eq!(copies.len(), 30);
        merge_all(&owner, later(31), &copies);
        assert_eq!(cells(&owner), (0, 1, 0), "{request:?}");
        assert_eq!(used_at(&owner, later(31), &request), 30, "{request:?}");
    }
}

#[test]
fn the_old_owner_follows_the_continued_series_and_counts_apart_during_failover() {
    for (request, is_running) in
        yearly_requests().flat_map(|request| [(request, true), (request, false)])
    {
        let (slots, old, new) = (slot_of(&request), first_owner(), member(2));
        charge(&old, NOW, &request);
        hand_off((&old, NOW), (&new, NOW), &slots);
        // Both charge at once. Had the old owner kept its series, the two versions would collide.
        assert_eq!([&old, &new].map(|it| charge(it, NOW, &request)), [2, 2]);
        let mut report = Vec::new();
        old.export_local(NOW, &slots, &mut report);
        merge_all(&new, NOW, &report);
        settle(&new, later(10));
        assert_eq!(cells(&new), (1, 1, 0), "the standby may still be charging");
        merge_all(&old, later(10), &exported(&new, later(10), &slots));
        let usage = |now| [&old, &new].map(|it| used_at(it, now, &request));
        assert_eq!(usage(later(10)), [3, 3], "{request:?}");

        // The standby ends its series, or else it is idle for an hour.
        let end = if is_running { 20 } else { 3_700 };
        if is_running {
            settle(&old, later(end));
            old.export_local(later(end), &slots, &mut report);
            merge_all(&new, later(end), &report);
        }
        settle(&new, later(end));
        merge_all(&old, later(end), &exported(&new, later(end), &slots));
        for store in [&old, &new] {
            settle(store, later(end + 60));
            tidy(store, later(end + 60));
        }
        assert_eq!(
            [cells(&old), cells(&new)],
            [(0, 1, 0), (1, 0, 0)],
            "{request:?}"
        );
        assert_eq!(usage(later(end + 60)), [3, 3], "{request:?}");
    }
}

#[test]
fn both_sides_of_a_partition_count_and_are_compacted_after_it() {
    for request in yearly_requests() {
        let (slots, cut_off) = (slot_of(&request), first_owner());
        charge(&cut_off, NOW, &request);
        let taker = fail_over(&cut_off, 2, NOW, &slots);
        let next = member(3);
        charge(&taker, NOW, &request);
        hand_off((&taker, NOW), (&next, NOW), &slots);
        for store in [&cut_off, &cut_off, &next] {
            charge(store, NOW, &request);
        }
        let stale = exported(&next, NOW, &slots);
        hand_off((&cut_off, NOW), (&next, NOW), &slots);
        settle(&next, later(1));
        assert_eq!(cells(&next), (1, 2, 0), "more counts may be on their way");
        settle(&next, later(15));
        tidy(&next, later(15));
        assert_eq!(cells(&next), (1, 0, 0), "{request:?}");

        // The sum needs no tombstone to reject a late copy of its parts.
        next.compact(later(600), SHARD_COUNT, ClusterState::Unsettled);
        merge_all(&next, later(600), &stale);
        merge_all(&taker, later(600), &exported(&next, later(600), &slots));
        for store in [&next, &taker] {
            settle(store, later(601));
            assert_eq!(used_at(store, later(601), &request), 5, "{request:?}");
            assert_eq!(exported(store, later(601), &slots).len(), 1, "{request:?}");
        }
    }
}

/// The majority takes the other side for stopped, compacts, and drops its tombstones before the partition heals.
#[test]
fn a_long_partition_keeps_the_counts_of_both_sides() {
    for (request, majority_charges) in
        yearly_requests().flat_map(|request| [(request, 1), (request, 9)])
    {
        let (slots, minority) = (slot_of(&request), first_owner());
        (0..2).for_each(|_| _ = charge(&minority, NOW, &request));
        let majority = fail_over(&minority, 1 << 32, NOW, &slots);
        minority.set_cluster_state(later(1), ClusterState::CutOff);
        for now in [later(10), later(3_700), later(3_800)] {
            minority.compact(now, SHARD_COUNT, ClusterState::CutOff);
            if now > later(10) {
                settle(&majority, now);
                tidy(&majority, now);
            }
            charge(&minority, now, &request);
            (0..majority_charges).for_each(|_| _ = charge(&majority, now, &request));
        }
        assert_eq!([cells(&majority), cells(&minority)], [(1, 0, 0), (1, 1, 0)]);
        let now = later(3_800);
        let sent = [&majority, &minority].map(|it| exported(it, now, &slots));
        for store in [&majority, &minority] {
            merge_all(store, now, &sent.concat());
            let expected = 2 + 3 + 3 * majority_charges;
            assert_eq!(used_at(store, now, &request), expected, "{request:?}");
            assert_eq!(store.take_conflicts(), 0);
        }
    }
}

#[test]
fn the_compaction_of_a_series_that_is_being_written_is_reported() {
    let request = yearly_requests().next().unwrap();
    let (slots, first) = (slot_of(&request), first_owner());
    charge(&first, NOW, &request);
    let second = fail_over(&first, 2, NOW, &slots);
    charge(&second, later(1), &request);
    let third = fail_over(&second, 3, later(1), &slots);
    charge(&second, later(2), &request);
    settle(&third, later(10));
    merge_all(&second, later(10), &exported(&third, later(10), &slots));
    assert_eq!(second.take_conflicts(), 1);
}

#[test]
fn handoffs_add_no_series_beside_that_of_a_lost_standby() {
    for request in yearly_requests() {
        let (slots, first, standby) = (slot_of(&request), first_owner(), member(100));
        charge(&first, NOW, &request);
        let mut owner = fail_over(&first, 2, NOW, &slots);
        charge(&owner, NOW, &request);
        merge_all(&standby, NOW, &exported(&owner, NOW, &slots));
        charge(&standby, NOW, &request);
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        for round in 4..20 {
            let (next, now) = (member(round), later(round * 60));
            settle(&owner, now);
            hand_off((&owner, now), (&next, now), &slots);
            owner = next;
            assert_eq!(charge(&owner, now, &request), round, "{request:?}");
            assert!(cells(&owner).1 <= 2, "{request:?}");
        }
    }
}

#[test]
fn a_store_continues_nothing_in_an_unknown_cluster() {
    let request = yearly_requests().next().unwrap();
    let (old, new) = (first_owner(), member(2));
    new.set_cluster_state(NOW, ClusterState::Unknown);
    charge(&old, NOW, &request);
    hand_off((&old, NOW), (&new, NOW), &slot_of(&request));
    assert_eq!(charge(&new, NOW, &request), 2);
    assert_eq!(cells(&new), (1, 1, 0));
}

/// Each node cuts time into slices by its own clock. Moving the counts to those slices would delay them at each
/// handoff.
#[test]
fn daily_handoffs_do_not_delay_the_expiry_of_a_sliding_window() {
    for slices in [1, 5] {
        let request = request(key(1), rule(1_000, 10 * DAY, slices), 7);
        let (slots, undisturbed) = (slot_of(&request), store_of(1_000));
        let (mut owner, mut ahead) = (first_owner(), 0);
        for day in 1..=30 {
            let (now, next_ahead) = (day * DAY, day * 1_234_567 % (9 * DAY));
            let expected = undisturbed.decide(later(now), &request, Mode::Consume);
            let verdict = owner.decide(later(now + ahead), &request, Mode::Consume);
            assert_eq!(
                (verdict.used, verdict.reset_after),
                (expected.used, expected.reset_after)
            );
            let next = member(day + 1);
            let clocks = [ahead, next_ahead].map(|ahead| later(now + ahead));
            hand_off((&owner, clocks[0]), (&next, clocks[1]), &slots);
            (owner, ahead) = (next, next_ahead);
        }
    }
}

#[test]
fn a_receipt_is_refunded_after_its_slot_has_left_and_returned() {
    for request in yearly_requests() {
        let (slots, first, second) = (slot_of(&request), first_owner(), member(2));
        let slice = first.decide(NOW, &request, Mode::Consume).charged_slice;
        hand_off((&first, later(1)), (&second, later(DAY)), &slots);
        charge(&second, later(DAY), &request);
        // The delivery takes a second.
        hand_off((&second, later(DAY)), (&first, later(2)), &slots);
        let age = Nanos::from_millis(4_000);
        assert!(
            first.adjust(later(3), &request, Change::Rollback { slice, age }),
            "{request:?}"
        );
        // A bucket keeps what may have drained in the meantime, which rounds up to a unit.
        let expected = 1..=1 + u64::from(is_bucket(&request.rule.algorithm));
        assert!(
            expected.contains(&used_at(&first, later(3), &request)),
            "{request:?}"
        );
        assert_eq!(cells(&first), (1, 0, 0));
    }
}

#[test]
fn resets_between_handoffs_leave_one_cell_and_stay_in_force() {
    for request in yearly_requests() {
        let (slots, mut owner, mut copies) = (slot_of(&request), first_owner(), Vec::new());
        for round in 1..=5 {
            assert_eq!(charge(&owner, NOW, &request), 1, "{request:?}");
            copies.extend(exported(&owner, NOW, &slots));
            merge_all(&owner, NOW, &copies);
            assert_eq!(charge(&owner, NOW, &request), 2, "{request:?}");
            owner.adjust(NOW, &request, Change::Reset);
            let next = member(round + 1);
            hand_off((&owner, NOW), (&next, NOW), &slots);
            owner = next;
            merge_all(&owner, NOW, &copies);
            assert_eq!(cells(&owner), (0, 0, 1), "{request:?}");
        }
    }
}

#[test]
fn a_continued_log_grows_to_its_limit() {
    let mut logs = every_algorithm(200, YEAR_MS).into_iter();
    let log = logs
        .find(|it| matches!(it, Algorithm::SlidingLog(_)))
        .unwrap();
    let request = request(key(1), log.into(), 1);
    let (slots, old, new) = (slot_of(&request), first_owner(), member(2));
    charge(&old, NOW, &request);
    let writer = exported(&old, NOW, &slots)[0].writer;
    hand_off((&old, NOW), (&new, NOW), &slots);
    for count in 2..=200 {
        assert_eq!(charge(&new, later(count), &request), count);
    }
    let [series] = &exported(&new, later(200), &slots)[..] else {
        panic!("one series");
    };
    assert_eq!(series.writer, writer);
    assert_matches!(&series.body, Body::Counts { words, .. } if words.len() == 2 + 3 * 200);
}

#[test]
fn two_owners_of_one_series_agree_on_the_larger_and_report_it() {
    for charges in [[1, 2], [2, 1]] {
        let request = yearly_requests().next().unwrap();
        let (slots, first) = (slot_of(&request), first_owner());
        charge(&first, NOW, &request);
        let second = fail_over(&first, 2, NOW, &slots);
        second.set_cluster_state(NOW, ClusterState::Alone);
        for (store, count) in [&first, &second].into_iter().zip(charges) {
            (0..count).for_each(|_| _ = charge(store, NOW, &request));
        }
        merge_all(&first, NOW, &exported(&second, NOW, &slots));
        merge_all(&second, NOW, &exported(&first, NOW, &slots));
        assert_eq!([&first, &second].map(|it| used(it, &request)), [3, 3]);
        assert_eq!(first.take_conflicts(), 1);
    }
}

/// A crashed owner's last updates reached a replica, but not the node that took over.
#[test]
fn a_replica_that_was_ahead_at_a_crash_follows_the_next_owner() {
    for (request, charges) in yearly_requests().flat_map(|request| [(request, 1), (request, 9)]) {
        let (slots, crashed, replica) = (slot_of(&request), first_owner(), member(3));
        (0..4).for_each(|_| _ = charge(&crashed, NOW, &request));
        let next = fail_over(&crashed, 2, NOW, &slots);
        (0..3).for_each(|_| _ = charge(&crashed, NOW, &request));
        merge_all(&replica, NOW, &exported(&crashed, NOW, &slots));
        (0..charges).for_each(|_| _ = charge(&next, NOW, &request));
        settle(&next, later(15));
        merge_all(&replica, later(15), &exported(&next, later(15), &slots));
        assert_eq!(
            used_at(&replica, later(15), &request),
            4 + charges,
            "{request:?}"
        );
    }
}

#[test]
fn two_refunds_of_one_entry_both_apply_beside_a_standby_that_never_retires() {
    let all = SlotSet::all();
    let mut algorithms = every_algorithm(100, 3_600_000).into_iter();
    let log = algorithms.find(|algorithm| algorithm.name() == "sliding-log");
    let request = request(key(1), log.unwrap().into(), 5);
    let stalled = store_of(1);
    (0..3).for_each(|second| _ = charge(&stalled, later(second), &request));
    let next = fail_over(&stalled, 2, later(3), &all);
    let standby = store_of(3);
    standby.close(&all);
    standby.adjust(later(3), &request, Change::Charge);
    for owner in [&stalled, &next] {
        owner.adjust(later(3), &request, Change::Refund);
    }
    for other in [&stalled, &standby] {
        merge_all(&next, later(3), &exported(other, later(3), &all));
    }
    settle(&next, later(10));
    assert_eq!(used_at(&next, later(10), &request), 10);
}

/// The keys fill a third of the budget, and no owner is known to have stopped.
#[test]
fn a_full_store_compacts_before_it_evicts() {
    let limit = rule(100, 30 * DAY, 10);
    let requests: Vec<_> = (0..36_000).map(|it| request(key(it), limit, 1)).collect();
    let (all, mut saved, mut has_forced_continuation) = (SlotSet::all(), Vec::new(), false);
    for round in 1..=4 {
        let store = sized_store_of(round, StoreConfig::MIN_BYTES);
        store.set_cluster_state(NOW, ClusterState::Unsettled);
        merge_all(&store, NOW, &saved);
        assert!(
            requests
                .iter()
                .all(|request| charge(&store, NOW, request) == round)
        );
        assert_eq!(store.stats().evicted + store.stats().evicted_at_limit, 0);
        has_forced_continuation |= store.take_forced_continuation();
        due(&store, later(1));
        saved = exported(&store, NOW, &all);
    }
    assert!(has_forced_continuation);
}

#[test]
fn a_full_store_that_is_cut_off_continues_nothing() {
    let limit = rule(100, 30 * DAY, 10);
    let store = store(StoreConfig::MIN_BYTES);
    for _ in 0..4 {
        store.set_cluster_state(NOW, ClusterState::Unsettled);
        store.set_cluster_state(NOW, ClusterState::CutOff);
        (0..36_000).for_each(|it| _ = charge(&store, NOW, &request(key(it), limit, 1)));
    }
    assert!(store.stats().evicted > 0 && !store.take_forced_continuation());
}

/// The first charge of a received counter needs room for its total, which may evict the received series.
#[test]
fn an_evicted_series_is_not_exported_as_the_local_series() {
    let (old, limit) = (store_of(2), per_minute(100));
    let mut shard = Shard::standalone(16 * 1024, Nanos::ZERO);
    for number in 0..400 {
        // Received counters are the least used, so they are evicted first.
        let received = request(key_in_shard(0, number), limit, 1);
        charge(&old, NOW, &received);
        for series in exported(&old, NOW, &slot_of(&received)) {
            if series.key == received.key {
                merge_series::merge_series(&mut shard, NOW, &series, &AtomicU64::new(0));
            }
        }
        shard.decide(NOW, &request(received.key, limit, 10), Mode::Consume, 0);
        let id = CounterId::new(received.key, &limit, Part::Charges);
        let sent = export::local_series(&shard, NOW, id).unwrap();
        assert!(shard.plain_id(received.key).is_like(sent.writer));
        assert_eq!(sent.words[..11].iter().sum::<u64>(), 10);
    }
    assert!(shard.dropped.evicted > 0);
}
