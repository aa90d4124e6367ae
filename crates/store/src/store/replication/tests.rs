//! Replication and handoff between stores: every charge arrives, and counts once.

mod compaction;
mod continuation;
mod convergence;
mod disjoint;
mod malformed;
mod refunds;
mod size;
mod window_bound;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollgate_limit::{
    Algorithm, Ban, Change, CounterRequest, KeyHash, Mode, Nanos, Rule, SHARD_COUNT, SlotId,
    SlotSet,
    series::{MergeOutcome, Series},
};

use crate::store::{Store, StoreConfig, tests::*};

const DAY: u64 = 86_400;

fn charge(store: &Store, now: Nanos, request: &CounterRequest) -> u64 {
    store.decide(now, request, Mode::Consume).used
}

#[test]
fn a_replica_reports_the_counts_of_the_writer() {
    for algorithm in every_algorithm(20, 60_000) {
        let (owner, standby) = (store_of(1), store_of(2));
        let request = request(key(1), algorithm.into(), 1);
        for _ in 0..7 {
            assert!(owner.decide(NOW, &request, Mode::Consume).is_allowed());
        }
        let series = exported(&owner, NOW, &slot_of(&request));
        assert_eq!(series.len(), 1, "{algorithm:?}");
        assert_eq!(merge_all(&standby, NOW, &series), [MergeOutcome::Taken]);
        assert_eq!(merge_all(&standby, NOW, &series), [MergeOutcome::Known]);
        assert_eq!(merge_all(&owner, NOW, &series), [MergeOutcome::Own]);
        assert_eq!(used(&standby, &request), 7, "{algorithm:?}");
        let stats = standby.stats();
        assert_eq!(
            (stats.keys, stats.remote),
            (0, 1),
            "a read creates no total"
        );
        let verdict = standby.decide(NOW, &request, Mode::Consume);
        assert_eq!(
            (verdict.is_allowed(), verdict.used),
            (true, 8),
            "{algorithm:?}"
        );
        assert_eq!(standby.stats().keys, 1);
    }
}

#[test]
fn a_newer_series_replaces_the_older_one() {
    for algorithm in every_algorithm(20, 60_000) {
        let (owner, standby) = (store_of(1), store_of(2));
        let request = request(key(1), algorithm.into(), 1);
        let slots = slot_of(&request);
        for round in 1..=4 {
            owner.decide(NOW, &request, Mode::Consume);
            merge_all(&standby, NOW, &exported(&owner, NOW, &slots));
            standby.decide(NOW, &request, Mode::Consume);
            assert_eq!(used(&standby, &request), 2 * round, "{algorithm:?}");
        }
        // The owner has not received the standby's series yet.
        assert_eq!(used(&owner, &request), 4);
        let own = exported_local(&standby, NOW, &slots);
        assert_eq!(own.len(), 1);
        assert_ne!(own[0].writer, exported(&owner, NOW, &slots)[0].writer);
        merge_all(&owner, NOW, &own);
        assert_eq!(used(&owner, &request), 8, "{algorithm:?}");
        // An export includes the remote series.
        let third = store_of(3);
        merge_all(&third, NOW, &exported(&owner, NOW, &slots));
        assert_eq!(used(&third, &request), 8, "{algorithm:?}");
    }
}

#[test]
fn a_baseline_is_not_exported() {
    let (fallback, owner) = (store_of(1), store_of(2));
    let request = request(key(1), per_minute(20), 1);
    let slots = slot_of(&request);
    fallback.set_baseline(NOW, request.key, &request.rule, 12);
    for _ in 0..3 {
        fallback.decide(NOW, &request, Mode::Consume);
    }
    assert_eq!(used(&fallback, &request), 15);
    let own = drained(&fallback, NOW, &slots);
    assert_eq!(merge_all(&owner, NOW, &own), [MergeOutcome::Taken]);
    assert_eq!(used(&owner, &request), 3);
    assert_eq!(used(&fallback, &request), 0);
    fallback.set_baseline(NOW, request.key, &request.rule, 12);
    fallback.decide(NOW, &request, Mode::Consume);
    let all = exported(&fallback, NOW, &slots);
    assert_eq!(all.len(), 1, "the baseline is not exported");
    assert_ne!(
        all[0].writer, own[0].writer,
        "a series never restarts at zero"
    );
    merge_all(&owner, NOW, &all);
    assert_eq!(used(&owner, &request), 4);
}

