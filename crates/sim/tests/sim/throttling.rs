//! P3 under a CPU limit: a throttled owner is waited for, within a bound.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{advance, sleep, timeout};
use tollgate_limit::{Action, CallerTimeout, DecidedBy, Decision, Nanos};
use tollgate_node::{CpuLimit, Timeouts};
use tollgate_sim::{Simulation, rig::Seat};

use crate::{
    asking::receipt,
    cluster::{Cluster, check, check_with},
};

const ENTRY: usize = 0;
const OWNER: usize = 1;
const OWNER_SEAT: Seat = Seat(2);
/// How long the kernel stops a node with a tenth of a CPU.
const STOP: Duration = Duration::from_millis(90);
const USUAL_DEADLINE: Duration = Duration::from_millis(50);
const THROTTLED_DEADLINE: Duration = Duration::from_millis(400);
/// Even an idle node samples its limit within this time.
const DETECTION: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct FakeLimit(AtomicBool);

impl CpuLimit for FakeLimit {
    fn was_throttled(&self, _now: Nanos) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

struct Limited {
    cluster: Cluster,
    limits: [Arc<FakeLimit>; 3],
    key: String,
}

impl Limited {
    fn run(timeouts: Timeouts, is_deadline_explicit: bool, test: impl AsyncFnOnce(Self)) {
        let run = Simulation::run(11, async |simulation| {
            let cluster = match is_deadline_explicit {
                true => Cluster::start_with_explicit_deadline(simulation, timeouts).await,
                false => Cluster::start(simulation, 3, timeouts).await,
            };
            let limits = <[Arc<FakeLimit>; 3]>::default();
            for (node, limit) in cluster.nodes.iter().zip(&limits) {
                node.watch_cpu_limit(limit.clone());
            }
            let key = cluster.key_of(OWNER).await;
            test(Self {
                cluster,
                limits,
                key,
            })
            .await;
        });
        run.unwrap();
    }

    async fn throttle_owner(&self) {
        self.limits[OWNER].0.store(true, Ordering::Relaxed);
        sleep(DETECTION).await;
    }

    async fn timed_check(&self, timeout: CallerTimeout) -> (Decision, Duration) {
        let entry = &self.cluster.nodes[ENTRY];

        let start = entry.now();
        let decision = check_with(entry, &self.key, timeout).await;
        (decision, entry.now().saturating_sub(start).into())
    }

    async fn during_a_stop<T>(&self, work: impl Future<Output = T>) -> T {
        self.cluster.rig.suspend(OWNER_SEAT);
        let resume = async {
            sleep(STOP).await;
            self.cluster.rig.resume(OWNER_SEAT);
        };
        tokio::join!(work, resume).0
    }

    /// Whether a check waits for a stopped owner. If not, it must meet the usual deadline.
    async fn waits(&self) -> bool {
        let checking = self.timed_check(CallerTimeout::Patient);
        let (decision, took) = self.during_a_stop(checking).await;
        assert!(is_exact(&decision) || took <= USUAL_DEADLINE, "{took:?}");
        is_exact(&decision)
    }
}

fn is_exact(decision: &Decision) -> bool {
    decision.limits[0].decider.reported() == DecidedBy::Owner && !decision.is_degraded()
}

#[test]
fn an_owner_is_waited_for_only_for_a_minute_after_it_was_throttled() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        assert!(!limited.waits().await);
        limited.throttle_owner().await;
        assert!(limited.waits().await);
        sleep(Duration::from_secs(55)).await;
        assert!(limited.waits().await);
        sleep(Duration::from_secs(5)).await;
        assert!(!limited.waits().await);
    });
}

#[test]
fn lasting_throttling_is_announced_again() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        for _ in 0..70 {
            limited.throttle_owner().await;
        }
        assert!(limited.waits().await);
    });
}

#[test]
fn a_new_member_learns_of_throttling_when_it_connects() {
    Limited::run(Timeouts::adaptive(), false, async |mut limited| {
        limited.throttle_owner().await;
        let newcomer = limited.cluster.rig.start(Seat(4)).unwrap();
        newcomer.watch_cpu_limit(Arc::new(FakeLimit::default()));
        limited.cluster.nodes[ENTRY] = newcomer;
        limited.cluster.settle().await;
        limited.key = limited.cluster.key_of(OWNER).await;
        assert!(limited.waits().await);
    });
}

