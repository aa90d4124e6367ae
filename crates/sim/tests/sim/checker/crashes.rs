//! What a crash may lose.

use super::*;

/// 64 of a limit are at stake: 2 that were not urgent yet, and all of the last 7 ms.
#[test]
fn a_crash_loses_what_was_not_sent() {
    let story = || {
        Story::of(log(64, 60_000))
            .admit(10_000, 62)
            .held(1, 0, 10_995)
    };
    let taken = |story: Story, lost: u64| {
        let story = story.crash(1, 10_995).held(2, 10_995, 99_000);
        (0..lost).fold(story, |story, _| story.answer(14_000, 1, 2))
    };
    taken(story().admit(10_900, 2), 2).keeps();
    taken(story().admit(10_900, 2), 3).breaks(too_many);
    // Nothing in the last 257 ms: all of it was sent.
    taken(story().admit(10_700, 2), 1).breaks(too_many);
    // A burst just before it: two, and the burst.
    let burst = || {
        Story::of(log(64, 60_000))
            .admit(10_000, 50)
            .held(1, 0, 10_995)
    };
    taken(burst().admit(10_900, 5).admit(10_990, 9), 2 + 9).keeps();
    taken(burst().admit(10_900, 5).admit(10_990, 9), 2 + 10).breaks(too_many);
}

#[test]
fn a_second_crash_may_lose_all() {
    let story = Story::of(log(10, 60_000))
        .admit(10_000, 10)
        .crash(1, 11_000);
    let story = story
        .held(1, 0, 11_000)
        .held(2, 11_000, 12_000)
        .crash(2, 12_000);
    story.held(3, 12_000, 99_000).answer(15_000, 10, 3).keeps();
}

/// With the copy went all of it; what happened to others has nothing to do with it.
#[test]
fn a_crash_loses_all_if_something_was_wrong_with_the_copy() {
    let story = |copied_since| {
        Story::of(log(10, 60_000))
            .admit(10_000, 10)
            .held(1, 0, 14_000)
            .copied(1, 2, copied_since, 14_000)
            .crash(1, 14_000)
            .held(2, 14_500, 99_000)
            .answer(15_000, 10, 2)
    };
    story(0).breaks(too_many);
    story(0).crash(3, 13_000).breaks(too_many);
    story(0).crash(2, 13_000).keeps();
    story(0).cut(1, 3, 12_000, 13_000).breaks(too_many);
    story(0).accused(2, 12_000, 13_000).keeps();
    story(0).cut(1, 2, 9_000, 10_000).breaks(too_many);
    story(0).crash(3, 14_400).breaks(too_many);
    // The copy died before it took over.
    let inherited = Story::of(log(10, 60_000)).admit(10_000, 10);
    let inherited = inherited.held(1, 0, 14_000).copied(1, 2, 0, 14_000);
    let inherited = inherited.crash(1, 14_000).crash(2, 15_000);
    inherited
        .held(3, 16_000, 99_000)
        .answer(17_000, 10, 3)
        .keeps();
    // A standby that came just now has not been told all.
    let came = |number| MemberChange {
        node: Some(node(number)),
        at: at(11_500),
    };
    story(11_500).change(came(2)).keeps();
    story(10_999).change(came(2)).breaks(too_many);
    story(11_500).change(came(1)).breaks(too_many);
}

/// What had been told before a node had trouble its standby knows: a kill right after a pause loses no more.
#[test]
fn a_crash_loses_what_was_not_sent_since_trouble_began() {
    let story = |admitted| {
        let story = Story::of(log(320, 60_000)).held(1, 0, 16_100);
        let (node, since, until) = (node(1), at(11_000), at(16_000));
        let story = story.cut(1, 2, 11_000, 16_000).cut(3, 1, 11_000, 16_000);
        let story = story.fault(Fault::Pause { node, since, until });
        story.admit(admitted, 5).crash(1, 16_100)
    };
    story(10_744).end(0).keeps();
    story(10_742).end(0).breaks(lost);
    story(16_050).end(0).keeps();
    // Another had trouble too.
    story(10_000).accused(3, 10_000, 12_000).end(0).keeps();
    story(10_000).accused(3, 7_000, 7_999).end(0).breaks(lost);
    story(10_000).accused(3, 12_000, 12_001).end(0).keeps();
}

/// It had counted them, and was hit before it could say so: they died with it, and their refunds take others'.
#[test]
fn checks_that_a_crashed_owner_answered_too_late_go_back_from_others() {
    let late = |by, took: u64| {
        let story = Story::of(log(320, 60_000)).admit(5_000, 9).crash(1, 11_010);
        story.answer(11_000, 3, 2).but(|it| {
            it.by = by;
            it.decided = Some(at(10_999 + took));
        })
    };
    late(DecidedBy::Standby, 20).end(9).keeps();
    late(DecidedBy::Standby, 20).end(8).breaks(lost);
    late(DecidedBy::Standby, 19).end(11).breaks(lost);
    late(DecidedBy::Owner, 20).end(11).breaks(lost);
}
