//! Tenants of a bucket with `fair_by` get their weighted max-min shares, through three nodes.
#![allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::print_stdout,
    reason = "the tests compute and print approximate shares"
)]

mod load;

use std::{ops::Range, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::sleep;
use tollgate_limit::{
    ActionError, AlgorithmSpec, Amount, Call, DecidedBy, Limit, Nanos, Policies, RefusalCause,
    TierNumber, TierTable,
};
use tollgate_node::Timeouts;
use tollgate_sim::{
    Simulation,
    rig::{POLICY, Rig, Seat, Settings, ask::request},
};

use self::load::{Group, Log, ModelCall, group, mean_cost};
use crate::{
    asking::{HOUR, ask, cost, limit, receipt, refund, settling, used_in, window},
    fleet::PATIENCE,
};

const SECOND: Duration = Duration::from_secs(1);
/// Percentages of a tenant's ideal share.
const QUIET: Range<f64> = 97.0..100.1;
const GREEDY: Range<f64> = 90.0..110.0;
/// Buckets that hold ten seconds and a minute of their rate.
const SMALL: Bucket = Bucket {
    per_minute: 3_000,
    burst: 500,
};
const LARGE: Bucket = Bucket {
    per_minute: 600,
    burst: 600,
};

#[derive(Clone, Copy)]
struct Bucket {
    per_minute: u64,
    burst: u64,
}

impl Bucket {
    fn rate(self) -> f64 {
        self.per_minute as f64 / 60.0
    }

    /// The bucket for as many checks, at the mean cost of `calls`.
    fn scaled_to(self, calls: &[ModelCall]) -> Self {
        let mean = mean_cost(calls) as u64;
        Self {
            per_minute: self.per_minute * mean,
            burst: self.burst * mean,
        }
    }

    /// Starts a node with this bucket as `budget`, and the limit `closed`, which refuses everything.
    fn start(self, rig: &Rig, seat: Seat) {
        let node = rig.start(seat).unwrap();
        let algorithm = AlgorithmSpec::TokenBucket {
            window: Nanos::from_millis(60_000),
            burst: Some(Amount::Fixed(self.burst)),
        };
        let mut budget = limit("budget", self.per_minute, algorithm);
        budget.fair_by = Some(vec!["tenant".to_owned()]);
        budget.fair_weight = Some(Amount::Tiered(TierTable {
            attribute: "weight".to_owned(),
            values: vec![("3".to_owned(), TierNumber::Units(3))],
            default: TierNumber::Units(1),
        }));
        let mut policies = Policies::new();
        for spec in [budget, limit("closed", 0, window(HOUR))] {
            let limit = Limit::new(POLICY, spec, &node.config().hash_key);
            policies.add(POLICY, limit.unwrap()).unwrap();
        }
        node.replace_policies(policies);
    }

    fn run<T>(self, seed: u64, scenario: impl AsyncFnOnce(&Rig) -> T) -> T {
        let finished = Simulation::run_for(seed, 3_000 * SECOND, async |simulation| {
            let settings = Settings {
                limits: Vec::new(),
                timeouts: Timeouts::adaptive(),
                spans: None,
            };
            let rig = Rig::new(simulation, settings).unwrap();
            (1..=3).for_each(|seat| self.start(&rig, Seat(seat)));
            rig.settle(PATIENCE).await.unwrap();
            scenario(&rig).await
        });
        finished.unwrap().output
    }

    /// Runs a load on a healthy cluster. Without settlements, also asserts the bucket's bound.
    fn load(self, seconds: f64, groups: &[Group]) -> Log {
        let log = self.run(1, async |rig| {
            Log::record(rig, 1, self.rate(), groups, seconds).await
        });
        if groups
            .iter()
            .flat_map(|group| group.calls.iter())
            .all(|call| call.estimate == call.actual)
        {
            self.assert_bound(&log, 0.0);
        }
        log
    }

    /// A check reaches its owner up to 20 ms after it is recorded.
    fn assert_bound(self, log: &Log, allowance: f64) {
        let burst = log.largest_burst();
        assert!(
            burst <= self.burst as f64 + self.rate() * 0.02 + allowance,
            "{burst}"
        );
    }
}

fn owner(rig: &Rig) -> Seat {
    rig.owner(
        rig.entries()[0],
        rig.counter("budget", "b").unwrap().0.slot(),
    )
    .unwrap()
}

fn others(seat: Seat) -> [Seat; 2] {
    [Seat(seat.0 % 3 + 1), Seat((seat.0 + 1) % 3 + 1)]
}

fn mixed() -> [Group; 4] {
    [group(1, 20.0), group(1, 2.0), group(1, 0.2), group(7, 0.02)]
}

/// The context and generated tokens of a model's calls, from the CSV file `TOLLGATE_LLM_TOKENS` or else the excerpt.
fn llm_calls(estimate: fn(u64, u64) -> u64) -> Arc<[ModelCall]> {
    let excerpt = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../../tests/data/llm-tokens-excerpt.csv"
    );
    let text = std::fs::read_to_string(
        std::env::var_os("TOLLGATE_LLM_TOKENS").unwrap_or_else(|| excerpt.into()),
    )
    .unwrap();
    let calls = text.lines().skip(1).map(|line| {
        let [context, generated] =
            [1, 2].map(|column| line.split(',').nth(column).unwrap().parse().unwrap());
        ModelCall {
            estimate: estimate(context, generated),
            actual: context + generated,
        }
    });
    calls.collect()
}

