//! A node that is cut off remembers what it knew, and marks its responses for as long as that lasts.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_limit::{
    Action, AlgorithmSpec, BanSpec, Counted, Decision, Ending, Fallback, LimitSpec, Nanos, NodeId,
    Outcome, Reason,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{Rig, Seat, Settings, ask::every_algorithm},
};

use crate::{
    asking::{act, ask, limit, receipt, window},
    deploys::separate,
    fleet::{PATIENCE, UNITS},
};

/// No counter loses a unit during a scenario.
const MONTH: Nanos = Nanos::from_millis(30 * 86_400_000);
const QUOTAS: [&str; 6] = ["sliding", "weighted", "log", "fixed", "token", "leaky"];
const SECOND: Duration = Duration::from_secs(1);

/// Runs a scenario on a settled cluster with the limits of [`QUOTAS`], and `login` and `strict`.
fn run(nodes: u8, scenario: impl AsyncFnOnce(&Rig)) {
    let weighted = AlgorithmSpec::SlidingWindow {
        window: MONTH,
        slices: 10,
    };
    let login = LimitSpec {
        count: Counted::Failures,
        ban: Some(BanSpec {
            length: MONTH,
            escalate: 1.0,
            longest: None,
            after: None,
            within: None,
        }),
        // The ban outlasts the window.
        ..limit("login", 2, window(Nanos::from_millis(10_000)))
    };
    let strict = LimitSpec {
        fallback: Fallback::Deny,
        ..limit("strict", UNITS, window(MONTH))
    };
    let mut limits = every_algorithm(UNITS, MONTH);
    limits.extend([limit("weighted", UNITS, weighted), login, strict]);
    let settings = Settings {
        limits,
        timeouts: Timeouts::adaptive(),
        spans: None,
    };
    let run = Simulation::run_for(149, 1_200 * SECOND, async |simulation| {
        let rig = Rig::new(simulation, settings).unwrap();
        rig.start_all(nodes).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(2 * SECOND).await;
        scenario(&rig).await;
    });
    run.unwrap();
}

#[derive(Debug)]
struct Key {
    limit: &'static str,
    value: String,
}

