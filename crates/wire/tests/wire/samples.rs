//! A sample of each message, with values that are easy to find in the bytes, and hex helpers.

use std::{sync::Arc, time::Duration};

use tollgate_limit::{
    Algorithm, AlgorithmSpec, Alignment, Amount, Ban, Body, CalendarUnit, Change, CheckId,
    Concurrency, Cost, CounterKind, CounterRequest, DecidedBy, Decision, Enforcement, Fallback,
    FixedWindow, HashKey, KeyHash, LeakyBucket, Limit, LimitCheck, LimitSpec, Nanos, NodeId,
    Outcome, Reason, Rule, Series, SlidingLog, SlidingWindow, SlotId, SlotSet, TimeZone,
    TokenBucket, Verdict, Window, WriterId,
};
use tollgate_wire::{
    client::{Check, Fault, FaultKind, InlineAlgorithm, InlineLimit, Pairs, Subject},
    identity::{BootId, Identity, Phase},
    peer::{Attribution, PeerAdjustment, PeerRequest},
    replica::{Delivery, Order},
};

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(crate) fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    digits.chunks(2).map(byte).collect()
}

pub(crate) fn key() -> KeyHash {
    KeyHash::from_halves(0x0102_0304_0506_0708, 0x1112_1314_1516_1718)
}

pub(crate) fn peer_request() -> PeerRequest {
    PeerRequest::new(3, key(), Cost::new(7).unwrap())
}

pub(crate) fn peer_adjustment(change: Change) -> PeerAdjustment {
    PeerAdjustment {
        sequence: 300,
        request: peer_request(),
        change,
    }
}

/// Every kind of adjustment.
pub(crate) const CHANGES: [Change; 7] = [
    Change::Rollback {
        slice: 70_000,
        age: Nanos::new(300),
    },
    Change::Refund,
    Change::Charge,
    Change::Failure,
    Change::Reset,
    Change::RefundOf {
        age: Nanos::new(70_000),
    },
    Change::Renew {
        permit: 70_000,
        length: Nanos::new(300),
    },
];

fn minute() -> Window {
    Window::new(Nanos::from_millis(60_000)).unwrap()
}

pub(crate) fn sliding_window() -> Algorithm {
    Algorithm::SlidingWindow(SlidingWindow {
        limit: 100,
        window: minute(),
        slices: 10,
    })
}

/// Every algorithm, and both alignments of the fixed window.
pub(crate) fn algorithms() -> [Algorithm; 7] {
    let (limit, window) = (100, minute());
    let berlin = TimeZone::named("Europe/Berlin").unwrap();
    [
        sliding_window(),
        Algorithm::SlidingLog(SlidingLog { limit, window }),
        Algorithm::FixedWindow(FixedWindow::new(limit, Alignment::Epoch(window))),
        Algorithm::FixedWindow(FixedWindow::new(
            limit,
            Alignment::Calendar(CalendarUnit::Month, berlin),
        )),
        Algorithm::TokenBucket(TokenBucket::new(limit, window, 200)),
        Algorithm::LeakyBucket(LeakyBucket::new(limit, window, 50)),
        Algorithm::Concurrency(Concurrency { limit, ttl: window }),
    ]
}

pub(crate) fn rule() -> Rule {
    Rule::new(sliding_window())
}

pub(crate) const BAN: Ban = Ban {
    length: Nanos::from_millis(60_000),
    escalation: 2_000,
    longest: Nanos::from_millis(120_000),
};

/// A rule with every option set.
pub(crate) fn rule_on_all_terms() -> Rule {
    Rule {
        algorithm: sliding_window(),
        set_aside: 20,
        enforcement: Enforcement::Shadow,
        ban: Some(BAN),
        lease: None,
    }
}

pub(crate) fn allowed() -> Verdict {
    Verdict {
        outcome: Outcome::Allow,
        used: 1,
        remaining: 99,
        retry_after: Some(Nanos::ZERO),
        more_after: Nanos::from_millis(1),
        reset_after: Nanos::from_millis(2),
        delay: Nanos::new(3),
        charged_slice: 4,
    }
}

pub(crate) fn refused() -> Verdict {
    Verdict {
        outcome: Outcome::Refuse(Reason::CostExceedsLimit),
        used: 5,
        remaining: 6,
        retry_after: None,
        more_after: Nanos::new(7),
        reset_after: Nanos::new(8),
        delay: Nanos::new(9),
        charged_slice: 10,
    }
}

/// The standby `n1`, deciding from an incomplete replica.
pub(crate) fn attribution() -> Attribution {
    Attribution {
        node: "n1".to_owned(),
        boot: BootId(0xaabb),
        by: DecidedBy::Standby,
        degraded: true,
        repeated: false,
        provisional: false,
    }
}

pub(crate) fn slots() -> SlotSet {
    [0, 2, 64, 65_535].map(SlotId::new).into_iter().collect()
}

