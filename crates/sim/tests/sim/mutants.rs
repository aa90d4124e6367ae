//! Mutation tests: each scenario gives the expected result on correct nodes, and another one with
//! its mutant switched on. A panic never counts as catching a mutant.

use std::{fmt::Debug, sync::Arc, time::Duration};

use tokio::time::{advance, sleep};
use tollgate_cluster::sabotage::{self, Sabotage};
use tollgate_limit::{Action, DecidedBy, Decision, Fallback, LimitSpec, NodeId, SlotId};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    LinkConditions, Simulation,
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
    slot: SlotId,
}

impl Fixture {
    async fn start(simulation: &Simulation) -> Self {
        let users = LimitSpec {
            fallback: Fallback::Deny,
            ..limit("user", LIMIT, window(HOUR))
        };
        let settings = Settings {
            limits: vec![users, limit("blocked", 0, window(HOUR))],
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
        let slot_of = |user: &str| rig.counter("user", user).unwrap().0.slot();
        let user = (0..).map(|number| format!("v{number}")).find(|user| {
            let slot = slot_of(user);
            rig.owner(ENTRY, slot) == Some(OWNER)
                && rig.standby(ENTRY, slot) == Some(STANDBY)
                && joined.owner(slot) == joined.index_of(&joiner)
        });
        let user = user.unwrap();
        let slot = slot_of(&user);
        Self { rig, user, slot }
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

/// Runs a scenario without and with a mutant. Two seeds guard against a catch by lucky timing.
#[track_caller]
fn assert_caught<T: Debug + PartialEq>(
    mutant: Sabotage,
    expected: T,
    scenario: impl AsyncFn(&Fixture) -> T,
) {
    let run = |seed: u64, mutant: Option<Sabotage>| {
        let finished = Simulation::run(seed, async |simulation| {
            let fixture = Fixture::start(simulation).await;
            sabotage::set(mutant);
            scenario(&fixture).await
        });
        sabotage::set(None);
        finished.unwrap().output
    };
    for seed in 0..2 {
        assert_eq!(run(seed, None), expected, "seed {seed} without a mutant");
        assert_ne!(
            run(seed, Some(mutant)),
            expected,
            "{mutant:?} survived seed {seed}"
        );
    }
}

#[test]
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
fn counts_survive_a_crash_of_the_owner() {
    assert_caught(Sabotage::NoReplication, 10, async |it| {
        it.check(ENTRY, 10).await;
        sleep(PROPAGATION).await;
        it.used_after_crash(OWNER).await
    });
}

#[test]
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
fn a_standby_relays_to_an_owner_that_it_can_reach() {
    assert_caught(Sabotage::StandbyNeverRelays, DecidedBy::Owner, async |it| {
        // For a second after the handoffs of the start, a node relays as the previous owner.
        sleep(2 * PROPAGATION).await;
        it.block(ENTRY, OWNER);
        it.check(ENTRY, 1).await.limits[0].decided_by
    });
}

#[test]
fn a_check_that_is_retried_through_the_standby_counts_once() {
    assert_caught(Sabotage::RepeatDecidedTwice, 1, async |it| {
        it.block(OWNER, ENTRY);
        it.check(ENTRY, 1).await;
        it.used(OWNER).await
    });
}

#[test]
fn a_check_that_timed_out_during_a_pause_is_not_counted() {
    assert_caught(Sabotage::PausedNodeCounts, 0, async |it| {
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
        it.check(observer, 1).await.limits[0].decided_by,
        DecidedBy::Cached
    );
    sleep(100 * TICK).await;
    it.check(observer, 1).await.is_allowed()
}

#[test]
fn a_denial_caused_by_a_provisional_charge_is_cached_briefly() {
    assert_caught(Sabotage::ProvisionalIsFinal, true, async |it| {
        is_admitted_after_rollback(it, ENTRY, STANDBY).await
    });
}

#[test]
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

/// Seeded runs record enough for the checker to fail; `runs` has the same run without the mutant.
#[test]
fn the_checker_reports_a_mutant_in_a_seeded_run() {
    sabotage::set(Some(Sabotage::NoReplication));
    let report = shipped::run_profile(2, Profile::Crash);
    sabotage::set(None);
    assert_ne!(report.violations, []);
}
