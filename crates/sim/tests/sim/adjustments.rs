//! Adjustments across broken links and to crashed owners get a timely response and are applied once.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use tollgate_limit::{
    Action, ActionError, Counted, DecidedBy, Ending, Fallback, LimitSpec, Nanos, Outcome, Reason,
    Receipt,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{LinkConditions, Simulation};

use crate::{
    asking::{
        ActionResult, HOUR, Values, acquire, act, ask, limit, permits, receipt, refund, reserve,
        settling, used_in, window,
    },
    cluster::{Cluster, wait_until},
};

pub(crate) const NODES: u8 = 3;
pub(crate) const ENTRY: usize = 0;
pub(crate) const OWNER: usize = 1;
pub(crate) const OTHER: usize = 2;
/// The check deadline of the default timeouts, and a tick of the simulated network.
const IN_TIME: Duration = Duration::from_millis(52);
/// The capacity of the adjustment queue, which exceeds that of a link's queue.
pub(crate) const QUEUE_CAPACITY: u64 = 4_096;

/// Runs a scenario on three nodes with these limits.
pub(crate) fn run(
    seed: u64,
    limits: &[LimitSpec],
    scenario: impl AsyncFnOnce(&Simulation, &Cluster),
) {
    let run = Simulation::run(seed, async |simulation| {
        let timeouts = Timeouts::default();
        let cluster = Cluster::start_limits(simulation, NODES, timeouts, limits).await;
        scenario(simulation, &cluster).await;
    });
    run.unwrap();
}

fn users() -> LimitSpec {
    limit("user", 1_000, window(HOUR))
}

/// The direction in which the link between entry node and owner is cut.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cut {
    /// Adjustments are lost.
    ToOwner,
    /// Adjustments arrive, but their acknowledgements are lost.
    FromOwner,
    /// Nothing arrives in either direction.
    Both,
}

impl Cut {
    pub(crate) fn inject(self, simulation: &Simulation, cluster: &Cluster) {
        let (entry, owner) = (cluster.address(ENTRY), cluster.address(OWNER));
        match self {
            Self::ToOwner => simulation.network().block(entry, owner),
            Self::FromOwner => simulation.network().block(owner, entry),
            Self::Both => simulation.network().block_both(entry, owner),
        }
    }
}

pub(crate) async fn settle_while_cut(node: &Arc<Node>, receipt: &Receipt, units: u64) {
    let done = timeout(IN_TIME, act(node, receipt, settling(units))).await;
    let done = done.expect("answered in time").unwrap();
    assert!(done.iter().all(|limit| limit.now.is_none()), "{done:?}");
}

/// Makes three adjustments while the link to the owner is cut, and checks the final count. The third node keeps both
/// ends of the link in the cluster.
fn adjust_while_cut(cut: Cut, length: Duration) {
    run(40, &[users()], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        let more = receipt(entry, &ask(entry, values, 100).await);
        let less = receipt(entry, &ask(entry, values, 100).await);
        cut.inject(simulation, cluster);
        settle_while_cut(entry, &more, 130).await;
        settle_while_cut(entry, &less, 60).await;
        let without_receipt = timeout(IN_TIME, refund(entry, values, 7)).await;
        assert_eq!(without_receipt.expect("in time").unwrap()[0].now, None);
        sleep(length).await;
        let members = |node: &Arc<Node>| node.status().members.len();
        assert!(cluster.nodes.iter().all(|node| members(node) == 3));
        simulation.network().heal_all();
        cluster.settle().await;
        sleep(Duration::from_secs(2)).await;
        let used = cluster.used(OTHER, "user", &user).await;
        assert_eq!(used, 130 + 60 - 7, "{cut:?} for {length:?}");
    });
}

#[test]
#[ignore = "long tier"]
fn a_lost_adjustment_is_resent_and_applied_once() {
    for cut in [Cut::ToOwner, Cut::Both] {
        adjust_while_cut(cut, Duration::from_millis(300));
        adjust_while_cut(cut, Duration::from_secs(60));
    }
}

#[test]
fn an_unacknowledged_adjustment_is_applied_once_however_long_the_cut() {
    for length in [300, 5_000, 60_000] {
        adjust_while_cut(Cut::FromOwner, Duration::from_millis(length));
    }
}