/// A series for each counter of a key, one counter twice, and a tombstone.
pub(crate) fn series() -> Vec<Series> {
    let counts = |counter, words: &[u64]| Series {
        key: key(),
        counter,
        writer: WriterId::new(250),
        version: 300,
        clock: 70_000,
        body: Body::Counts {
            seen: 100,
            latest: Nanos::new(9),
            words: words.into(),
        },
    };
    let [sliding, _, _, calendar, ..] = algorithms();
    let tombstone = Series {
        body: Body::Tombstone,
        ..counts(CounterKind::Charges(sliding), &[])
    };
    vec![
        counts(CounterKind::Charges(sliding), &[1, 2, u64::MAX]),
        counts(CounterKind::Failures(calendar), &[]),
        tombstone,
        counts(CounterKind::Ban, &[7]),
    ]
}

pub(crate) fn orders() -> Vec<Order> {
    let (number, series) = (300, series());
    vec![
        Order::Subscribe(slots()),
        Order::Take(slots()),
        Order::Acked(slots()),
        Order::Offer(slots()),
        Order::Backfill { number, series },
    ]
}

pub(crate) fn deliveries() -> Vec<Delivery> {
    vec![
        Delivery::Batch(series()),
        Delivery::ReplicaComplete(slots()),
        Delivery::Final(slots()),
        Delivery::Backfilled(300),
    ]
}

pub(crate) fn identity() -> Identity {
    Identity {
        node: NodeId::new("n1").unwrap(),
        boot: BootId(0xaabb),
        generation: 1_700_000_000_000,
        peer: "10.0.0.1:7601".parse().unwrap(),
        api: "[::1]:7600".parse().unwrap(),
        weight: 2,
        newest_version: 1,
        oldest_version: 1,
        phase: Phase::Active,
        tail: vec![0xfe, 0xff],
    }
}

pub(crate) fn policy_check() -> Check<'static> {
    let attributes = Pairs::from_iter([("ip", "203.0.113.7"), ("api_key", "k1")]);
    Check {
        subject: Subject::Policy {
            name: "api".into(),
            attributes,
        },
        cost: 3,
        peek: false,
    }
}

pub(crate) fn inline(algorithm: InlineAlgorithm<'static>) -> Check<'static> {
    let limit = InlineLimit {
        algorithm,
        fallback: Fallback::Deny,
        ..InlineLimit::sliding_window("login", 5, Duration::ZERO)
    };
    Check {
        subject: Subject::Inline {
            limit,
            key: Pairs::from_iter([("user", "42")]),
        },
        cost: 0,
        peek: true,
    }
}

pub(crate) fn inline_check() -> Check<'static> {
    inline(InlineAlgorithm::SlidingWindow {
        window_nanos: 60_000_000_000,
        slices: 10,
        hard: true,
    })
}

pub(crate) fn inline_calendar_check() -> Check<'static> {
    inline(InlineAlgorithm::CalendarWindow {
        unit: CalendarUnit::Week,
        time_zone: "Asia/Tokyo".into(),
    })
}

pub(crate) fn limit(name: &str) -> Arc<Limit> {
    let spec = LimitSpec {
        key: vec!["ip".to_owned()],
        fallback: Fallback::Deny,
        ..LimitSpec::new(
            name,
            Amount::Fixed(100),
            AlgorithmSpec::SlidingWindow {
                window: Nanos::from_millis(60_000),
                slices: 10,
            },
        )
    };
    Arc::new(Limit::inline(spec, &HashKey::new([7; 16])).unwrap())
}

/// The boot of the entry node.
const ENTRY_BOOT: u64 = 0x0a0b_0c0d_0e0f_1011;

/// The decision of a limit with this rule and charge.
pub(crate) fn limit_decision(name: &str, rule: Rule, charged: Cost) -> LimitCheck {
    let selection = CounterRequest {
        key: key(),
        rule,
        cost: charged,
    };
    LimitCheck {
        charged,
        verdict: allowed(),
        boot: ENTRY_BOOT,
        ..LimitCheck::new(&limit(name), selection, &NodeId::new("n2").unwrap())
    }
}

/// A check that one limit admitted and another refused, so nothing is charged.
pub(crate) fn decision() -> Decision {
    Decision::new(
        CheckId {
            boot: ENTRY_BOOT,
            number: 5,
        },
        vec![
            limit_decision("per-ip", rule(), Cost::ZERO),
            LimitCheck {
                verdict: refused(),
                decider: tollgate_limit::Decider::Fallback,
                degraded: true,
                ..limit_decision("all", rule(), Cost::ZERO)
            },
        ],
    )
}

/// An admitted check that charged 7 units to each of these rules.
pub(crate) fn charged(rules: &[Rule]) -> Decision {
    let limits = rules.iter().enumerate().map(|(at, rule)| {
        let cost = Cost::new(7).unwrap();
        limit_decision(&format!("l{at}"), *rule, cost)
    });
    Decision {
        limits: limits.collect(),
        ..decision()
    }
}

pub(crate) fn fault() -> Fault {
    Fault {
        kind: FaultKind::BadRequest,
        field: Some("cost".to_owned()),
        message: "too large".to_owned(),
    }
}
