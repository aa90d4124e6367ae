//! Broken links are bypassed, and over-admission that cannot be avoided is marked degraded.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    task::JoinSet,
    time::{advance, sleep},
};
use tollgate_limit::{Fallback, Limit, LimitSpec, Minority, Policies};
use tollgate_node::Timeouts;
use tollgate_sim::rig::{POLICY, Rig, Seat};

use crate::{
    asking::{HOUR, act, ask, limit, receipt, settling, used_in, window},
    fleet::{PATIENCE, UNITS, run},
};

/// Checks of each key per second.
const RATE: u64 = 10;
/// The limit, and what arrives in two seconds.
const BOUND: u64 = UNITS + 2 * RATE;

/// Sends checks of one key for each pair of owner and standby, through all nodes in turn.
struct Clients(BTreeMap<String, Admitted>);

#[derive(Clone, Copy, Debug, Default)]
struct Admitted {
    all: u64,
    unmarked: u64,
}

impl Clients {
    fn new(rig: &Rig) -> Self {
        let by_pair = (0..500).map(|number| {
            let user = format!("v{number}");
            let slot = rig.counter("user", &user).unwrap().0.slot();
            ((rig.owner(Seat(1), slot), rig.standby(Seat(1), slot)), user)
        });
        let users = by_pair.collect::<BTreeMap<_, _>>().into_values();
        Self(users.map(|user| (user, Admitted::default())).collect())
    }

    /// Returns the number of degraded responses.
    async fn send(&mut self, rig: &Rig, seconds: u64) -> usize {
        let mut checks = JoinSet::new();
        for round in 0..usize::try_from(seconds * RATE).unwrap() {
            let entries = rig.entries();
            for (user, seat) in self
                .0
                .keys()
                .cloned()
                .zip(entries.iter().cycle().skip(round))
            {
                let node = rig.node(*seat).unwrap();
                checks.spawn(async move { (ask(&node, &[("user", &user)], 1).await, user) });
            }
            sleep(Duration::from_millis(1000 / RATE)).await;
        }
        let decisions = checks.join_all().await;
        for (decision, user) in decisions.iter().filter(|it| it.0.is_allowed()) {
            let admitted = self.0.get_mut(user).unwrap();
            admitted.all += 1;
            admitted.unmarked += u64::from(!decision.is_degraded());
        }
        decisions.iter().filter(|it| it.0.is_degraded()).count()
    }

    #[track_caller]
    fn assert_bounded(&self, count: fn(&Admitted) -> u64) {
        let holds = |it| count(it) <= BOUND && it.all + 2 * RATE >= UNITS;
        assert!(self.0.values().all(holds), "{:?}", self.0);
    }
}

fn split_two_from_three(rig: &Rig) {
    for (one, other) in (1..=2).flat_map(|one| (3..=5).map(move |other| (one, other))) {
        rig.network()
            .block_both(Seat(one).address(), Seat(other).address());
    }
}

fn minority(rig: &Rig) -> Vec<u8> {
    let nodes = rig.nodes().into_iter();
    nodes
        .filter(|(_, node)| node.status().minority)
        .map(|(seat, _)| seat.0)
        .collect()
}

#[test]
fn a_broken_link_is_bypassed_until_it_is_repaired() {
    for is_one_way in [false, true] {
        run(5, Timeouts::adaptive(), async |rig| {
            let is_relayed = || {
                rig.node(Seat(1)).unwrap().status().peers()[0]
                    .link
                    .relayed_by
                    .is_some()
            };
            let mut clients = Clients::new(rig);
            rig.network().block(Seat(1).address(), Seat(2).address());
            if !is_one_way {
                rig.network().block(Seat(2).address(), Seat(1).address());
            }
            clients.send(rig, 2).await;
            assert!(is_relayed());
            assert_eq!(clients.send(rig, 16).await, 0);
            clients.assert_bounded(|it| it.all);
            sleep(Duration::from_secs(20)).await;
            assert!(is_relayed(), "an idle detour expired");
            rig.network().heal_all();
            rig.wait_until("direct again", PATIENCE, || !is_relayed())
                .await
                .unwrap();
        });
    }
}

