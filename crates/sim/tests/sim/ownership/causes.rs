//! A node names the cause of its marks, and they end as the manual says.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;
use tollgate_cluster::Cause;
use tollgate_limit::Decision;
use tollgate_node::{Timeouts, id_of_address};
use tollgate_sim::{
    Simulation,
    rig::{Launch, Rig, Seat, Settings},
};

use super::{SECOND, check_all, new_rig, node, spend, start, with_process};
use crate::{
    asking::{limit, window},
    deploys::separate,
    fleet::{PATIENCE, run},
};

/// Some checks through `n1` must be marked. A node must name `cause`, and count it.
async fn assert_marks(rig: &Rig, cause: Cause) {
    let decisions = check_all(node(rig, 1), 0..100).await;
    assert!(decisions.iter().any(Decision::is_degraded));
    assert_named(rig, cause);
}

fn assert_named(rig: &Rig, cause: Cause) {
    let nodes = rig.nodes();
    let named = Vec::from_iter(nodes.iter().map(|(_, node)| node.degraded_causes()));
    assert!(
        named.iter().any(|causes| causes.contains(&cause)),
        "{named:?}"
    );
    assert!(
        nodes
            .iter()
            .any(|(_, node)| node.snapshot().degraded_decisions[cause as usize].1 > 0)
    );
}

/// The marks must end after `wait`, and the nodes must stop naming them a minute later.
async fn assert_ends_after(rig: &Rig, wait: Duration) {
    sleep(wait).await;
    let decisions = check_all(node(rig, 1), 100..200).await;
    assert!(!decisions.iter().any(Decision::is_degraded));
    sleep(60 * SECOND).await;
    for (_, node) in rig.nodes() {
        assert_eq!(node.degraded_causes(), BTreeSet::new());
    }
}

#[test]
fn a_dead_seed_marks_checks_and_reads_until_its_address_is_forgotten() {
    let run = Simulation::run(1, async |simulation| {
        let rig = &new_rig(simulation);
        let first = start(rig, 1, Launch::with_seeds(&[Seat(3)])).await;
        assert_eq!(first.degraded_causes(), [Cause::SilentSeed].into());
        assert_marks(rig, Cause::SilentSeed).await;
        let (limit, (key, rule)) = (
            rig.limit("user").unwrap(),
            rig.counter("user", "a").unwrap(),
        );
        assert!(first.is_counter_degraded(&limit, key, rule).await);
        let address = id_of_address("10.0.0.3:7601").unwrap();
        first.forget_member(&address).unwrap();
        assert_ends_after(rig, Duration::ZERO).await;
        assert!(!first.is_counter_degraded(&limit, key, rule).await);
    });
    run.unwrap();
}

#[test]
fn a_read_has_the_mark_of_a_remote_owner() {
    run(2, Timeouts::adaptive(), async |rig| {
        let value = rig.value_at(Seat(2), "user", 0).unwrap();
        let (limit, (key, rule)) = (
            rig.limit("user").unwrap(),
            rig.counter("user", &value).unwrap(),
        );
        let reader = node(rig, 1);
        assert!(!reader.is_counter_degraded(&limit, key, rule).await);
        node(rig, 2).mark_degraded_for(Cause::AddressLost, SECOND);
        assert!(reader.is_counter_degraded(&limit, key, rule).await);
        assert_named(rig, Cause::AddressLost);
        assert_ends_after(rig, SECOND).await;
    });
}

#[test]
fn a_minority_marks_until_it_reaches_the_majority() {
    run(3, Timeouts::adaptive(), async |rig| {
        sleep(5 * SECOND).await;
        separate(rig, &[1], &[2, 3]);
        sleep(10 * SECOND).await;
        assert_marks(rig, Cause::Minority).await;
        rig.network().heal_all();
        rig.settle(PATIENCE).await.unwrap();
        assert_ends_after(rig, 3 * SECOND).await;
    });
}

