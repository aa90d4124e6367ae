//! Tests of the replication stream to one follower.

use tollgate_limit::{
    Algorithm, Cost, CounterRequest, KeyHash, Mode, Nanos, Outcome, Rule, SlidingLog, SlotSet,
};
use tollgate_store::{Slots, Store, StoreConfig};
use tollgate_wire::replica::{Delivery, MAX_BATCH};

use super::{MAX_QUEUED, MAX_QUEUED_BYTES, ReplicationSender};
use crate::series_transfer::{MergeCounts, merge_series};
use crate::testing::{at, key_in, rule, slots, window};

/// A store also writes under the ids that follow its own, so the ids are far apart.
fn store(number: u64) -> Store {
    Store::new(&StoreConfig {
        writer: number << 32,
        ..StoreConfig::default()
    })
}

fn request(key: KeyHash, cost: u64) -> CounterRequest {
    CounterRequest {
        key,
        rule: rule(1_000),
        cost: Cost::new(cost).unwrap(),
    }
}

fn charge(store: &Store, now: Nanos, key: KeyHash, cost: u64) -> bool {
    let verdict = store.decide_one(now, &request(key, cost), None, Mode::Consume, Slots::Open);
    verdict.is_some_and(|verdict| verdict.outcome == Outcome::Allow)
}

fn used(store: &Store, now: Nanos, key: KeyHash) -> u64 {
    let read = store.read(now, key, &request(key, 1).rule);
    read.map_or(0, |verdict| verdict.used)
}

/// Merges every pending batch into `to`, and returns the other messages in order.
fn send(sender: &mut ReplicationSender, now: Nanos, from: &Store, to: &Store) -> Vec<Delivery> {
    let mut markers = Vec::new();
    while let Some(delivery) = sender.poll_delivery(now, from) {
        match delivery {
            Delivery::Batch(series) => {
                assert!(!series.is_empty() && series.len() <= MAX_BATCH);
                let taken = merge_series(to, now, &series);
                assert_eq!(taken.refused, 0);
            }
            Delivery::ReplicaComplete(_) | Delivery::Final(_) | Delivery::Backfilled(_) => {
                markers.push(delivery);
            }
        }
    }
    markers
}

/// A stream whose follower has subscribed to `slots` and received their copy.
fn in_sync(slots: &SlotSet, from: &Store, to: &Store) -> ReplicationSender {
    let mut sender = ReplicationSender::new();
    sender.handle_subscribe(slots);
    send(&mut sender, at(0), from, to);
    sender
}

fn pump(sender: &mut ReplicationSender, now: Nanos, store: &Store) {
    store.end_round(now);
    let mut series = Vec::new();
    while store.take_due(now, 1_024, &mut series) {}
    sender.handle_changed(now, &series);
}

/// The follower gets a copy and later changes, but only of subscribed slots.
#[test]
fn a_follower_gets_a_copy_and_later_changes() {
    let (owner, standby) = (store(1), store(2));
    let mut sender = ReplicationSender::new();
    assert!(charge(&owner, at(0), key_in(1, 1), 10));
    assert!(charge(&owner, at(0), key_in(2, 1), 10));
    sender.handle_subscribe(&slots([1, 3]));
    let markers = send(&mut sender, at(1), &owner, &standby);
    assert_eq!(markers, [Delivery::ReplicaComplete(slots([1, 3]))]);
    assert_eq!(used(&standby, at(1), key_in(1, 1)), 10);
    assert!(charge(&owner, at(2), key_in(1, 1), 5));
    assert!(charge(&owner, at(2), key_in(3, 7), 5));
    pump(&mut sender, at(300), &owner);
    assert_eq!(send(&mut sender, at(300), &owner, &standby), []);
    assert_eq!(used(&standby, at(300), key_in(1, 1)), 15);
    assert_eq!(used(&standby, at(300), key_in(3, 7)), 5);
    assert_eq!(used(&standby, at(300), key_in(2, 1)), 0, "not subscribed");
    sender.handle_subscribe(&slots([3]));
    assert!(charge(&owner, at(301), key_in(1, 1), 5));
    pump(&mut sender, at(600), &owner);
    assert_eq!(send(&mut sender, at(600), &owner, &standby), []);
    assert_eq!(used(&standby, at(600), key_in(1, 1)), 15);
}

