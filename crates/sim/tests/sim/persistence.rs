//! Counters survive restarts of the whole cluster, and stale disks do no harm.

mod adjustments;

use std::{io::ErrorKind, sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_limit::{
    Action, ActionError, AlgorithmSpec, BanSpec, CalendarUnit, Counted, Decision, Ending,
    LimitSpec, Nanos, Receipt,
};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{
        DiskFault, Rig, Seat, Settings,
        ask::{every_algorithm, every_saved_algorithm, limit, receipt, window},
    },
    shipped::{self, Profile},
};

use crate::asking::{HOUR, acquire, ask, refund};

const DAY_MS: i64 = 86_400_000;
const LONG: Nanos = Nanos::from_millis(300 * 86_400_000);
const KEYS: usize = 8;

struct Cluster(Rig);

fn run(nodes: u8, scenario: impl AsyncFnOnce(Cluster)) {
    let mut limits = every_algorithm(100, LONG);
    limits.extend([
        limit("short", 100, window(Nanos::from_millis(59_000))),
        limit("hour", 100, window(HOUR)),
        limit(
            "fixed-hour",
            100,
            AlgorithmSpec::FixedWindow { window: HOUR },
        ),
        limit(
            "month",
            100,
            AlgorithmSpec::CalendarWindow {
                unit: CalendarUnit::Month,
                time_zone: None,
            },
        ),
        LimitSpec {
            count: Counted::Failures,
            ban: Some(BanSpec {
                length: LONG,
                escalate: 1.0,
                longest: None,
                after: None,
                within: None,
            }),
            ..limit("login", 1, window(Nanos::from_millis(10_000)))
        },
    ]);
    let finished = Simulation::run_for(1, Duration::from_secs(10_000), async |simulation| {
        let rig = Rig::new(
            simulation,
            Settings {
                limits,
                timeouts: Timeouts::adaptive(),
                spans: None,
            },
        )
        .unwrap();
        rig.enable_persistence();
        // Leaves room to set the clock back within the certificates' validity.
        rig.shift_wall_clock(5 * DAY_MS);
        let cluster = Cluster(rig);
        cluster.start(1..=nodes).await;
        seconds(3).await;
        scenario(cluster).await;
    });
    finished.unwrap();
}

async fn seconds(count: u64) {
    sleep(Duration::from_secs(count)).await;
}

fn counters() -> impl Iterator<Item = (String, usize)> {
    every_saved_algorithm(1, LONG)
        .into_iter()
        .flat_map(|it| (0..KEYS).map(move |key| (it.name.clone(), key)))
}

impl Cluster {
    fn entry(&self) -> Arc<Node> {
        self.0.nodes().remove(0).1
    }

    async fn start(&self, seats: impl IntoIterator<Item = u8>) {
        for seat in seats {
            self.0.start(Seat(seat)).unwrap();
        }
        self.0.settle(Duration::from_secs(30)).await.unwrap();
    }

    /// Kills nodes one write interval after their last check.
    async fn kill(&self, seats: impl IntoIterator<Item = u8>) {
        seconds(1).await;
        seats
            .into_iter()
            .for_each(|seat| drop(self.0.crash(Seat(seat))));
    }

    async fn ask(&self, limit: &str, key: usize, units: u64) -> Decision {
        let values = &[(limit, &*key.to_string())];
        match limit {
            "permit" => acquire(&self.entry(), values).await,
            _ => ask(&self.entry(), values, units).await,
        }
    }

    async fn charge(&self, limit: &str, key: usize) -> Receipt {
        receipt(&self.entry(), &self.ask(limit, key, 1).await)
    }

    async fn act(&self, receipt: &Receipt, action: Action) -> Result<(), ActionError> {
        let node = self.entry();
        node.actions()
            .act(node.now(), receipt.clone(), action)
            .await
            .map(drop)
    }

    async fn ban(&self, key: usize) {
        self.act(
            &self.charge("login", key).await,
            Action::Report(Ending::Failure),
        )
        .await
        .unwrap();
    }

