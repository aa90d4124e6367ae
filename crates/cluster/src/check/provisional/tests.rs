//! Tests of provisional charges.

use tollgate_limit::{
    Algorithm, Ask, Cost, KeyHash, Nanos, OldestSlice, Rule, SlidingWindow, Window,
};

use super::{PLACES, PROVISIONAL_FOR, ProvisionalCharges};

const NOW: Nanos = Nanos::from_millis(1_000);

fn key(low: u64) -> KeyHash {
    KeyHash::from_halves(low, low)
}

fn ask(low: u64) -> Ask {
    Ask {
        key: key(low),
        rule: Rule::new(Algorithm::SlidingWindow(SlidingWindow {
            limit: 10,
            window: Window::new(Nanos::from_millis(60_000)).unwrap(),
            slices: 10,
            oldest: OldestSlice::Full,
        })),
        cost: Cost::ONE,
    }
}

#[test]
fn a_charge_is_provisional_for_its_time() {
    let charges = ProvisionalCharges::new();
    charges.charge(NOW, &[ask(1), ask(2)], || true);
    let until = NOW.saturating_add(PROVISIONAL_FOR);
    let last = until.saturating_sub(Nanos::new(1));
    for charged in [1, 2, PLACES + 1] {
        assert!(charges.are_at(NOW, key(charged)));
        assert!(charges.are_at(last, key(charged)));
        assert!(!charges.are_at(until, key(charged)));
    }
    assert!(!charges.are_at(NOW, key(3)));
}

#[test]
fn an_earlier_clock_reading_does_not_shorten_it() {
    let charges = ProvisionalCharges::new();
    charges.charge(NOW, &[ask(1)], || true);
    charges.charge(NOW.saturating_sub(PROVISIONAL_FOR), &[ask(1)], || true);
    assert!(charges.are_at(NOW, key(1)));
}

#[test]
fn whoever_is_refused_while_it_is_charged_knows_of_it() {
    let charges = ProvisionalCharges::new();
    charges.charge(NOW, &[ask(1)], || {
        // On another thread the counter's lock is free by now, and the charge in it.
        assert!(charges.are_at(NOW, key(1)));
        true
    });
}

#[test]
fn a_refused_check_has_none() {
    let charges = ProvisionalCharges::new();
    charges.charge(NOW, &[ask(1)], || false);
    assert!(!charges.are_at(NOW, key(1)));
}
