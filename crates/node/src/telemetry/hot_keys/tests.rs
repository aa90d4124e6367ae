//! Tests that frequent keys are found, named and forgotten.

use std::{collections::BTreeMap, sync::Arc};

use proptest::prelude::*;
use tollgate_limit::{
    Attributes, CallKind, Cost, Fallback, HashKey, KeyHash, Limit, Mode, Nanos, Question, Subject,
};

use super::{KeyCount, KeyName, PERIOD, SAMPLES_PER_PERIOD, Sketch, sketch::CAPACITY};
use crate::node::{
    Node,
    tests::cluster::{Cluster, limit},
};

fn entry(number: u8, limit: &Arc<Limit>) -> KeyCount {
    KeyCount {
        key: KeyHash::from_halves(u64::from(number), 0),
        limit: Arc::clone(limit),
        name: KeyName {
            text: number.to_string(),
            ..KeyName::default()
        },
        checks: 1,
        refused: u64::from(number.is_multiple_of(2)),
    }
}

proptest! {
    /// The two guarantees of Space-Saving, on streams of up to 256 keys, some of them frequent.
    #[test]
    fn frequent_keys_are_held_and_overcounted_by_a_share_at_most(
        stream in prop::collection::vec(prop_oneof![0_u8..8, any::<u8>()], 0..4_000)
    ) {
        let spec = limit("user", 1, Fallback::Deny);
        let limit = Arc::new(Limit::new("default", spec, &HashKey::new([1; 16])).unwrap());
        let mut sketch = Sketch::default();
        let mut exact = BTreeMap::<String, u64>::new();
        for number in &stream {
            sketch.add(entry(*number, &limit));
            *exact.entry(number.to_string()).or_default() += 1;
        }
        let share = sketch.total() / u64::try_from(CAPACITY).unwrap();
        prop_assert!(sketch.keys().len() <= CAPACITY);
        let held: BTreeMap<_, _> = sketch.keys().iter().map(|it| (it.name.text.clone(), it)).collect();
        for (name, count) in exact {
            match held.get(&name) {
                None => prop_assert!(count <= share, "{name} came {count} times of {share}"),
                Some(it) => {
                    prop_assert!((count..=count + share).contains(&it.checks));
                    prop_assert!(it.refused <= count);
                }
            }
        }
    }
}

fn check(node: &Arc<Node>, now: Nanos, user: &str) {
    let mut attributes = Attributes::new();
    attributes.insert("user", user).unwrap();
    let question = Question {
        subject: Subject::Policy {
            name: "default",
            attributes,
        },
        cost: Cost::ONE,
        mode: Mode::Consume,
        call: CallKind::Check,
        trace: None,
    };
    drop(node.check(now, &question).unwrap());
}

#[tokio::test]
async fn keys_are_reported_by_name_with_approximate_counts() {
    let cluster = Cluster::start(1, vec![limit("user", 1_000, Fallback::Deny)]).await;
    let node = &cluster.nodes[0];
    let now = node.now();
    for _ in 0..300 {
        check(node, now, "often");
    }
    check(node, now, &"x".repeat(100));
    let seldom = format!("user={}…", "x".repeat(64));
    let reported = |now| {
        let report = node.traffic.hot.report(now);
        let keys = report.keys.into_iter();
        let keys = keys.map(|key| (key.name, key.checks, key.refused));
        keys.collect::<Vec<_>>()
    };
    assert_eq!(
        reported(now),
        [("user=often".to_owned(), 300, 0), (seldom, 1, 0)]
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
}
