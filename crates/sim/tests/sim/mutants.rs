//! Mutation tests: each scenario gives the expected result on correct nodes, and another one with
//! its mutant switched on. A panic never counts as catching a mutant.

mod membership;
mod seeded;

use std::{fmt::Debug, sync::Arc, time::Duration};

use tokio::time::{advance, sleep};
use tollgate_cluster::sabotage::{self, NodeMutant, Sabotage};
use tollgate_limit::{
    Action, BanSpec, Counted, DecidedBy, Decision, Ending, Fallback, LimitSpec, Nanos, NodeId,
    SlotId,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    LinkConditions, Simulation, Violation,
    rig::{Rig, Seat, Settings},
    shipped::{self, Profile},
};

use crate::asking::{HOUR, act, ask, limit, receipt, window};

const ENTRY: Seat = Seat(1);
const OWNER: Seat = Seat(2);
const STANDBY: Seat = Seat(3);
/// Not running at first; takes the key over when it joins.
const JOINER: Seat = Seat(4);
/// Large enough that small charges are replicated lazily.
const LIMIT: u64 = 100_000;
const TICK: Duration = Duration::from_millis(1);
/// Longer than replication lags, and than a cached denial lives.
const PROPAGATION: Duration = Duration::from_millis(1_050);

/// Three nodes and a key for which they have the roles above.
struct Fixture {
    rig: Rig,
    user: String,
    /// A key of the `login` limit with the same roles.
    account: String,
    slot: SlotId,
}

