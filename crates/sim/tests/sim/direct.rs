//! The counters of Envoy's service and `CL.THROTTLE` on a cluster of three.

use std::{assert_matches, sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_cluster::Switch;
use tollgate_limit::{
    CounterOperation, CounterState, DecidedBy, DirectCounter, KeySpace, Nanos, NowOrLater, Window,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{LinkConditions, Simulation, rig::Seat};

use crate::{asking::HOUR, cluster::Cluster};

const SECOND: Duration = Duration::from_secs(1);

fn window(limit: u32, length: Nanos) -> DirectCounter<'static> {
    DirectCounter::envoy(
        b"shop",
        &[(b"user", b"ann")],
        limit,
        Window::new(length).unwrap(),
    )
}

fn bucket(capacity: u64, count: u64) -> DirectCounter<'static> {
    DirectCounter::redis(b"ann", capacity, count, Window::new(HOUR).unwrap())
}

/// The nodes by their role for one counter.
struct Roles {
    owner: Arc<Node>,
    standby: Arc<Node>,
    entry: Arc<Node>,
}

fn seat(node: &Node) -> Seat {
    Seat::of(&node.config().node).unwrap()
}

fn run(counter: DirectCounter<'_>, scenario: impl AsyncFnOnce(&Cluster, Roles)) {
    let run = Simulation::run(1, async |simulation| {
        let cluster = Cluster::start(simulation, 3, Timeouts::default()).await;
        let slot = counter.key(&cluster.nodes[0].config().hash_key).slot();
        let owner = cluster.rig.owner(Seat(1), slot).unwrap();
        let standby = cluster.rig.standby(Seat(1), slot).unwrap();
        let entry = Seat(6 - owner.0 - standby.0);
        let [owner, standby, entry] =
            [owner, standby, entry].map(|seat| cluster.rig.node(seat).unwrap());
        scenario(
            &cluster,
            Roles {
                owner,
                standby,
                entry,
            },
        )
        .await;
    });
    run.unwrap();
}

async fn one(node: &Node, operation: CounterOperation<'_>) -> CounterState {
    node.direct_counters()
        .count(&[operation], None)
        .resolve()
        .await[0]
}

