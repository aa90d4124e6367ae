//! A key that moves between the tiers of a bucket: compiled limits, decided by a store.

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use tollgate_limit::{
    AlgorithmSpec, Amount, AmountSource, Change, Cost, CounterRequest, KeyHash, Limit, LimitSpec,
    Mode, Nanos, Rule, TierNumber, TierTable, Verdict,
};

use super::specs::{HASH_KEY, attributes};
use crate::store::{Store, StoreConfig};

const MINUTE_MS: u64 = 60_000;
const WINDOW: Nanos = Nanos::from_millis(MINUTE_MS);

fn spec(name: &str) -> LimitSpec {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: WINDOW,
        slices: 10,
    };
    LimitSpec::new(name, Amount::Fixed(100), algorithm)
}

/// The rules of tiers with these limits a minute and bursts, which the checks state.
fn stated<const N: usize>(tiers: [(u64, u64); N]) -> [Rule; N] {
    let mut spec = spec("tiers");
    let from = |attribute: &str, max| {
        Amount::FromAttribute(AmountSource {
            attribute: attribute.to_owned(),
            default: 1,
            max,
        })
    };
    let largest_burst = tiers.iter().map(|(_, burst)| *burst).max();
    spec.limit = from("limit", 1_000_000);
    spec.algorithm = AlgorithmSpec::TokenBucket {
        window: WINDOW,
        burst: largest_burst.map(|max| from("burst", max)),
    };
    let compiled = Limit::new("api", spec, &HASH_KEY).expect("a valid spec");
    tiers.map(|(limit, burst)| {
        let (limit, burst) = (limit.to_string(), burst.to_string());
        let rule = compiled.rule_of(&attributes(&[("limit", &limit), ("burst", &burst)]));
        rule.expect("a limited tier")
    })
}

/// The rules of the tiers `free` and `pro`, which admit 60 and 6,000 a minute.
fn plans(algorithm: AlgorithmSpec) -> [Rule; 2] {
    let mut spec = spec("tiers");
    spec.algorithm = algorithm;
    spec.limit = Amount::Tiered(TierTable {
        attribute: "plan".to_owned(),
        values: vec![("pro".to_owned(), TierNumber::Units(6000))],
        default: TierNumber::Units(60),
    });
    let compiled = Limit::new("api", spec, &HASH_KEY).expect("a valid spec");
    ["free", "pro"].map(|plan| {
        let rule = compiled.rule_of(&attributes(&[("plan", plan)]));
        rule.expect("a limited tier")
    })
}

const fn token_bucket(burst: u64) -> AlgorithmSpec {
    AlgorithmSpec::TokenBucket {
        window: WINDOW,
        burst: Some(Amount::Fixed(burst)),
    }
}

fn request(key: u64, rule: Rule, cost: u64) -> CounterRequest {
    let (key, cost) = (KeyHash::from_halves(key, key), Cost::new(cost));
    let cost = cost.expect("a valid cost");
    CounterRequest { key, rule, cost }
}

/// A store and its clock.
struct Rig {
    store: Store,
    now: Nanos,
}

impl Rig {
    fn new() -> Self {
        Self {
            store: Store::new(&StoreConfig::default()),
            now: WINDOW,
        }
    }

    fn wait_ms(&mut self, millis: u64) {
        self.now = self.now.saturating_add(Nanos::from_millis(millis));
    }

    fn check(&self, rule: Rule, cost: u64) -> Verdict {
        (self.store).decide(self.now, &request(0, rule, cost), Mode::Consume)
    }

    fn peek(&self, rule: Rule) -> Verdict {
        self.store
            .decide(self.now, &request(0, rule, 1), Mode::Peek)
    }

    /// Sends checks of one unit until one is refused, and returns how many passed.
    fn exhaust(&self, rule: Rule) -> usize {
        let verdicts = (0..100_000).map(|_| self.check(rule, 1));
        verdicts.take_while(Verdict::is_allowed).count()
    }
}

#[test]
fn a_downgrade_from_a_large_burst_waits_one_window() {
    for limit in [6000, 60, 6] {
        let [free, pro] = stated([(60, 10), (limit, 60_000)]);
        let mut rig = Rig::new();
        assert!(rig.check(pro, 60_000).is_allowed());
        let first_unit_ms = MINUTE_MS / limit.min(60);
        let wait = Nanos::from_millis(MINUTE_MS + first_unit_ms);
        assert_eq!(rig.check(free, 1).retry_after, Some(wait), "{limit}");
        rig.wait_ms(MINUTE_MS + first_unit_ms);
        assert_eq!(rig.exhaust(free), 1);
        // From then on, the smaller tier has its own rate and burst.
        rig.wait_ms(3000);
        assert_eq!(rig.exhaust(free), 3);
        rig.wait_ms(MINUTE_MS);
        assert_eq!(rig.exhaust(free), 10);
        if limit >= 60 {
            // The larger tier has refilled for 124 s, and also pays for the 14 units.
            assert_eq!(rig.peek(pro).remaining, limit * 124 / 60 - 14);
        }
    }
}

#[test]
fn adjustments_after_a_downgrade_do_not_restart_the_wait() {
    let [free, pro] = stated([(60, 10), (6000, 60_000)]);
    let mut rig = Rig::new();
    rig.check(pro, 60_000);
    rig.wait_ms(2 * MINUTE_MS);
    assert_eq!(rig.check(free, 4).remaining, 6);
    // Only the larger tier gets the refund.
    rig.store
        .adjust(rig.now, &request(0, free, 2), Change::Refund);
    assert_eq!((rig.peek(free).used, rig.peek(pro).used), (4, 48_002));
    rig.store
        .adjust(rig.now, &request(0, free, 25), Change::Charge);
    assert_eq!(rig.peek(pro).used, 48_027);
    assert_eq!(rig.peek(free).retry_after, Some(Nanos::from_millis(20_000)));
}

