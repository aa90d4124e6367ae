//! The notes and caveats of a report.

use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Counted, HashKey, KeyHash, Limit, LimitSpec, Nanos, Policies,
};
use tollgate_store::StoreStats;

use super::{LogSummary, Report, share};
use crate::backtest::{
    plan::Plans,
    tally::{self, PolicyTally, most_refused::MostRefused},
};

fn plans(change: impl FnOnce(&mut LimitSpec)) -> Plans {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: Nanos::from_millis(3_600_000),
        slices: 10,
    };
    let mut spec = LimitSpec::new("per-ip", Amount::Fixed(10), algorithm);
    spec.key = vec!["ip".to_owned()];
    change(&mut spec);
    let mut policies = Policies::new();
    let limit = Limit::new("api", spec, &HashKey::new([0; 16])).unwrap();
    policies.add("api", limit).unwrap();
    Plans::new(&policies, None).unwrap()
}

fn report(change: impl FnOnce(&mut PolicyTally), stats: &StoreStats) -> Report {
    report_of(|_| (), change, stats)
}

fn report_of(
    spec: impl FnOnce(&mut LimitSpec),
    change: impl FnOnce(&mut PolicyTally),
    stats: &StoreStats,
) -> Report {
    let plans = plans(spec);
    let mut tallies = tally::new(&plans.plans, Nanos::ZERO, Nanos::from_millis(1000));
    change(&mut tallies[0]);
    let log = LogSummary {
        form: "json",
        requests: 5,
        unreadable: 0,
        faults: Vec::new(),
        from: "a".to_owned(),
        to: "b".to_owned(),
        ..LogSummary::default()
    };
    Report::new(log, (&plans.plans, &tallies), stats, Some(0.0))
}

#[test]
fn a_report_without_problems_has_no_notes() {
    let observe =
        |tally: &mut PolicyTally| tally.observe(&plans(|_| ()).plans[0], &Attributes::new());
    let report = report(observe, &StoreStats::default());
    assert_eq!(report.notes(), Vec::<String>::new());
    let text = report.to_string();
    assert!(
        text.contains("applies to no request (no matching request has ip)"),
        "{text}"
    );
    assert!(report.html().contains("Applies to no request"));
}

#[test]
fn evictions_are_noted() {
    let stats = StoreStats {
        max_bytes: 256 << 20,
        evicted: 1000,
        evicted_at_limit: 7,
        ..StoreStats::default()
    };
    let report = report(|_| (), &stats);
    let expected = "exceeded 256 MiB: 1 007 were evicted, 7 of them at their limit";
    assert!(report.to_string().contains(expected), "{report}");
    assert!(report.html().contains(expected));
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!(json["counters"]["evicted_at_limit"], 7);
    let note = "half and twice the limits did not fit in memory";
    assert!(!report.to_string().contains(note));
    assert!(report.with_alternatives(&stats).to_string().contains(note));
}

#[test]
fn skipped_limits_and_invalid_requests_are_noted() {
    let permits = |spec: &mut LimitSpec| {
        spec.algorithm = AlgorithmSpec::Concurrency {
            ttl: Some(Nanos::from_millis(1000)),
        };
    };
    let change = |tally: &mut PolicyTally| {
        tally.count_fault(&"limit `per-ip` requires attribute `ip`");
        tally.count_fault(&"another");
    };
    let report = report_of(permits, change, &StoreStats::default());
    let text = report.to_string();
    assert!(
        text.contains("api/per-ip was skipped: it limits concurrency"),
        "{text}"
    );
    let expected = "2 requests are invalid for policy api: limit `per-ip` requires attribute `ip`.";
    assert!(text.contains(expected), "{text}");
    let json = serde_json::to_value(&report).unwrap();
    assert_eq!(json["policies"][0]["skipped"][0], "per-ip");
}

#[test]
fn shadow_and_failure_limits_have_caveats() {
    let change = |spec: &mut LimitSpec| {
        spec.shadow = true;
        spec.count = Counted::Failures;
    };
    let report = report_of(change, |_| (), &StoreStats::default());
    let notes = report.notes();
    assert_eq!(notes.len(), 2, "{notes:?}");
    assert!(notes[0].starts_with("api/per-ip is in shadow"), "{notes:?}");
    assert!(
        notes[1].starts_with("api/per-ip counts failures"),
        "{notes:?}"
    );
}

#[test]
fn estimated_counts_are_shown_as_ranges() {
    let change = |tally: &mut PolicyTally| {
        let limit = tally.limits[0].as_mut().unwrap();
        limit.most_refused = MostRefused::new(1);
        for (key, value) in [(1, "a"), (1, "a"), (2, "b")] {
            let key = KeyHash::from_halves(key, key);
            limit.most_refused.count(key, [value].into_iter());
        }
    };
    let report = report(change, &StoreStats::default());
    let limit = &report.policies[0].limits[0];
    assert!(!limit.most_refused_exact);
    assert_eq!(limit.most_refused[0].count(), "1 to 3");
    assert_eq!(limit.refused_title(), "refused (estimated)");
}

#[test]
fn a_share_is_defined_for_zero_and_huge_counts() {
    assert!(share(0, 0).abs() < f64::EPSILON);
    assert!((share(1, 3) - 0.25).abs() < f64::EPSILON);
    assert!((share(u64::MAX, u64::MAX) - 1.0).abs() < f64::EPSILON);
}