fn with_calls(calls: &[ModelCall], group: &Group) -> Group {
    Group {
        calls: calls.into(),
        ..group.clone()
    }
}

#[test]
fn spare_capacity_is_split_evenly_among_mixed_tenants() {
    SMALL
        .load(50.0, &mixed())
        .assert_shares(20.0..50.0, &[GREEDY, GREEDY, QUIET, QUIET]);
}

#[test]
#[ignore = "long tier"]
fn weights_set_the_shares() {
    let groups = [
        group(1, 5.0),
        Group {
            weight: 3,
            ..group(1, 5.0)
        },
    ];
    SMALL
        .load(50.0, &groups)
        .assert_shares(20.0..50.0, &[GREEDY, GREEDY]);
}

#[test]
#[ignore = "long tier"]
fn a_lone_tenant_gets_the_whole_rate_and_a_light_load_is_admitted() {
    SMALL
        .load(50.0, &[group(1, 5.0)])
        .assert_shares(20.0..50.0, &[GREEDY]);
    SMALL
        .load(50.0, &[group(1, 0.6), group(9, 0.02)])
        .assert_shares(20.0..50.0, &[99.0..100.1, 99.0..100.1]);
}

#[test]
#[ignore = "long tier"]
fn hammering_gains_nothing() {
    SMALL
        .load(50.0, &[group(1, 20.0), group(9, 0.05)])
        .assert_shares(20.0..50.0, &[GREEDY, QUIET]);
    SMALL
        .load(50.0, &[group(1, 50.0), group(1, 2.0)])
        .assert_shares(20.0..50.0, &[GREEDY, GREEDY]);
    let obedient = Group {
        obeys_retry_after: true,
        ..group(1, 20.0)
    };
    SMALL
        .load(50.0, &[group(1, 20.0), obedient])
        .assert_shares(20.0..50.0, &[90.0..125.0, 75.0..110.0]);
}

#[test]
#[ignore = "long tier"]
fn small_and_large_costs_get_equal_shares() {
    let mut calls = llm_calls(|context, generated| context + generated).to_vec();
    calls.sort_by_key(|call| call.actual);
    let quarter = calls.len() / 4;
    let groups =
        [&calls[..quarter], &calls[3 * quarter..]].map(|calls| with_calls(calls, &group(1, 5.0)));
    SMALL
        .scaled_to(&calls)
        .load(50.0, &groups)
        .assert_shares(20.0..50.0, &[GREEDY, GREEDY]);
}

#[test]
#[ignore = "long tier"]
fn a_late_tenant_catches_up() {
    let log = LARGE.load(
        320.0,
        &[
            group(1, 20.0),
            Group {
                begins: 200.0,
                ..group(1, 2.0)
            },
        ],
    );
    log.assert_shares(200.0..260.0, &[70.0..130.0, 70.0..130.0]);
    log.assert_shares(260.0..320.0, &[GREEDY, GREEDY]);
}

#[test]
#[ignore = "long tier"]
fn ten_thousand_quiet_tenants_are_served() {
    let bucket = Bucket {
        per_minute: 12_000,
        burst: 12_000,
    };
    let groups = [group(1, 5.0), group(1, 1.0), group(9_998, 0.000_05)];
    bucket
        .load(240.0, &groups)
        .assert_shares(120.0..240.0, &[GREEDY, GREEDY, QUIET]);
}

