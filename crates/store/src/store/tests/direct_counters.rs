//! The counters that Envoy and Redis clients name, decided by a store.

use tollgate_limit::{
    CounterOperation, CounterRequest, CounterState, DirectCounter, MAX_UNITS, Mode, Nanos, SlotSet,
    Window,
};

use super::specs::HASH_KEY;
use crate::{Store, StoreConfig};

const MINUTE: Window = Window::new(seconds(60)).unwrap();

const fn seconds(seconds: u64) -> Nanos {
    Nanos::from_millis(seconds * 1000)
}

fn envoy(limit: u32) -> DirectCounter<'static> {
    DirectCounter::envoy(b"shop", &[(b"user", b"ann")], limit, MINUTE)
}

fn run(store: &Store, second: u64, operation: CounterOperation<'_>) -> CounterState {
    let request = CounterRequest {
        key: operation.counter.key(&HASH_KEY),
        rule: operation.counter.rule(),
        cost: operation.cost,
    };
    let now = seconds(second);
    CounterState::new(&request, &store.decide(now, &request, Mode::Consume), now)
}

#[test]
fn a_window_is_charged_beyond_its_limit() {
    let store = Store::new(&StoreConfig::default());
    // Second, limit, cost; then over, used, remaining, seconds to retry, seconds to reset.
    for (second, limit, cost, expected) in [
        (70, 5, 0, (false, 0, 5, None, 50)),
        (70, 5, 5, (false, 5, 0, None, 50)),
        (71, 5, 0, (false, 5, 0, None, 49)),
        (72, 5, 2, (true, 7, 0, Some(48), 48)),
        (73, 5, 0, (true, 7, 0, Some(47), 47)),
        (74, 9, 1, (false, 8, 1, None, 46)),
        (75, 5, u64::MAX, (true, MAX_UNITS, 0, None, 45)),
        (120, 0, 0, (false, 0, 0, None, 60)),
        (120, 0, 1, (true, 1, 0, None, 60)),
    ] {
        let state = run(&store, second, envoy(limit).charge(cost));
        let retry = state.retry_after.map(Nanos::ceil_seconds);
        let reset = state.reset_after.ceil_seconds();
        let found = (state.is_over, state.used, state.remaining, retry, reset);
        assert_eq!(found, expected, "cost {cost} at {second} s");
    }
}

#[test]
fn a_debt_is_replicated_as_urgently_as_the_limit_demands() {
    let [owner, standby] = [1, 2].map(|writer| {
        Store::new(&StoreConfig {
            writer,
            ..StoreConfig::default()
        })
    });
    run(&owner, 70, envoy(5).charge(8));
    assert!(owner.has_urgent());
    let mut series = Vec::new();
    owner.export(seconds(70), &SlotSet::all(), &mut series);
    standby.merge(seconds(70), &series[0]);
    assert_eq!(run(&standby, 71, envoy(5).charge(1)).used, 9);
}

#[test]
fn a_bucket_keeps_its_usage_when_its_parameters_change() {
    let store = Store::new(&StoreConfig::default());
    // Capacity, count, cost; then over, remaining, seconds to retry, seconds until full.
    for (capacity, count, cost, expected) in [
        (6, 20, 0, (false, 6, None, 0)),
        (6, 20, 1, (false, 5, None, 3)),
        (6, 20, 6, (true, 5, Some(3), 3)),
        (6, 20, 7, (true, 5, None, 3)),
        (6, 20, 5, (false, 0, None, 18)),
        (6, 20, 0, (false, 0, None, 18)),
        (10, 60, 1, (false, 3, None, 7)),
        (2, 60, 1, (true, 0, Some(1), 2)),
    ] {
        let counter = DirectCounter::redis(b"k", capacity, count, MINUTE);
        let state = run(&store, 70, counter.charge(cost));
        let retry = state.retry_after.map(Nanos::ceil_seconds);
        let found = (
            state.is_over,
            state.remaining,
            retry,
            state.reset_after.ceil_seconds(),
        );
        assert_eq!(found, expected, "{capacity} {count} {cost}");
    }
}

#[test]
fn a_bucket_works_at_the_ends_of_its_ranges() {
    for period in [seconds(1), Window::MAX] {
        for (capacity, count) in [
            (1, 1),
            (1, MAX_UNITS),
            (MAX_UNITS, 1),
            (MAX_UNITS, MAX_UNITS),
        ] {
            let store = Store::new(&StoreConfig::default());
            let counter = DirectCounter::redis(b"k", capacity, count, Window::new(period).unwrap());
            assert!(!run(&store, 70, counter.charge(capacity)).is_over);
            assert!(run(&store, 70, counter.charge(1)).is_over);
        }
    }
}