/// A slot held by another node is copied, but announced only once this node holds it.
#[test]
fn a_copy_of_an_unheld_slot_is_not_announced() {
    let (node, standby) = (store(1), store(2));
    let mut sender = ReplicationSender::new();
    assert!(charge(&node, at(0), key_in(1, 1), 10));
    node.close(&slots([1, 2]));
    sender.handle_subscribe(&slots([1, 2, 3]));
    let markers = send(&mut sender, at(1), &node, &standby);
    assert_eq!(markers, [Delivery::ReplicaComplete(slots([3]))]);
    assert_eq!(
        used(&standby, at(1), key_in(1, 1)),
        10,
        "the series is sent anyway"
    );
    node.open(&slots([1]));
    assert!(charge(&node, at(2), key_in(1, 1), 5));
    let markers = send(&mut sender, at(3), &node, &standby);
    assert_eq!(markers, [Delivery::ReplicaComplete(slots([1]))]);
    assert_eq!(used(&standby, at(3), key_in(1, 1)), 15);
    sender.handle_subscribe(&slots([3]));
    node.open(&slots([2]));
    assert_eq!(
        send(&mut sender, at(4), &node, &standby),
        [],
        "no longer subscribed"
    );
}

/// With or without a replica, `Final` follows all counts, including those not yet due for replication.
/// Nothing is charged after the handoff starts.
#[test]
fn final_follows_all_counts() {
    for has_copy in [true, false] {
        let (owner, new_owner) = (store(1), store(2));
        let mut sender = ReplicationSender::new();
        assert!(charge(&owner, at(0), key_in(1, 1), 10));
        assert!(charge(&owner, at(0), key_in(1, 3), 4));
        if has_copy {
            sender.handle_subscribe(&slots([1]));
            send(&mut sender, at(0), &owner, &new_owner);
        }
        assert!(charge(&owner, at(1), key_in(1, 1), 7));
        pump(&mut sender, at(400), &owner);
        assert!(charge(&owner, at(401), key_in(1, 1), 3));
        assert!(charge(&owner, at(401), key_in(1, 2), 1));
        sender.start_handoff(at(402), &owner, &slots([1]));
        assert!(!charge(&owner, at(403), key_in(1, 1), 1), "it is closed");
        assert!(charge(&owner, at(403), key_in(2, 1), 1), "another is not");
        sender.start_handoff(at(403), &owner, &slots([1]));
        let mut seen = 0;
        while let Some(delivery) = sender.poll_delivery(at(410), &owner) {
            match delivery {
                Delivery::Batch(series) => {
                    merge_series(&new_owner, at(410), &series);
                }
                Delivery::Final(given) => {
                    assert_eq!(given, slots([1]));
                    assert_eq!(used(&new_owner, at(410), key_in(1, 1)), 20, "all is there");
                    assert_eq!(used(&new_owner, at(410), key_in(1, 2)), 1);
                    assert_eq!(used(&new_owner, at(410), key_in(1, 3)), 4, "sent to others");
                    seen += 1;
                }
                Delivery::ReplicaComplete(_) | Delivery::Backfilled(_) => {}
            }
        }
        assert_eq!(seen, 1, "sent once");
    }
}

