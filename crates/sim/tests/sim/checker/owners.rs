//! Histories with two owners, false owners and needless failovers.

use std::assert_matches;

use tollgate_limit::DecidedBy;

use super::{BootId, Builder, Copied, Fault, Held, at, log, node};
use tollgate_sim::{Violation, check};

#[test]
fn without_a_fault_there_is_one_owner() {
    let two = |violation: &Violation| matches!(violation, Violation::TwoOwners { .. });
    let history = |since| {
        Builder::of(log(3, 1_000))
            .held(1, 0, 9_000)
            .held(2, since, 20_000)
    };
    history(9_000).passes();
    history(8_999).violates(two);
    history(8_999).cut(1, 2, 5_000, 6_000).passes();
    history(8_999).cut(1, 2, 5_000, 5_900).violates(two);
}

#[test]
fn a_decision_as_owner_requires_ownership() {
    let none = |violation: &Violation| matches!(violation, Violation::NoOwner { .. });
    let history = |millis| {
        Builder::of(log(3, 1_000))
            .held(1, 1_000, 2_000)
            .admit(millis, 1)
    };
    history(1_000).passes();
    history(999).violates(none);
    history(2_001).violates(none);
    history(999).but(|it| it.degraded = true).passes();
}

#[test]
fn a_standby_must_relay_to_a_reachable_owner() {
    let needless = |violation: &Violation| matches!(violation, Violation::NeedlessStandby { .. });
    let history = || {
        let history = Builder::of(log(3, 1_000))
            .held(1, 0, 90_000)
            .answer(20_000, 1, 2);
        history.but(|it| it.by = DecidedBy::Standby)
    };
    history().violates(needless);
    history().cut(9, 1, 19_000, 25_000).violates(needless);
    history().cut(2, 1, 19_000, 25_000).passes();
    history().cut(1, 2, 12_000, 17_000).passes();
    history().cut(1, 2, 12_000, 16_999).violates(needless);
    history().but(|it| it.degraded = true).passes();
    // With an outdated view, the standby still takes the crashed node for the owner.
    let moved = || {
        let history = Builder::of(log(3, 1_000)).held(3, 0, 10_000);
        let history = history.held(1, 10_000, 90_000).answer(20_000, 1, 2);
        history.but(|it| it.by = DecidedBy::Standby)
    };
    moved().crash(3, 18_000).passes();
    moved().crash(3, 16_000).violates(needless);
    moved().crash(4, 18_000).violates(needless);
    // With two owners, a cut between the standby and either of them justifies the failover.
    let two = |history: Builder| {
        let history = history.held(1, 0, 90_000).held(3, 8_000, 90_000);
        let history = history.answer(20_000, 1, 2);
        history.but(|it| it.by = DecidedBy::Standby)
    };
    let split = || Builder::of(log(3, 1_000)).cut(3, 1, 7_000, 25_000);
    two(split()).violates(needless);
    two(split().cut(3, 2, 7_000, 25_000)).passes();
}

#[test]
fn sampled_holds_expose_a_false_owner_except_during_a_handoff() {
    let decided_by_another_at = |millis: u64| {
        let history = Builder::of(log(10, 5_000)).answer(millis, 1, 2);
        let mut history = history.but(|answer| answer.decided = None).0;
        let (since, until) = (at(1_000), at(9_000));
        history.holds.push(Held {
            key: "k".into(),
            node: node(1),
            boot: BootId(1),
            since,
            until,
        });
        history.copies.push(Copied {
            key: "k".into(),
            from: node(1),
            to: node(2),
            since,
            until,
        });
        check(&history)
    };
    assert_eq!(decided_by_another_at(990), []);
    assert_matches!(*decided_by_another_at(1_200), [Violation::NoOwner { .. }]);
}

#[test]
fn a_slow_link_excuses_a_standby_only_while_its_effects_last() {
    let slowed_until = |millis: u64| {
        let history = Builder::of(log(10, 5_000)).answer(8_000, 1, 2);
        let mut history = history.but(|answer| answer.by = DecidedBy::Standby).0;
        history.holds.push(Held {
            key: "k".into(),
            node: node(1),
            boot: BootId(1),
            since: at(0),
            until: at(9_000),
        });
        history.slowdowns.push(at(1_000)..=at(millis));
        check(&history)
    };
    assert_eq!(slowed_until(5_000), []);
    assert_matches!(*slowed_until(4_999), [Violation::NeedlessStandby { .. }]);
}

#[test]
fn unmarked_excess_is_limited_to_two_seconds_of_arrivals() {
    let is_excessive = |by_standby: u64| {
        let mut history = Builder::of(log(10, 60_000)).fault(Fault::Cut {
            from: node(1),
            to: node(2),
            since: at(500),
            until: at(60_000),
        });
        // Two seconds hold three checks.
        for number in 1..=by_standby {
            history = history
                .answer(number * 900, 1, 2)
                .but(|it| it.by = DecidedBy::Standby);
        }
        history = (10..20).fold(history, |history, number| history.admit(number * 900, 1));
        check(&history.0)
            .iter()
            .any(|it| matches!(it, Violation::TooMany { .. }))
    };
    assert!(!is_excessive(3));
    assert!(is_excessive(4));
}
