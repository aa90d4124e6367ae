//! Used receipts fit their budget, and none works twice.

use tollgate_limit::{
    Change, CounterRequest, Mode, Nanos, SHARD_COUNT, SlotSet, series::MergeOutcome,
};

use crate::store::{Slots, Store, tests::*};

fn claim(number: u64) -> CounterRequest {
    one(key(number), rule(1, 3660, 1))
}

fn small_store(writer: u64) -> Store {
    sized_store_of(writer, 16 * MEBIBYTE)
}

/// Claims new receipts at a steady rate, with the sends and sweeps of a node.
fn claim_steadily(store: &Store, per_second: u64, seconds: u64) {
    for second in 0..seconds {
        let now = later(second);
        for number in second * per_second..(second + 1) * per_second {
            let verdict = store.decide(now, &claim(number), Mode::Consume);
            assert!(verdict.is_allowed() && verdict.reset_after >= Nanos::new(8 * SECOND));
        }
        store.take_due(now, usize::MAX, &mut Vec::new());
        store.sweep(now, SHARD_COUNT / 10);
    }
}

fn copy_of(store: &Store, now: Nanos) -> Store {
    let copy = small_store(9);
    merge_all(&copy, now, &exported(store, now, &SlotSet::all()));
    copy
}

fn is_used(store: &Store, now: Nanos, number: u64) -> bool {
    !store.decide(now, &claim(number), Mode::Peek).is_allowed()
}

#[test]
fn a_used_receipt_takes_under_eight_bytes_until_it_expires() {
    let store = small_store(1);
    claim_steadily(&store, 80, 3000);
    let memory = store.receipt_memory();
    assert!(
        memory.bytes < 8 * 240_000 && memory.forgotten == 0,
        "{memory:?}"
    );
    assert!(store.memory_by_limit().is_empty());
    for store in [&copy_of(&store, later(3000)), &store] {
        assert!((0..240_000).all(|number| is_used(store, later(3659), number)));
        store.take_due(later(3659), usize::MAX, &mut Vec::new());
        store.sweep(later(11_000), SHARD_COUNT);
        assert_eq!(store.receipt_memory().bytes, 0);
    }
}

#[test]
fn a_full_budget_forgets_only_claims_that_are_older_than_its_verdicts_say() {
    let store = small_store(1);
    claim_steadily(&store, 1000, 400);
    let memory = store.receipt_memory();
    assert!(
        memory.forgotten > 100_000 && memory.bytes < memory.max_bytes / 50 * 51,
        "{memory:?}"
    );
    for store in [&copy_of(&store, later(400)), &store] {
        assert!((350_000..400_000).all(|number| is_used(store, later(400), number)));
        for number in (0..400_000).step_by(7) {
            let verdict = store.decide(later(400), &claim(number), Mode::Consume);
            let age = later(400).saturating_sub(later(number / 1000));
            assert!(
                !verdict.is_allowed() || verdict.reset_after < age,
                "{number}"
            );
        }
        assert_eq!(store.stats().evicted + store.stats().evicted_at_limit, 0);
    }
}

#[test]
fn packed_claims_can_be_rolled_back_merged_again_and_dropped_with_their_slots() {
    let store = small_store(1);
    claim_steadily(&store, 200, 60);
    let now = later(60);
    assert_eq!(
        store.read(now, key(0), &claim(0).rule),
        None,
        "it is packed"
    );
    assert!(store.adjust(now, &claim(0), Change::Refund));
    assert!(store.refund_if_charged(now, &claim(1), Change::Refund, Slots::Open));
    assert_eq!(
        [0, 1, 2].map(|number| is_used(&store, now, number)),
        [false, false, true]
    );
    let series = exported(&store, now, &SlotSet::all());
    for packed in series
        .iter()
        .filter(|series| crate::is_packed_receipts(series))
    {
        assert_eq!(store.merge(later(61), packed), MergeOutcome::Known);
    }
    store.forget(&SlotSet::all());
    assert_eq!(store.receipt_memory().bytes, 0);
}
