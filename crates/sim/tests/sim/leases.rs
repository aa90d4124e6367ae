//! Leased permits under a limit of two: a fault may lose one, and never holds one whose holder is gone.

use std::{sync::Arc, time::Duration};

use tokio::{select, time::sleep};
use tollgate_limit::{
    Action, AlgorithmSpec, Call, Cost, Decision, LEASE, Nanos, RENEWAL_INTERVAL, Receipt,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{Rig, Seat, Settings, ask::request},
};

use crate::asking::{act, limit, pass, receipt};

const LIMIT: &str = "streams";
const PATIENCE: Duration = Duration::from_secs(60);
const TEN_MINUTES: Nanos = Nanos::from_millis(600_000);

struct Cluster(Rig);

fn run_with_ttl(nodes: u8, ttl: Option<Nanos>, scenario: impl AsyncFnOnce(Cluster)) {
    let finished = Simulation::run_for(1, Duration::from_secs(2_000), async |simulation| {
        let settings = Settings {
            limits: vec![limit(LIMIT, 2, AlgorithmSpec::Concurrency { ttl })],
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.enable_persistence();
        rig.start_all(nodes).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        scenario(Cluster(rig)).await;
    });
    finished.unwrap();
}

fn run(nodes: u8, scenario: impl AsyncFn(Cluster)) {
    for ttl in [None, Some(TEN_MINUTES)] {
        run_with_ttl(nodes, ttl, &scenario);
    }
}

async fn seconds(count: u64) {
    sleep(Duration::from_secs(count)).await;
}

impl Cluster {
    fn entry(&self) -> Arc<Node> {
        self.0.node(self.0.entries()[0]).unwrap()
    }

    async fn acquire(&self, user: &str, renews: bool) -> Decision {
        let (node, values) = (self.entry(), [(LIMIT, user)]);
        let mut request = request(Call::Acquire, &values, Cost::ONE).unwrap();
        request.renews = renews;
        node.check(node.now(), &request).unwrap().resolve().await
    }

    /// Takes both of a user's permits.
    async fn open(&self, user: &str, renews: bool) -> Vec<Receipt> {
        let mut permits = Vec::new();
        for _ in 0..2 {
            let decision = self.acquire(user, renews).await;
            assert_eq!(
                (decision.is_allowed(), decision.is_leased()),
                (true, renews)
            );
            permits.push(receipt(&self.entry(), &decision));
        }
        permits
    }

    /// Renews as a library does, until it is dropped.
    async fn hold(&self, permits: &[Receipt]) -> ! {
        loop {
            pass(RENEWAL_INTERVAL).await;
            for permit in permits {
                let node = self.entry();
                node.actions().renew(node.now(), permit).await.unwrap();
            }
        }
    }

    async fn while_held(&self, permits: &[Receipt], scenario: impl Future<Output = ()>) {
        select! {
            biased;
            () = scenario => {}
            never = self.hold(permits) => never,
        }
    }

    async fn release(&self, permits: &[Receipt]) {
        for permit in permits {
            act(&self.entry(), permit, Action::Release).await.unwrap();
        }
    }

    /// Whether a further request is admitted. It ends at once.
    async fn admits(&self, user: &str) -> bool {
        let decision = self.acquire(user, true).await;
        if decision.is_allowed() {
            self.release(&[receipt(&self.entry(), &decision)]).await;
        }
        decision.is_allowed()
    }

    async fn assert_refuses_for(&self, user: &str, length: u64) {
        for second in 0..length {
            assert!(!self.admits(user).await, "after {second} s");
            seconds(1).await;
        }
    }

    async fn held(&self, user: &str) -> u64 {
        self.0
            .read(self.0.entries()[0], LIMIT, user)
            .await
            .unwrap()
            .used
    }

    async fn start(&self, seats: impl IntoIterator<Item = u8>) {
        for seat in seats {
            self.0.start(Seat(seat)).unwrap();
        }
        self.0.settle(PATIENCE).await.unwrap();
    }
}

#[test]
fn two_streams_keep_their_permits_through_a_rolling_restart_and_a_crash_of_the_owner() {
    run(3, async |cluster| {
        let user = cluster.0.value_at(Seat(3), LIMIT, 0).unwrap();
        let permits = cluster.open(&user, true).await;
        let faults = async {
            for seat in 1..=3 {
                seconds(30).await;
                cluster.0.leave(Seat(seat)).await;
                cluster.start([seat]).await;
            }
            seconds(30).await;
            cluster.0.crash(Seat(3));
            seconds(60).await;
            cluster.start([3]).await;
        };
        let streaming = async {
            tokio::join!(faults, cluster.assert_refuses_for(&user, 300));
        };
        cluster.while_held(&permits, streaming).await;
        assert_eq!(cluster.held(&user).await, 2);
        cluster.release(&permits).await;
        assert_eq!(cluster.held(&user).await, 0);
    });
}

#[test]
fn a_holder_that_is_gone_frees_its_permits_within_one_lease() {
    run(3, async |cluster| {
        for (user, lived) in [("at once", 0), ("later", 62)] {
            let permits = cluster.open(user, true).await;
            cluster.while_held(&permits, seconds(lived)).await;
            cluster.assert_refuses_for(user, 17).await;
            seconds(3).await;
            assert_eq!(cluster.held(user).await, 0);
        }
    });
}

#[test]
fn a_restart_of_all_nodes_frees_every_permit_that_is_not_renewed() {
    for (nodes, is_crash) in [(1, false), (1, true), (3, true)] {
        run(nodes, async |cluster| {
            let streams = cluster.open("streaming", true).await;
            cluster.open("ended", true).await;
            cluster.open("bare", false).await;
            seconds(3).await;
            match is_crash {
                true => (1..=nodes).for_each(|seat| drop(cluster.0.crash(Seat(seat)))),
                false => cluster.0.leave_all().await,
            }
            cluster.start(1..=nodes).await;
            cluster.while_held(&streams, seconds(6)).await;
            for (user, held) in [("streaming", 2), ("ended", 0), ("bare", 0)] {
                assert_eq!(cluster.held(user).await, held, "{user}");
            }
            cluster.release(&streams).await;
            assert_eq!(cluster.held("streaming").await, 0);
        });
    }
}

#[test]
fn a_renewal_restores_no_permit_that_was_released_or_reset() {
    run(3, async |cluster| {
        let user = cluster.0.value_at(Seat(3), LIMIT, 0).unwrap();
        for is_reset in [false, true] {
            let permits = cluster.open(&user, true).await;
            cluster.while_held(&permits, seconds(6)).await;
            let (key, rule) = cluster.0.counter(LIMIT, &user).unwrap();
            match is_reset {
                true => cluster.entry().actions().reset(key, rule).await.unwrap(),
                false => cluster.release(&permits).await,
            }
            let faults = async {
                for has_handoff in [false, true, false] {
                    if has_handoff {
                        cluster.0.leave(Seat(3)).await;
                        cluster.start([3]).await;
                    }
                    seconds(31).await;
                    assert_eq!(cluster.held(&user).await, 0);
                }
            };
            cluster.while_held(&permits, faults).await;
        }
    });
}

#[test]
fn only_a_written_ttl_caps_a_lease_and_other_permits_last_ten_minutes() {
    for (ttl, held_later) in [(None, 2), (Some(TEN_MINUTES), 0)] {
        run_with_ttl(2, ttl, async |cluster| {
            let user = cluster.0.value_at(Seat(2), LIMIT, 0).unwrap();
            cluster.open("bare", false).await;
            let permits = cluster.open(&user, true).await;
            let scenario = async {
                for (wait, expected) in [(597, [2, 2]), (4, [held_later, 0]), (60, [held_later, 0])]
                {
                    seconds(wait).await;
                    assert_eq!(
                        [cluster.held(&user).await, cluster.held("bare").await],
                        expected
                    );
                }
            };
            cluster.while_held(&permits, scenario).await;
            cluster.release(&permits).await;
            assert_eq!(cluster.held(&user).await, 0);
        });
    }
}

#[test]
fn a_permit_that_expires_as_soon_anyway_is_no_lease() {
    run_with_ttl(1, Some(LEASE), async |cluster| {
        let decision = cluster.acquire("user", true).await;
        assert!(decision.is_allowed() && !decision.is_leased());
    });
}
