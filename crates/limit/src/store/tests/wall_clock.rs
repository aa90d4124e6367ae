//! Fixed windows when the wall clock is corrected.

use super::{SECOND, ask, key, per_minute, store_since, window};
use crate::{
    Algorithm, Alignment, CalendarUnit, FixedWindow, Mode, Nanos, Rule, SHARD_COUNT, SlotSet,
    Store, StoreConfig, Zone,
};

const HOUR: u64 = 3600;
/// A whole hour of Unix time.
const ORIGIN: u64 = 500_000 * HOUR;

const fn seconds(seconds: u64) -> Nanos {
    Nanos::new(seconds * SECOND)
}

/// Runs a scenario with ten units an hour, by the epoch and by the calendar.
fn hourly(scenario: impl Fn(&Store, Rule)) {
    for alignment in [
        Alignment::Epoch(window(HOUR * 1000)),
        Alignment::Calendar(CalendarUnit::Hour, Zone::named("Europe/Berlin").unwrap()),
    ] {
        let rule = Rule::new(Algorithm::FixedWindow(FixedWindow {
            limit: 10,
            alignment,
        }));
        scenario(&store_since(seconds(ORIGIN)), rule);
    }
}

/// The units used afterwards, and the seconds until the window ends.
fn charge(store: &Store, second: u64, rule: Rule, cost: u64) -> (u64, u64) {
    let verdict = store.decide(seconds(second), &ask(key(1), rule, cost), Mode::Consume);
    (verdict.used, verdict.reset_after.ceil_seconds())
}

#[test]
fn a_step_within_the_window_moves_its_end_and_keeps_the_count() {
    hourly(|store, rule| {
        assert_eq!(charge(store, 600, rule, 4), (4, 3000));
        store.set_unix_origin(seconds(600), seconds(ORIGIN + 100));
        assert_eq!(charge(store, 600, rule, 1), (5, 2900));
        store.set_unix_origin(seconds(600), seconds(ORIGIN - 100));
        assert_eq!(charge(store, 600, rule, 1), (6, 3100));
    });
}

#[test]
fn a_suspend_ends_fixed_windows_only() {
    hourly(|store, rule| {
        charge(store, 600, rule, 10);
        charge(store, 600, per_minute(10), 4);
        store.set_unix_origin(seconds(600), seconds(ORIGIN + 8 * HOUR));
        assert_eq!(charge(store, 600, rule, 1), (1, 3000));
        assert_eq!(charge(store, 600, per_minute(10), 1).0, 5);
    });
}

#[test]
fn a_step_back_across_a_boundary_grants_neither_window_again() {
    for used in [0, 3] {
        hourly(|store, rule| {
            charge(store, 600, rule, 10);
            assert_eq!(store.sweep(seconds(HOUR + 10), SHARD_COUNT), 1);
            charge(store, HOUR + 10, rule, used);
            store.set_unix_origin(seconds(HOUR + 10), seconds(ORIGIN - 30));
            assert_eq!(charge(store, HOUR + 10, rule, 1), (used + 1, HOUR + 20));
            assert_eq!(charge(store, HOUR + 40, rule, 1), (used + 2, HOUR - 10));
            assert_eq!(charge(store, 2 * HOUR + 30, rule, 1), (1, HOUR));
        });
    }
}

#[test]
fn a_window_that_was_never_served_is_available_after_a_step_back() {
    hourly(|store, rule| {
        charge(store, 10, per_minute(10), 1);
        store.set_unix_origin(seconds(10), seconds(ORIGIN - 30));
        assert_eq!(charge(store, 10, rule, 1), (1, 20));
    });
}

#[test]
fn a_long_step_back_carries_the_count_into_the_current_window() {
    hourly(|owner, rule| {
        let (now, corrected) = (seconds(600), seconds(ORIGIN - 48 * HOUR));
        let [right, wrong] = [corrected, seconds(ORIGIN)].map(|unix_origin| {
            Store::new(&StoreConfig {
                unix_origin,
                writer: 99,
                ..StoreConfig::default()
            })
        });
        charge(owner, 600, rule, 4);
        let mut series = Vec::new();
        owner.take_due(now, 10, &mut series);
        for standby in [&right, &wrong] {
            standby.close(&SlotSet::all());
            standby.merge(now, &series[0]);
        }
        // One standby corrects its own copy; the other, whose clock was right, is sent a new one.
        wrong.set_unix_origin(now, corrected);
        owner.set_unix_origin(now, corrected);
        owner.take_due(now, 10, &mut series);
        right.merge(now, &series[1]);
        for store in [owner, &right, &wrong] {
            assert_eq!(charge(store, 600, rule, 1), (5, 3000));
            assert_eq!(charge(store, HOUR, rule, 1), (1, HOUR));
        }
    });
}

#[test]
fn undoing_a_long_step_back_does_not_grant_the_window_again() {
    hourly(|store, rule| {
        charge(store, 600, rule, 4);
        store.set_unix_origin(seconds(600), seconds(ORIGIN - 2 * HOUR));
        charge(store, 601, rule, 1);
        store.set_unix_origin(seconds(602), seconds(ORIGIN));
        assert_eq!(charge(store, 602, rule, 1), (6, 2998));
        store.set_unix_origin(seconds(603), seconds(ORIGIN + HOUR));
        assert_eq!(charge(store, 603, rule, 1), (1, 2997));
    });
}