    async fn reset(&self, limit: &str, key: usize) {
        let (key, rule) = self.0.counter(limit, &key.to_string()).unwrap();
        self.entry().actions().reset(key, rule).await.unwrap();
    }

    async fn used(&self, limit: &str, key: usize) -> u64 {
        self.0
            .read(self.0.entries()[0], limit, &key.to_string())
            .await
            .unwrap()
            .used
    }

    /// Charges every counter one unit, which must make `used`.
    async fn count_to(&self, used: u64) {
        for (limit, key) in counters() {
            let decision = self.ask(&limit, key, 1).await;
            assert_eq!(
                (decision.limits[0].verdict.used, decision.is_degraded()),
                (used, false),
                "{limit}/{key}"
            );
        }
    }
}

#[test]
fn five_nodes_stop_at_once_and_start_in_any_order() {
    run(5, async |cluster| {
        cluster.count_to(1).await;
        for (used, order) in [(2, [3, 5, 1, 4, 2]), (3, [5, 4, 3, 2, 1])] {
            cluster.0.leave_all().await;
            cluster.start(order).await;
            cluster.count_to(used).await;
        }
    });
}

#[test]
fn a_rolling_restart_never_waits_for_saved_counters() {
    run(4, async |cluster| {
        let roll = async {
            for (used, seat) in (1..).zip([1, 2, 3, 4, 4, 1]) {
                cluster.count_to(used).await;
                cluster.0.leave(Seat(seat)).await;
                cluster.start([seat]).await;
            }
        };
        let is_waiting = |node: &Node| node.is_active() && node.persistence().unwrap().incomplete;
        let waiting = async {
            while !cluster.0.nodes().iter().any(|(_, node)| is_waiting(node)) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            biased;
            () = waiting => panic!("degraded at {:?}", cluster.0.network().now()),
            () = roll => {}
        }
    });
}

#[test]
fn one_node_keeps_exact_counts_through_forty_restarts() {
    run(1, async |cluster| {
        for used in 1..=40 {
            cluster.count_to(used).await;
            seconds(used % 3 * 3).await;
            cluster.0.leave_all().await;
            cluster.start([1]).await;
        }
    });
}

#[test]
fn bans_resets_and_used_receipts_are_saved_and_short_windows_are_not() {
    run(3, async |cluster| {
        let (spent, unspent) = (
            cluster.charge("hour", 0).await,
            cluster.charge("hour", 0).await,
        );
        cluster.charge("hour", 1).await;
        cluster.charge("short", 0).await;
        cluster.ban(0).await;
        cluster.ban(1).await;
        seconds(2).await;
        cluster.act(&spent, Action::Refund).await.unwrap();
        cluster.reset("hour", 1).await;
        cluster.reset("login", 1).await;
        cluster.kill(1..=3).await;
        cluster.start(1..=3).await;
        for (limit, key, used) in [
            ("hour", 0, 1),
            ("hour", 1, 0),
            ("short", 0, 0),
            ("login", 0, 1),
            ("login", 1, 0),
        ] {
            assert_eq!(cluster.used(limit, key).await, used, "{limit}/{key}");
        }
        assert_eq!(
            cluster.act(&spent, Action::Refund).await,
            Err(ActionError::Used)
        );
        cluster.act(&unspent, Action::Refund).await.unwrap();
        assert_eq!(cluster.used("hour", 0).await, 0);
    });
}

#[test]
fn an_owner_and_its_standby_are_killed_and_return_at_once_or_later() {
    run(5, async |cluster| {
        cluster.count_to(1).await;
        for (used, downtime) in [(2, 0), (3, 20)] {
            cluster.kill([4, 5]).await;
            seconds(downtime).await;
            cluster.start([4, 5]).await;
            seconds(5).await;
            cluster.count_to(used).await;
        }
    });
}

