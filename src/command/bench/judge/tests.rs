//! The judge, on responses that the tests make up.

use std::path::Path;

use tollgate_config::PolicyFile;
use tollgate_limit::{HashKey, Nanos};

use super::{Judge, LimitVerdict, Run};
use crate::{
    arguments::VerdictArguments,
    command::{
        api_bodies::LimitResult,
        bench::{clients::Inventor, failover::Response},
    },
};

const HOURLY: &str = "limit = 320, window = '1h'";
/// Ten checks a second, so a crash may lose 10 + 2 units.
const STEP_MS: u64 = 100;

/// A number of equal responses.
#[derive(Clone, Copy)]
struct Phase {
    checks: u64,
    is_admitted: bool,
    decided_by: &'static str,
    node: &'static str,
    is_degraded: bool,
    reason: Option<&'static str>,
    lost_attempts: u64,
}

const fn admits(checks: u64, decided_by: &'static str, node: &'static str) -> Phase {
    Phase {
        checks,
        is_admitted: true,
        decided_by,
        node,
        is_degraded: false,
        reason: None,
        lost_attempts: 0,
    }
}

const fn refuses(checks: u64, node: &'static str) -> Phase {
    Phase {
        is_admitted: false,
        ..admits(checks, "owner", node)
    }
}

/// Judges the responses to one client of a limit with these settings.
fn judge(settings: &str, phases: &[Phase]) -> LimitVerdict {
    let text = format!("limit = [{{ name = 'a', key = ['user'], {settings} }}]");
    let file = PolicyFile::parse(Path::new("test"), &text, &HashKey::new([0; 16])).unwrap();
    let inventor = Inventor {
        policy: file.policies.policy("default").unwrap(),
        options: &VerdictArguments::default(),
        run: 1,
    };
    let client = inventor.clients(1).unwrap().remove(0);
    let window_ms = client.limits[0].rule.window().span().ceil_millis();
    let mut judge = Judge::default();
    let mut elapsed_ms = 0;
    for phase in phases {
        for _ in 0..phase.checks {
            let limit = LimitResult {
                name: "a".to_owned(),
                allowed: phase.is_admitted,
                window_ms,
                reset_after_ms: window_ms,
                decided_by: phase.decided_by.to_owned(),
                node: phase.node.to_owned(),
                degraded: phase.is_degraded,
                ..LimitResult::default()
            };
            let response = Response {
                allowed: phase.is_admitted,
                reason: phase.reason.map(str::to_owned),
                limits: vec![limit],
            };
            judge.record(
                &client,
                Nanos::from_millis(1_800_000_000_000 + elapsed_ms),
                &response,
                phase.lost_attempts,
            );
            elapsed_ms += STEP_MS;
        }
    }
    let run = Run {
        length: Nanos::from_millis(elapsed_ms),
        slowest: Nanos::ZERO,
        has_fault: false,
    };
    judge.finish(run).remove(0)
}

fn excess_and_bound(settings: &str, phases: &[Phase]) -> (u64, u64) {
    let verdict = judge(settings, phases);
    assert_eq!(verdict.keys_tested, 1);
    assert_eq!(
        verdict.keys_over_bound > 0,
        verdict.unmarked_excess > verdict.bound
    );
    (verdict.unmarked_excess, verdict.bound)
}

#[test]
fn a_healthy_cluster_may_not_admit_one_unit_too_many() {
    let with = |admitted| [admits(admitted, "owner", "n1"), refuses(200, "n1")];
    assert_eq!(excess_and_bound(HOURLY, &with(320)), (0, 0));
    assert_eq!(excess_and_bound(HOURLY, &with(321)), (1, 0));
}

#[test]
fn a_crash_may_lose_only_what_was_not_replicated() {
    let losing = |lost: u64| {
        [
            admits(100, "owner", "n1"),
            admits(30, "standby", "n2"),
            admits(190 + lost, "owner", "n2"),
            refuses(200, "n2"),
        ]
    };
    assert_eq!(excess_and_bound(HOURLY, &losing(12)), (12, 12));
    assert_eq!(excess_and_bound(HOURLY, &losing(100)), (100, 12));
}

#[test]
fn marked_admissions_are_shown_and_are_no_excess() {
    let marked = Phase {
        is_degraded: true,
        ..admits(320, "fallback", "n3")
    };
    let verdict = judge(HOURLY, &[admits(320, "owner", "n1"), marked]);
    assert_eq!(
        (verdict.exact, verdict.admitted, verdict.degraded),
        (320, 640, 320)
    );
    assert_eq!(verdict.unmarked_excess, 0);
}