#[test]
fn a_follower_with_a_replica_gets_only_the_delta() {
    let (owner, new_owner) = (store(1), store(2));
    for number in 0..500 {
        assert!(charge(&owner, at(0), key_in(1, number), 1));
    }
    let mut sender = in_sync(&slots([1]), &owner, &new_owner);
    pump(&mut sender, at(400), &owner);
    send(&mut sender, at(400), &owner, &new_owner);
    assert!(charge(&owner, at(401), key_in(1, 77), 1));
    sender.start_handoff(at(402), &owner, &slots([1]));
    let Some(Delivery::Batch(series)) = sender.poll_delivery(at(402), &owner) else {
        panic!("the delta comes first");
    };
    assert_eq!(series.len(), 1);
}

/// A slow follower costs bounded memory, and eventually gets everything.
#[test]
fn queue_overflow_causes_a_full_copy() {
    let (owner, standby) = (store(1), store(2));
    let mut sender = in_sync(&SlotSet::all(), &owner, &standby);
    let keys = u64::try_from(MAX_QUEUED).unwrap() + 1_000;
    let key_of = |number: u64| key_in(u16::try_from(number % 50_000).unwrap(), number);
    for number in 0..keys {
        assert!(charge(&owner, at(1), key_of(number), 1));
    }
    pump(&mut sender, at(300), &owner);
    let (series, copies) = sender.behind();
    assert_eq!(series, MAX_QUEUED);
    assert!((1..=1_000).contains(&copies));
    let markers = send(&mut sender, at(300), &owner, &standby);
    assert!(
        markers
            .iter()
            .all(|it| matches!(it, Delivery::ReplicaComplete(_)))
    );
    assert_eq!(sender.behind(), (0, 0));
    for number in 0..keys {
        assert_eq!(used(&standby, at(300), key_of(number)), 1);
    }
}

/// Each change to a long sliding log queues the whole series.
#[test]
fn the_queue_is_bounded_in_bytes() {
    const ENTRIES: u64 = 8_000;
    let (owner, standby) = (store(1), store(2));
    let mut sender = in_sync(&SlotSet::all(), &owner, &standby);
    let log = CounterRequest {
        rule: Rule::new(Algorithm::SlidingLog(SlidingLog {
            limit: 10_000,
            window: window(3_600_000),
        })),
        ..request(key_in(1, 1), 1)
    };
    let mut now = at(1);
    let mut change = |sender: &mut ReplicationSender, times| {
        for _ in 0..times {
            now = now.saturating_add(at(1));
            let verdict = owner
                .decide_one(now, &log, None, Mode::Consume, Slots::Open)
                .unwrap();
            assert_eq!(verdict.outcome, Outcome::Allow);
        }
        now = now.saturating_add(at(300));
        pump(sender, now, &owner);
        now
    };
    change(&mut sender, ENTRIES);
    let mut changes = 1;
    while sender.behind().1 == 0 {
        change(&mut sender, 1);
        changes += 1;
    }
    let series = usize::try_from(ENTRIES).unwrap() * 3 * 8;
    assert_eq!(sender.behind().1, 1, "it gets a full copy later");
    assert!(
        changes <= u64::try_from(MAX_QUEUED_BYTES / series).unwrap() + 2,
        "{changes}"
    );
    let end = change(&mut sender, 1);
    send(&mut sender, end, &owner, &standby);
    let copy = standby.read(end, log.key, &log.rule).unwrap();
    assert_eq!(copy.used, ENTRIES + changes);
    assert_eq!(sender.behind(), (0, 0));
}

/// The clock advances by the time spent in the queue, so counts expire on time at the follower.
#[test]
fn a_queued_series_ages_while_it_waits() {
    let (owner, standby) = (store(1), store(2));
    let mut sender = in_sync(&slots([1]), &owner, &standby);
    assert!(charge(&owner, at(1), key_in(1, 1), 10));
    let mut series = Vec::new();
    owner.end_round(at(300));
    owner.take_due(at(300), 10, &mut series);
    sender.handle_changed(at(300), &series);
    let exported = series[0].clock;
    let Some(Delivery::Batch(sent)) = sender.poll_delivery(at(5_300), &owner) else {
        panic!("the series is queued");
    };
    assert_eq!(sent[0].clock - exported, at(5_000).as_nanos());
}

