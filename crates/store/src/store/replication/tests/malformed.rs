//! Arbitrary and forged series cause no panic and break no bound.

use proptest::prelude::*;
use tollgate_limit::series::{Body, CounterKind, WriterId};

use super::*;
use crate::{
    algorithm::bucket::merge::encoding::MAX_OTHER_WRITERS,
    store::{replication::fold::MAX_SERIES, tests::properties::algorithms},
};

fn words() -> impl Strategy<Value = u64> {
    prop_oneof![
        4 => 0_u64..5,
        2 => any::<u64>(),
        1 => Just(u64::MAX),
        1 => (0_u64..4).prop_map(|count| count << 32),
        1 => (1_u64..5).prop_map(u64::wrapping_neg),
        1 => Just(NOW.as_nanos()),
    ]
}

#[derive(Clone, Debug)]
struct Forged {
    part: u8,
    writer: u64,
    version: u64,
    clock: u64,
    seen: u64,
    latest: u64,
    words: Vec<u64>,
    /// Whether to resize `words` to the length that the counter expects.
    resize: bool,
}

fn forged() -> impl Strategy<Value = Forged> {
    let version = prop_oneof![0_u64..6, any::<u64>(), Just((1 << 48) - 1)];
    let sum = (0_u64..4, 0_u64..1 << 29).prop_map(|(first, last)| 0xb << 60 | first << 29 | last);
    let writer = prop_oneof![0_u64..12, sum, Just(1 << 32), Just(u64::MAX)];
    let counts = prop::collection::vec(words(), 0..80);
    (
        (0_u8..5, writer, version, words()),
        (words(), words(), counts, any::<bool>()),
    )
        .prop_map(
            |((part, writer, version, clock), (seen, latest, words, resize))| Forged {
                part,
                writer,
                version,
                clock,
                seen,
                latest,
                words,
                resize,
            },
        )
}

fn series(request: &CounterRequest, forged: &Forged) -> Series {
    let algorithm = request.rule.algorithm;
    let mut words = forged.words.clone();
    if forged.resize {
        let length = match forged.part {
            3 => 3,
            _ if is_bucket(&algorithm) => {
                // Add entries for other writers, sometimes more than are allowed.
                let others = forged.writer % (MAX_OTHER_WRITERS as u64 + 2);
                crate::counter::word_count(&algorithm) + 3 * others as usize
            }
            _ => crate::counter::word_count(&algorithm),
        };
        words.resize(length, 0);
    }
    Series {
        key: request.key,
        counter: match forged.part {
            1 => CounterKind::Failures(algorithm),
            3 => CounterKind::Ban,
            _ => CounterKind::Charges(algorithm),
        },
        writer: WriterId::new(forged.writer),
        version: forged.version,
        clock: forged.clock,
        body: if forged.part == 4 {
            Body::Tombstone
        } else {
            Body::Counts {
                seen: forged.seen,
                latest: Nanos::new(forged.latest),
                words: words.into_iter().collect(),
            }
        },
    }
}

fn act(store: &Store, now: Nanos, request: &CounterRequest, operation: u8) {
    let change = match operation {
        0 | 1 => {
            store.decide(now, request, Mode::Consume);
            return;
        }
        2 => Change::Refund,
        3 => refund_at(now.as_nanos()),
        4 => Change::Failure,
        5 => Change::Charge,
        6 => Change::Reset,
        7 => {
            store.sweep(now, SHARD_COUNT);
            return;
        }
        _ => {
            let mut out = Vec::new();
            store.take_due(now, 100, &mut out);
            store.export(now, &slot_of(request), &mut out);
            let replica = store_of(7);
            merge_all(&replica, now, &out);
            replica.decide(now, request, Mode::Consume);
            return;
        }
    };
    store.adjust(now, request, change);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn arbitrary_series_cause_no_panic_and_keep_the_bounds(
        algorithm in algorithms(),
        steps in prop::collection::vec((forged(), 0_u8..10, words(), 1_u64..4), 1..40),
    ) {
        let store = store_of(1);
        let rule = Rule {
            ban: Some(Ban {
                length: Nanos::from_millis(1000),
                escalation: 2000,
                longest: Nanos::from_millis(5000),
            }),
            ..Rule::new(algorithm)
        };
        for (forged, operation, now, cost) in steps {
            let request = request(key(1), rule, cost);
            let now = Nanos::new(now);
            store.merge(now, &series(&request, &forged));
            act(&store, now, &request, operation);
            let verdict = store.decide(now, &request, Mode::Peek);
            prop_assert!(verdict.remaining <= rule.capacity());
            let stats = store.stats();
            prop_assert!(stats.bytes <= stats.max_bytes);
            prop_assert!(stats.remote <= MAX_SERIES as u64, "{stats:?}");
        }
        store.forget(&SlotSet::all());
        let stats = store.stats();
        prop_assert_eq!((stats.keys, stats.remote, stats.tombstones), (0, 0, 0));
    }
}

/// A tombstone with a forged version must not delete the store's future charges.
#[test]
fn a_tombstone_deletes_neither_newer_nor_future_charges() {
    let store = store_of(1);
    let request = request(key(1), per_minute(20), 1);
    store.decide(NOW, &request, Mode::Consume);
    let sent = exported(&store, NOW, &slot_of(&request));
    let tombstone = |version| Series {
        version,
        body: Body::Tombstone,
        ..sent[0].clone()
    };
    assert_eq!(
        store.merge(NOW, &tombstone(sent[0].version - 1)),
        MergeOutcome::Own
    );
    assert_eq!(used(&store, &request), 1);
    assert_eq!(
        store.merge(NOW, &tombstone((1 << 48) - 1)),
        MergeOutcome::Taken
    );
    store.decide(NOW, &request, Mode::Consume);
    let replica = store_of(2);
    merge_all(&replica, NOW, &sent);
    merge_all(&replica, NOW, &exported(&store, NOW, &slot_of(&request)));
    assert_eq!(used(&replica, &request), 1);
}