#[test]
fn a_silent_peer_is_not_reported_as_a_broken_link() {
    run(5, Timeouts::adaptive(), async |rig| {
        let nodes = rig.nodes();
        let assert_direct_for = async |millis| {
            for _ in 0..millis / 10 {
                sleep(Duration::from_millis(10)).await;
                for (seat, node) in &nodes[..4] {
                    for (peer, link) in node.status().links() {
                        assert_eq!(link.relayed_by, None, "from {seat} to {peer}");
                    }
                }
            }
        };
        for other in 1..=4 {
            rig.network()
                .block_both(Seat(5).address(), Seat(other).address());
        }
        assert_direct_for(1_500).await;
        rig.network().heal_all();
        sleep(Duration::from_millis(1_500)).await;
        assert_direct_for(3_000).await;
    });
}

#[test]
fn slots_are_handed_off_around_a_broken_link() {
    run(5, Timeouts::adaptive(), async |rig| {
        let mut clients = Clients::new(rig);
        rig.network()
            .block_both(Seat(1).address(), Seat(2).address());
        clients.send(rig, 5).await;
        tokio::join!(clients.send(rig, 15), async {
            rig.leave(Seat(2)).await;
            rig.start(Seat(2)).unwrap();
        });
        assert!(rig.is_settled());
        clients.assert_bounded(|it| it.all);
    });
}

#[test]
fn only_one_side_of_a_partition_admits_without_marking_it() {
    run(5, Timeouts::adaptive(), async |rig| {
        let mut clients = Clients::new(rig);
        clients.send(rig, 5).await;
        split_two_from_three(rig);
        clients.send(rig, 2).await;
        assert_eq!(minority(rig), [1, 2]);
        clients.send(rig, 58).await;
        assert_eq!(minority(rig), [1, 2]);
        rig.network().heal_all();
        clients.send(rig, 15).await;
        clients.assert_bounded(|it| it.unmarked);
        assert_eq!(clients.send(rig, 1).await, 0);
    });
}

#[test]
#[ignore = "long tier"]
fn half_of_a_fleet_notices_a_partition_within_two_seconds() {
    run(50, Timeouts::adaptive(), async |rig| {
        let mut clients = Clients::new(rig);
        for (one, other) in (1..=25).flat_map(|one| (26..=50).map(move |other| (one, other))) {
            rig.network()
                .block_both(Seat(one).address(), Seat(other).address());
        }
        clients.send(rig, 2).await;
        assert_eq!(minority(rig), Vec::from_iter(26..=50));
        sleep(Duration::from_secs(30)).await;
        rig.network().heal_all();
        rig.settle(PATIENCE).await.unwrap();
        rig.wait_until("a majority", PATIENCE, || minority(rig).is_empty())
            .await
            .unwrap();
    });
}

#[test]
fn a_limit_can_apply_its_fallback_in_a_minority() {
    for (fallback, used_before, expected) in [
        (Fallback::Deny, 0, 0),
        (Fallback::LocalFull, 0, UNITS),
        (Fallback::LocalFair, 0, UNITS / 5),
        (Fallback::LocalFull, 50, UNITS - 50),
        (Fallback::LocalFair, 50, (UNITS - 50) / 5),
    ] {
        run(5, Timeouts::adaptive(), async |rig| {
            for (_, node) in rig.nodes() {
                let spec = LimitSpec {
                    fallback,
                    minority: Some(Minority::Fallback),
                    ..limit("user", UNITS, window(HOUR))
                };
                let limit = Limit::new(POLICY, spec, &node.config().hash_key);
                let mut policies = Policies::new();
                policies.add(POLICY, limit.unwrap()).unwrap();
                node.replace_policies(policies);
            }
            let user = rig.value_at(Seat(1), "user", 0).unwrap();
            let is_admitted = async |seat| {
                ask(&rig.node(seat).unwrap(), &[("user", &user)], 5)
                    .await
                    .is_allowed()
            };
            for _ in 0..used_before / 5 {
                assert!(is_admitted(Seat(3)).await);
            }
            split_two_from_three(rig);
            sleep(Duration::from_secs(10)).await;
            let mut admitted = 0;
            for _ in 0..50 {
                admitted += 5 * u64::from(is_admitted(Seat(1)).await);
                sleep(Duration::from_millis(200)).await;
            }
            assert_eq!(admitted, expected, "{fallback:?}");
            assert!(is_admitted(Seat(3)).await);
            rig.network().heal_all();
            rig.settle(PATIENCE).await.unwrap();
            sleep(Duration::from_secs(5)).await;
            assert_eq!(
                rig.read(Seat(3), "user", &user).await.unwrap().used,
                used_before + expected + 5
            );
        });
    }
}