impl Key {
    fn all(limits: &[&'static str], per_limit: usize) -> Vec<Self> {
        let of_limit = |limit| {
            let values = (0..per_limit).map(|number| format!("v{number}"));
            values.map(move |value| Self { limit, value })
        };
        limits.iter().copied().flat_map(of_limit).collect()
    }

    async fn ask(&self, node: &Arc<Node>, units: u64) -> Decision {
        ask(node, &[(self.limit, &self.value)], units).await
    }

    /// Charges 10 units at a time until the node refuses. Returns the admitted units.
    async fn spend(&self, node: &Arc<Node>) -> u64 {
        let mut admitted = 0;
        while self.ask(node, 10).await.is_allowed() {
            admitted += 10;
        }
        admitted
    }

    async fn ban(&self, node: &Arc<Node>) {
        for _ in 0..2 {
            let attempt = receipt(node, &self.ask(node, 1).await);
            let failure = Action::Report(Ending::Failure);
            act(node, &attempt, failure).await.unwrap();
        }
    }

    async fn used(&self, rig: &Rig) -> u64 {
        let read = rig.read(Seat(1), self.limit, &self.value);
        read.await.unwrap().used
    }
}

async fn heal(rig: &Rig) {
    rig.network().heal_all();
    rig.settle(4 * PATIENCE).await.unwrap();
    sleep(5 * SECOND).await;
}

#[test]
fn twenty_cuts_admit_no_spent_or_banned_key() {
    for (side, others) in [(&[3][..], &[1, 2][..]), (&[4, 5], &[1, 2, 3])] {
        let seat = Seat(*side.last().unwrap());
        run(seat.0, async |rig| {
            let (node, other) = (rig.node(seat).unwrap(), rig.node(Seat(1)).unwrap());
            let (spent, banned) = (Key::all(&QUOTAS, 40), Key::all(&["login"], 30));
            for key in &spent {
                assert_eq!(key.spend(&other).await, UNITS);
            }
            for key in &banned {
                key.ban(&other).await;
            }
            let assert_refused_for = async |seconds: u64| {
                let end = rig.network().now() + Duration::from_secs(seconds);
                while rig.network().now() < end {
                    for key in &spent {
                        assert!(!key.ask(&node, 10).await.is_allowed(), "{key:?}");
                    }
                    for key in &banned {
                        let outcome = key.ask(&node, 1).await.limits[0].verdict.outcome;
                        assert_eq!(outcome, Outcome::Refuse(Reason::Banned), "{key:?}");
                    }
                    sleep(SECOND / 2).await;
                }
            };
            assert_refused_for(1).await;
            for cut in 0..20 {
                separate(rig, side, others);
                assert_refused_for([1, 4, 12, 7][cut % 4]).await;
                rig.network().heal_all();
                assert_refused_for([15, 1, 3, 0, 6][cut % 5]).await;
            }
            heal(rig).await;
            for key in &spent {
                assert_eq!(key.used(rig).await, UNITS, "{key:?}");
            }
        });
    }
}

#[test]
fn repeated_cuts_admit_the_remainder_once() {
    run(3, async |rig| {
        let (node, keys) = (rig.node(Seat(3)).unwrap(), Key::all(&QUOTAS, 12));
        for key in &keys {
            assert!(key.ask(&node, 40).await.is_allowed());
        }
        // The node gets no check while it is connected, and the majority gets none at all.
        for cut in 0..4 {
            separate(rig, &[3], &[1, 2]);
            sleep(20 * SECOND).await;
            for key in &keys {
                let decision = key.ask(&node, 20).await;
                assert_eq!(decision.is_allowed(), cut < 3, "cut {cut}, {key:?}");
                assert!(decision.limits[0].verdict.remaining <= 41, "{key:?}");
            }
            heal(rig).await;
            sleep(15 * SECOND).await;
        }
        for key in &keys {
            assert_eq!(key.used(rig).await, UNITS, "{key:?}");
        }
    });
}

#[test]
fn a_majority_that_lost_both_copies_admits_only_the_remainder() {
    run(5, async |rig| {
        let (node, keys) = (rig.node(Seat(1)).unwrap(), Key::all(&QUOTAS, 40));
        for key in &keys {
            assert!(key.ask(&node, 40).await.is_allowed());
        }
        sleep(SECOND).await;
        rig.crash(Seat(4));
        rig.crash(Seat(5));
        sleep(20 * SECOND).await;
        for key in &keys {
            assert_eq!(key.spend(&node).await, 60, "{key:?}");
        }
    });
}

#[test]
fn a_refund_or_reset_frees_remembered_usage() {
    run(3, async |rig| {
        let (node, keys) = (rig.node(Seat(3)).unwrap(), Key::all(&QUOTAS, 12));
        for key in &keys {
            assert!(key.ask(&node, 40).await.is_allowed());
        }
        separate(rig, &[3], &[1, 2]);
        sleep(20 * SECOND).await;
        for key in &keys {
            let charge = receipt(&node, &key.ask(&node, 60).await);
            act(&node, &charge, Action::Refund).await.unwrap();
            assert_eq!(key.spend(&node).await, 60, "{key:?}");
            let (hash, rule) = rig.counter(key.limit, &key.value).unwrap();
            node.actions().reset(hash, rule).await.unwrap();
            assert_eq!(key.spend(&node).await, UNITS, "{key:?}");
        }
    });
}

#[test]
fn a_reset_through_another_node_frees_remembered_usage() {
    run(3, async |rig| {
        let (node, other) = (rig.node(Seat(3)).unwrap(), rig.node(Seat(1)).unwrap());
        let keys = Key::all(&QUOTAS, 12);
        for key in &keys {
            assert_eq!(key.spend(&node).await, UNITS);
            let (hash, rule) = rig.counter(key.limit, &key.value).unwrap();
            other.actions().reset(hash, rule).await.unwrap();
        }
        sleep(SECOND).await;
        separate(rig, &[3], &[1, 2]);
        sleep(20 * SECOND).await;
        for key in &keys {
            assert_eq!(key.spend(&node).await, UNITS, "{key:?}");
        }
    });
}

#[test]
fn a_split_of_ten_minutes_stays_marked_and_merges() {
    run(3, async |rig| {
        let (major, minor) = (rig.node(Seat(1)).unwrap(), rig.node(Seat(3)).unwrap());
        let keys = Key::all(&QUOTAS, 12);
        for key in &keys {
            assert!(key.ask(&minor, 60).await.is_allowed());
        }
        separate(rig, &[3], &[1, 2]);
        sleep(10 * SECOND).await;
        for round in 0..60 {
            for key in &keys {
                let decision = key.ask(&minor, 1).await;
                assert!(decision.is_degraded(), "round {round}, {key:?}");
                let fits = round < 40 + u64::from(key.limit == "leaky");
                assert_eq!(decision.is_allowed(), fits, "round {round}, {key:?}");
            }
            sleep(10 * SECOND).await;
        }
        for key in &keys {
            let decision = key.ask(&major, 10).await;
            assert!(decision.is_allowed() && !decision.is_degraded(), "{key:?}");
        }
        assert_eq!(minor.status().missing.len(), 2);
        heal(rig).await;
        for key in &keys {
            let expected = 110 + u64::from(key.limit == "leaky");
            assert_eq!(key.used(rig).await, expected, "{key:?}");
            assert!(!key.ask(&minor, 1).await.is_degraded(), "{key:?}");
        }
    });
}

#[test]
fn survivors_deny_for_five_minutes_and_mark_until_the_lost_nodes_are_forgotten() {
    run(3, async |rig| {
        let keys = Key::all(&["strict"], 12);
        let assert_decisions = async |seat, is_allowed, is_degraded| {
            for key in &keys {
                let decision = key.ask(&rig.node(Seat(seat)).unwrap(), 1).await;
                let seen = (decision.is_allowed(), decision.is_degraded());
                assert_eq!(seen, (is_allowed, is_degraded), "n{seat}, {key:?}");
            }
        };
        rig.crash(Seat(1));
        rig.crash(Seat(2));
        sleep(20 * SECOND).await;
        rig.start(Seat(4)).unwrap();
        sleep(260 * SECOND).await;
        for seat in [3, 4] {
            assert_decisions(seat, false, true).await;
        }
        sleep(60 * SECOND).await;
        rig.start(Seat(5)).unwrap();
        sleep(20 * SECOND).await;
        for seat in [3, 4, 5] {
            assert_decisions(seat, true, true).await;
        }
        for lost in ["n1", "n2"] {
            let (node, lost) = (rig.node(Seat(5)).unwrap(), NodeId::new(lost).unwrap());
            node.forget_member(&lost).unwrap();
        }
        sleep(3 * SECOND).await;
        for seat in [3, 4, 5] {
            assert_decisions(seat, true, false).await;
        }
    });
}