#[test]
fn a_standby_beside_a_running_owner_adds_its_admissions_to_the_bound() {
    let phases = [
        admits(300, "owner", "n1"),
        admits(15, "standby", "n2"),
        admits(20, "owner", "n1"),
        refuses(200, "n1"),
    ];
    assert_eq!(excess_and_bound(HOURLY, &phases), (15, 12 + 15));
}

#[test]
fn a_tolerance_and_expiring_charges_widen_the_bound() {
    let phases = [admits(336, "cached", "n1"), refuses(200, "n1")];
    assert_eq!(
        excess_and_bound(&format!("{HOURLY}, tolerance = 0.05"), &phases),
        (16, 16)
    );
    // A twentieth of the 20 s has 11 checks.
    let short = "limit = 5, window = '1s', algorithm = 'fixed-window'";
    assert_eq!(
        excess_and_bound(short, &[admits(200, "owner", "n1")]),
        (100, 11)
    );
}

#[test]
fn a_sliding_window_may_not_exceed_its_limit_in_any_window() {
    let two_bursts = |pause| {
        let phases = [
            admits(5, "owner", "n1"),
            refuses(pause, "n1"),
            admits(5, "owner", "n1"),
            refuses(25, "n1"),
        ];
        excess_and_bound("limit = 5, window = '3s'", &phases)
    };
    assert_eq!([two_bursts(25), two_bursts(24)], [(0, 0), (1, 0)]);
}

#[test]
fn a_key_that_could_not_have_passed_its_bound_is_not_tested() {
    let phases = [admits(320, "owner", "n1"), refuses(12, "n2")];
    assert_eq!(judge(HOURLY, &phases).keys_tested, 0);
}

fn shortfall_and_bound(phases: &[Phase]) -> (u64, u64) {
    let verdict = judge(HOURLY, phases);
    assert_eq!(
        verdict.keys_over_shortfall_bound > 0,
        verdict.shortfall > verdict.shortfall_bound
    );
    (verdict.shortfall, verdict.shortfall_bound)
}

#[test]
fn a_healthy_cluster_may_not_refuse_one_unit_too_many() {
    let with = |admitted| [admits(admitted, "owner", "n1"), refuses(200, "n1")];
    assert_eq!(shortfall_and_bound(&with(320)), (0, 0));
    assert_eq!(shortfall_and_bound(&with(319)), (1, 0));
}

#[test]
fn a_fault_excuses_only_the_checks_that_may_count_twice() {
    let repeated = Phase {
        lost_attempts: 1,
        ..admits(3, "owner", "n1")
    };
    let marked = Phase {
        is_degraded: true,
        ..refuses(200, "n2")
    };
    let doubled = [
        admits(127, "owner", "n1"),
        repeated,
        admits(30, "standby", "n2"),
        marked,
    ];
    assert_eq!(shortfall_and_bound(&doubled), (160, 3 + 2));
}

#[test]
fn a_ban_a_fair_share_and_a_fallback_may_refuse_within_the_limit() {
    for (decided_by, reason) in [
        ("owner", "banned"),
        ("owner", "set_aside"),
        ("fallback", "undecided"),
    ] {
        let refusals = Phase {
            decided_by,
            reason: Some(reason),
            ..refuses(300, "n1")
        };
        let (shortfall, _) = shortfall_and_bound(&[admits(100, "owner", "n1"), refusals]);
        assert_eq!(shortfall, 0, "{reason}");
    }
}

#[test]
fn each_of_repeated_crashes_may_lose_what_was_not_replicated() {
    let crash = [
        admits(60, "owner", "n1"),
        admits(30, "standby", "n2"),
        admits(25, "owner", "n2"),
    ];
    let harmless = Phase {
        decided_by: "standby",
        ..refuses(30, "n1")
    };
    let phases = [&crash.repeat(3)[..], &[refuses(200, "n2"), harmless]].concat();
    assert_eq!(excess_and_bound(HOURLY, &phases), (25, 3 * 12));
}

#[test]
fn a_later_excess_does_not_hide_a_shortfall() {
    let marked = Phase {
        is_degraded: true,
        ..admits(320, "owner", "n3")
    };
    let phases = [admits(160, "owner", "n1"), refuses(100, "n1"), marked];
    assert_eq!(shortfall_and_bound(&phases), (100, 0));
}