#[test]
#[ignore = "long tier"]
fn low_and_high_estimates_get_similar_shares() {
    let calls = [
        llm_calls(|context, generated| context + generated),
        llm_calls(|context, generated| (context + generated) / 4),
        llm_calls(|context, generated| (context + generated) * 2),
    ];
    let groups = calls
        .each_ref()
        .map(|calls| with_calls(calls, &group(1, 3.0)));
    LARGE
        .scaled_to(&calls[0])
        .load(600.0, &groups)
        .assert_shares(120.0..600.0, &[80.0..125.0, 80.0..125.0, 80.0..125.0]);
}

#[test]
#[ignore = "long tier"]
fn reservations_of_model_calls_are_shared() {
    // A gateway reserves the prompt and `max_tokens`, or only the prompt.
    for calls in [
        llm_calls(|context, _| context + 1_000),
        llm_calls(|context, _| context),
    ] {
        let groups = [group(1, 20.0), group(9, 0.05)].map(|group| with_calls(&calls, &group));
        for bucket in [
            LARGE,
            Bucket {
                burst: 300,
                ..LARGE
            },
        ] {
            bucket
                .scaled_to(&calls)
                .load(180.0, &groups)
                .assert_shares(60.0..180.0, &[GREEDY, QUIET]);
        }
    }
}

/// The bucket of the guide's gateway holds only a few of the largest calls.
#[test]
#[ignore = "long tier"]
fn large_reservations_are_shared() {
    let bucket = Bucket {
        per_minute: 120_000,
        burst: 60_000,
    };
    let calls = llm_calls(|context, _| context + 1_000);
    let groups = [group(3, 3.0), group(7, 0.02)].map(|group| with_calls(&calls, &group));
    bucket
        .load(1_200.0, &groups)
        .assert_shares(120.0..1_200.0, &[GREEDY, QUIET]);
}

/// A bucket may keep a seventh of its `limit` from refunds, which is most of this burst. Only the greedy tenant loses.
#[test]
#[ignore = "long tier"]
fn a_small_bucket_refunds_high_estimates_only_in_part() {
    let calls = llm_calls(|context, _| context + 1_000);
    let groups = [group(1, 20.0), group(9, 0.05)].map(|group| with_calls(&calls, &group));
    let log = SMALL.scaled_to(&calls).load(180.0, &groups);
    log.assert_shares_and_use(60.0..180.0, &[80.0..110.0, QUIET], 90.0);
}

/// Injects one fault at the owner, and returns the units that it may add to the bucket's bound.
async fn inject(rig: &Rig, seed: u64) -> f64 {
    let mut random = StdRng::seed_from_u64(seed);
    sleep(Duration::from_millis(random.random_range(30_000..40_000))).await;
    let owner = owner(rig);
    let length = Duration::from_millis(random.random_range(1_000..20_000));
    match seed % 3 {
        0 => {
            rig.leave(owner).await;
            sleep(length).await;
            LARGE.start(rig, owner);
            0.0
        }
        1 => {
            drop(rig.crash(owner));
            sleep(length).await;
            LARGE.start(rig, owner);
            // What was not yet replicated.
            LARGE.burst as f64 / 32.0
        }
        _ => {
            for other in others(owner) {
                rig.network().block_both(owner.address(), other.address());
            }
            sleep(length).await;
            rig.network().heal_all();
            // Two owners can each give out the headroom, and what refills in 2 s.
            LARGE.burst as f64 / 4.0 + 2.0 * LARGE.rate()
        }
    }
}

/// The fault ends by second 60.
fn shares_return_after_a_fault(seed: u64) {
    let groups = mixed();
    let (log, allowance) = LARGE.run(seed, async |rig| {
        tokio::join!(
            Log::record(rig, seed, LARGE.rate(), &groups, 160.0),
            inject(rig, seed)
        )
    });
    println!("seed {seed}: largest burst {:.0}", log.largest_burst());
    LARGE.assert_bound(&log, allowance);
    log.assert_shares(100.0..160.0, &[GREEDY, GREEDY, QUIET, QUIET]);
}

#[test]
#[ignore = "long tier"]
fn handoffs_crashes_and_partitions_keep_the_bound_and_the_shares() {
    (0..30).for_each(shares_return_after_a_fault);
}