#[test]
fn adjustments_under_packet_loss_are_applied_once() {
    run(41, &[users()], async |simulation, cluster| {
        let lossy = LinkConditions::default().with_loss_per_mille(200);
        simulation.network().set_conditions(lossy);
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        let (mut charged, mut done) = (0, 0);
        for round in 0..200 {
            let entry = &cluster.nodes[round % 3];
            let decision = ask(entry, values, 3).await;
            // Only checks that were admitted normally are settled.
            if decision.is_degraded() || !decision.is_allowed() {
                continue;
            }
            charged += 1;
            let other = &cluster.nodes[(round + 1) % 3];
            done += u64::from(
                act(other, &receipt(entry, &decision), settling(5))
                    .await
                    .is_ok(),
            );
        }
        simulation
            .network()
            .set_conditions(LinkConditions::default());
        cluster.settle().await;
        sleep(Duration::from_secs(2)).await;
        // If the response to a claim is lost, a retry elsewhere may find the receipt used.
        assert!(charged > 50 && done <= charged, "{charged} and {done}");
        assert!(charged - done <= charged / 20, "{charged} and {done}");
        let used = cluster.used(OTHER, "user", &user).await;
        // A check whose replies were lost may be over-counted: at the owner, at the standby and by the fallback.
        assert!(
            used >= 5 * done && used <= 5 * done + 3 * 3 * (200 - done),
            "{used} of {done} settled"
        );
    });
}

#[test]
fn an_adjustment_for_a_crashed_owner_is_answered_in_time_and_reaches_the_next_owner() {
    let failures = LimitSpec {
        count: Counted::Failures,
        ..users()
    };
    run(42, &[failures], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        let more = receipt(entry, &ask(entry, values, 10).await);
        let less = receipt(entry, &ask(entry, values, 10).await);
        let bad = receipt(entry, &ask(entry, values, 10).await);
        // Wait for replication.
        sleep(Duration::from_secs(1)).await;
        simulation.network().unplug(cluster.address(OWNER));
        settle_while_cut(entry, &more, 25).await;
        settle_while_cut(entry, &less, 1).await;
        let failure = Action::Report(Ending::Failure);
        let reported = timeout(IN_TIME, act(entry, &bad, failure)).await;
        assert_eq!(reported.expect("in time").unwrap()[0].now, None);
        let reset = timeout(IN_TIME, cluster.reset(ENTRY, "user", &user)).await;
        assert!(reset.expect("in time").is_err());
        wait_until("the owner is declared down", || {
            entry.status().members.len() == 2 && cluster.nodes[OTHER].status().members.len() == 2
        })
        .await;
        sleep(Duration::from_secs(2)).await;
        // The next owner has the crashed owner's counts and applies the pending adjustments. The reset was reported as
        // failed, so it must not be applied later.
        assert_eq!(cluster.used(ENTRY, "user", &user).await, 25 + 1 + 10);
    });
}

#[test]
fn a_full_queue_refuses_an_action_and_leaves_the_receipt_usable() {
    let many = limit("user", 100_000, window(HOUR));
    run(43, &[many], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        let charge = receipt(entry, &ask(entry, values, 10_000).await);
        Cut::Both.inject(simulation, cluster);
        for number in 0..QUEUE_CAPACITY {
            let waits: ActionResult = refund(entry, values, 1).await;
            assert!(waits.is_ok(), "refund {number}");
        }
        let full = Err(ActionError::Unreachable);
        assert_eq!(refund(entry, values, 1).await, full);
        assert_eq!(act(entry, &charge, settling(9_000)).await, full);
        simulation.network().heal_all();
        cluster.settle().await;
        sleep(Duration::from_secs(3)).await;
        let used = cluster.used(OTHER, "user", &user).await;
        assert_eq!(used, 10_000 - QUEUE_CAPACITY);
        let settled = act(entry, &charge, settling(9_000)).await;
        // The refunds took their units from the slice that the reservation went to.
        assert_eq!(used_in(&settled), 9_000 - QUEUE_CAPACITY);
    });
}

#[test]
fn an_action_completes_after_its_caller_cancels() {
    run(44, &[users()], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let slow = LinkConditions {
            delay: Duration::from_millis(3),
            ..LinkConditions::default()
        };
        simulation.network().set_conditions(slow);
        let user = cluster.value_at(OWNER, "user", 0);
        let values: Values<'_> = &[("user", &*user)];
        for round in 0..10 {
            let charge = receipt(entry, &ask(entry, values, 4).await);
            // Receipts have owners on all nodes, so most rounds cancel while the receipt is being claimed.
            let left = timeout(
                Duration::from_millis(2),
                act(entry, &charge, Action::Refund),
            );
            assert!(left.await.is_err(), "round {round}");
            sleep(Duration::from_millis(100)).await;
            assert_eq!(cluster.used(OTHER, "user", &user).await, 0, "round {round}");
            let again = act(entry, &charge, Action::Refund).await;
            assert_eq!(again, Err(ActionError::Used));
        }
    });
}

