//! Overrides, blocks and switches reach every node, and survive partitions, crashes, old disks and wrong clocks.

use std::{assert_matches, io::ErrorKind, sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_cluster::Switch;
use tollgate_limit::{
    DecidedBy, MAX_OVERRIDES, Nanos, Override, OverrideError, OverrideId, OverrideSpec, TierNumber,
};
use tollgate_node::{Clock as _, Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{DiskFault, Rig, Seat, Settings, ask::every_algorithm},
};

use crate::{
    asking::{HOUR, acquire, ask, limit, window},
    fleet::{self, PATIENCE, UNITS},
};

const DAY_MS: u64 = 86_400_000;
const SPREAD: Duration = Duration::from_secs(2);

fn run(nodes: u8, is_persistent: bool, scenario: impl AsyncFnOnce(&Rig)) {
    let finished = Simulation::run_for(1, Duration::from_secs(10_000), async |simulation| {
        let mut limits = every_algorithm(2, HOUR);
        limits.push(limit("user", UNITS, window(HOUR)));
        let settings = Settings {
            limits,
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        if is_persistent {
            rig.enable_persistence();
        }
        rig.start_all(nodes).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        scenario(&rig).await;
    });
    finished.unwrap();
}

fn node(rig: &Rig, number: u8) -> Arc<Node> {
    rig.node(Seat(number)).unwrap()
}

fn raise(user: &str, units: u64) -> OverrideSpec {
    OverrideSpec::limit("user", TierNumber::Units(units)).with_attributes(&[("user", user)])
}

fn block(user: &str) -> OverrideSpec {
    OverrideSpec::block().with_attributes(&[("user", user)])
}

fn lasting(mut spec: OverrideSpec, lifetime: Nanos) -> OverrideSpec {
    (spec.lifetime, spec.may_shorten) = (Some(lifetime), true);
    spec
}

async fn set(node: &Node, spec: OverrideSpec) -> Arc<Override> {
    node.operator_state()
        .set_overrides(vec![spec])
        .await
        .unwrap()
        .remove(0)
        .entry
}

fn listed(node: &Node) -> Option<Vec<Arc<Override>>> {
    node.operator_state().list_overrides(None, usize::MAX).ok()
}

fn sorted(overrides: &[&Arc<Override>]) -> Option<Vec<Arc<Override>>> {
    let mut all: Vec<_> = overrides.iter().copied().cloned().collect();
    all.sort_by_key(|it| it.id);
    Some(all)
}

/// Waits until every node has exactly these overrides.
async fn agree(rig: &Rig, patience: Duration, expected: &[&Arc<Override>]) {
    let expected = sorted(expected);
    let all = || rig.nodes().iter().all(|(_, it)| listed(it) == expected);
    rig.wait_until("all agree", patience, all).await.unwrap();
}

/// Starts a node, and returns its overrides at the moment that it is ready.
async fn join(rig: &Rig, number: u8) -> Option<Vec<Arc<Override>>> {
    let node = rig.start(Seat(number)).unwrap();
    let is_ready = || node.operator_state().update_caught_up();
    rig.wait_until("ready", PATIENCE, is_ready).await.unwrap();
    listed(&node)
}

async fn set_change_and_remove(rig: &Rig) {
    let mut used = 0;
    let mut check_on_all = async |capacity: u64, id: Option<OverrideId>| {
        for (_, node) in rig.nodes() {
            let decision = ask(&node, &[("user", "a")], 1).await;
            let limit = &decision.limits[0];
            assert_eq!(decision.is_allowed(), used < capacity);
            used += u64::from(decision.is_allowed());
            assert_eq!(
                (limit.rule.capacity(), limit.verdict.used),
                (capacity, used)
            );
            assert_eq!(limit.override_id(), id);
        }
    };
    check_on_all(UNITS, None).await;
    let mut id = None;
    // The refusals under the first are cached, and must not outlive it.
    for (writer, units) in [(2, 1), (3, 1_000), (1, 2_000)] {
        let started = rig.network().now();
        let new = set(&node(rig, writer), raise("a", units)).await;
        agree(rig, SPREAD - (rig.network().now() - started), &[&new]).await;
        assert_eq!(*id.get_or_insert(new.id), new.id);
        check_on_all(units, id).await;
    }
    node(rig, 2)
        .operator_state()
        .remove_override(id.unwrap())
        .await
        .unwrap();
    agree(rig, SPREAD / 2, &[]).await;
    check_on_all(UNITS, None).await;
}

#[test]
fn a_member_that_leaves_causes_no_warning_about_a_change() {
    run(2, false, async |rig| {
        let changes = async {
            for units in 1..1_000 {
                set(&node(rig, 1), raise("a", units)).await;
                assert_eq!(node(rig, 1).reach_warning(), None);
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::join!(rig.leave(Seat(2)), changes);
    });
}

#[test]
fn an_override_is_set_changed_and_removed_on_five_nodes() {
    fleet::run(5, Timeouts::adaptive(), set_change_and_remove);
}

#[test]
#[ignore = "long tier"]
fn an_override_is_set_changed_and_removed_on_fifty_nodes() {
    fleet::run(50, Timeouts::adaptive(), set_change_and_remove);
}

#[test]
fn every_algorithm_keeps_its_usage_through_an_override() {
    run(2, false, async |rig| {
        for spec in every_algorithm(2, HOUR) {
            let (entry, key) = (node(rig, 1), &[(spec.name.as_str(), "k")]);
            let admitted = async || {
                let mut count = 0;
                while acquire(&entry, key).await.is_allowed() {
                    count += 1;
                }
                count
            };
            assert!(admitted().await >= 2);
            let raise = |value| OverrideSpec::limit(&spec.name, value).with_attributes(key);
            set(&entry, raise(TierNumber::Units(7))).await;
            // The leaky bucket has a queue of its own size, which stays.
            let more = if spec.name == "leaky" { 0 } else { 5 };
            assert_eq!(admitted().await, more, "{}", spec.name);
            let lifted = set(&entry, raise(TierNumber::Unlimited)).await;
            let decision = acquire(&entry, key).await;
            assert!(decision.is_allowed() && decision.headline().is_none());
            assert_eq!(decision.limits[0].override_id(), Some(lifted.id));
            entry
                .operator_state()
                .remove_override(lifted.id)
                .await
                .unwrap();
            assert_eq!(admitted().await, 0, "{}", spec.name);
        }
    });
}

#[test]
fn a_block_charges_nothing_yields_to_the_switches_and_expires() {
    run(2, false, async |rig| {
        let (entry, key) = (node(rig, 1), &[("user", "a")]);
        let blocked = set(&entry, lasting(block("a"), Nanos::from_millis(5_000))).await;
        sleep(Duration::from_secs(1)).await;
        let decision = ask(&node(rig, 2), key, 1).await;
        let headline = decision.headline().unwrap();
        assert!(!decision.is_allowed() && headline.is_block());
        assert_eq!(headline.override_id(), Some(blocked.id));
        assert!((3_900..=4_000).contains(&headline.verdict.retry_after.unwrap().ceil_millis()));
        assert_eq!(
            node(rig, 2)
                .operator_state()
                .index()
                .blocked_limit()
                .tally()
                .refused(DecidedBy::Switch),
            1
        );
        assert_eq!(node(rig, 2).hot_keys().keys[0].refused, 1);
        for (switch, limits) in [(Switch::Kill, 1), (Switch::Shadow, 2)] {
            entry.operator_state().set_switch(switch, true);
            let decision = ask(&entry, key, 1).await;
            assert_eq!(
                (decision.is_allowed(), decision.limits.len()),
                (true, limits)
            );
            entry.operator_state().set_switch(switch, false);
        }
        sleep(Duration::from_secs(5)).await;
        assert_eq!(ask(&entry, key, 1).await.limits[0].verdict.used, 2);
        let report = entry.status().overrides;
        assert_eq!((report.overrides, report.tombstones), (0, 1));
    });
}

#[test]
fn the_later_change_wins_when_a_partition_heals() {
    run(4, true, async |rig| {
        let (left, right) = (node(rig, 1), node(rig, 3));
        let [removed, renewed] = [set(&left, block("a")).await, set(&left, block("b")).await];
        agree(rig, SPREAD, &[&removed, &renewed]).await;
        for (one, other) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
            rig.network()
                .block_both(Seat(one).address(), Seat(other).address());
        }
        sleep(Duration::from_secs(20)).await;
        set(&left, lasting(block("a"), HOUR)).await;
        right
            .operator_state()
            .remove_override(removed.id)
            .await
            .unwrap();
        right
            .operator_state()
            .remove_override(renewed.id)
            .await
            .unwrap();
        let renewed = set(&left, lasting(block("b"), HOUR)).await;
        set(&left, raise("c", 1)).await;
        let later = set(&right, raise("c", 2)).await;
        let only_left = set(&left, raise("d", 3)).await;
        right.operator_state().set_switch(Switch::Shadow, true);
        rig.network().heal_all();
        agree(rig, PATIENCE, &[&renewed, &later, &only_left]).await;
        sleep(SPREAD).await;
        assert!(
            rig.nodes()
                .iter()
                .all(|(_, it)| it.operator_state().switches().shadow)
        );
    });
}

#[test]
fn pings_spread_a_change_whose_writer_reached_only_one_peer() {
    run(5, false, async |rig| {
        for other in 3..=5 {
            rig.network()
                .block_both(Seat(1).address(), Seat(other).address());
        }
        let new = set(&node(rig, 1), block("a")).await;
        rig.crash(Seat(1));
        assert_eq!(listed(&node(rig, 5)), sorted(&[]));
        agree(rig, 2 * SPREAD, &[&new]).await;
    });
}

#[test]
fn a_week_old_disk_brings_nothing_back() {
    run(3, true, async |rig| {
        let entry = node(rig, 1);
        let removed = set(&entry, block("removed")).await;
        let expiring = set(&entry, lasting(block("expiring"), HOUR)).await;
        let shortened = set(&entry, block("shortened")).await;
        let changed = set(&entry, raise("changed", 1)).await;
        entry.operator_state().set_switch(Switch::Kill, true);
        agree(rig, SPREAD, &[&removed, &expiring, &shortened, &changed]).await;
        sleep(Duration::from_secs(1)).await;
        rig.crash(Seat(3));
        entry
            .operator_state()
            .remove_override(removed.id)
            .await
            .unwrap();
        set(&entry, lasting(block("shortened"), HOUR)).await;
        let changed = set(&entry, raise("changed", 2)).await;
        entry.operator_state().set_switch(Switch::Kill, false);
        sleep(Duration::from_secs(20)).await;
        rig.shift_wall_clock((7 * DAY_MS).cast_signed());
        // The tombstones must also survive a restart.
        drop(entry);
        rig.leave_all().await;
        rig.start_all(2).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        assert_eq!(join(rig, 3).await, sorted(&[&changed]));
        sleep(Duration::from_secs(5)).await;
        agree(rig, SPREAD, &[&changed]).await;
        assert!(
            rig.nodes()
                .iter()
                .all(|(_, it)| !it.operator_state().switches().kill)
        );
    });
}

#[test]
fn what_is_acknowledged_survives_killing_all_nodes_at_once() {
    run(3, true, async |rig| {
        let restart = async || {
            (1..=3).for_each(|number| drop(rig.crash(Seat(number))));
            sleep(Duration::from_secs(1)).await;
            rig.start_all(3).unwrap();
        };
        let kept = set(&node(rig, 2), raise("a", 5)).await;
        let removed = set(&node(rig, 3), block("b")).await;
        restart().await;
        agree(rig, PATIENCE, &[&kept, &removed]).await;
        node(rig, 2)
            .operator_state()
            .remove_override(removed.id)
            .await
            .unwrap();
        restart().await;
        agree(rig, PATIENCE, &[&kept]).await;
        node(rig, 3)
            .operator_state()
            .set_switch(Switch::Shadow, true);
        node(rig, 3).operator_state().commit().await.unwrap();
        restart().await;
        assert!(node(rig, 3).operator_state().switches().shadow);
    });
}

#[test]
fn replacing_every_node_in_turn_keeps_the_overrides_without_any_disk() {
    run(3, false, async |rig| {
        let specs = (0..600).map(|it| raise(&it.to_string(), it)).collect();
        let changes = node(rig, 1)
            .operator_state()
            .set_overrides(specs)
            .await
            .unwrap();
        let mut all: Vec<_> = changes.into_iter().map(|change| change.entry).collect();
        node(rig, 1)
            .operator_state()
            .remove_override(all.remove(0).id)
            .await
            .unwrap();
        node(rig, 1)
            .operator_state()
            .set_switch(Switch::Shadow, true);
        let all: Vec<_> = all.iter().collect();
        for old in 1..=3 {
            assert_eq!(join(rig, old + 3).await, sorted(&all));
            rig.leave(Seat(old)).await;
        }
        agree(rig, SPREAD, &all).await;
        assert!(node(rig, 6).operator_state().switches().shadow);
    });
}

#[test]
fn a_clock_that_is_ahead_neither_expires_nor_pins_an_override() {
    run(3, true, async |rig| {
        let (right, ahead) = (node(rig, 1), node(rig, 2));
        let timed = set(&right, lasting(block("a"), HOUR)).await;
        let unix_ms = || right.clock().unix_millis(right.now());
        ahead.clock().set_unix_millis(unix_ms() + DAY_MS);
        let from_the_future = set(&ahead, block("b")).await;
        sleep(Duration::from_secs(5)).await;
        right
            .operator_state()
            .remove_override(from_the_future.id)
            .await
            .unwrap();
        sleep(SPREAD).await;
        assert_eq!(
            (listed(&right), listed(&ahead)),
            (sorted(&[&timed]), sorted(&[]))
        );
        ahead.clock().set_unix_millis(unix_ms());
        agree(rig, PATIENCE, &[&timed]).await;
    });
}

#[test]
fn a_change_that_cannot_be_saved_applies_and_is_not_acknowledged() {
    run(1, true, async |rig| {
        let disk = rig.disk(Seat(1)).operator_log();
        for (user, fault) in [
            ("a", DiskFault::Hang),
            ("b", DiskFault::Fail(ErrorKind::StorageFull)),
        ] {
            disk.set_fault(Some(fault));
            let result = node(rig, 1)
                .operator_state()
                .set_overrides(vec![block(user)])
                .await;
            assert_matches!(result, Err(OverrideError::NotSaved(_)));
            assert!(!ask(&node(rig, 1), &[("user", user)], 1).await.is_allowed());
        }
        assert!(node(rig, 1).status().overrides.save_error.is_some());
        disk.set_fault(None);
        sleep(SPREAD).await;
        assert_eq!(node(rig, 1).status().overrides.save_error, None);
        rig.crash(Seat(1));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(join(rig, 1).await.unwrap().len(), 2);
    });
}

#[test]
fn overrides_add_no_idle_packets() {
    let idle_packets = |overrides: u64| {
        fleet::run(4, Timeouts::adaptive(), async |rig| {
            let specs = (0..overrides)
                .map(|it| raise(&it.to_string(), it))
                .collect();
            node(rig, 1)
                .operator_state()
                .set_overrides(specs)
                .await
                .unwrap();
            sleep(Duration::from_secs(10)).await;
            let before = rig.network().trace().sent();
            sleep(Duration::from_secs(52)).await;
            rig.network().trace().sent() - before
        })
    };
    let (without, with) = (idle_packets(0), idle_packets(500));
    assert!(with * 100 <= without * 102, "{with} and {without}");
}

#[test]
#[ignore = "long tier"]
fn the_cap_refuses_a_new_override_but_no_change_and_a_joining_node_gets_them_all() {
    run(1, false, async |rig| {
        let entry = node(rig, 1);
        let specs = (1..MAX_OVERRIDES)
            .map(|it| block(&it.to_string()))
            .collect();
        entry.operator_state().set_overrides(specs).await.unwrap();
        let refused = entry
            .operator_state()
            .set_overrides(vec![block("a"), block("b")])
            .await;
        assert_eq!(refused.unwrap_err(), OverrideError::Full);
        let last = set(&entry, block("a")).await;
        set(&entry, lasting(block("a"), HOUR)).await;
        entry
            .operator_state()
            .remove_override(last.id)
            .await
            .unwrap();
        set(&entry, block("b")).await;
        assert_eq!(join(rig, 2).await.unwrap().len(), MAX_OVERRIDES);
    });
}

#[test]
fn a_clock_that_is_briefly_fast_does_not_end_a_block_on_a_single_node() {
    run(1, true, async |rig| {
        let blocked = set(&node(rig, 1), lasting(block("a"), HOUR)).await;
        for step in [DAY_MS.cast_signed(), -DAY_MS.cast_signed()] {
            sleep(Duration::from_secs(10)).await;
            rig.shift_wall_clock(step);
        }
        agree(rig, SPREAD, &[&blocked]).await;
    });
}
