//! Values that the unit tests share.

use tollgate_limit::{
    Algorithm, Ask, Change, Cost, KeyHash, Nanos, NodeId, OldestSlice, Rule, SlidingWindow, Window,
};

use crate::Adjustment;

pub(crate) const fn at(millis: u64) -> Nanos {
    Nanos::from_millis(millis)
}

pub(crate) fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(crate) fn window(millis: u64) -> Window {
    Window::new(at(millis)).unwrap()
}

pub(crate) fn rule(limit: u64) -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window: window(60_000),
        slices: 10,
        oldest: OldestSlice::Full,
    }))
}

/// A change to a sliding window of one second.
pub(crate) fn adjustment(change: Change) -> Adjustment {
    let rule = Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit: 5,
        window: window(1_000),
        slices: 1,
        oldest: OldestSlice::Weighted,
    }));
    let key = KeyHash::from_halves(1, 2);
    let cost = Cost::ONE;
    Adjustment {
        ask: Ask { key, rule, cost },
        change,
    }
}

pub(crate) fn rollback(slice: u64) -> Adjustment {
    adjustment(Change::GiveBack {
        slice,
        age: Nanos::ZERO,
    })
}