/// Whether each operation was over the limit, and what was used after it.
async fn batch(node: &Node, operations: &[CounterOperation<'_>]) -> Vec<(bool, u64)> {
    let states = node
        .direct_counters()
        .count(operations, None)
        .resolve()
        .await;
    states.iter().map(|it| (it.is_over, it.used)).collect()
}

#[test]
fn concurrent_batches_share_one_count_and_need_no_round_trip_per_charge() {
    for counter in [window(1000, HOUR), bucket(1000, 1)] {
        run(counter, async |cluster, roles| {
            let network = cluster.rig.network();
            network.set_conditions(LinkConditions {
                delay: Duration::from_millis(1),
                ..LinkConditions::default()
            });
            let (start, charges) = (network.now(), vec![counter.charge(1); 1000]);
            assert_matches!(
                roles.owner.direct_counters().count(&charges[..100], None),
                NowOrLater::Now(_)
            );
            let (first, second) = tokio::join!(
                batch(&roles.entry, &charges),
                batch(&roles.standby, &charges)
            );
            assert!(first.is_sorted() && second.is_sorted());
            assert_eq!(
                first
                    .iter()
                    .chain(&second)
                    .filter(|(over, _)| !over)
                    .count(),
                900
            );
            assert!(network.now() < start + Duration::from_millis(20));
        });
    }
}

#[test]
fn operations_on_a_key_take_effect_in_order_from_any_node() {
    let (window, bucket) = (window(5, HOUR), bucket(5, 1));
    let (operations, expected): (Vec<_>, Vec<_>) = [
        (window.charge(4), (false, 4)),
        (bucket.charge(5), (false, 5)),
        (window.charge(4), (true, 8)),
        (bucket.charge(1), (true, 5)),
        (bucket.charge(0), (false, 5)),
        (window.refund(1), (false, 7)),
        (window.charge(0), (true, 7)),
        (bucket.refund(2), (false, 3)),
        (bucket.charge(1), (false, 4)),
        (window.refund(6), (false, 1)),
        (window.charge(4), (false, 5)),
        (window.refund(0), (false, 5)),
        (window.refund(99), (false, 0)),
        (bucket.refund(99), (false, 0)),
    ]
    .into_iter()
    .unzip();
    run(window, async |cluster, _| {
        for node in &cluster.nodes {
            assert_eq!(batch(node, &operations).await, expected);
        }
    });
}

#[test]
fn a_cached_refusal_of_a_window_applies_only_while_it_is_overdrawn() {
    let length = Nanos::from_millis(5000);
    let counter = window(5, length);
    run(counter, async |_, Roles { entry, .. }| {
        let left = one(&entry, counter.charge(0)).await.reset_after;
        sleep(left.saturating_add(Nanos::from_millis(4500)).into()).await;
        let charge = async |counter: DirectCounter<'_>, units| {
            let state = one(&entry, counter.charge(units)).await;
            (state.is_over, state.used, state.decided_by)
        };
        assert_eq!(charge(counter, 9).await, (true, 9, DecidedBy::Owner));
        assert_eq!(charge(counter, 9).await, (true, 9, DecidedBy::Cached));
        sleep(Duration::from_millis(600)).await;
        assert_eq!(charge(counter, 9).await, (true, 9, DecidedBy::Owner));
        for _ in 0..2 {
            assert_eq!(charge(counter, 0).await, (true, 9, DecidedBy::Owner));
        }
        assert_eq!(
            charge(window(20, length), 9).await,
            (false, 18, DecidedBy::Owner)
        );
        assert_eq!(charge(counter, 1).await, (true, 19, DecidedBy::Owner));
        let key = counter.key(&entry.config().hash_key);
        let read = entry.counter(key, counter.rule()).await.unwrap().verdict;
        assert_eq!((read.is_allowed(), read.used), (false, 19));
        entry.actions().reset(key, counter.rule()).await.unwrap();
        assert_eq!(charge(counter, 1).await, (false, 1, DecidedBy::Owner));
    });
}

#[test]
fn a_refusal_of_a_bucket_reports_what_really_remains() {
    let counter = bucket(5, 1);
    run(counter, async |_, Roles { owner, entry, .. }| {
        one(&owner, counter.charge(2)).await;
        assert_eq!(one(&entry, counter.charge(4)).await.remaining, 3);
        one(&owner, counter.charge(3)).await;
        assert_eq!(one(&entry, counter.charge(4)).await.remaining, 0);
        one(&entry, counter.charge(1)).await;
        assert_eq!(
            one(&entry, counter.charge(1)).await.decided_by,
            DecidedBy::Cached
        );
        sleep(SECOND / 10).await;
        assert!(!one(&entry, bucket(5, 1 << 40).charge(1)).await.is_over);
        assert!(!one(&entry, counter.charge(1)).await.is_over);
    });
}

#[test]
fn charges_keep_their_order_when_a_cached_refusal_expires() {
    let counter = window(1, HOUR);
    run(counter, async |_, Roles { entry, .. }| {
        one(&entry, counter.charge(2)).await;
        sleep(Duration::from_millis(1100)).await;
        let found = batch(&entry, &[2, 2, 0].map(|units| counter.charge(units))).await;
        assert_eq!(found, [(true, 4), (true, 6), (true, 6)]);
    });
}

#[test]
fn a_debt_survives_a_crash_and_a_handoff() {
    let counter = window(5, HOUR);
    run(
        counter,
        async |cluster,
               Roles {
                   owner,
                   standby,
                   entry,
               }| {
            one(&owner, counter.charge(8)).await;
            sleep(SECOND).await;
            cluster.rig.crash(seat(&owner));
            let state = one(&entry, counter.charge(3)).await;
            assert_eq!(
                (state.is_over, state.used, state.decided_by),
                (true, 11, DecidedBy::Standby)
            );
            let refunded = one(&entry, counter.refund(2)).await;
            assert!(refunded.degraded && !refunded.is_over);
            cluster.settle().await;
            sleep(SECOND).await;
            cluster.rig.leave(seat(&standby)).await;
            cluster.settle().await;
            assert_eq!(batch(&entry, &[counter.charge(0)]).await, [(true, 9)]);
        },
    );
}

