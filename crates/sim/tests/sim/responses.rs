//! Limits that only need room, such as those with `statuses`, beside the other limits of a check.

use std::time::Duration;

use tokio::time::sleep;
use tollgate_limit::{
    AlgorithmSpec, BanSpec, Call, Cost, CostSpec, Counted, DecidedBy, Decision, Enforcement,
    Fallback, Limit, LimitSpec, Minority, Nanos, Outcome, Policies, Reason, SetAsideSpec, Share,
    StatusSpec,
};
use tollgate_node::Timeouts;
use tollgate_sim::{
    LinkConditions,
    rig::{
        POLICY, Rig, Seat,
        ask::{every_algorithm, request},
    },
};

use crate::{
    asking::{HOUR, Values, limit, window},
    fleet::{PATIENCE, run},
};

const ENTRY: Seat = Seat(1);
const SEATS: [Seat; 3] = [ENTRY, Seat(2), Seat(3)];
const BAN: BanSpec = BanSpec {
    length: HOUR,
    escalate: 1.0,
    longest: None,
    after: None,
    within: None,
};

type Change = fn(&mut LimitSpec);

fn plain(name: &str, units: u64) -> LimitSpec {
    limit(name, units, window(HOUR))
}

fn count_404(spec: &mut LimitSpec) {
    spec.statuses = Some(vec![StatusSpec {
        status: 404,
        ..StatusSpec::default()
    }]);
}

fn scanners(units: u64) -> LimitSpec {
    let mut spec = plain("scanner", units);
    count_404(&mut spec);
    spec.ban = Some(BAN);
    spec
}

fn load(rig: &Rig, limits: &[LimitSpec]) {
    for (_, node) in rig.nodes() {
        let mut policies = Policies::new();
        for spec in limits.iter().cloned() {
            let limit = Limit::new(POLICY, spec, &node.config().hash_key);
            policies.add(POLICY, limit.unwrap()).unwrap();
        }
        node.replace_policies(policies);
    }
}

async fn send(rig: &Rig, seat: Seat, values: Values<'_>, call: Call) -> Decision {
    let node = rig.node(seat).unwrap();
    let request = request(call, values, Cost::ONE).unwrap();
    let checked = node.check(node.now(), &request);
    checked.unwrap().resolve().await
}

async fn check(rig: &Rig, values: Values<'_>) -> Decision {
    send(rig, ENTRY, values, Call::Acquire).await
}

async fn report(rig: &Rig, seat: Seat, scanner: &str) {
    send(rig, seat, &[("scanner", scanner)], Call::Report(404)).await;
}

fn is_banned(decision: &Decision) -> bool {
    let mut limits = decision.limits.iter();
    limits.any(|it| it.verdict.outcome == Outcome::Refuse(Reason::Banned))
}

/// Sends a check each millisecond, all of which must be refused. Returns the percentage that peers have decided.
async fn flood(rig: &Rig, values: Values<'_>, call: Call) -> u64 {
    const CHECKS: u64 = 1_200;
    let forwarded = || -> u64 {
        let nodes = rig.nodes().into_iter();
        nodes
            .map(|(_, node)| node.snapshot().counters.decided_for_peers.value())
            .sum()
    };
    let before = forwarded();
    for _ in 0..CHECKS {
        assert!(!send(rig, ENTRY, values, call).await.is_allowed());
        sleep(Duration::from_millis(1)).await;
    }
    (forwarded() - before) * 100 / CHECKS
}

/// A limit of each algorithm and with each option, none of which refuses.
fn second_limits() -> Vec<LimitSpec> {
    let changes: [(&str, Change); 17] = [
        ("statuses", count_404),
        ("statuses-ban", |it| {
            count_404(it);
            it.ban = Some(BAN);
        }),
        ("statuses-shadow", |it| {
            count_404(it);
            it.shadow = true;
        }),
        ("distinct", |it| {
            count_404(it);
            it.statuses.as_mut().unwrap()[0].distinct = Some("path".to_owned());
        }),
        ("shadow", |it| it.shadow = true),
        ("estimate", |it| {
            it.cost = CostSpec::Terms("tokens".to_owned());
        }),
        ("failures", |it| {
            it.count = Counted::Failures;
            it.ban = Some(BAN);
        }),
        ("ban-after", |it| {
            it.ban = Some(BanSpec {
                after: Some(5),
                ..BAN
            });
        }),
        ("set-aside", |it| {
            it.set_aside = Some(SetAsideSpec {
                attribute: "priority".to_owned(),
                values: vec!["high".to_owned()],
                share: 0.2,
            });
        }),
        ("fallback-allow", |it| it.fallback = Fallback::Allow),
        ("fallback-deny", |it| it.fallback = Fallback::Deny),
        ("fallback-fair", |it| it.fallback = Fallback::LocalFair),
        ("minority", |it| it.minority = Some(Minority::Fallback)),
        ("tolerance", |it| {
            it.algorithm = AlgorithmSpec::FixedWindow { window: HOUR };
            it.tolerance = Share::new(0.05);
        }),
        ("meter", |it| it.is_metered = true),
        ("notify-at", |it| {
            it.notify_at = Vec::from_iter(Share::new(0.8));
        }),
        ("fair-by", |it| {
            let window = Nanos::from_millis(60_000);
            it.algorithm = AlgorithmSpec::TokenBucket {
                window,
                burst: None,
            };
            it.fair_by = Some(vec!["user".to_owned()]);
        }),
    ];
    let algorithms = every_algorithm(5_000, HOUR).into_iter();
    let call = changes.map(|(name, change)| {
        let mut spec = plain(name, 5_000);
        change(&mut spec);
        spec
    });
    algorithms.chain(call).collect()
}