#[test]
fn permits_granted_by_fallback_are_released_on_the_granting_node() {
    let jobs = limit("job", 2, permits(HOUR));
    run(45, &[jobs], async |simulation, cluster| {
        let (entry, other) = (&cluster.nodes[ENTRY], &cluster.nodes[OTHER]);
        let view = entry.view();
        let is_here = |value: &String| {
            let slot = cluster.key_and_rule("job", value).0.slot();
            view.placement.standby(slot) == view.own
        };
        let values = (0..).map(|from| cluster.value_at(OWNER, "job", from * 10));
        let job = values.into_iter().find(|value| !is_here(value)).unwrap();
        let values = &[("job", &*job)];
        // Cut the entry node off from both owner and standby.
        let network = simulation.network();
        network.block_both(cluster.address(ENTRY), cluster.address(OWNER));
        network.block_both(cluster.address(ENTRY), cluster.address(OTHER));
        let held = [acquire(entry, values).await, acquire(entry, values).await];
        assert!(
            held.iter()
                .all(|held| held.is_allowed() && held.is_degraded())
        );
        assert!(!acquire(entry, values).await.is_allowed());
        let [first, second] = held.map(|held| receipt(entry, &held));
        for _ in 0..2 {
            act(entry, &first, Action::Release).await.unwrap();
        }
        assert!(acquire(entry, values).await.is_allowed());
        assert!(!acquire(entry, values).await.is_allowed());

        // This release waits for the link to the granting node.
        act(other, &second, Action::Release).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        network.heal_all();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.used(OTHER, "job", &job).await, 1);
        assert_eq!(other.snapshot().lost_adjustments, 0);
    });
}

/// A value whose key the entry node neither owns nor replicates.
fn remote_value(cluster: &Cluster, limit: &str) -> String {
    let view = cluster.nodes[ENTRY].view();
    let mut values = (0..).map(|from| cluster.value_at(OWNER, limit, from * 10));
    let slot = |value: &str| cluster.key_and_rule(limit, value).0.slot();
    values
        .find(|value| view.placement.standby(slot(value)) != view.own)
        .unwrap()
}

fn isolate_entry(cluster: &Cluster) {
    for other in [OWNER, OTHER] {
        let network = cluster.rig.network();
        network.block_both(cluster.address(ENTRY), cluster.address(other));
    }
}

#[test]
fn the_refund_of_a_fallback_is_reported_as_lost_only_if_its_node_has_not_left() {
    for has_left in [false, true] {
        run(47, &[users()], async |simulation, cluster| {
            let (entry, other) = (&cluster.nodes[ENTRY], &cluster.nodes[OTHER]);
            let user = remote_value(cluster, "user");
            isolate_entry(cluster);
            let decision = ask(entry, &[("user", &user)], 1).await;
            assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
            if has_left {
                simulation.network().heal_all();
                sleep(Duration::from_secs(5)).await;
                entry.leave().await;
                sleep(Duration::from_secs(5)).await;
                assert_eq!(cluster.used(OTHER, "user", &user).await, 1);
            }
            act(other, &receipt(entry, &decision), Action::Refund)
                .await
                .unwrap();
            sleep(Duration::from_secs(if has_left { 2 } else { 20 })).await;
            assert_eq!(cluster.used(OTHER, "user", &user).await, 0);
            // An absent node may still return with the charge.
            assert_eq!(other.snapshot().lost_adjustments, 0);
            sleep(Duration::from_secs(285)).await;
            assert_eq!(other.snapshot().lost_adjustments, u64::from(!has_left));
        });
    }
}

#[test]
fn a_fallback_does_not_start_from_what_was_released_or_settled_elsewhere() {
    let limits = [
        limit("job", 2, permits(HOUR)),
        limit("key", 100, window(HOUR)),
    ];
    run(48, &limits, async |_simulation, cluster| {
        let (entry, other) = (&cluster.nodes[ENTRY], &cluster.nodes[OTHER]);
        let (job, key) = (remote_value(cluster, "job"), remote_value(cluster, "key"));
        let (job, key) = (&[("job", &*job)], &[("key", &*key)]);
        for permit in [acquire(entry, job).await, acquire(entry, job).await] {
            act(other, &receipt(entry, &permit), Action::Release)
                .await
                .unwrap();
        }
        let estimate = reserve(entry, key, 60).await;
        act(other, &receipt(entry, &estimate), settling(1))
            .await
            .unwrap();
        isolate_entry(cluster);
        for (permit, units) in [(true, true), (true, false), (false, false)] {
            assert_eq!(acquire(entry, job).await.is_allowed(), permit);
            assert_eq!(reserve(entry, key, 60).await.is_allowed(), units);
        }
    });
}