#[test]
fn explicit_timeouts_win() {
    let long = Timeouts {
        check_deadline: THROTTLED_DEADLINE,
        ..Timeouts::adaptive()
    };
    for (timeouts, is_deadline_explicit, waits) in [
        (Timeouts::adaptive(), true, false),
        (Timeouts::default(), false, false),
        (long, true, true),
    ] {
        Limited::run(timeouts, is_deadline_explicit, async |limited| {
            limited.throttle_owner().await;
            assert_eq!(limited.waits().await, waits, "{timeouts:?}");
        });
    }
}

#[test]
fn a_crash_of_a_throttled_owner_fails_over_within_the_bound() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        limited.throttle_owner().await;
        limited.cluster.rig.crash(OWNER_SEAT);
        for _ in 0..3 {
            let (decision, took) = limited.timed_check(CallerTimeout::Patient).await;
            assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Standby);
            assert!(took <= THROTTLED_DEADLINE, "{took:?}");
        }
        let (_, took) = limited.timed_check(CallerTimeout::Patient).await;
        assert!(took <= USUAL_DEADLINE, "the breaker is closed: {took:?}");
    });
}

#[test]
fn a_caller_with_a_short_timeout_fails_over_alone() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        limited.throttle_owner().await;
        let checks = async {
            let (_, took) = limited.timed_check(CallerTimeout::Short).await;
            assert!(took <= USUAL_DEADLINE, "{took:?}");
            let (decision, _) = limited.timed_check(CallerTimeout::Patient).await;
            assert!(is_exact(&decision));
        };
        limited.during_a_stop(checks).await;
    });
}

#[test]
fn a_refund_waits_for_a_throttled_owner_only_if_its_caller_can() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        limited.throttle_owner().await;
        let entry = &limited.cluster.nodes[ENTRY];
        for caller_timeout in [CallerTimeout::Short, CallerTimeout::Patient] {
            let mut receipt = receipt(entry, &check(entry, &limited.key).await);
            receipt.terms.caller_timeout = caller_timeout;
            let refund = entry.actions().act(entry.now(), receipt, Action::Refund);
            let response = limited.during_a_stop(timeout(USUAL_DEADLINE, refund)).await;
            assert_eq!(response.is_ok(), caller_timeout == CallerTimeout::Short);
            sleep(3 * DETECTION).await;
            let counter = limited.cluster.counter(OWNER, &limited.key).await;
            assert_eq!(counter.verdict.used, 0);
        }
    });
}

#[test]
fn a_read_waits_for_a_throttled_owner() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        limited.throttle_owner().await;
        let reading = limited.cluster.counter(ENTRY, &limited.key);
        assert_eq!(limited.during_a_stop(reading).await.verdict.used, 0);
    });
}

#[test]
fn a_check_in_flight_during_the_first_stop_is_exact_and_counts_once() {
    Limited::run(Timeouts::adaptive(), false, async |limited| {
        let Limited {
            cluster,
            limits,
            key,
        } = &limited;
        check(&cluster.nodes[ENTRY], key).await;
        let stop_all = async {
            for limit in limits {
                limit.0.store(true, Ordering::Relaxed);
            }
            advance(STOP).await;
        };
        let (decision, ()) = tokio::join!(check(&cluster.nodes[ENTRY], key), stop_all);
        assert!(is_exact(&decision), "{decision:?}");
        sleep(DETECTION).await;
        assert_eq!(cluster.counter(OWNER, key).await.verdict.used, 2);
    });
}

#[test]
fn a_node_without_peers_stays_the_owner_after_a_long_stall() {
    let run = Simulation::run(11, async |simulation| {
        let cluster = Cluster::start(simulation, 1, Timeouts::adaptive()).await;
        sleep(DETECTION).await;
        advance(Duration::from_secs(3)).await;
        let decision = check(&cluster.nodes[0], "key").await;
        assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Owner);
    });
    run.unwrap();
}
