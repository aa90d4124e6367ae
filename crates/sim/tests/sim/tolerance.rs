//! P12: limits with a `tolerance` are decided locally, within their bound.

#![allow(clippy::print_stdout, reason = "the load tests print their figures")]

use std::{sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};
use tollgate_cluster::sabotage::{self, NodeMutant};
use tollgate_limit::{
    Action, AlgorithmSpec, CalendarUnit, Call, Cost, DecidedBy, Decision, Mode, Nanos, NowOrLater,
    OverrideSpec, TierNumber,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    LinkConditions, Simulation,
    load::{Load, LoadSpec, admitted},
    rig::{Rig, Seat, Settings, ask::request},
};

use crate::{
    asking::{HOUR, acquire, act, ask, limit, permits, receipt, settling, window},
    fleet::PATIENCE,
};

const SECOND: Duration = Duration::from_secs(1);
const WINDOW: Nanos = Nanos::from_millis(10_000);
const LIMIT: u64 = 6_000;
const SLIDING: AlgorithmSpec = AlgorithmSpec::SlidingWindow {
    window: WINDOW,
    slices: 10,
};
const FIXED: AlgorithmSpec = AlgorithmSpec::FixedWindow { window: WINDOW };
const BUCKET: AlgorithmSpec = AlgorithmSpec::TokenBucket {
    window: WINDOW,
    burst: None,
};
const MONTH: AlgorithmSpec = AlgorithmSpec::CalendarWindow {
    unit: CalendarUnit::Month,
    time_zone: None,
};
const ENTRY: Seat = Seat(1);
const OWNER: Seat = Seat(2);
const THIRD: Seat = Seat(3);

/// `user` has a tolerance of 5%, and `exact` is the same limit without. Seats above 3 are 80 ms from the others.
fn run<T>(nodes: u8, algorithm: AlgorithmSpec, scenario: impl AsyncFnOnce(&Rig) -> T) -> T {
    let finished = Simulation::run_for(1, 3_000 * SECOND, async |simulation| {
        let settings = Settings {
            limits: vec![
                limit("user", LIMIT, algorithm.clone()),
                limit("exact", LIMIT, algorithm),
                limit("blocked", 0, window(HOUR)),
                limit("permit", 5, permits(HOUR)),
            ],
            timeouts: Timeouts {
                check_deadline: Duration::from_millis(700),
                ..Timeouts::adaptive()
            },
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.set_tolerance("user", 0.05);
        let far = LinkConditions {
            delay: Duration::from_millis(40),
            jitter: Duration::ZERO,
            ..LinkConditions::default()
        };
        for (west, east) in
            (1..=3).flat_map(|west| (4..=6).map(move |east| (Seat(west), Seat(east))))
        {
            rig.network().set_link(west.address(), east.address(), far);
            rig.network().set_link(east.address(), west.address(), far);
        }
        rig.start_all(nodes).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(13 * SECOND).await;
        scenario(&rig).await
    });
    finished.unwrap().output
}

/// A key of [`OWNER`] that has used one unit, and for which [`ENTRY`] has a reading.
struct Key<'a> {
    rig: &'a Rig,
    value: String,
}

impl<'a> Key<'a> {
    async fn new(rig: &'a Rig) -> Self {
        let value = rig.value_at(OWNER, "user", 0).unwrap();
        let key = Self { rig, value };
        key.check(1).await;
        assert_eq!(key.used().await, 1);
        key
    }

    fn entry(&self) -> Arc<Node> {
        self.rig.node(ENTRY).unwrap()
    }

    async fn check(&self, cost: u64) -> Decision {
        ask(&self.entry(), &[("user", &self.value)], cost).await
    }

    async fn on_credit(&self, cost: u64) -> Decision {
        let decision = self.check(cost).await;
        assert!(is_on_credit(&decision), "{decision:?}");
        decision
    }

    async fn used(&self) -> u64 {
        sleep(SECOND / 5).await;
        self.rig
            .read(THIRD, "user", &self.value)
            .await
            .unwrap()
            .used
    }
}

fn is_on_credit(decision: &Decision) -> bool {
    decision.is_allowed()
        && !decision.is_degraded()
        && decision.limits[0].decider.reported() == DecidedBy::Cached
}

#[test]
fn credit_reserves_no_quota() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        assert_eq!(
            key.on_credit(9).await.limits[0].verdict.remaining,
            LIMIT - 10
        );
        assert_eq!(key.used().await, 10);
        let rest = ask(
            &rig.node(THIRD).unwrap(),
            &[("user", &key.value)],
            LIMIT - 10,
        )
        .await;
        assert!(rest.is_allowed());
    });
}