/// One limit whose cost comes from an attribute, and one that counts checks.
fn tokens_and_calls(calls: u64) -> [LimitSpec; 2] {
    let tokens = LimitSpec {
        cost: tollgate_limit::CostSpec::Terms("tokens".to_owned()),
        ..users()
    };
    [tokens, limit("route", calls, window(HOUR))]
}

#[test]
fn a_rollback_returns_each_limits_own_cost() {
    run(46, &tokens_and_calls(2), async |_simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let route = cluster.value_at(OTHER, "route", 0);
        let values = [("user", &*user), ("route", &*route)];
        let with_tokens = |tokens| [values[0], values[1], ("tokens", tokens)];
        let first = ask(entry, &with_tokens("300"), 1).await;
        let charged: Vec<_> = first
            .limits
            .iter()
            .map(|limit| limit.charged.units())
            .collect();
        assert_eq!(charged, [300, 1]);
        // No tokens: admitted, and no charge on that limit.
        let free = ask(entry, &with_tokens("0"), 1).await;
        assert!(free.is_allowed() && free.limits[0].charged.units() == 0);
        for _ in 0..5 {
            assert!(!ask(entry, &with_tokens("70"), 1).await.is_allowed());
        }
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.used(ENTRY, "user", &user).await, 300);
        assert_eq!(cluster.used(ENTRY, "route", &route).await, 2);
        // Each limit is refunded what it was charged.
        let charge = receipt(entry, &first);
        let done = act(&cluster.nodes[OTHER], &charge, Action::Refund).await;
        let left = done
            .unwrap()
            .into_iter()
            .map(|limit| limit.now.unwrap().used);
        assert_eq!(left.collect::<Vec<_>>(), [0, 1]);
    });
}

#[test]
fn a_shadow_limit_on_any_owner_does_not_refuse_the_check() {
    let shadow = LimitSpec {
        shadow: true,
        ..limit("user", 3, window(HOUR))
    };
    let limits = [
        shadow,
        limit("route", 5, window(HOUR)),
        limit("tenant", 99, window(HOUR)),
    ];
    run(47, &limits, async |_simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let route = cluster.value_at(OTHER, "route", 0);
        let tenant = cluster.value_at(OWNER, "tenant", 0);
        let values = &[("user", &*user), ("route", &*route), ("tenant", &*tenant)];
        let mut admitted = 0;
        for _ in 0..9 {
            let decision = ask(entry, values, 1).await;
            assert_eq!(decision.headline().unwrap().limit.name(), "route");
            admitted += u32::from(decision.is_allowed());
        }
        assert_eq!(admitted, 5);
        sleep(Duration::from_secs(1)).await;
        let verdict = cluster.read(ENTRY, "user", &user).await.unwrap();
        assert_eq!(
            (verdict.used, verdict.outcome),
            (3, Outcome::Refuse(Reason::LimitExceeded))
        );
        assert_eq!(cluster.used(ENTRY, "route", &route).await, 5);
        assert_eq!(cluster.used(ENTRY, "tenant", &tenant).await, 5);
    });
}

#[test]
fn a_failure_reported_for_a_failed_over_check_bans_at_the_owner() {
    let banned = LimitSpec {
        count: Counted::Failures,
        ban: Some(tollgate_limit::BanSpec {
            length: Nanos::from_millis(600_000),
            escalate: 1.0,
            longest: None,
            after: None,
            within: None,
        }),
        fallback: Fallback::LocalFull,
        ..limit("user", 2, window(HOUR))
    };
    run(48, &[banned], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        Cut::Both.inject(simulation, cluster);
        for reporter in [entry, &cluster.nodes[OTHER]] {
            let guess = ask(entry, values, 1).await;
            assert!(guess.is_allowed());
            let guess = receipt(entry, &guess);
            let failure = Action::Report(Ending::Failure);
            act(reporter, &guess, failure).await.unwrap();
        }
        simulation.network().heal_all();
        cluster.settle().await;
        sleep(Duration::from_secs(1)).await;
        let verdict = cluster.read(OTHER, "user", &user).await.unwrap();
        assert_eq!(verdict.outcome, Outcome::Refuse(Reason::Banned));
    });
}