#[test]
fn the_fallback_answers_within_the_timeout_and_its_debt_is_counted_once() {
    let counter = window(5, HOUR);
    run(
        counter,
        async |cluster,
               Roles {
                   owner,
                   standby,
                   entry,
               }| {
            one(&entry, counter.charge(4)).await;
            let (network, timeout) = (cluster.rig.network(), Duration::from_millis(15));
            // The owner charges too, but its response arrives late.
            for peer in [&owner, &standby] {
                network.block(seat(peer).address(), seat(&entry).address());
            }
            let start = network.now();
            let state = entry
                .direct_counters()
                .count(&[counter.charge(3)], Some(timeout))
                .resolve()
                .await[0];
            // Timers round up to a millisecond.
            assert!(network.now() <= start + timeout + Duration::from_millis(1));
            assert_eq!(
                (state.is_over, state.used, state.decided_by),
                (true, 7, DecidedBy::Fallback)
            );
            assert!(state.degraded);
            network.heal_all();
            sleep(3 * SECOND).await;
            assert_eq!(one(&owner, counter.charge(0)).await.used, 7);
        },
    );
}

#[test]
fn a_refund_in_fallback_takes_effect_at_once_and_reaches_the_owner_once() {
    for counter in [window(9, HOUR), bucket(9, 1)] {
        run(counter, async |cluster, Roles { owner, entry, .. }| {
            one(&entry, counter.charge(4)).await;
            cluster.rig.suspend(seat(&entry));
            // Reads time out until both circuit breakers are open.
            while let NowOrLater::Later(read) =
                entry.direct_counters().count(&[counter.charge(0)], None)
            {
                read.await;
            }
            let found = batch(&entry, &[counter.charge(3), counter.refund(2)]).await;
            assert_eq!(found, [(false, 7), (false, 5)]);
            cluster.rig.resume(seat(&entry));
            sleep(5 * SECOND).await;
            assert_eq!(one(&owner, counter.charge(0)).await.used, 5);
        });
    }
}

#[test]
fn a_refund_finds_a_fallback_charge_that_the_owner_still_lacks() {
    let counter = window(9, HOUR);
    run(counter, async |cluster, Roles { owner, entry, .. }| {
        cluster.rig.suspend(seat(&entry));
        let charged = one(&entry, counter.charge(3)).await;
        assert_eq!(charged.decided_by, DecidedBy::Fallback);
        cluster.rig.resume(seat(&entry));
        while one(&entry, counter.charge(0)).await.decided_by != DecidedBy::Owner {
            sleep(Duration::from_millis(5)).await;
        }
        one(&entry, counter.refund(3)).await;
        sleep(5 * SECOND).await;
        assert_eq!(one(&owner, counter.charge(0)).await.used, 0);
    });
}

#[test]
fn the_owner_gets_the_part_of_a_refund_that_the_fallback_lacks() {
    for counter in [window(20, HOUR), bucket(20, 1)] {
        run(counter, async |cluster, Roles { owner, entry, .. }| {
            one(&entry, counter.charge(1)).await;
            one(&owner, counter.charge(9)).await;
            cluster.rig.suspend(seat(&entry));
            batch(&entry, &[counter.charge(2), counter.refund(7)]).await;
            cluster.rig.resume(seat(&entry));
            sleep(5 * SECOND).await;
            assert_eq!(one(&owner, counter.charge(0)).await.used, 5);
        });
    }
}