#[test]
fn two_crashes_mark_for_five_minutes() {
    run(5, Timeouts::adaptive(), async |rig| {
        sleep(5 * SECOND).await;
        rig.crash(Seat(4));
        rig.crash(Seat(5));
        sleep(290 * SECOND).await;
        assert_marks(rig, Cause::LostSlots).await;
        assert_ends_after(rig, 25 * SECOND).await;
    });
}

#[test]
fn a_restore_waits_fifteen_seconds_for_one_missing_member() {
    let run = Simulation::run(1, async |simulation| {
        let rig = &new_rig(simulation);
        rig.enable_persistence();
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        spend(rig).await;
        sleep(5 * SECOND).await;
        rig.leave_all().await;
        rig.start_all(2).unwrap();
        sleep(10 * SECOND).await;
        assert_marks(rig, Cause::Restore).await;
        assert_ends_after(rig, 7 * SECOND).await;
    });
    run.unwrap();
}

#[test]
fn a_restore_ends_when_every_awaited_member_is_forgotten() {
    let run = Simulation::run(1, async |simulation| {
        let rig = &new_rig(simulation);
        rig.enable_persistence();
        rig.start_all(5).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        spend(rig).await;
        sleep(5 * SECOND).await;
        rig.leave_all().await;
        rig.start_all(3).unwrap();
        sleep(20 * SECOND).await;
        let awaited = node(rig, 1).awaited_members();
        assert_eq!(
            Vec::from_iter(awaited.iter().map(Seat::of)),
            [Some(Seat(4)), Some(Seat(5))]
        );
        for id in &awaited {
            sleep(20 * SECOND).await;
            assert_marks(rig, Cause::Restore).await;
            node(rig, 2).forget_member(id).unwrap();
        }
        assert_ends_after(rig, 2 * SECOND).await;
    });
    run.unwrap();
}

#[test]
fn two_short_stalls_mark_for_starvation() {
    with_process(1, async |rig, process| {
        let check = || process.handle().spawn(check_all(node(rig, 3), 0..100));
        for _ in 0..3 {
            check().await.unwrap();
            process.stall(SECOND / 5).await;
        }
        check().await.unwrap();
        assert_named(rig, Cause::Starvation);
        assert_ends_after(rig, 6 * SECOND).await;
    });
}

#[test]
fn a_standby_marks_for_an_owner_that_responds_late() {
    with_process(1, async |rig, process| {
        for _ in 0..2 {
            tokio::join!(process.stall(SECOND / 3), check_all(node(rig, 1), 0..100));
            sleep(SECOND).await;
        }
        assert_named(rig, Cause::OwnerRunning);
        assert_ends_after(rig, SECOND).await;
    });
}

#[test]
fn a_new_owner_marks_while_the_previous_one_is_stalled() {
    with_process(1, async |rig, process| {
        let newcomer = rig.start(Seat(4)).unwrap();
        let mut views = newcomer.control().changes();
        views.wait_for(|view| view.own.is_some()).await.unwrap();
        let checking = async {
            sleep(SECOND / 2).await;
            check_all(newcomer, 0..100).await
        };
        tokio::join!(process.stall(SECOND), checking);
        assert_named(rig, Cause::OverdueHandoff);
        assert_ends_after(rig, 6 * SECOND).await;
    });
}

#[test]
fn a_standby_marks_a_window_that_is_too_short_to_replicate() {
    let run = Simulation::run(1, async |simulation| {
        let settings = Settings {
            limits: vec![limit("user", 10, window(SECOND.into()))],
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = &Rig::new(simulation, settings).unwrap();
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        rig.crash(Seat(3));
        assert_marks(rig, Cause::IncompleteReplica).await;
        assert_ends_after(rig, 10 * SECOND).await;
    });
    run.unwrap();
}

#[test]
fn a_stall_marks_until_the_roll_call_ends() {
    with_process(1, async |rig, process| {
        let stall = process.stall(9 * SECOND / 10);
        let waiting = async {
            sleep(SECOND / 10).await;
            process
                .handle()
                .spawn(check_all(node(rig, 3), 0..100))
                .await
        };
        tokio::join!(stall, waiting).1.unwrap();
        assert_named(rig, Cause::Stall);
        assert_ends_after(rig, SECOND).await;
    });
}