#[test]
#[ignore = "long tier"]
fn the_minute_after_the_table_is_lost_is_fair() {
    let groups = [group(1, 50.0), group(1, 2.0), group(9, 0.05)];
    let (log, ()) = LARGE.run(1, async |rig| {
        let handoff = async {
            sleep(60 * SECOND).await;
            rig.leave(owner(rig)).await;
        };
        tokio::join!(Log::record(rig, 1, LARGE.rate(), &groups, 120.0), handoff)
    });
    LARGE.assert_bound(&log, 0.0);
    log.assert_shares(60.0..120.0, &[GREEDY, GREEDY, QUIET]);
}

/// Refills too slowly to matter.
const SLOW: Bucket = Bucket {
    per_minute: 1,
    burst: 400,
};

const fn of(tenant: &str) -> [(&str, &str); 2] {
    [("budget", "b"), ("tenant", tenant)]
}

#[test]
fn a_cached_refusal_holds_for_one_tenant_and_a_standby_shares_too() {
    for has_crashed in [false, true] {
        SLOW.run(1, async |rig| {
            let entries = others(owner(rig)).map(|seat| rig.node(seat).unwrap());
            if has_crashed {
                drop(rig.crash(owner(rig)));
            }
            assert!(ask(&entries[0], &of("greedy"), 300).await.is_allowed());
            for entry in &entries {
                for role in [DecidedBy::Owner, DecidedBy::Cached] {
                    let refused = &ask(entry, &of("greedy"), 1).await.limits[0];
                    assert_eq!(refused.refusal_cause(), Some(RefusalCause::FairShare));
                    assert_eq!(
                        refused.decider.reported(),
                        if has_crashed {
                            DecidedBy::Standby
                        } else {
                            role
                        }
                    );
                }
                assert!(ask(entry, &of("quiet"), 1).await.is_allowed());
            }
        });
    }
}

#[test]
fn rollbacks_refunds_and_settlements_change_a_tenants_use() {
    SLOW.run(1, async |rig| {
        let [second, third] = others(owner(rig));
        let closed = |from| rig.value_at(third, "closed", from).unwrap();
        let entry = rig.node(second).unwrap();
        let percents = async || {
            let reports = entry.cluster_tenants().await.into_iter();
            let shares = reports.flat_map(|(_, report)| report.unwrap().shares);
            shares
                .map(|share| (share.millionths + 5_000) / 10_000)
                .collect::<Vec<_>>()
        };
        ask(&entry, &of("a"), 40).await;
        let reserved = ask(&entry, &of("b"), 40).await;
        for (seat, closed) in [(owner(rig), closed(0)), (second, closed(100))] {
            let values = [("budget", "b"), ("tenant", "b"), ("closed", &closed)];
            assert!(
                !ask(&rig.node(seat).unwrap(), &values, 100)
                    .await
                    .is_allowed()
            );
        }
        sleep(SECOND / 100).await;
        assert_eq!(percents().await, [50, 50]);

        entry
            .actions()
            .act(entry.now(), receipt(&entry, &reserved), settling(160))
            .await
            .unwrap();
        assert_eq!(percents().await, [80, 20]);
        refund(&entry, &of("b"), 100).await.unwrap();
        assert_eq!(percents().await, [60, 40]);
    });
}

#[test]
fn a_ttl_lets_a_long_call_settle_once() {
    LARGE.run(1, async |rig| {
        let entry = rig.node(others(owner(rig))[0]).unwrap();
        let values = of("a");
        let mut reserved = Vec::new();
        for ttl in [None, Some(400_000), Some(400_000), Some(400_000)] {
            let mut request = request(Call::Check, &values, cost(50)).unwrap();
            request.receipt_ttl = ttl.map(Nanos::from_millis);
            let checked = entry.check(entry.now(), &request);
            let decision = checked.unwrap().resolve().await;
            reserved.push(receipt(&entry, &decision));
        }
        let settle = async |index: usize, units| {
            entry
                .actions()
                .act(entry.now(), reserved[index].clone(), settling(units))
                .await
        };
        sleep(75 * SECOND).await;
        assert_eq!(settle(0, 150).await, Err(ActionError::Unknown));
        assert_eq!(used_in(&settle(1, 150).await), 100);
        // The estimate has drained, so settling lower must not erase the newer charge.
        assert_eq!(used_in(&settle(2, 1).await), 100);
        sleep(320 * SECOND).await;
        assert_eq!(settle(1, 150).await, Err(ActionError::Used));
        sleep(10 * SECOND).await;
        assert_eq!(settle(3, 150).await, Err(ActionError::Unknown));
    });
}
