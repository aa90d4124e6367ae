//! Values that the unit tests share.

use tollgate_limit::{
    Algorithm, Change, Cost, CounterRequest, KeyHash, Nanos, NodeId, Outcome, Rule, SlidingWindow,
    SlotId, SlotSet, Verdict, Window,
};

use crate::Adjustment;

pub(crate) const fn at(millis: u64) -> Nanos {
    Nanos::from_millis(millis)
}

pub(crate) fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// The node `n0`, `n1` and so on.
pub(crate) fn nth_node(number: impl std::fmt::Display) -> NodeId {
    node(&format!("n{number}"))
}

/// The first `count` nodes, each of weight 1.
pub(crate) fn equal_members(count: usize) -> Vec<(NodeId, u8)> {
    (0..count).map(|number| (nth_node(number), 1)).collect()
}

pub(crate) fn slots(numbers: impl IntoIterator<Item = u16>) -> SlotSet {
    numbers.into_iter().map(SlotId::new).collect()
}

pub(crate) fn key_in(slot: u16, number: u64) -> KeyHash {
    KeyHash::from_halves(u64::from(slot) << 48, number)
}

/// A cost for the key with this number, under a limit of 10 per minute.
pub(crate) fn request(key: u64, cost: u64) -> CounterRequest {
    CounterRequest {
        key: KeyHash::from_halves(key << 40, key),
        rule: rule(10),
        cost: Cost::new(cost).unwrap(),
    }
}

pub(crate) const fn admission(used: u64) -> Verdict {
    Verdict {
        outcome: Outcome::Allow,
        used,
        remaining: 0,
        retry_after: Some(Nanos::ZERO),
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    }
}

pub(crate) fn window(millis: u64) -> Window {
    Window::new(at(millis)).unwrap()
}

pub(crate) fn rule(limit: u64) -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window: window(60_000),
        slices: 10,
    }))
}

/// A change to a sliding window of one second.
pub(crate) fn adjustment(change: Change) -> Adjustment {
    let rule = Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit: 5,
        window: window(1_000),
        slices: 1,
    }));
    let key = KeyHash::from_halves(1, 2);
    let cost = Cost::ONE;
    Adjustment {
        request: CounterRequest { key, rule, cost },
        change,
    }
}

pub(crate) fn rollback(slice: u64) -> Adjustment {
    adjustment(Change::Rollback {
        slice,
        age: Nanos::ZERO,
    })
}