/// A reset, the refund of a drained charge, and that of an ended window.
#[test]
fn after_a_failure_no_refund_waits_for_units_that_cannot_arrive() {
    let short_window = window(100, Nanos::from_millis(5000));
    for (counter, units) in [
        (bucket(100, 1), 100),
        (bucket(100, 3600), 4),
        (short_window, 4),
    ] {
        run(counter, async |cluster, Roles { standby, entry, .. }| {
            cluster.rig.crash(seat(&standby));
            sleep(8 * SECOND).await;
            let mut refund = counter.refund(units);
            refund.charged_window = one(&entry, counter.charge(4)).await.charged_window;
            sleep(5 * SECOND).await;
            let state = one(&entry, refund).await;
            assert_eq!((state.used, state.degraded), (0, false), "{counter:?}");
        });
    }
}

#[test]
fn a_refund_that_may_take_later_charges_raises_one_warning() {
    let counter = window(100, HOUR);
    run(counter, async |cluster, roles| {
        cluster.rig.crash(seat(&roles.standby));
        sleep(8 * SECOND).await;
        one(&roles.entry, counter.refund(4)).await;
        sleep(5 * SECOND).await;
        assert_eq!(roles.owner.snapshot().lost_adjustments, 1);
    });
}

#[test]
fn a_refund_that_names_its_window_spares_the_next_one() {
    let counter = window(9, Nanos::from_millis(5000));
    run(counter, async |_, Roles { entry, .. }| {
        let mut refund = counter.refund(2);
        refund.charged_window = one(&entry, counter.charge(4)).await.charged_window;
        assert_eq!(one(&entry, refund).await.used, 2);
        sleep(5 * SECOND).await;
        one(&entry, counter.charge(3)).await;
        assert_eq!(one(&entry, refund).await.used, 3);
    });
}

#[test]
fn the_fallback_does_not_inherit_the_previous_windows_count() {
    let counter = window(5, Nanos::from_millis(5000));
    run(counter, async |cluster, Roles { entry, .. }| {
        let left = one(&entry, counter.charge(0)).await.reset_after;
        sleep(Duration::from(left) + 4 * SECOND).await;
        one(&entry, counter.charge(5)).await;
        sleep(2 * SECOND).await;
        cluster.rig.suspend(seat(&entry));
        let state = one(&entry, counter.charge(1)).await;
        assert_eq!((state.used, state.decided_by), (1, DecidedBy::Fallback));
    });
}

#[test]
fn reports_and_the_kill_switch_cover_direct_counters() {
    let counter = window(1, HOUR);
    run(counter, async |_, Roles { owner, entry, .. }| {
        batch(&owner, &[counter.charge(1); 3]).await;
        batch(&entry, &[counter.charge(1); 2]).await;
        for node in [&owner, &entry] {
            let hot = &node.hot_keys().keys[0];
            assert_eq!(
                (&*hot.policy, &*hot.name, hot.refused),
                ("(envoy)", "domain=shop, user=ann", 2)
            );
            let tally = node.direct_counters().limit(KeySpace::Envoy).tally();
            assert_eq!(tally.refused(DecidedBy::Owner), 2);
        }
        entry.operator_state().set_switch(Switch::Kill, true);
        assert_eq!(
            batch(&entry, &[counter.charge(9), counter.refund(1)]).await,
            [(false, 0), (false, 4)]
        );
        entry.operator_state().set_switch(Switch::Kill, false);
        assert_eq!(one(&entry, counter.charge(0)).await.used, 4);
    });
}

#[test]
fn every_operation_in_a_minority_is_degraded() {
    let counter = window(5, HOUR);
    run(counter, async |cluster, Roles { owner, .. }| {
        let operations = [counter.charge(2), counter.refund(1), counter.charge(0)];
        let healthy = owner
            .direct_counters()
            .count(&operations, None)
            .resolve()
            .await;
        assert!(healthy.iter().all(|state| !state.degraded), "{healthy:?}");
        sleep(30 * SECOND).await;
        cluster.rig.suspend(seat(&owner));
        sleep(10 * SECOND).await;
        let isolated = owner
            .direct_counters()
            .count(&operations, None)
            .resolve()
            .await;
        assert!(isolated.iter().all(|state| state.degraded), "{isolated:?}");
    });
}
