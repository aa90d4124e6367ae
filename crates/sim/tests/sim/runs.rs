//! Whole runs with seeded faults, judged by the checker.

use tollgate_limit::{DecidedBy, Nanos, Reason};
use tollgate_sim::{
    Report,
    history::{History, Response},
    shipped::{self, Profile},
};

#[track_caller]
fn assert_passes(report: Report) -> History {
    let (command, violations, trouble) = (&report.command, &report.violations, &report.trouble);
    assert!(report.is_good(), "{command}: {violations:#?} {trouble:#?}");
    assert!(report.checks > 3_000, "{command}: {} checks", report.checks);
    report.history.unwrap()
}

#[test]
fn a_healthy_cluster_is_exact() {
    let report = shipped::run_profile(0, Profile::Calm);
    assert_eq!((report.degraded, &report.worst), (0, &None));
    let history = assert_passes(report);
    // The workload reaches the limits; otherwise the checker would have nothing to judge.
    let refuses = |limit: &str, reason: Reason| {
        let mut answers = history.answers.iter();
        answers.any(|it| it.key.starts_with(limit) && it.response == Response::Refused(reason))
    };
    for limit in [
        "lasting/", "quick", "hard", "soft", "log/", "fixed", "token", "permit",
    ] {
        assert!(refuses(limit, Reason::LimitExceeded), "{limit}");
    }
    for limit in [
        "credit-soft",
        "credit-fixed",
        "credit-token",
        "lasting-credit",
    ] {
        let mut admissions = history.answers.iter().filter(|it| it.admitted() > 0);
        assert!(admissions.any(|it| it.key.starts_with(limit) && it.by == DecidedBy::Cached));
        assert!(refuses(limit, Reason::LimitExceeded), "{limit}");
    }
    assert!(refuses("leaky", Reason::QueueFull));
    assert!(refuses("login", Reason::Banned));
}

#[test]
fn planned_changes_lose_nothing() {
    let history = assert_passes(shipped::run_profile(1, Profile::Planned));
    assert!(history.faults.is_empty() && history.changes.len() > 1);
}

#[test]
fn a_crash_stays_within_the_bound() {
    assert_passes(shipped::run_profile(2, Profile::Crash));
}

#[test]
fn overlapping_crashes_stay_within_the_bound() {
    assert_passes(shipped::run_profile(8, Profile::Crashes));
}

#[test]
fn a_standby_that_rejoins_in_a_one_way_partition_takes_over_with_its_replica() {
    assert_passes(shipped::run_profile(203, Profile::LongPartition));
}

#[test]
fn a_loss_ends_on_a_node_that_missed_the_return_of_its_member() {
    assert_passes(shipped::run_profile(29, Profile::Mixed));
}

#[test]
fn network_faults_stay_within_the_bound() {
    assert_passes(shipped::run_profile(3, Profile::Network));
}

#[test]
fn mixed_faults_stay_within_the_bound() {
    assert_passes(shipped::run_profile(4, Profile::Mixed));
}

#[test]
fn pauses_stay_within_the_bound() {
    assert_passes(shipped::run_profile(6, Profile::Pauses));
}

#[test]
fn false_suspicions_stay_within_the_bound() {
    let history = assert_passes(shipped::run_profile(10, Profile::FalseSuspicion));
    assert!(
        history.holds.len() > history.rules.len(),
        "no key changed its owner"
    );
}

#[test]
fn a_long_partition_stays_within_the_bound() {
    let history = assert_passes(shipped::run_profile(11, Profile::LongPartition));
    let fault = &history.faults[0];
    assert!(fault.until().saturating_sub(fault.since()) > Nanos::from_millis(20_000));
}

/// With equal clocks, the safe skew, and an hour.
#[test]
fn fifty_faults_keep_every_ledger() {
    for seed in [0, 1, 3] {
        let report = shipped::run_profile(seed, Profile::Storm);
        assert_eq!(report.trouble, [""; 0], "{}", report.command);
        assert!(report.degraded > 0);
    }
}

/// Fault plans that exposed a bug: a log handed off by a node that had counted nothing itself (43), a refund
/// that outlived its charge (57), reordered streams of one follower (97), charges of a standby that were
/// refunded at the owner (99, 261), a congestion window that stayed small (437), adjustments that a partition
/// repeats (233, 472, 873), and a refund that it delays beyond one of two windows (611).
#[test]
fn fault_plans_that_exposed_a_bug_keep_every_guarantee() {
    for seed in [43, 57, 97, 99, 233, 261, 437, 472, 611, 873] {
        assert_passes(shipped::run(seed));
    }
    // A member that was reported lost and then left gracefully kept its slots degraded.
    assert_passes(shipped::run_profile(0, Profile::Rollouts));
}
