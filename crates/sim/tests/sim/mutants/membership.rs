//! The mutants of bugs that a seed once found in a change of membership. Few seeds reach them, so these scenarios
//! repeat the change with many timings.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_sim::{LinkConditions, rig::Seat};

use super::{ENTRY, OWNER, STANDBY, TICK, assert_caught};
use crate::{asking::ask, deploys::separate};

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_loss_ends_when_its_members_return() {
    assert_caught(NodeMutant::LossNeverRetracted, false, async |it| {
        it.rig.start(Seat(5)).unwrap();
        it.rig.start(Seat(6)).unwrap();
        it.settle().await;
        separate(&it.rig, &[OWNER.0, STANDBY.0], &[ENTRY.0, 5, 6]);
        sleep(Duration::from_secs(15)).await;
        it.rig.network().heal_all();
        sleep(Duration::from_secs(20)).await;
        // A loss marks its slots only while its member is absent.
        for seat in [OWNER, STANDBY] {
            it.rig.leave(seat).await;
            it.settle().await;
        }
        let mut is_degraded = false;
        for key in 0..100 {
            is_degraded |= ask(&it.node(ENTRY), &[("user", &key.to_string())], 1)
                .await
                .is_degraded();
        }
        is_degraded
    });
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_handoff_survives_streams_that_arrive_out_of_order() {
    assert_caught(NodeMutant::LatestStreamWins, 0, async |it| {
        let mut miscounts = 0;
        for _ in 0..30 {
            // Followers open a stream for the previous boot, and another when they hear of the new one.
            it.rig.crash(OWNER);
            it.rig.network().set_conditions(LinkConditions {
                jitter: 30 * TICK,
                ..LinkConditions::default().with_loss_per_mille(200)
            });
            it.rig.start(OWNER).unwrap();
            sleep(2_000 * TICK).await;
            it.rig.network().set_conditions(LinkConditions::default());
            it.settle().await;
            let used = async || {
                it.rig
                    .read(ENTRY, "user", &it.user)
                    .await
                    .ok()
                    .map(|it| it.used)
            };
            let before = used().await;
            it.check(ENTRY, 10).await;
            it.rig.leave(OWNER).await;
            miscounts +=
                u64::from(before.is_none() || used().await != before.map(|used| used + 10));
            it.rig.start(OWNER).unwrap();
            it.settle().await;
        }
        miscounts
    });
}

/// Checks wait for that view, and a large cluster spaces its other views further apart than their deadline.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn a_node_that_has_become_active_sees_the_next_change_soon() {
    assert_caught(NodeMutant::ViewLagsOwnChange, true, async |it| {
        for seat in 4..25 {
            it.rig.start(Seat(seat)).unwrap();
        }
        it.settle().await;
        let node = it.rig.start(Seat(25)).unwrap();
        let mut views = node.control().changes();
        views.wait_for(|_| node.is_active()).await.unwrap();
        let next_view = timeout(50 * TICK, views.changed());
        tokio::join!(next_view, it.rig.leave(OWNER)).0.is_ok()
    });
}

/// The key's two holders are cut off in turn, so that a peer with a later clock announces the departure of each.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn saved_counts_survive_a_departure_from_a_clock_that_is_ahead() {
    assert_caught(NodeMutant::OldDepartureApplies, 10, async |it| {
        it.rig.leave_all().await;
        it.rig.enable_persistence();
        for holder in [OWNER, STANDBY] {
            it.rig.set_clock_offset(holder, -120_000);
        }
        it.rig.start_all(3).unwrap();
        it.settle().await;
        it.check(ENTRY, 10).await;
        for (holder, other) in [(OWNER, STANDBY), (STANDBY, OWNER)] {
            separate(&it.rig, &[holder.0], &[ENTRY.0, other.0]);
            sleep(Duration::from_secs(20)).await;
            it.rig.network().heal_all();
            sleep(Duration::from_secs(25)).await;
        }
        for seat in [ENTRY, OWNER, STANDBY] {
            it.rig.crash(seat);
        }
        it.rig.start_all(3).unwrap();
        it.settle().await;
        it.used(ENTRY).await
    });
}