#[test]
fn bans_their_escalation_and_resets_are_replicated() {
    let (owner, standby) = (store_of(1), store_of(2));
    let mut rule = per_minute(3);
    rule.ban = Some(Ban {
        length: Nanos::from_millis(60_000),
        escalation: 2000,
        longest: Nanos::from_millis(600_000),
    });
    let request = request(key(1), rule, 1);
    let slots = slot_of(&request);
    for _ in 0..2 {
        owner.adjust(NOW, &request, Change::Failure);
    }
    merge_all(&standby, NOW, &exported(&owner, NOW, &slots));
    // The third failure reaches the limit, with the two that were counted elsewhere.
    standby.adjust(NOW, &request, Change::Failure);
    assert!(!standby.decide(NOW, &request, Mode::Consume).is_allowed());
    assert!(owner.decide(NOW, &request, Mode::Consume).is_allowed());
    merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
    let refused = owner.decide(NOW, &request, Mode::Consume);
    assert_eq!(refused.retry_after, Some(Nanos::from_millis(60_000)));
    // The next ban escalates, although another store began the first.
    let after = later(61);
    for _ in 0..3 {
        owner.adjust(after, &request, Change::Failure);
    }
    let refused = owner.decide(after, &request, Mode::Consume);
    assert_eq!(refused.retry_after, Some(Nanos::from_millis(120_000)));
    // A reset lifts it everywhere.
    owner.adjust(after, &request, Change::Reset);
    assert!(owner.decide(after, &request, Mode::Consume).is_allowed());
    merge_all(&standby, after, &exported(&owner, after, &slots));
    assert!(standby.decide(after, &request, Mode::Consume).is_allowed());
}

// Opening, closing and forgetting slots.

#[test]
fn nothing_is_decided_or_changed_in_a_closed_slot() {
    let store = store_of(1);
    let here = request(key_in_shard(3, 1), per_minute(20), 1);
    let elsewhere = request(key_in_shard(4, 2), per_minute(20), 1);
    assert!(store.decide_if_open(NOW, &here, Mode::Consume).is_some());
    store.close(&slot_of(&here));
    let before = exported(&store, NOW, &SlotSet::all());
    assert_eq!(store.decide_if_open(NOW, &here, Mode::Consume), None);
    for change in [Change::Charge, Change::Refund, Change::Reset] {
        assert!(!store.adjust_if_open(NOW, &here, change));
    }
    let mut verdicts = Vec::new();
    let both = [elsewhere, here];
    assert!(!store.decide_all_if_open(NOW, &both, Mode::Consume, &mut verdicts));
    assert!(verdicts.is_empty());
    assert_eq!(exported(&store, NOW, &SlotSet::all()), before);
    store.open(&slot_of(&here));
    assert!(store.decide_all_if_open(NOW, &both, Mode::Consume, &mut verdicts));
    assert_eq!(verdicts.len(), 2);
    assert!(store.adjust_if_open(NOW, &here, Change::Charge));
    assert_eq!((used(&store, &here), used(&store, &elsewhere)), (3, 1));
}

