//! What was counted or given back without anybody hearing of it.

use super::*;

fn story() -> Story {
    Story::of(log(100, 600_000)).admit(10_000, 3)
}

#[test]
fn a_node_that_stood_still_asks_before_it_is_lost() {
    let asked = |crash| {
        let unheard = |it: &mut Answer| {
            (it.said, it.answered, it.decided) = (Said::Nothing, None, None);
        };
        let story = story().answer(12_000, 1, 1).but(unheard);
        let entry = story.0.answers[1].entry.clone();
        let (since, until) = (at(11_000), at(20_000));
        let story = story.fault(Fault::Pause {
            node: entry,
            since,
            until,
        });
        story.crash(7, crash)
    };
    asked(20_050).end(4).keeps();
    asked(20_050).end(5).breaks(invented);
    asked(25_000).end(4).breaks(invented);
}

/// Two faults: the standby that had the copy died, and before it was missed its owner was taken for dead.
#[test]
fn who_takes_over_may_know_nothing_if_the_copy_has_died() {
    let story = |crash| {
        let story = Story::of(log(10, 600_000)).held(1, 0, 14_000);
        let story = story.held(2, 14_500, 90_000).accused(1, 13_000, 20_000);
        let story = story.admit(10_000, 10).answer(16_000, 10, 2);
        story.crash(3, crash)
    };
    story(11_000).keeps();
    story(10_999).breaks(too_many);
    let copied = |to| story(11_000).copied(1, to, 0, 14_000);
    copied(3).keeps();
    copied(4).breaks(too_many);
    // Of the dead one's own account the owner still had all.
    let story = Story::of(log(10, 600_000)).held(1, 0, 90_000);
    let story = story.admit(10_000, 10).crash(3, 11_000);
    story.admit(12_000, 1).breaks(too_many);
}

#[test]
fn who_leaves_while_taken_for_dead_tells_nobody() {
    let held = |until| story().held(1, 0, until).accused(1, 14_000, 18_000);
    held(15_000).end(0).keeps();
    held(19_000).end(0).breaks(lost);
}

#[test]
fn what_was_charged_before_a_reset_may_go_back_after_it() {
    let given = |it: &mut Answer| it.said = Said::Given;
    let reset = || {
        let story = Story::of(log(3, 10_000)).answer(1_990, 1, 1).but(given);
        story.amend(Amended::Reset, 2_000, 2_010)
    };
    reset().admit(3_000, 3).admit(3_500, 1).keeps();
    reset().admit(3_000, 3).admit(3_500, 2).breaks(too_many);
}

/// Its answer was lost with the connection, and the next owner does it again: with another's charge.
#[test]
fn a_refund_may_be_done_by_two_owners_if_an_answer_was_lost() {
    let story = |answered, next| {
        let refund = Amended::Refund {
            units: 2,
            of: Some(0),
        };
        let story = Story::of(log(5, 60_000)).admit(1_000, 5);
        let story = story.held(1, 0, next).held(2, next, 90_000);
        story.amend(refund, 2_000, answered).answer(9_000, 4, 2)
    };
    story(8_000, 5_000).cut(1, 2, 1_990, 3_000).keeps();
    story(8_000, 5_000).breaks(too_many);
    story(2_002, 5_000).cut(1, 2, 1_990, 3_000).breaks(too_many);
    // One and the same owner does a request once.
    story(8_000, 8_001).cut(1, 2, 1_990, 3_000).breaks(too_many);
}

/// A check was refused by another limit, and its charge given back to an owner that had never heard of it.
#[test]
fn what_a_refused_check_gives_back_may_be_another_s() {
    let given = |it: &mut Answer| it.said = Said::Given;
    let story = || {
        let story = Story::of(log(5, 1_000)).held(1, 0, 5_000);
        story.answer(4_900, 2, 1).but(given).answer(5_100, 7, 2)
    };
    story()
        .held(2, 4_800, 9_000)
        .accused(1, 4_700, 6_000)
        .keeps();
    story().held(2, 5_001, 9_000).breaks(too_many);
}

/// A standby's charge goes back to the standby: the owner gives nothing back for it of what it admits later.
#[test]
fn a_refund_does_not_wait_for_an_owner_that_stands_still() {
    let story = Story::of(log(5, 5_000)).held(1, 0, 90_000);
    let standby = |it: &mut Answer| it.by = DecidedBy::Standby;
    let story = story.answer(8_000, 2, 2).but(standby).refund(0, 2, 9_000);
    let (node, since, until) = (node(1), at(7_000), at(10_000));
    let story = story.fault(Fault::Pause { node, since, until });
    let more = story.admit(11_000, 5).admit(15_000, 1);
    more.breaks(too_many);
}