/// A peer can save the news of a node's recovery before that node has saved its new member list.
#[test]
fn all_nodes_crash_again_at_any_moment_of_their_recovery() {
    run(3, async |cluster| {
        cluster.count_to(1).await;
        for (used, millis) in (2..).zip((0..6_000).step_by(400)) {
            seconds(15).await;
            cluster.kill(1..=3).await;
            for seat in (1..=3).map(Seat) {
                cluster.0.start(seat).unwrap();
            }
            sleep(Duration::from_millis(millis)).await;
            let slow_disks = [1, 3].map(|seat| cluster.0.disk(Seat(seat)));
            for disk in &slow_disks {
                disk.set_fault(Some(DiskFault::Hang));
            }
            seconds(1).await;
            cluster.kill(1..=3).await;
            for disk in &slow_disks {
                disk.set_fault(None);
            }
            cluster.start(1..=3).await;
            seconds(20).await;
            cluster.count_to(used).await;
        }
    });
}

#[test]
fn five_nodes_restart_as_four_or_as_six() {
    for seats in [&[2, 3, 4, 5][..], &[6, 1, 2, 3, 4, 5]] {
        run(5, async |cluster| {
            cluster.count_to(1).await;
            cluster.0.leave_all().await;
            cluster.start(seats.iter().copied()).await;
            cluster.count_to(2).await;
        });
    }
}

#[test]
fn responses_are_degraded_until_the_saved_state_is_back_or_five_minutes_have_passed() {
    run(3, async |cluster| {
        cluster.count_to(1).await;
        cluster.kill(1..=3).await;
        for _ in 0..2 {
            cluster.kill([1]).await;
            cluster.0.start(Seat(1)).unwrap();
            seconds(290).await;
            assert!(cluster.ask("hour", 0, 1).await.is_degraded());
            assert!(!cluster.ask("short", 0, 1).await.is_degraded());
        }
        seconds(15).await;
        assert!(!cluster.ask("hour", 0, 1).await.is_degraded());
        seconds(600).await;
        cluster.start([2]).await;
        cluster.count_to(2).await;
    });
}

#[test]
fn reports_take_effect_while_nodes_are_missing() {
    run(3, async |cluster| {
        cluster.count_to(1).await;
        cluster.kill(1..=3).await;
        cluster.0.start(Seat(1)).unwrap();
        seconds(20).await;
        let login = cluster.charge("login", 0).await;
        let success = || cluster.act(&login, Action::Report(Ending::Success));
        assert_eq!(success().await, Ok(()));
        assert_eq!(success().await, Err(ActionError::Used));
        let next = cluster.ask("login", 0, 1).await;
        assert!(next.is_allowed() && next.is_degraded());
    });
}

#[test]
fn downtime_expires_counts_and_a_clock_set_back_extends_none() {
    let limits = ["hour", "fixed-hour", "month", "log"];
    for (shift, expected) in [
        (DAY_MS / 48, [40, 40, 40, 40]),
        (DAY_MS, [0, 0, 40, 40]),
        // From 20 January into February.
        (12 * DAY_MS, [0, 0, 0, 40]),
        (-3 * DAY_MS, [40, 40, 40, 40]),
    ] {
        run(1, async |cluster| {
            for limit in limits {
                cluster.ask(limit, 1, 7).await;
            }
            seconds(7_200).await;
            for limit in limits {
                cluster.ask(limit, 0, 40).await;
            }
            cluster.kill([1]).await;
            cluster.0.shift_wall_clock(shift);
            cluster.start([1]).await;
            for (limit, used) in limits.into_iter().zip(expected) {
                assert_eq!(
                    cluster.used(limit, 0).await,
                    used,
                    "{limit} after {shift} ms"
                );
            }
            for (limit, slice) in [("hour", 360), ("fixed-hour", 0)] {
                assert_eq!(cluster.used(limit, 1).await, 0, "{limit} had expired");
                let left = cluster
                    .0
                    .read(Seat(1), limit, "0")
                    .await
                    .unwrap()
                    .reset_after
                    .ceil_seconds();
                assert!(
                    left.cast_signed() <= (3_600 + slice - shift.max(0) / 1_000).max(0),
                    "{limit}: {left} s"
                );
            }
        });
    }
}