#[test]
fn sealing_exports_all_counters_or_only_the_unsent_ones() {
    for all in [false, true] {
        let store = store_of(1);
        let sent = request(key_in_shard(3, 1), per_minute(20), 2);
        let unsent = CounterRequest {
            key: KeyHash::from_halves(sent.key.high(), 77),
            ..sent
        };
        store.decide(NOW, &sent, Mode::Consume);
        assert_eq!(due(&store, NOW).len(), 1);
        store.decide(NOW, &unsent, Mode::Consume);
        let (slots, mut sealed) = (slot_of(&sent), Vec::new());
        let none = store.seal(NOW, &slots, all, &mut sealed);
        assert!(none.is_empty() && sealed.is_empty(), "it is open");
        store.close(&slots);
        assert_eq!(store.seal(NOW, &slots, all, &mut sealed), slots);
        let keys: Vec<_> = sealed.iter().map(|series| series.key).collect();
        if all {
            assert!(keys.contains(&sent.key) && keys.len() == 2);
        } else {
            assert_eq!(keys, [unsent.key]);
        }
        assert_eq!(store.decide_if_open(NOW, &sent, Mode::Consume), None);
        let due = due(&store, later(1));
        let keys: Vec<_> = due.iter().map(|series| series.key).collect();
        assert_eq!(keys, [unsent.key], "other followers still need it");
    }
}

#[test]
fn a_forgotten_slot_gets_a_new_writer() {
    let (store, replica) = (store_of(1), store_of(2));
    let one = request(key(1), per_minute(20), 1);
    let other = request(key(2), per_minute(20), 1);
    let slots = slot_of(&one);
    for request in [one, one, other] {
        store.decide(NOW, &request, Mode::Consume);
    }
    let first = exported(&store, NOW, &slots);
    merge_all(&replica, NOW, &first);
    assert_eq!(store.forget(&slots), 1);
    assert_eq!((used(&store, &one), used(&store, &other)), (0, 1));
    store.decide(NOW, &one, Mode::Consume);
    let second = exported(&store, NOW, &slots);
    assert_ne!(first[0].writer, second[0].writer);
    merge_all(&replica, NOW, &second);
    assert_eq!(used(&replica, &one), 3);
    // The forgotten counts return as a remote series and count once.
    let all = exported(&replica, NOW, &slots);
    for _ in 0..2 {
        merge_all(&store, NOW, &all);
        assert_eq!(used(&store, &one), 3);
    }
}

/// After expiry or eviction, a counter restarts above every version that was sent.
#[test]
fn a_recreated_counter_has_a_higher_version() {
    let (store, replica) = (store_of(1), store_of(2));
    let one = request(key(1), per_minute(20), 1);
    let slots = slot_of(&one);
    // More writes than microseconds.
    for _ in 0..20 {
        store.decide(Nanos::new(1000), &one, Mode::Consume);
        store.adjust(Nanos::new(1000), &one, Change::Refund);
    }
    let first = exported(&store, Nanos::new(1000), &slots);
    merge_all(&replica, Nanos::new(1000), &first);
    assert!(store.remove(one.key));
    store.decide(Nanos::new(2000), &one, Mode::Consume);
    let second = exported(&store, Nanos::new(2000), &slots);
    assert!(second[0].version > first[0].version);
    assert_eq!(
        merge_all(&replica, Nanos::new(2000), &second),
        [MergeOutcome::Taken]
    );
    store.clear();
    store.decide(Nanos::new(2000), &one, Mode::Consume);
    let third = exported(&store, Nanos::new(2000), &slots);
    assert_ne!(third[0].writer, second[0].writer);
}

