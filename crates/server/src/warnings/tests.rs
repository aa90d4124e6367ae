//! The snapshots are JSON as members send it, so these tests also pin its field names.

use serde_json::{Value, from_value, json};
use tollgate_limit::Nanos;

use super::{
    HealthSnapshot, Lifetime, Survey, UncheckedRequests, listener_certificate, policy_difference,
};

fn messages(snapshots: &[Value]) -> Vec<String> {
    let snapshots = (1..).zip(snapshots);
    let snapshots = snapshots.map(|(n, it)| (format!("n{n}"), from_value(it.clone()).unwrap()));
    let survey = Survey {
        snapshots: snapshots.collect(),
        ..Survey::default()
    };
    let found = survey.into_warnings();
    let warnings = found.warnings.into_iter().chain(found.advice);
    let cause = |message: &str| message.split(';').next().unwrap().to_owned();
    warnings.map(|it| cause(&it.message)).collect()
}

#[test]
fn skips_add_up_and_one_applied_check_on_any_member_ends_the_warning() {
    let skips = |checks: u64| json!({"skipping": [{"counters_id": 7, "policy": "p", "name": "l", "checks": checks, "attribute": "a"}]});
    assert_eq!(messages(&[skips(50), skips(49)]), [""; 0]);
    assert_eq!(
        messages(&[
            skips(50),
            skips(50),
            json!({"applied": [8], "added_later": 1})
        ]),
        ["limit p/l has skipped 100 checks and applied to none, because they lack a valid `a`"]
    );
    assert_eq!(messages(&[skips(900), json!({"applied": [7]})]), [""; 0]);
}

#[test]
fn a_fulfilled_duty_ends_advice_but_not_the_warning_of_an_ignored_delay() {
    let missed = |kind| json!({"met_duties": [], "missed_duties": [{"id": 7, "checks": 5, "policy": "p", "warning": [kind, "m"]}]});
    for (kind, other, count) in [
        ("permits_not_taken", json!({"met_duties": [8]}), 1),
        ("permits_not_taken", missed("permits_not_taken"), 1),
        ("permits_not_taken", json!({"met_duties": [7]}), 0),
        ("delays_ignored", json!({"met_duties": [7]}), 1),
    ] {
        assert_eq!(messages(&[missed(kind), other]).len(), count, "{kind}");
    }
}

#[test]
fn only_the_newest_checks_of_the_cluster_can_suggest_a_proxy() {
    let part = |top: usize, others: usize, age: u64| {
        json!({"addresses": {"p": {"checks": (top + others) * 4, "top": "10.0.0.1",
            "top_ages_ms": vec![age; top], "other_ages_ms": vec![age; others]}}})
    };
    for (parts, count) in [
        ([part(62, 0, 1), part(62, 0, 1)], 0),
        ([part(60, 3, 1), part(60, 3, 1)], 1),
        ([part(50, 13, 1), part(50, 13, 1)], 0),
        ([part(0, 130, 9), part(130, 0, 1)], 1),
        ([part(0, 130, 1), part(130, 0, 9)], 0),
    ] {
        assert_eq!(messages(&parts).len(), count, "{parts:?}");
    }
}

#[test]
fn the_wrong_clock_is_named_even_by_its_own_node() {
    let clocks = |seconds: [u64; 3]| messages(&seconds.map(|it| json!({"unix_ms": it * 1000})));
    assert_eq!(clocks([0, 3, 5]), [""; 0]);
    for (seconds, expected) in [
        (
            [0, 1800, 1801],
            "the clock of n1 is 30 min behind that of n2",
        ),
        ([0, 4, 8], "the clock of n3 is 8 s ahead of that of n1"),
        ([1, 0, 120], "the clock of n3 is 2 min ahead of that of n1"),
    ] {
        let found = clocks(seconds);
        assert!(
            found.len() == 1 && found[0].starts_with(expected),
            "{found:?}"
        );
    }
}

#[test]
fn a_shared_problem_appears_once_after_more_urgent_ones() {
    let snapshot = json!({"problems": [["node", "full"], ["certificates", "bad on {members}"]], "down": [["n9", 130_000]]});
    assert_eq!(
        messages(&[snapshot.clone(), json!({}), snapshot]),
        [
            "member n9 went down without leaving, 2 min ago",
            "full (reported by n1, n3)",
            "bad on n1, n3"
        ]
    );
}

