//! Tests of sampling, naming and ranking keys, with the verdicts of a real store.

use std::{
    cell::Cell,
    sync::{Arc, atomic::Ordering},
};

use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Call, CheckId, CheckRequest, Cost, Decision, HashKey, Limit,
    LimitCheck, LimitSpec, Mode, Nanos, NodeId, NowOrLater, Policies, Subject,
};
use tollgate_store::{Store, StoreConfig};

use super::{HotKeys, PERIOD, RefusalKind, SAMPLES_PER_PERIOD};
use crate::ClosedKeys;

const START: Nanos = Nanos::from_millis(400 * 86_400_000);

/// The parts of a node that decide and sample a check. Its one limit counts by `user`.
struct Node {
    hot: HotKeys,
    policies: Policies,
    store: Store,
    checks: Cell<u64>,
}

impl Node {
    fn new(allowed: u64) -> Self {
        let algorithm = AlgorithmSpec::SlidingWindow {
            window: Nanos::from_millis(3_600_000),
            slices: 10,
        };
        let spec = LimitSpec {
            key: vec!["user".to_owned()],
            ..LimitSpec::new("user", Amount::Fixed(allowed), algorithm)
        };
        let limit = Limit::new("default", spec, &HashKey::new(*b"sixteen of bytes")).unwrap();
        let mut policies = Policies::new();
        policies.add("default", limit).unwrap();
        Self {
            hot: HotKeys::default(),
            policies,
            store: Store::new(&StoreConfig::default()),
            checks: Cell::new(0),
        }
    }
}

fn check(node: &Node, now: Nanos, user: &str) {
    let mut attributes = Attributes::new();
    attributes.insert("user", user).unwrap();
    let policy = node.policies.policy("default").unwrap();
    let mut limits = Vec::new();
    let decide = |limit: &Arc<Limit>, request| {
        let mut check = LimitCheck::new(limit, request, &NodeId::new("n1").unwrap());
        check.verdict = node.store.decide(now, &request, Mode::Consume);
        limits.push(check);
    };
    policy
        .select_each(&attributes, Cost::ONE, Call::Check, decide)
        .unwrap();
    node.checks.update(|count| count + 1);
    let number = node.checks.get();
    let Some(draw) = node.hot.draw(number, &limits) else {
        return;
    };
    let subject = Subject::Policy {
        name: "default",
        attributes,
    };
    let request = CheckRequest::new(subject, Call::Check, Cost::ONE, Mode::Consume);
    let decision = Decision::new(CheckId { boot: 1, number }, limits);
    let checked = NowOrLater::Now(decision.clone());
    if let Some(sample) = node.hot.sample(now, &draw, &request, &checked) {
        node.hot
            .record(now, *sample, &decision, &ClosedKeys::default());
    }
}

#[test]
fn a_key_is_named_once_while_it_is_in_the_sketch() {
    let node = &Node::new(1_000);
    check(node, START, "often");
    let [first, second] = [(); 2].map(|()| {
        check(node, START, "often");
        node.hot.rank(START).keys.remove(0)
    });
    assert_eq!((second.checks, &*second.name.text), (3, "user=often"));
    assert!(Arc::ptr_eq(&first.name, &second.name));
}

/// The name, checks and refusals of each reported key.
fn counts(node: &Node, now: Nanos) -> Vec<(String, u64, u64)> {
    let keys = node.hot.snapshot(now).keys.into_iter();
    keys.map(|key| (key.name, key.checks, key.refused))
        .collect()
}

#[test]
fn a_key_is_reported_once_it_recurs_or_is_refused() {
    for (allowed, checks, refused) in [(9, 2, 0), (1, 2, 1), (0, 1, 1)] {
        let node = &Node::new(allowed);
        let now = START;
        for _ in 0..checks {
            assert_eq!(counts(node, now), []);
            check(node, now, "ann");
        }
        assert_eq!(
            counts(node, now),
            [("user=ann".to_owned(), checks, refused)]
        );
    }
}

#[test]
fn a_first_check_counts_for_as_long_as_its_period() {
    let node = &Node::new(9);
    let start = START;
    let after = |periods: u64| start.saturating_add(Nanos::new(periods * PERIOD.as_nanos()));
    check(node, start, "ann");
    // A snapshot also begins the next period.
    assert_eq!(counts(node, after(1)), []);
    check(node, start, "ann");
    assert_eq!(counts(node, after(1)), [("user=ann".to_owned(), 2, 0)]);
    assert_eq!(counts(node, after(2)), [("user=ann".to_owned(), 1, 0)]);
    check(node, start, "ann");
    assert_eq!(counts(node, after(2)), [("user=ann".to_owned(), 2, 0)]);
}

#[test]
fn keys_that_never_recur_raise_the_stride() {
    let node = &Node::new(9);
    let hot = &node.hot;
    let now = START;
    for user in 0..5 * SAMPLES_PER_PERIOD / 2 {
        check(node, now, &user.to_string());
    }
    assert_eq!(hot.stride.load(Ordering::Relaxed), 2);
    hot.snapshot(now.saturating_add(PERIOD));
    assert_eq!(hot.stride.load(Ordering::Relaxed), 2);
}

#[test]
fn a_remembered_refusal_does_not_keep_a_replaced_limit() {
    let node = Node::new(0);
    let now = START;
    check(&node, now, "refused");
    let Node { hot, policies, .. } = node;
    let replaced = Arc::downgrade(&hot.rank(now).keys[0].limit);
    drop(policies);
    let later = now.saturating_add(Nanos::from_millis(60_000));
    assert!(hot.snapshot(later).keys.is_empty());
    let refused = hot.most_refused(later, later, RefusalKind::Enforced);
    assert_eq!(refused[0].key.name, "user=refused");
    assert_eq!(replaced.strong_count(), 0);
}

#[test]
fn keys_are_reported_by_name_with_approximate_counts() {
    let node = &Node::new(1_000);
    let now = START;
    for _ in 0..300 {
        check(node, now, "often");
    }
    for _ in 0..2 {
        check(node, now, &"x".repeat(100));
    }
    let seldom = format!("user={}…", "x".repeat(64));
    let reported = |now| counts(node, now);
    assert_eq!(
        reported(now),
        [("user=often".to_owned(), 300, 0), (seldom, 2, 0)]
    );
    // With far more checks than samples, the counts are estimates.
    let many = 20 * SAMPLES_PER_PERIOD;
    for _ in 0..many {
        check(node, now, "often");
    }
    let keys = reported(now);
    let (name, checks, refused) = &keys[0];
    assert_eq!(name, "user=often");
    let close = |reported: u64, exact: u64| reported.abs_diff(exact) < exact / 10;
    assert!(close(*checks, many + 300), "{checks} of {many}");
    assert!(close(*refused, many - 700), "{refused} of {many}");
    // They are forgotten after two periods.
    let after = |periods: u64| now.saturating_add(Nanos::new(periods * PERIOD.as_nanos()));
    assert!(reported(after(1)).len() == 2 && reported(after(3)).is_empty());
    // Their refusals are still known after ten minutes.
    let minutes = |count: u64| Nanos::from_millis(count * 60_000);
    let most_refused = |span| {
        node.hot
            .most_refused(after(60), minutes(span), RefusalKind::Both)
    };
    let refused = &most_refused(15)[0].key;
    assert_eq!(refused.name, "user=often");
    assert!(close(refused.refused, many - 700), "{refused:?}");
    assert_eq!(most_refused(5), []);
}
