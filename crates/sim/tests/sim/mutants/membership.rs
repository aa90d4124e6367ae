//! The mutants of bugs that a seed once found in a change of membership. Few seeds reach them, so these scenarios
//! repeat the change with many timings.

use std::{cell::Cell, time::Duration};

use tokio::time::sleep;
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_limit::DecidedBy;
use tollgate_sim::{LinkConditions, rig::Seat};

use super::{ENTRY, Fixture, OWNER, STANDBY, TICK, assert_caught};
use crate::{asking::ask, deploys::separate};

/// Counts the checks that no owner decides exactly, while `change` runs.
async fn failovers(
    it: &Fixture,
    entries: &[Seat],
    keys: u32,
    change: impl Future<Output = ()>,
) -> u64 {
    let count = Cell::new(0);
    let load = async |seat: Seat, key: u32| {
        let (node, user) = (
            it.node(seat),
            format!("{}{}", it.user, "+".repeat(key as usize)),
        );
        loop {
            let decision = ask(&node, &[("user", &user)], 1).await;
            let is_exact = !decision.is_degraded()
                && decision.limits[0].decider.reported() == DecidedBy::Owner;
            count.update(|count| count + u64::from(!is_exact));
            sleep(TICK).await;
        }
    };
    let loads = entries
        .iter()
        .flat_map(|seat| (0..keys).map(|key| load(*seat, key)));
    tokio::select! {
        biased;
        () = change => count.get(),
        _ = futures_util::future::join_all(loads) => unreachable!(),
    }
}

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
        it.rig.leave(OWNER).await;
        it.settle().await;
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

#[test]
#[cfg_attr(not(debug_assertions), ignore = "needs mutants")]
fn nodes_that_become_active_together_fail_no_check_over() {
    assert_caught(NodeMutant::ViewLagsOwnChange, 0, async |it| {
        let start = async |seats: std::ops::Range<u8>| {
            for seat in seats {
                it.rig.start(Seat(seat)).unwrap();
            }
            it.rig.settle(Duration::from_secs(30)).await.unwrap();
        };
        start(4..17).await;
        sleep(Duration::from_secs(10)).await;
        let change = async {
            for first in [17, 25, 33] {
                start(first..first + 8).await;
            }
        };
        failovers(it, &[ENTRY, OWNER], 24, change).await
    });
}
