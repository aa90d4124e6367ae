//! The workload of a run: every algorithm and fallback, refunds, resets, permits and bans.

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tollgate_limit::{
    AlgorithmSpec, Amount, BanSpec, Counted, Ending, Fallback, LimitSpec, Mode, Nanos,
};

use crate::{
    load::{FollowUp, LoadSpec},
    rig::ask::{limit, window},
};

/// The prefix of the limits of which nothing expires within a run, so that their totals can be checked.
pub(super) const LASTING: &str = "lasting";
/// The limits that have a tolerance.
pub(super) const TOLERANT: [&str; 4] = [
    "credit-soft",
    "credit-fixed",
    "credit-token",
    "lasting-credit",
];
/// Gives each of six members a credit of at least three units, the highest cost.
pub(super) const TOLERANCE: f64 = 0.2;
const HOUR: Nanos = seconds(3_600);
const TEN_YEARS: Nanos = seconds(3_650 * 86_400);

/// The limits of a run, with fallbacks drawn from the seed.
pub(super) fn limits(seed: u64) -> Vec<LimitSpec> {
    use AlgorithmSpec::{
        Concurrency, FixedWindow, LeakyBucket, SlidingLog, SlidingWindow, TokenBucket,
    };
    let soft = SlidingWindow {
        window: seconds(5),
        slices: 10,
    };
    let token = |window: Nanos, burst: Option<u64>| TokenBucket {
        window,
        burst: burst.map(Amount::Fixed),
    };
    let leaky = |window: Nanos, queue: Option<u64>| LeakyBucket { window, queue };
    let mut limits = vec![
        limit("lasting", 400, window(HOUR)),
        limit("lasting-log", 300, SlidingLog { window: HOUR }),
        limit("lasting-fixed", 100_000, FixedWindow { window: HOUR }),
        limit("lasting-token", 50_000, token(TEN_YEARS, Some(100_000))),
        limit("lasting-permit", 30, Concurrency { ttl: Some(HOUR) }),
        limit("quick", 10, window(seconds(1))),
        limit("hard", 40, window(seconds(4))),
        limit("soft", 40, soft.clone()),
        limit("log", 50, SlidingLog { window: seconds(6) }),
        limit("fixed", 40, FixedWindow { window: seconds(5) }),
        limit("token", 60, token(seconds(10), Some(40))),
        limit("leaky", 50, leaky(seconds(8), Some(30))),
        limit("blocked", 0, window(seconds(3))),
        limit(
            "permit",
            3,
            Concurrency {
                ttl: Some(seconds(4)),
            },
        ),
        LimitSpec {
            count: Counted::Failures,
            ban: Some(BanSpec {
                length: HOUR,
                escalate: 1.0,
                longest: None,
                after: None,
                within: None,
            }),
            ..limit("login", 5, window(HOUR))
        },
        limit("credit-soft", 100, soft),
        limit("credit-fixed", 100, FixedWindow { window: seconds(5) }),
        limit("credit-token", 100, token(seconds(5), None)),
        limit("lasting-credit", 300, FixedWindow { window: HOUR }),
    ];
    let mut random = StdRng::seed_from_u64(seed);
    for limit in &mut limits {
        limit.fallback = match random.random_range(0..5) {
            0 => Fallback::LocalFair,
            1 => Fallback::Allow,
            2 if !TOLERANT.contains(&limit.name.as_str()) => Fallback::Deny,
            _ => Fallback::LocalFull,
        };
    }
    limits
}

/// The groups of clients of a run.
pub(super) fn specs() -> Vec<LoadSpec> {
    let hot = topic(&["lasting"], 0);
    let mut rates = topics(
        &["quick", "hard", "soft", "log", "fixed", "token", "leaky"],
        2,
    );
    rates.extend(topics(
        &["lasting-log", "lasting-fixed", "lasting-token"],
        1,
    ));
    rates.extend(topics(&["lasting"], 4));
    rates.extend(std::iter::repeat_n(hot.clone(), 5));
    let pairs = [["lasting", "hard"], ["token", "fixed"], ["log", "blocked"]];
    rates.extend(pairs.map(|limits| topic(&limits, 1)));
    let mut on_credit = topics(&TOLERANT, 1);
    on_credit.push(topic(&["lasting-credit", "quick"], 2));
    let endings = [(Ending::Failure, 300), (Ending::Success, 700)];
    vec![
        LoadSpec {
            pause_ms: 1..60,
            cost: 1..4,
            follow_ups: vec![(FollowUp::Refund, 30)],
            ..clients(8, rates.clone())
        },
        LoadSpec {
            mode: Mode::Peek,
            ..clients(1, rates)
        },
        // Equal pauses make these clients send in bursts.
        LoadSpec {
            pause_ms: 2_000..2_001,
            ..clients(12, vec![hot, topic(&["quick"], 0)])
        },
        LoadSpec {
            follow_ups: vec![(FollowUp::Reset, 20)],
            ..clients(1, topics(&["hard", "log", "token"], 1))
        },
        LoadSpec {
            follow_ups: vec![(FollowUp::Release, 850)],
            ..clients(5, topics(&["permit", "lasting-permit"], 2))
        },
        LoadSpec {
            follow_ups: endings
                .map(|(ending, share)| (FollowUp::Report(ending), share))
                .into(),
            ..clients(2, topics(&["login"], 4))
        },
        LoadSpec {
            pause_ms: 1..60,
            cost: 1..4,
            follow_ups: vec![(FollowUp::Refund, 10)],
            ..clients(3, on_credit)
        },
    ]
}

/// The clients of a run of many minutes. They send less, and only for the limits whose final counts are checked.
pub(super) fn lasting_specs() -> Vec<LoadSpec> {
    let limits = ["lasting", "lasting-log", "lasting-fixed", "lasting-token"];
    let mut rates = topics(&limits, 3);
    rates.push(topic(&["lasting-fixed", "blocked"], 0));
    let slow = |follow_up, topics| LoadSpec {
        pause_ms: 1..1_000,
        follow_ups: vec![follow_up],
        ..clients(2, topics)
    };
    vec![
        slow((FollowUp::Refund, 200), rates),
        slow(
            (FollowUp::Reset, 20),
            limits.map(|it| topic(&[it], 3)).into(),
        ),
        slow((FollowUp::Release, 980), topics(&["lasting-permit"], 2)),
    ]
}

/// The (limit, value) of every counter that these clients use.
pub(super) fn counters(specs: &[LoadSpec]) -> Vec<(String, String)> {
    let mut counters: Vec<_> = specs.iter().flat_map(|spec| spec.topics.concat()).collect();
    counters.sort();
    counters.dedup();
    counters
}

const fn clients(clients: u64, topics: Vec<Vec<(String, String)>>) -> LoadSpec {
    LoadSpec {
        topics,
        clients,
        pause_ms: 1..250,
        cost: 1..2,
        mode: Mode::Consume,
        follow_ups: Vec::new(),
        entries: Vec::new(),
    }
}

/// Single-limit checks for the first `values` values of each limit.
fn topics(limits: &[&str], values: u8) -> Vec<Vec<(String, String)>> {
    let of_value = |value: u8| limits.iter().map(move |limit| topic(&[limit], value));
    (0..values).flat_map(of_value).collect()
}

/// One check of all these limits.
fn topic(limits: &[&str], value: u8) -> Vec<(String, String)> {
    let attribute = |limit: &&str| ((*limit).to_owned(), format!("v{value}"));
    limits.iter().map(attribute).collect()
}

const fn seconds(seconds: u64) -> Nanos {
    Nanos::from_millis(seconds * 1_000)
}