#[test]
fn a_single_entry_node_admits_exactly_the_limit() {
    run(3, SLIDING, async |rig| {
        let (key, mut admitted) = (Key::new(rig).await, 1);
        while key.check(7).await.is_allowed() {
            admitted += 7;
        }
        assert_eq!((admitted, key.used().await), (LIMIT, LIMIT));
    });
}

#[test]
fn an_admission_on_credit_can_be_refunded() {
    for algorithm in [SLIDING, MONTH] {
        for (seat, wait) in [(ENTRY, Duration::ZERO), (OWNER, SECOND), (THIRD, SECOND)] {
            run(3, algorithm.clone(), async |rig| {
                let key = Key::new(rig).await;
                let receipt = receipt(&key.entry(), &key.on_credit(7).await);
                sleep(wait).await;
                act(&rig.node(seat).unwrap(), &receipt, Action::Refund)
                    .await
                    .unwrap();
                assert_eq!(key.used().await, 1, "{seat}");
            });
        }
    }
}

#[test]
fn a_settlement_updates_the_reading_of_its_node() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        for (used, actual) in [(41, 5), (46, LIMIT)] {
            let decision = key.on_credit(40).await;
            assert_eq!(
                (decision.limits[0].verdict.used, key.used().await),
                (used, used)
            );
            act(
                &key.entry(),
                &receipt(&key.entry(), &decision),
                settling(actual),
            )
            .await
            .unwrap();
        }
        assert!(!key.check(1).await.is_allowed());
    });
}

#[test]
fn a_cost_beyond_the_credit_gives_a_reading() {
    run(3, SLIDING, async |rig| {
        let value = rig.value_at(OWNER, "user", 0).unwrap();
        let key = Key { rig, value };
        assert!(key.check(LIMIT).await.is_allowed());
        assert!(!key.check(1).await.is_allowed());
    });
}

#[test]
fn a_reset_includes_what_its_node_owes() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        let decision = key.on_credit(7).await;
        key.entry()
            .actions()
            .reset(decision.limits[0].key, decision.limits[0].rule)
            .await
            .unwrap();
        assert_eq!(key.used().await, 0);
    });
}

#[test]
fn credit_is_owed_only_if_all_limits_admit() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        for (other, is_allowed) in [("blocked", false), ("blocked", false), ("exact", true)] {
            let value = rig.value_at(THIRD, other, 0).unwrap();
            let decision = ask(&key.entry(), &[("user", &key.value), (other, &value)], 100).await;
            assert_eq!(
                (decision.is_allowed(), decision.limits[0].decider.reported()),
                (is_allowed, DecidedBy::Cached)
            );
        }
        assert_eq!(key.used().await, 101);
    });
}

#[test]
fn a_permit_goes_to_the_owner() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        let decision = acquire(&key.entry(), &[("user", &key.value), ("permit", "a")]).await;
        assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Owner);
    });
}

#[test]
fn an_override_applies_at_once() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        key.check(600).await;
        key.on_credit(1).await;
        for (units, is_allowed) in [(600, false), (60_000, true)] {
            let spec = OverrideSpec::limit("user", TierNumber::Units(units));
            key.entry()
                .operator_state()
                .set_overrides(vec![spec])
                .await
                .unwrap();
            assert_eq!(key.check(1).await.is_allowed(), is_allowed);
            key.used().await;
        }
        key.on_credit(1_000).await;
    });
}

#[test]
fn a_stopping_node_delivers_what_it_owes() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        key.on_credit(7).await;
        rig.leave(ENTRY).await;
        assert_eq!(key.used().await, 8);
    });
}

#[test]
fn a_charge_follows_a_crashed_owner_to_its_successor() {
    run(3, MONTH, async |rig| {
        let key = Key::new(rig).await;
        sleep(SECOND).await;
        drop(rig.crash(OWNER));
        key.on_credit(7).await;
        rig.settle(PATIENCE).await.unwrap();
        assert_eq!(key.used().await, 8);
    });
}

#[test]
fn an_isolated_node_admits_only_its_credit_unmarked() {
    run(3, MONTH, async |rig| {
        let standby_of =
            |value: &String| rig.standby(ENTRY, rig.counter("user", value).unwrap().0.slot());
        let mut values = (0..).map(|from| rig.value_at(OWNER, "user", from).unwrap());
        let value = values.find(|it| standby_of(it) == Some(THIRD)).unwrap();
        let key = Key { rig, value };
        key.check(1).await;
        for peer in [OWNER, THIRD] {
            rig.network().block_both(ENTRY.address(), peer.address());
        }
        let mut unmarked = 0;
        for _ in 0..300 {
            unmarked += u64::from(!key.check(1).await.is_degraded());
        }
        assert_eq!(unmarked, LIMIT / 20 / 3);
    });
}