#[test]
fn many_crashed_members_share_one_warning() {
    let down: Vec<_> = (2..=26).map(|number| (format!("n{number}"), 0)).collect();
    assert_eq!(
        messages(&[json!({"down": down})]),
        ["members n2, n3, n4, n5, n6 and 20 more went down without leaving"]
    );
}

#[test]
fn the_members_with_uncommon_policies_are_named() {
    let named = |members: &[(&str, &str)]| {
        policy_difference("n2", members.iter().copied()).map(|it| it.members.join(" "))
    };
    assert_eq!(named(&[("n1", "a"), ("n2", "a")]), None);
    assert_eq!(named(&[("n1", "a"), ("n2", "b")]).unwrap(), "n1");
    assert_eq!(
        named(&[("n1", "a"), ("n2", "b"), ("n3", "a")]).unwrap(),
        "n2"
    );
}

#[test]
fn unchecked_requests_add_up_until_ten_minutes_pass_without_a_report() {
    let mut unchecked = UncheckedRequests::default();
    for (minute, reported, shown) in [(0, 5, 5), (9, 2, 7), (18, 0, 7), (19, 0, 0), (20, 1, 1)] {
        let now = Nanos::from_millis(minute * 60_000);
        if reported > 0 {
            unchecked.add(now, reported);
        }
        let mut snapshot = HealthSnapshot::default();
        unchecked.add_to_snapshot(now, &mut snapshot);
        assert_eq!(json!(snapshot)["unchecked"], shown, "minute {minute}");
    }
    assert_eq!(unchecked.total(), 8);
}

#[test]
fn a_kind_of_a_later_release_is_listed_first() {
    let snapshot = json!({"problems": [["node", "known"], ["unheard_of", "new"]]});
    assert_eq!(
        messages(&[snapshot]),
        ["new (reported by n1)", "known (reported by n1)"]
    );
}

#[test]
fn only_members_of_one_release_are_compared() {
    let old = json!({"fingerprint": "a"});
    let new = |fingerprint| json!({"release": "0.12.0", "fingerprint": fingerprint});
    assert_eq!(messages(&[new("b"), old.clone(), old.clone()]), [""; 0]);
    assert_eq!(
        messages(&[new("b"), old, new("c"), new("b")]),
        ["the policies differ: n3 does not have those of n1 and 1 more"]
    );
}

#[test]
fn an_attribute_or_a_match_on_any_member_ends_the_warning_of_an_unmatched_limit() {
    let snapshot = |never_sent: &[&str]| json!({"unmatched": [{"counters_id": 7, "policy": "p", "name": "l", "checks": 100, "never_sent": never_sent}]});
    assert_eq!(
        messages(&[snapshot(&["a", "b"]), snapshot(&["b"])]),
        ["limit p/l has matched 0 of 200 checks, because none had `b`"]
    );
    for other in [
        snapshot(&["b"]),
        json!({"only_matched": [7]}),
        json!({"applied": [7]}),
    ] {
        assert_eq!(messages(&[snapshot(&["a"]), other]), [""; 0]);
    }
}

#[test]
fn a_listener_certificate_warns_only_once_its_renewal_is_overdue() {
    for (days, age, is_warned) in [
        (90, 61, false),
        (90, 68, true),
        (365, 330, false),
        (365, 336, true),
        (1, 0, false),
        (1, 2, true),
    ] {
        let lifetime = Lifetime {
            from_unix_seconds: 0,
            until_unix_seconds: days * 86_400,
        };
        assert_eq!(
            listener_certificate("HTTP", lifetime, age * 86_400).is_some(),
            is_warned,
            "{age} of {days}"
        );
    }
}

#[test]
fn a_large_cluster_gets_advice_and_a_full_one_a_warning() {
    for (members, expected) in [(120, (0, 0)), (121, (1, 0)), (999, (1, 0)), (1000, (0, 1))] {
        let snapshots =
            (0..members).map(|number| (format!("n{number}"), HealthSnapshot::default()));
        let survey = Survey {
            snapshots: snapshots.collect(),
            ..Survey::default()
        };
        let found = survey.into_warnings();
        assert_eq!((found.advice.len(), found.warnings.len()), expected);
    }
}