#[test]
fn a_refused_flood_stays_at_its_entry_node_beside_any_limit() {
    run(3, Timeouts::adaptive(), async |rig| {
        for (number, second) in second_limits().into_iter().enumerate() {
            let name = second.name.clone();
            load(rig, &[plain("user", 1), second, scanners(1)]);
            let call = match name == "estimate" {
                true => Call::Reserve,
                false => Call::Acquire,
            };
            for (first_owner, second_owner) in [(1, 2), (2, 1), (2, 2), (2, 3)] {
                let from = number * 10_000 + usize::from(first_owner * 3 + second_owner) * 100;
                let at = |owner, limit| rig.value_at(Seat(owner), limit, from).unwrap();
                let user = at(first_owner, "user");
                let scanner = at(first_owner, "scanner");
                let other = at(second_owner, &name);
                assert!(check(rig, &[("user", &user)]).await.is_allowed());
                report(rig, ENTRY, &scanner).await;
                for refused in [("user", user.as_str()), ("scanner", &scanner)] {
                    let values = [refused, (&name, &other), ("tokens", "0")];
                    let percent = flood(rig, &values, call).await;
                    assert!(percent < 2, "{percent}% of {values:?}");
                }
            }
        }
    });
}

#[test]
fn a_check_takes_one_round_trip() {
    run(3, Timeouts::adaptive(), async |rig| {
        load(rig, &[plain("user", 100), scanners(5)]);
        rig.network().set_conditions(LinkConditions {
            delay: Duration::from_millis(15),
            jitter: Duration::ZERO,
            ..LinkConditions::default()
        });
        // The timeouts follow the measured round trips.
        sleep(Duration::from_secs(10)).await;
        for (first, second) in SEATS
            .into_iter()
            .flat_map(|it| SEATS.map(|other| (it, other)))
        {
            let user = rig.value_at(first, "user", 0).unwrap();
            let scanner = rig.value_at(second, "scanner", 0).unwrap();
            for _ in 0..10 {
                let decision = check(rig, &[("user", &user), ("scanner", &scanner)]).await;
                let deciders =
                    Vec::from_iter(decision.limits.iter().map(|it| it.decider.reported()));
                assert_eq!(deciders, [DecidedBy::Owner; 2], "{decision:?}");
                assert!(decision.is_allowed() && !decision.is_degraded());
            }
            assert_eq!(rig.read(ENTRY, "scanner", &scanner).await.unwrap().used, 0);
        }
    });
}

#[test]
fn a_banned_check_keeps_no_charge_even_if_its_caller_is_gone() {
    run(3, Timeouts::adaptive(), async |rig| {
        load(rig, &[plain("user", 100), scanners(1)]);
        let node = rig.node(ENTRY).unwrap();
        let pairs = SEATS
            .into_iter()
            .flat_map(|it| SEATS.map(|other| (it, other)));
        for (number, (first, second)) in pairs.enumerate() {
            let user = rig.value_at(first, "user", number * 100).unwrap();
            let scanner = rig.value_at(second, "scanner", number * 100).unwrap();
            report(rig, second, &scanner).await;
            let values = [("user", user.as_str()), ("scanner", &scanner)];
            let request = request(Call::Check, &values, Cost::ONE).unwrap();
            drop(node.check(node.now(), &request).unwrap());
            sleep(Duration::from_secs(2)).await;
            assert!(is_banned(&check(rig, &values).await));
            sleep(Duration::from_secs(1)).await;
            assert_eq!(rig.read(ENTRY, "user", &user).await.unwrap().used, 0);
        }
    });
}

#[test]
fn a_key_that_merged_counts_exhaust_is_banned_and_listed() {
    run(3, Timeouts::adaptive(), async |rig| {
        load(rig, &[scanners(5)]);
        let keys = SEATS.map(|owner| rig.value_at(owner, "scanner", 0).unwrap());
        for other in [Seat(2), Seat(3)] {
            rig.network().block_both(ENTRY.address(), other.address());
        }
        sleep(Duration::from_secs(20)).await;
        for key in &keys {
            for seat in [ENTRY, ENTRY, Seat(2), Seat(2), Seat(3)] {
                report(rig, seat, key).await;
            }
        }
        rig.network().heal_all();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(20)).await;
        let listed = || {
            rig.node(ENTRY)
                .unwrap()
                .listed_bans(Enforcement::Enforced)
                .len()
        };
        assert_eq!(listed(), 0);
        for key in &keys {
            let decision = check(rig, &[("scanner", key)]).await;
            assert!(is_banned(&decision), "{decision:?}");
        }
        assert_eq!(listed(), keys.len());
    });
}

#[test]
fn a_ban_that_waits_for_a_stalled_owner_is_listed() {
    run(3, Timeouts::adaptive(), async |rig| {
        load(rig, &[scanners(2)]);
        let key = rig.value_at(Seat(2), "scanner", 0).unwrap();
        report(rig, ENTRY, &key).await;
        sleep(Duration::from_secs(1)).await;
        rig.suspend(Seat(2));
        report(rig, ENTRY, &key).await;
        sleep(Duration::from_millis(200)).await;
        rig.resume(Seat(2));
        sleep(Duration::from_secs(10)).await;
        let listed = rig.node(ENTRY).unwrap().listed_bans(Enforcement::Enforced);
        assert_eq!(listed.len(), 1);
        assert!(is_banned(&check(rig, &[("scanner", &key)]).await));
    });
}