impl Fixture {
    async fn start(simulation: &Simulation) -> Self {
        let users = LimitSpec {
            fallback: Fallback::Deny,
            ..limit("user", LIMIT, window(HOUR))
        };
        let logins = LimitSpec {
            count: Counted::Failures,
            ban: Some(BanSpec {
                length: HOUR,
                escalate: 1.0,
                longest: None,
                after: None,
                within: None,
            }),
            ..limit("login", 3, window(HOUR))
        };
        let settings = Settings {
            limits: vec![
                users,
                logins,
                limit("blocked", 0, window(HOUR)),
                limit("short", LIMIT, window(Nanos::from_millis(3_000))),
            ],
            timeouts: Timeouts::default(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.start_all(3).unwrap();
        rig.settle(Duration::from_secs(30)).await.unwrap();
        let joiner = NodeId::new(&JOINER.name()).unwrap();
        let joined = rig
            .node(ENTRY)
            .unwrap()
            .view()
            .placement
            .with_member(&joiner, 1);
        let slot_of = |limit: &str, value: &str| rig.counter(limit, value).unwrap().0.slot();
        let has_roles = |slot: SlotId| {
            rig.owner(ENTRY, slot) == Some(OWNER)
                && rig.standby(ENTRY, slot) == Some(STANDBY)
                && joined.owner(slot) == joined.index_of(&joiner)
        };
        let [user, account] = ["user", "login"].map(|limit| {
            let mut values = (0..).map(|number| format!("v{number}"));
            values
                .find(|value| has_roles(slot_of(limit, value)))
                .unwrap()
        });
        let slot = slot_of("user", &user);
        Self {
            rig,
            user,
            account,
            slot,
        }
    }

    fn node(&self, seat: Seat) -> Arc<Node> {
        self.rig.node(seat).unwrap()
    }

    async fn check(&self, seat: Seat, cost: u64) -> Decision {
        ask(&self.node(seat), &[("user", &self.user)], cost).await
    }

    /// A check that charges the key, and that a second limit on the standby refuses.
    async fn blocked_check(&self, seat: Seat, cost: u64) {
        let blocked = self.rig.value_at(STANDBY, "blocked", 0).unwrap();
        let values = [("user", &*self.user), ("blocked", &*blocked)];
        assert!(!ask(&self.node(seat), &values, cost).await.is_allowed());
    }

    async fn log_in(&self) -> Decision {
        ask(&self.node(ENTRY), &[("login", &self.account)], 1).await
    }

    async fn log_in_by_fallback(&self) -> Decision {
        self.block(ENTRY, OWNER);
        self.block(ENTRY, STANDBY);
        let decision = self.log_in().await;
        assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
        self.rig.network().heal_all();
        decision
    }

    async fn report_failure(&self, decision: &Decision) {
        let (node, failure) = (self.node(ENTRY), Action::Report(Ending::Failure));
        act(&node, &receipt(&node, decision), failure)
            .await
            .unwrap();
    }

    async fn refund(&self, seat: Seat, decision: &Decision) {
        let node = self.node(seat);
        act(&node, &receipt(&node, decision), Action::Refund)
            .await
            .unwrap();
    }

    async fn used(&self, reader: Seat) -> u64 {
        self.rig
            .read(reader, "user", &self.user)
            .await
            .unwrap()
            .used
    }

    async fn settle(&self) {
        self.rig.settle(Duration::from_secs(30)).await.unwrap();
        sleep(PROPAGATION).await;
    }

    async fn used_after_crash(&self, seat: Seat) -> u64 {
        drop(self.rig.crash(seat));
        self.settle().await;
        self.used(ENTRY).await
    }

    fn block(&self, from: Seat, to: Seat) {
        self.rig.network().block(from.address(), to.address());
    }

    fn delay(&self, from: Seat, to: Seat, delay: Duration) {
        let slow = LinkConditions {
            delay,
            ..LinkConditions::default()
        };
        self.rig
            .network()
            .set_link(from.address(), to.address(), slow);
    }
}

/// A mutant of either crate.
trait Mutant: Copy + Debug {
    const SET: fn(Option<Self>);
}

impl Mutant for Sabotage {
    const SET: fn(Option<Self>) = sabotage::set;
}

impl Mutant for NodeMutant {
    const SET: fn(Option<Self>) = sabotage::set_node;
}

/// Runs a scenario without and with a mutant. Set `MUTANT_SEEDS` to repeat it with other timings.
#[track_caller]
fn assert_caught<M: Mutant, T: Debug + PartialEq>(
    mutant: M,
    expected: T,
    scenario: impl AsyncFn(&Fixture) -> T,
) {
    let run = |seed: u64, mutant: Option<M>| {
        let finished = Simulation::run(seed, async |simulation| {
            let fixture = Fixture::start(simulation).await;
            M::SET(mutant);
            scenario(&fixture).await
        });
        M::SET(None);
        finished.unwrap().output
    };
    #[expect(clippy::disallowed_methods, reason = "a setting of the test run")]
    let seeds: u64 = std::env::var("MUTANT_SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds.max(1) {
        assert_eq!(run(seed, None), expected, "seed {seed} without a mutant");
        assert_ne!(
            run(seed, Some(mutant)),
            expected,
            "{mutant:?} survived seed {seed}"
        );
    }
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn counts_survive_a_crash_of_the_receiver_during_a_handoff() {
    assert_caught(Sabotage::DeleteBeforeAck, 0, async |it| {
        it.delay(OWNER, JOINER, 8 * TICK);
        it.rig.start(JOINER).unwrap();
        let mut admitted = 0;
        while it.node(OWNER).holds(it.slot) {
            admitted += u64::from(it.check(OWNER, 1).await.is_allowed());
            sleep(TICK).await;
        }
        it.used_after_crash(JOINER).await.abs_diff(admitted)
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn counts_survive_a_crash_of_the_owner() {
    assert_caught(Sabotage::NoReplication, 10, async |it| {
        it.check(ENTRY, 10).await;
        sleep(PROPAGATION).await;
        it.used_after_crash(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn counts_that_a_node_receives_twice_are_merged_once() {
    assert_caught(Sabotage::MergeTwice, 10, async |it| {
        it.check(ENTRY, 10).await;
        it.rig.leave(OWNER).await;
        it.rig.start(OWNER).unwrap();
        it.settle().await;
        it.used_after_crash(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_refund_survives_a_crash_of_the_owner() {
    assert_caught(Sabotage::MergeUndoesRefund, 5, async |it| {
        let refunded = it.check(ENTRY, 10).await;
        it.check(ENTRY, 5).await;
        sleep(PROPAGATION).await;
        it.refund(ENTRY, &refunded).await;
        sleep(PROPAGATION).await;
        it.used_after_crash(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_standby_relays_to_an_owner_that_it_can_reach() {
    assert_caught(Sabotage::StandbyNeverRelays, DecidedBy::Owner, async |it| {
        // For a second after the handoffs of the start, a node relays as the previous owner.
        sleep(2 * PROPAGATION).await;
        it.block(ENTRY, OWNER);
        it.check(ENTRY, 1).await.limits[0].decider.reported()
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_check_that_is_retried_through_the_standby_counts_once() {
    assert_caught(Sabotage::RepeatDecidedTwice, 1, async |it| {
        it.block(OWNER, ENTRY);
        it.check(ENTRY, 1).await;
        it.used(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_check_that_timed_out_during_a_pause_is_not_counted() {
    assert_caught(Sabotage::PausedNodeCounts, 1, async |it| {
        // An idle node has no heartbeat by which to notice a short pause.
        it.check(ENTRY, 1).await;
        it.delay(ENTRY, OWNER, 8 * TICK);
        // A late reply would make the entry node roll the charge back.
        it.block(OWNER, ENTRY);
        let (decision, ()) = tokio::join!(it.check(ENTRY, 1), async {
            sleep(4 * TICK).await;
            advance(200 * TICK).await;
        });
        assert!(!decision.is_allowed());
        sleep(100 * TICK).await;
        it.used(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_check_that_timed_out_during_an_idle_owners_pause_is_rolled_back() {
    assert_caught(NodeMutant::LateChargeKept, 0, async |it| {
        it.delay(ENTRY, OWNER, 8 * TICK);
        let (decision, ()) = tokio::join!(it.check(ENTRY, 1), async {
            sleep(4 * TICK).await;
            advance(100 * TICK).await;
        });
        assert!(!decision.is_allowed());
        sleep(300 * TICK).await;
        it.used(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_refund_ends_cached_denials_within_a_second() {
    assert_caught(Sabotage::DenialsKeptAfterRefund, true, async |it| {
        let refunded = it.check(ENTRY, LIMIT).await;
        assert!(!it.check(ENTRY, 1).await.is_allowed());
        it.refund(STANDBY, &refunded).await;
        sleep(PROPAGATION).await;
        it.check(ENTRY, 1).await.is_allowed()
    });
}

/// Whether a check is admitted 100 ms after a charge that made the owner refuse it is rolled back.
async fn is_admitted_after_rollback(it: &Fixture, entry: Seat, observer: Seat) -> bool {
    it.delay(entry, STANDBY, 10 * TICK);
    tokio::join!(it.blocked_check(entry, LIMIT), async {
        sleep(5 * TICK).await;
        assert!(!it.check(observer, 1).await.is_allowed());
    });
    assert_eq!(
        it.check(observer, 1).await.limits[0].decider.reported(),
        DecidedBy::Cached
    );
    sleep(100 * TICK).await;
    it.check(observer, 1).await.is_allowed()
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_denial_caused_by_a_provisional_charge_is_cached_briefly() {
    assert_caught(Sabotage::ProvisionalIsFinal, true, async |it| {
        is_admitted_after_rollback(it, ENTRY, STANDBY).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_key_has_one_owner_at_a_time_during_a_join() {
    assert_caught(Sabotage::JoiningNodeOwns, false, async |it| {
        let joiner = it.rig.start(JOINER).unwrap();
        while !joiner.holds(it.slot) {
            sleep(TICK).await;
        }
        it.node(OWNER).holds(it.slot)
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn the_first_decision_after_a_handoff_includes_every_count() {
    assert_caught(Sabotage::FinalAfterRedirect, 0, async |it| {
        let joiner = it.rig.start(JOINER).unwrap();
        let mut admitted = 0;
        loop {
            let decision = it.check(ENTRY, 1).await;
            admitted += u64::from(decision.is_allowed());
            if decision.limits[0].node == joiner.config().node {
                return decision.limits[0].verdict.used.abs_diff(admitted);
            }
            sleep(TICK).await;
        }
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn an_owner_falls_back_right_after_a_long_pause() {
    assert_caught(NodeMutant::PausedOwnerDecides, true, async |it| {
        advance(1_500 * TICK).await;
        it.check(OWNER, 1).await.limits[0].decider.reported() == DecidedBy::Fallback
    });
}

#[test]
fn an_owner_refuses_an_exhausted_key_right_after_a_long_pause() {
    let finished = Simulation::run(0, async |simulation| {
        let fixture = Fixture::start(simulation).await;
        while fixture.log_in().await.is_allowed() {}
        advance(1_500 * TICK).await;
        ask(&fixture.node(OWNER), &[("login", &fixture.account)], 1).await
    });
    let decision = finished.unwrap().output;
    assert!(decision.is_degraded() && !decision.is_allowed());
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_partial_charge_on_the_entry_node_is_provisional() {
    assert_caught(NodeMutant::PartialChargeIsFinal, true, async |it| {
        is_admitted_after_rollback(it, OWNER, ENTRY).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_charge_whose_reply_is_late_is_rolled_back() {
    assert_caught(NodeMutant::LateChargeKept, 0, async |it| {
        it.delay(OWNER, ENTRY, 200 * TICK);
        it.block(ENTRY, STANDBY);
        assert!(!it.check(ENTRY, 1).await.is_allowed());
        sleep(PROPAGATION).await;
        it.used(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn the_owner_counts_what_a_fallback_admitted() {
    assert_caught(NodeMutant::FallbackNotBackfilled, 2, async |it| {
        it.log_in_by_fallback().await;
        sleep(4 * PROPAGATION).await;
        it.log_in().await.limits[0].verdict.used
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_receipt_is_redeemed_once() {
    assert_caught(NodeMutant::ReceiptReusable, 10, async |it| {
        it.check(ENTRY, 10).await;
        let refunded = receipt(&it.node(ENTRY), &it.check(ENTRY, 3).await);
        for seat in [ENTRY, STANDBY] {
            drop(act(&it.node(seat), &refunded, Action::Refund).await);
        }
        it.used(OWNER).await
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_failure_of_a_check_decided_by_fallback_counts_once_towards_a_ban() {
    assert_caught(NodeMutant::FailuresBackfilledTwice, true, async |it| {
        let attempt = it.log_in_by_fallback().await;
        // The links recover in this time, but the share is not reported yet.
        sleep(500 * TICK).await;
        it.report_failure(&attempt).await;
        sleep(4 * PROPAGATION).await;
        it.report_failure(&it.log_in().await).await;
        it.log_in().await.is_allowed()
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn an_expired_refund_frees_nothing_at_the_next_owner() {
    assert_caught(NodeMutant::ExpiredRefundApplies, 7, async |it| {
        let (node, short) = (it.node(ENTRY), it.rig.value_at(OWNER, "short", 0).unwrap());
        // The longer window keeps the receipt valid.
        let expired = ask(&node, &[("user", &it.user), ("short", &short)], 5).await;
        let expired = receipt(&node, &expired);
        it.rig.leave(OWNER).await;
        sleep(5 * PROPAGATION).await;
        ask(&node, &[("short", &short)], 7).await;
        act(&node, &expired, Action::Refund).await.unwrap();
        it.rig.read(ENTRY, "short", &short).await.unwrap().used
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_burst_after_packet_loss_reaches_its_owner_in_time() {
    assert_caught(NodeMutant::CongestionWindowCollapses, 0, async |it| {
        let network = it.rig.network();
        network.set_conditions(LinkConditions::default().with_loss_per_mille(200));
        for _ in 0..300 {
            it.check(ENTRY, 1).await;
            sleep(5 * TICK).await;
        }
        network.set_conditions(LinkConditions::default());
        it.settle().await;
        it.delay(ENTRY, OWNER, 8 * TICK);
        let burst = futures_util::future::join_all((0..200).map(|_| it.check(ENTRY, 1))).await;
        let deciders = burst.iter().map(|it| it.limits[0].decider.reported());
        deciders.filter(|by| *by != DecidedBy::Owner).count()
    });
}

/// Seeded runs record enough for the checker to fail; `runs` has the same run without the mutant.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn the_checker_reports_a_mutant_in_a_seeded_run() {
    sabotage::set(Some(Sabotage::NoReplication));
    let report = shipped::run_profile(2, Profile::Crash);
    sabotage::set(None);
    assert_ne!(report.violations, []);
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn the_checker_reports_credit_that_restarts_renew() {
    sabotage::set_node(Some(NodeMutant::CreditWithoutReading));
    let report = shipped::run_profile(1, Profile::Planned);
    sabotage::set_node(None);
    let is_excess =
        |it: &Violation| matches!(it, Violation::TooMany { key, .. } if key.contains("credit"));
    assert!(
        report.violations.iter().any(is_excess),
        "{:?}",
        report.violations
    );
}