#[test]
fn a_downgrade_does_not_forgive_debt() {
    let [free, pro] = stated([(60, 10), (6000, 60_000)]);
    let rig = Rig::new();
    rig.check(pro, 60_000);
    (rig.store).adjust(rig.now, &request(0, pro, 12_000), Change::Charge);
    let wait = Nanos::from_millis(3 * MINUTE_MS + 1000);
    assert_eq!(rig.peek(free).retry_after, Some(wait));
}

#[test]
fn tiers_that_share_a_burst_regain_nothing_by_a_switch() {
    let queue = AlgorithmSpec::LeakyBucket {
        window: WINDOW,
        queue: Some(99),
    };
    let from_request = stated([(60, 100), (6000, 100)]);
    for [free, pro] in [plans(token_bucket(100)), plans(queue), from_request] {
        let mut rig = Rig::new();
        assert_eq!(rig.exhaust(free), 100);
        rig.wait_ms(2000);
        assert!(rig.check(pro, 1).is_allowed());
        assert_eq!(rig.exhaust(free), 1);
        // From its first charge on, the larger tier has its own rate.
        rig.wait_ms(1000);
        assert_eq!(rig.exhaust(pro), 1);
        rig.wait_ms(500);
        assert_eq!(rig.exhaust(pro), 50);
    }
}

#[test]
fn an_edited_limit_with_the_same_burst_applies_at_once() {
    let [old, new] = [1, 6000].map(|limit| {
        let mut spec = spec("edited");
        (spec.limit, spec.algorithm) = (Amount::Fixed(limit), token_bucket(100));
        let compiled = Limit::new("api", spec, &HASH_KEY).expect("a valid spec");
        *compiled.representative_rule().expect("a limited tier")
    });
    let mut rig = Rig::new();
    assert_eq!(rig.exhaust(old), 100);
    rig.wait_ms(1000);
    assert_eq!(rig.exhaust(new), 100);
}

/// Three tiers, each with at least the limit and burst of the one before. Often they share one of the two.
fn nested_tiers() -> impl Strategy<Value = [(u64, u64); 3]> {
    let factor = || prop_oneof![Just(1_u64), 2_u64..12];
    let factors = [(factor(), factor()), (factor(), factor())];
    (1_u64..50, 1_u64..200, factors).prop_map(|(limit, burst, [(a, b), (c, d)])| {
        let middle = (limit * a, burst * b);
        [(limit, burst), middle, (middle.0 * c, middle.1 * d)]
    })
}

/// Checks: the pause before each in milliseconds, its tier, and its cost in percent of the burst.
fn checks() -> impl Strategy<Value = Vec<(u64, usize, u64)>> {
    let pause = prop_oneof![Just(0), 0..2000_u64, 0..3 * MINUTE_MS];
    let percent = prop_oneof![Just(0_u64), 0_u64..100, Just(100)];
    vec((pause, 0_usize..3, percent), 1..40)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(500) })]

    #[test]
    fn switching_regains_nothing_and_waits_one_window(tiers in nested_tiers(), checks in checks()) {
        let (rules, mut rig) = (stated(tiers), Rig::new());
        // The tier whose rate refills the bucket, and the tier and number of the current run of admitted checks.
        let (mut refilling, mut run) = (0, (0, 2));
        for (pause, tier, percent) in checks {
            rig.wait_ms(pause);
            let (rule, cost) = (rules[tier], (tiers[tier].1 * percent / 100).max(1));
            let before = rig.peek(rules[refilling]).used;
            let verdict = rig.check(rule, cost);
            if !verdict.is_allowed() {
                let wait = verdict.retry_after.expect("the cost fits the burst");
                let for_cost = (cost * WINDOW.as_nanos()).div_ceil(tiers[0].0);
                prop_assert!(wait.as_nanos() <= WINDOW.as_nanos() + for_cost + 1, "{wait:?}");
                let fits_after = |wait| {
                    let then = rig.now.saturating_add(wait);
                    rig.store.decide(then, &request(0, rule, cost), Mode::Peek).is_allowed()
                };
                prop_assert!(fits_after(wait) && !fits_after(wait.saturating_sub(Nanos::new(1))));
                continue;
            }
            let after = rig.peek(rules[refilling]).used;
            prop_assert!(after >= before + cost, "the switch turned {before} into {after}");
            prop_assert_eq!(rig.peek(rule).used, verdict.used);
            if rig.peek(rules[2]).used == verdict.used {
                refilling = tier;
            }
            // Other keys repeat the admitted checks: one stays on the largest tier, and one starts with each run.
            if run.0 != tier {
                run = (tier, run.1 + 1);
            }
            for repeated in [request(1, rules[2], cost), request(run.1, rule, cost)] {
                prop_assert!(rig.store.decide(rig.now, &repeated, Mode::Consume).is_allowed());
            }
        }
    }
}

/// Each compilation orders its map of tiers differently, as each node does.
#[test]
fn the_largest_tier_represents_a_limit_whose_default_is_unlimited() {
    for _ in 0..32 {
        let mut spec = spec("tiers");
        let tiers = [("free", 60), ("pro", 6000), ("team", 600)];
        spec.limit = Amount::Tiered(TierTable {
            attribute: "plan".to_owned(),
            values: Vec::from(tiers.map(|(plan, it)| (plan.to_owned(), TierNumber::Units(it)))),
            default: TierNumber::Unlimited,
        });
        let compiled = Limit::new("api", spec, &HASH_KEY).expect("a valid spec");
        let capacity = compiled.representative_rule().map(Rule::capacity);
        assert_eq!(capacity, Some(6000));
    }
}