#[test]
fn survivors_of_a_crash_stay_a_minority_and_those_of_a_scale_down_are_the_cluster() {
    run(5, Timeouts::adaptive(), async |rig| {
        tokio::join!(rig.leave(Seat(1)), rig.leave(Seat(2)), rig.leave(Seat(3)));
        rig.settle(PATIENCE).await.unwrap();
        let mut clients = Clients::new(rig);
        assert_eq!(clients.send(rig, 2).await, 0);
        rig.crash(Seat(4));
        sleep(Duration::from_secs(290)).await;
        assert_eq!(minority(rig), [5]);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(minority(rig), [5]);
        rig.start(Seat(4)).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        assert_eq!(clients.send(rig, 1).await, 0);
    });
}

#[test]
fn receipts_still_work_in_a_minority() {
    run(2, Timeouts::adaptive(), async |rig| {
        rig.crash(Seat(1));
        rig.settle(PATIENCE).await.unwrap();
        let node = rig.node(Seat(2)).unwrap();
        let decision = ask(&node, &[("user", "a")], 10).await;
        assert!(decision.is_degraded());
        assert_eq!(
            used_in(&act(&node, &receipt(&node, &decision), settling(3)).await),
            3
        );
    });
}

#[test]
#[ignore = "long tier"]
fn an_expired_certificate_causes_no_unmarked_excess() {
    let connection_age = Duration::from_secs(10);
    run(
        5,
        Timeouts {
            connection_age,
            ..Timeouts::adaptive()
        },
        async |rig| {
            let credentials = rig.credentials(Seat(1), Duration::from_secs(5)).unwrap();
            rig.node(Seat(1))
                .unwrap()
                .replace_credentials(&credentials)
                .unwrap();
            // Its connections end after 17 to 20 s.
            sleep(Duration::from_secs(14)).await;
            let mut clients = Clients::new(rig);
            clients.send(rig, 30).await;
            assert_eq!(minority(rig), [1]);
            clients.assert_bounded(|it| it.unmarked);
        },
    );
}

#[test]
fn an_owner_that_rarely_responds_causes_no_unmarked_excess() {
    run(5, Timeouts::adaptive(), async |rig| {
        let mut clients = Clients::new(rig);
        let (degraded, ()) = tokio::join!(clients.send(rig, 20), async {
            for _ in 0..100 {
                rig.suspend(Seat(1));
                sleep(Duration::from_millis(181)).await;
                rig.resume(Seat(1));
                sleep(Duration::from_millis(10)).await;
            }
        });
        assert!(degraded > 200, "{degraded}");
        clients.assert_bounded(|it| it.unmarked);
    });
}

#[test]
fn a_starved_host_marks_its_responses_and_declares_nobody_down() {
    run(5, Timeouts::adaptive(), async |rig| {
        let (node, user) = (
            rig.node(Seat(1)).unwrap(),
            rig.value_at(Seat(1), "user", 0).unwrap(),
        );
        let mut views = node.control().changes();
        drop(views.borrow_and_update());
        for _ in 0..40 {
            ask(&node, &[("user", &user)], 1).await;
            sleep(Duration::from_millis(1)).await;
            advance(Duration::from_millis(900)).await;
            sleep(Duration::from_millis(1)).await;
        }
        assert!(ask(&node, &[("user", &user)], 1).await.is_degraded());
        sleep(Duration::from_secs(10)).await;
        assert!(!ask(&node, &[("user", &user)], 1).await.is_degraded());
        assert!(!views.has_changed().unwrap());
    });
}