#[test]
fn a_duplicate_series_counts_once() {
    let (owner, standby) = (store(1), store(2));
    assert!(charge(&owner, at(0), key_in(1, 1), 10));
    let mut series = Vec::new();
    owner.export(at(1), &slots([1]), &mut series);
    let taken = |store: &Store| merge_series(store, at(1), &series);
    let (one, none) = ((1, 0, 0), (0, 1, 0));
    let tuple = |taken: MergeCounts| (taken.taken, taken.known, taken.refused);
    assert_eq!(tuple(taken(&standby)), one);
    assert_eq!(tuple(taken(&standby)), none);
    assert_eq!(tuple(taken(&owner)), none, "its own");
    assert_eq!(used(&standby, at(1), key_in(1, 1)), 10);
}

#[test]
fn backfills_are_acknowledged_in_order() {
    let owner = store(1);
    let mut sender = ReplicationSender::new();
    sender.queue_backfill_ack(7);
    sender.start_handoff(at(0), &owner, &slots([1]));
    sender.queue_backfill_ack(8);
    let markers = send(&mut sender, at(0), &owner, &store(2));
    let last = Delivery::Final(slots([1]));
    assert_eq!(
        markers,
        [Delivery::Backfilled(7), last, Delivery::Backfilled(8)]
    );
}

/// Exporting a final delta for one follower does not mark the series as sent to the others.
#[test]
fn other_followers_also_get_the_final_delta() {
    let (from, new_owner, other) = (store(1), store(2), store(3));
    let [to_new_owner, to_other] =
        &mut [&new_owner, &other].map(|to| in_sync(&slots([7]), &from, to));
    assert!(charge(&from, at(1), key_in(7, 1), 5));
    to_new_owner.start_handoff(at(2), &from, &slots([7]));
    send(to_new_owner, at(2), &from, &new_owner);
    assert_eq!(used(&new_owner, at(2), key_in(7, 1)), 5);
    pump(to_other, at(300), &from);
    send(to_other, at(300), &from, &other);
    assert_eq!(used(&other, at(300), key_in(7, 1)), 5);
}

/// A slot that is reopened before its `Final` is sent stays open and is not handed off.
#[test]
fn a_slot_reopened_before_final_stays_open() {
    let (from, new_owner) = (store(1), store(2));
    let mut sender = in_sync(&slots([7]), &from, &new_owner);
    sender.start_handoff(at(1), &from, &slots([7, 8]));
    from.open(&slots([7]));
    assert!(charge(&from, at(2), key_in(7, 1), 5));
    pump(&mut sender, at(300), &from);
    let markers = send(&mut sender, at(300), &from, &new_owner);
    let last = |delivery: &Delivery| matches!(delivery, Delivery::Final(of) if *of == slots([8]));
    assert!(markers.iter().any(last), "{markers:?}");
    assert!(!markers.contains(&Delivery::Final(slots([7, 8]))));
    assert!(charge(&from, at(301), key_in(7, 1), 1), "it is open");
    assert_eq!(used(&new_owner, at(301), key_in(7, 1)), 5, "and copied");
}

#[test]
fn counts_received_with_a_slot_are_included_in_its_next_handoff() {
    let [first, between, last] = [1, 2, 3].map(store);
    let (key, slots) = (key_in(1, 1), slots([1]));
    assert!(charge(&first, at(0), key, 5));
    between.close(&SlotSet::all());
    let mut sender = ReplicationSender::new();
    sender.handle_subscribe(&slots);
    send(&mut sender, at(1), &between, &last);
    // The slot arrives with its counts, and already has another owner.
    let mut series = Vec::new();
    first.export(at(2), &slots, &mut series);
    merge_series(&between, at(2), &series);
    between.open(&slots);
    sender.start_handoff(at(2), &between, &slots);
    send(&mut sender, at(2), &between, &last);
    assert_eq!(used(&last, at(2), key), 5);
}