/// Node 3 is away while counters are refunded and reset and bans are lifted.
fn return_with_a_stale_disk(meanwhile: impl AsyncFnOnce(&Cluster)) {
    run(3, async |cluster| {
        cluster.count_to(1).await;
        let mut receipts = Vec::new();
        for key in 0..20 {
            receipts.push(cluster.charge("month", key).await);
            cluster.charge("month", 100 + key).await;
            cluster.ban(key).await;
        }
        cluster.kill([3]).await;
        cluster.start([]).await;
        for (key, receipt) in receipts.iter().enumerate() {
            cluster.act(receipt, Action::Refund).await.unwrap();
            cluster.reset("month", 100 + key).await;
            cluster.reset("login", key).await;
        }
        cluster.count_to(2).await;
        // Long enough for the departure to be recorded.
        seconds(15).await;
        cluster.0.shift_wall_clock(DAY_MS);
        meanwhile(&cluster).await;
        cluster.start([3]).await;
        cluster.count_to(3).await;
        // Nor may the stale counters stay on its disk.
        seconds(3).await;
        for _ in 0..2 {
            for (limit, key) in
                (0..20).flat_map(|key| [("month", key), ("month", 100 + key), ("login", key)])
            {
                assert_eq!(cluster.used(limit, key).await, 0, "{limit}/{key}");
            }
            cluster.kill(1..=3).await;
            cluster.start([3, 2, 1]).await;
        }
    });
}

#[test]
fn a_stale_disk_undoes_nothing() {
    return_with_a_stale_disk(async |_| {});
}

#[test]
fn a_stale_disk_undoes_nothing_after_all_other_nodes_have_restarted() {
    return_with_a_stale_disk(async |cluster| {
        for seat in [1, 2] {
            cluster.0.leave(Seat(seat)).await;
            cluster.start([seat]).await;
            seconds(3).await;
        }
        cluster.0.leave_all().await;
        cluster.start([1, 2]).await;
        // The tombstones of the bans expire, which one node simulates much faster than two.
        seconds(6).await;
        cluster.0.leave(Seat(2)).await;
        seconds(4_000).await;
    });
}

#[test]
fn a_stale_disk_restores_no_ban_whose_tombstone_has_expired() {
    run(3, async |cluster| {
        for key in 0..20 {
            cluster.ban(key).await;
        }
        cluster.kill(1..=3).await;
        cluster.start([1, 2]).await;
        for key in 0..20 {
            cluster.reset("login", key).await;
        }
        seconds(6).await;
        cluster.0.leave(Seat(2)).await;
        seconds(3).await;
        // A restored tombstone of a ban lasts an hour.
        cluster.kill([1]).await;
        cluster.start([1]).await;
        seconds(4_000).await;
        cluster.start([3]).await;
        for key in 0..20 {
            assert!(cluster.ask("login", key, 1).await.is_allowed(), "{key}");
        }
    });
}

#[test]
fn a_stale_disk_restores_no_ban_that_was_lifted_in_a_minority() {
    run(2, async |cluster| {
        cluster.ban(0).await;
        cluster.kill([1]).await;
        seconds(30).await;
        cluster.reset("login", 0).await;
        // Node 2 becomes the cluster. Once it has restarted, only a departure shows that it outlived node 1.
        seconds(300).await;
        cluster.kill([2]).await;
        cluster.start([2]).await;
        seconds(4_000).await;
        cluster.start([1]).await;
        assert!(cluster.ask("login", 0, 1).await.is_allowed());
    });
}

#[test]
fn a_failing_disk_delays_no_check_is_reported_and_catches_up() {
    for fault in [
        DiskFault::Fail(ErrorKind::StorageFull),
        DiskFault::Fail(ErrorKind::ReadOnlyFilesystem),
        DiskFault::Hang,
    ] {
        run(1, async |cluster| {
            cluster.0.disk(Seat(1)).set_fault(Some(fault));
            for used in 1..=10 {
                let before = cluster.0.network().now();
                cluster.count_to(used).await;
                assert_eq!(cluster.0.network().now(), before);
                seconds(1).await;
            }
            let report = cluster.entry().persistence().unwrap();
            assert!(report.error.is_some() && report.failures > 0, "{report:?}");
            assert!(report.last_write_age >= Some(Duration::from_secs(10)));
            cluster.0.disk(Seat(1)).set_fault(None);
            seconds(17).await;
            assert_eq!(cluster.entry().persistence().unwrap().error, None);
            cluster.kill([1]).await;
            cluster.start([1]).await;
            cluster.count_to(11).await;
        });
    }
}

