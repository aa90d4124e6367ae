//! Who decides: one owner at a time, and a standby only where it must.

use tollgate_limit::DecidedBy;

use super::{BootId, Copied, Fault, Held, Story, at, check, log, node};
use tollgate_sim::Violation;

#[test]
fn without_a_fault_there_is_one_owner() {
    let two = |violation: &Violation| matches!(violation, Violation::TwoOwners { .. });
    let story = |since| {
        Story::of(log(3, 1_000))
            .held(1, 0, 9_000)
            .held(2, since, 20_000)
    };
    story(9_000).keeps();
    story(8_999).breaks(two);
    story(8_999).cut(1, 2, 5_000, 6_000).keeps();
    story(8_999).cut(1, 2, 5_000, 5_900).breaks(two);
}

#[test]
fn only_an_owner_decides_as_one() {
    let none = |violation: &Violation| matches!(violation, Violation::NoOwner { .. });
    let story = |millis| {
        Story::of(log(3, 1_000))
            .held(1, 1_000, 2_000)
            .admit(millis, 1)
    };
    story(1_000).keeps();
    story(999).breaks(none);
    story(2_001).breaks(none);
    story(999).but(|it| it.degraded = true).keeps();
}

#[test]
fn a_standby_asks_the_owner_if_it_can() {
    let needless = |violation: &Violation| matches!(violation, Violation::NeedlessStandby { .. });
    let story = || {
        let story = Story::of(log(3, 1_000))
            .held(1, 0, 90_000)
            .answer(20_000, 1, 2);
        story.but(|it| it.by = DecidedBy::Standby)
    };
    story().breaks(needless);
    story().cut(9, 1, 19_000, 25_000).breaks(needless);
    story().cut(2, 1, 19_000, 25_000).keeps();
    story().cut(1, 2, 12_000, 17_000).keeps();
    story().cut(1, 2, 12_000, 16_999).breaks(needless);
    story().but(|it| it.degraded = true).keeps();
    // Not told that another holds it now, it takes who is gone for the owner.
    let moved = || {
        let story = Story::of(log(3, 1_000)).held(3, 0, 10_000);
        let story = story.held(1, 10_000, 90_000).answer(20_000, 1, 2);
        story.but(|it| it.by = DecidedBy::Standby)
    };
    moved().crash(3, 18_000).keeps();
    moved().crash(3, 16_000).breaks(needless);
    moved().crash(4, 18_000).breaks(needless);
    // Of two that hold it, it goes by the one that it knows.
    let two = |story: Story| {
        let story = story.held(1, 0, 90_000).held(3, 8_000, 90_000);
        let story = story.answer(20_000, 1, 2);
        story.but(|it| it.by = DecidedBy::Standby)
    };
    let split = || Story::of(log(3, 1_000)).cut(3, 1, 7_000, 25_000);
    two(split()).breaks(needless);
    two(split().cut(3, 2, 7_000, 25_000)).keeps();
}

#[test]
fn sampled_holds_expose_a_false_owner_except_during_a_handoff() {
    let decided_by_another_at = |millis: u64| {
        let story = Story::of(log(10, 5_000)).answer(millis, 1, 2);
        let mut history = story.but(|answer| answer.decided = None).0;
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
    assert!(matches!(
        *decided_by_another_at(1_200),
        [Violation::NoOwner { .. }]
    ));
}

#[test]
fn a_slow_link_excuses_a_standby_only_while_its_effects_last() {
    let slowed_until = |millis: u64| {
        let story = Story::of(log(10, 5_000)).answer(8_000, 1, 2);
        let mut history = story.but(|answer| answer.by = DecidedBy::Standby).0;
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
    assert!(matches!(
        *slowed_until(4_999),
        [Violation::NeedlessStandby { .. }]
    ));
}

#[test]
fn unmarked_excess_is_limited_to_two_seconds_of_arrivals() {
    let is_excessive = |by_standby: u64| {
        let mut story = Story::of(log(10, 60_000)).fault(Fault::Cut {
            from: node(1),
            to: node(2),
            since: at(500),
            until: at(60_000),
        });
        // Two seconds hold three checks.
        for number in 1..=by_standby {
            story = story
                .answer(number * 900, 1, 2)
                .but(|it| it.by = DecidedBy::Standby);
        }
        story = (10..20).fold(story, |story, number| story.admit(number * 900, 1));
        check(&story.0)
            .iter()
            .any(|it| matches!(it, Violation::TooMany { .. }))
    };
    assert!(!is_excessive(3));
    assert!(is_excessive(4));
}