/// A clock that reads years does not exhaust the 48 bits: versions still rise with each write and
/// when a counter is recreated.
#[test]
fn versions_increase_regardless_of_the_clock() {
    let years = Nanos::from_millis(11 * 365 * 24 * 3_600_000);
    let at = |millis| years.saturating_add(Nanos::from_millis(millis));
    for algorithm in every_algorithm(100, 60_000) {
        let (store, replica, before) = (store_of(1), store_of(2), store_of(3));
        let one = request(key(1), algorithm.into(), 1);
        let slots = slot_of(&one);
        before.decide(at(0), &one, Mode::Consume);
        merge_all(&store, at(1), &exported(&before, at(1), &slots));
        // This refused check creates a total with an empty local series.
        store.decide(
            at(2),
            &request(key(1), algorithm.into(), 1_000),
            Mode::Consume,
        );
        merge_all(&replica, at(3), &exported(&store, at(3), &slots));
        for charge in 1..4 {
            store.decide(at(3 + charge), &one, Mode::Consume);
            merge_all(
                &replica,
                at(3 + charge),
                &exported(&store, at(3 + charge), &slots),
            );
            assert_eq!(used_at(&replica, at(7), &one), 1 + charge, "{algorithm:?}");
        }
        let sent = exported(&store, at(8), &slots);
        let own = |series: &[Series]| series.iter().map(|it| it.version).max();
        store.remove(one.key);
        store.decide(at(9), &one, Mode::Consume);
        let again = exported(&store, at(9), &slots);
        assert!(own(&again) > own(&sent), "{algorithm:?}");
    }
}

#[test]
fn withdrawn_counts_are_removed_and_count_once_at_the_owner() {
    let (fallback, owner) = (store_of(1), store_of(2));
    let requests: Vec<_> = (0..50)
        .map(|number| request(key(number), per_minute(20), 1))
        .collect();
    let mut out = Vec::new();
    for round in 1..=3 {
        for request in &requests {
            fallback.decide(NOW, request, Mode::Consume);
        }
        out.clear();
        fallback.drain_local_series(NOW, &SlotSet::all(), &mut out);
        assert_eq!((out.len(), fallback.stats().keys), (50, 0));
        merge_all(&owner, NOW, &out);
        merge_all(&owner, NOW, &out);
        for request in &requests {
            assert_eq!(
                (used(&fallback, request), used(&owner, request)),
                (0, round)
            );
        }
    }
    let none: SlotSet = [SlotId::new(9)].into_iter().collect();
    out.clear();
    owner.drain_local_series(NOW, &none, &mut out);
    assert!(out.is_empty());
}

const DECIDERS: usize = 2;
const ROUNDS: u64 = 40;

/// Every admitted unit is exported, either before the seal or by it.
#[test]
fn sealing_during_concurrent_checks_loses_no_charge() {
    for round in 0..ROUNDS {
        let (store, replica) = (store_of(1), store_of(2));
        let first = request(key_in_shard(5, 1), per_minute(1_000_000), 1);
        let second = CounterRequest {
            key: KeyHash::from_halves(first.key.high(), 2),
            ..first
        };
        let admitted = [AtomicU64::new(0), AtomicU64::new(0)];
        let is_open = AtomicBool::new(true);
        let decide = || {
            let mut verdicts = Vec::new();
            while is_open.load(Ordering::Relaxed) {
                if store.decide_if_open(NOW, &first, Mode::Consume).is_some() {
                    admitted[0].fetch_add(1, Ordering::Relaxed);
                }
                verdicts.clear();
                if store.decide_all_if_open(NOW, &[first, second], Mode::Consume, &mut verdicts) {
                    admitted[0].fetch_add(1, Ordering::Relaxed);
                    admitted[1].fetch_add(1, Ordering::Relaxed);
                }
                if store.adjust_if_open(NOW, &second, Change::Charge) {
                    admitted[1].fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..DECIDERS {
                scope.spawn(decide);
            }
            let mut sent = Vec::new();
            while admitted[0].load(Ordering::Relaxed) < 20 * round {
                store.take_due(NOW, 10, &mut sent);
                std::thread::yield_now();
            }
            store.close(&slot_of(&first));
            let sealed = store.seal(NOW, &slot_of(&first), false, &mut sent);
            assert_eq!(sealed, slot_of(&first));
            is_open.store(false, Ordering::Relaxed);
            merge_all(&replica, NOW, &sent);
        });
        for (request, admitted) in [first, second].iter().zip(&admitted) {
            assert_eq!(used(&replica, request), admitted.load(Ordering::Relaxed));
        }
    }
}