#[test]
fn checks_are_degraded_while_the_disk_is_read_and_count_afterwards() {
    run(1, async |cluster| {
        // Log time is then far ahead of the next boot's clock.
        seconds(2 * 3600).await;
        cluster.count_to(1).await;
        cluster.0.leave(Seat(1)).await;
        let disk = cluster.0.disk(Seat(1));
        disk.set_read_time(Duration::from_secs(20));
        cluster.0.start(Seat(1)).unwrap();
        seconds(1).await;
        assert!(!cluster.entry().is_restored());
        assert!(!cluster.ask("short", 0, 1).await.is_degraded());
        for (limit, key) in counters().chain([("hour".to_owned(), 0)]) {
            let decision = cluster.ask(&limit, key, 1).await;
            assert!(decision.is_degraded(), "{limit}/{key}");
        }
        // It stops while it is still reading, so these checks are saved without a snapshot.
        cluster.entry().save().await;
        cluster.kill([1]).await;
        disk.set_read_time(Duration::ZERO);
        cluster.start([1]).await;
        let keys = cluster.entry().snapshot().store.keys;
        assert_eq!(keys, counters().count() as u64 + 1);
        cluster.count_to(3).await;
        assert_eq!(cluster.used("hour", 0).await, 1);
    });
}

#[test]
fn a_restore_delays_a_refund_without_a_receipt_and_refuses_a_reset() {
    run(1, async |cluster| {
        cluster.ask("hour", 0, 5).await;
        cluster.0.leave(Seat(1)).await;
        cluster
            .0
            .disk(Seat(1))
            .set_read_time(Duration::from_secs(20));
        cluster.0.start(Seat(1)).unwrap();
        seconds(1).await;
        let refunded = refund(&cluster.entry(), &[("hour", "0")], 2).await.unwrap();
        assert_eq!(refunded[0].now, None, "the refund is pending");
        let (key, rule) = cluster.0.counter("hour", "0").unwrap();
        cluster
            .entry()
            .actions()
            .reset(key, rule)
            .await
            .unwrap_err();
        // A short window is not saved, so its reset need not wait.
        cluster.reset("short", 0).await;
        seconds(25).await;
        assert_eq!(cluster.used("hour", 0).await, 3);
        cluster.reset("hour", 0).await;
        assert_eq!(cluster.used("hour", 0).await, 0);
    });
}

#[test]
fn a_failed_last_write_is_retried() {
    run(1, async |cluster| {
        let disk = cluster.0.disk(Seat(1));
        disk.set_fault(Some(DiskFault::Fail(ErrorKind::StorageFull)));
        cluster.count_to(1).await;
        let node = cluster.entry();
        tokio::join!(node.save(), async {
            seconds(1).await;
            disk.set_fault(None);
        });
        drop(node);
        cluster.kill([1]).await;
        cluster.start([1]).await;
        cluster.count_to(2).await;
    });
}

#[test]
fn writes_follow_changes_and_disk_use_follows_live_state() {
    run(1, async |cluster| {
        let report = || cluster.entry().persistence().unwrap();
        for key in 0..40_000 {
            cluster.ask("hour", key, 1).await;
        }
        seconds(100).await;
        let full = report().bytes;
        cluster.ask("month", 0, 1).await;
        seconds(200).await;
        assert!((full + 1..full + 200).contains(&report().bytes));
        assert!(report().last_write_age >= Some(Duration::from_secs(199)));
        tokio::time::advance(Duration::from_secs(4_000)).await;
        seconds(130).await;
        assert!(report().bytes < 1_000, "{:?} of {full}", report());
    });
}

#[test]
fn full_restarts_under_load_stay_within_the_bound() {
    // In seed 60 a node without saved state is the first to be active.
    let report = shipped::run_profile(60, Profile::FullRestart);
    assert!(report.is_good() && report.checks > 1_000, "{report:?}");
}