/// The units that a monthly quota admits under a load that outlasts these rolling restarts and some scaling.
fn admitted_through(rollouts: usize) -> u64 {
    run(3, MONTH, async |rig| {
        let spec = LoadSpec {
            topics: vec![vec![("user".to_owned(), "a".to_owned())]],
            clients: 3,
            pause_ms: 1..200,
            cost: 1..60,
            mode: Mode::Consume,
            follow_ups: Vec::new(),
            entries: Vec::new(),
        };
        let load = Load::start(rig, 1, 0, spec);
        for rollout in 0..rollouts {
            let added = if rollout % 5 == 0 { &[7, 8][..] } else { &[] };
            for &seat in added.iter().chain(&[1, 2, 3]) {
                rig.leave(Seat(seat)).await;
                rig.start(Seat(seat)).unwrap();
                rig.settle(PATIENCE).await.unwrap();
                sleep(3 * SECOND).await;
            }
            for &seat in added {
                rig.leave(Seat(seat)).await;
            }
        }
        let admitted = admitted(&load.stop().await, 0);
        sleep(SECOND).await;
        assert_eq!(rig.read(ENTRY, "user", "a").await.unwrap().used, admitted);
        admitted
    })
}

#[test]
#[ignore = "long tier"]
fn restarts_do_not_renew_the_credit() {
    assert!((LIMIT..=LIMIT * 105 / 100).contains(&admitted_through(3)));
    sabotage::set_node(Some(NodeMutant::CreditWithoutReading));
    let with_mutant = admitted_through(3);
    sabotage::set_node(None);
    assert!(with_mutant > LIMIT * 105 / 100, "{with_mutant}");
}

#[test]
#[ignore = "long tier"]
fn a_monthly_quota_holds_through_thirty_rolling_restarts() {
    let admitted = admitted_through(30);
    println!("{admitted} of {LIMIT} admitted");
    assert!((LIMIT..=LIMIT * 105 / 100).contains(&admitted));
}

/// Each in thousandths.
#[derive(Debug)]
struct Shares {
    /// Of all checks: those that were decided without any wait.
    local: u64,
    /// Of all checks: the forwarded ones and the charges.
    requests: u64,
    /// Of what the exact limit admitted.
    admitted: u64,
}

/// Sends one key's checks to random nodes for three windows, at `percent` of its limit.
fn hot_key(algorithm: AlgorithmSpec, percent: u64) -> Shares {
    let name = format!("{algorithm:?}");
    let shares = run(6, algorithm, async |rig| {
        let (nodes, mut random) = (rig.nodes(), StdRng::seed_from_u64(1));
        let exact_value = rig.value_at(OWNER, "exact", 0).unwrap();
        let (mut checks, mut local, mut exact, mut decisions) = (0, 0, 0, JoinSet::new());
        for millisecond in 1..=30_000 {
            sleep(SECOND / 1_000).await;
            while checks < LIMIT * percent * millisecond / 1_000_000 {
                let node = &nodes[random.random_range(0..6)].1;
                let request = request(Call::Check, &[("user", "a")], Cost::ONE).unwrap();
                let checked = node.check(node.now(), &request).unwrap();
                checks += 1;
                local += u64::from(matches!(checked, NowOrLater::Now(_)));
                decisions.spawn(checked.resolve());
                exact += u64::from(
                    ask(&nodes[1].1, &[("exact", &exact_value)], 1)
                        .await
                        .is_allowed(),
                );
            }
        }
        let decisions = decisions.join_all().await;
        assert!(!decisions.iter().any(Decision::is_degraded));
        let admitted: u64 = decisions.iter().map(|it| u64::from(it.is_allowed())).sum();
        let members = nodes.iter().flat_map(|(_, node)| node.status().members);
        let requests: u64 = members
            .flat_map(|member| member.link.latencies.buckets)
            .sum();
        Shares {
            local: local * 1_000 / checks,
            requests: (requests * 1_000).div_ceil(checks),
            admitted: admitted * 1_000 / exact,
        }
    });
    println!("{name} at {percent}%: {shares:?}");
    shares
}

#[test]
fn a_hot_key_below_its_limit_is_decided_locally() {
    for shares in [SLIDING, FIXED, BUCKET].map(|it| hot_key(it, 80)) {
        assert!(
            shares.local >= 990 && shares.requests <= 150 && shares.admitted == 1_000,
            "{shares:?}"
        );
    }
}

#[test]
fn a_hot_key_at_twice_its_limit_is_decided_locally() {
    for shares in [SLIDING, FIXED, BUCKET].map(|it| hot_key(it, 200)) {
        assert!(
            shares.local >= 900 && (990..=1_050).contains(&shares.admitted),
            "{shares:?}"
        );
    }
}
