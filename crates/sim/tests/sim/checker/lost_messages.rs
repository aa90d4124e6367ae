//! Histories in which a charge, refund or acknowledgement did not reach the node that needed it.

use super::*;

fn history() -> Builder {
    Builder::of(log(100, 600_000)).admit(10_000, 3)
}

#[test]
fn a_paused_entry_node_may_forward_a_check_when_it_resumes() {
    let asked = |crash| {
        let unanswered = |it: &mut Answer| {
            (it.response, it.answered, it.decided) = (Response::Nothing, None, None);
        };
        let history = history().answer(12_000, 1, 1).but(unanswered);
        let entry = history.0.answers[1].entry.clone();
        let (since, until) = (at(11_000), at(20_000));
        let history = history.fault(Fault::Pause {
            node: entry,
            since,
            until,
        });
        history.crash(7, crash)
    };
    asked(20_050).end(4).passes();
    asked(20_050).end(5).violates(invented);
    asked(25_000).end(4).violates(invented);
}

/// The standby crashed, and its owner was declared down before a new replica existed.
#[test]
fn a_new_owner_may_start_empty_if_the_standby_has_crashed() {
    let history = |crash| {
        let history = Builder::of(log(10, 600_000)).held(1, 0, 14_000);
        let history = history.held(2, 14_500, 90_000).accused(1, 13_000, 20_000);
        let history = history.admit(10_000, 10).answer(16_000, 10, 2);
        history.crash(3, crash)
    };
    history(11_000).passes();
    history(10_999).violates(too_many);
    let copied = |to| history(11_000).copied(1, to, 0, 14_000);
    copied(3).passes();
    copied(4).violates(too_many);
    // A crash of the standby alone loses nothing.
    let history = Builder::of(log(10, 600_000)).held(1, 0, 90_000);
    let history = history.admit(10_000, 10).crash(3, 11_000);
    history.admit(12_000, 1).violates(too_many);
}

#[test]
fn a_node_that_leaves_while_declared_down_hands_nothing_off() {
    let held = |until| history().held(1, 0, until).accused(1, 14_000, 18_000);
    held(15_000).end(0).passes();
    held(19_000).end(0).violates(lost);
}

#[test]
fn a_rollback_after_a_reset_may_remove_a_later_charge() {
    let rolled_back = |it: &mut Answer| it.response = Response::Given;
    let reset = || {
        let history = Builder::of(log(3, 10_000))
            .answer(1_990, 1, 1)
            .but(rolled_back);
        history.adjustment(AdjustmentKind::Reset, 2_000, 2_010)
    };
    reset().admit(3_000, 3).admit(3_500, 1).passes();
    reset().admit(3_000, 3).admit(3_500, 2).violates(too_many);
}

#[test]
fn a_refund_may_apply_twice_only_if_its_entry_node_lost_the_owner() {
    let refunded = || {
        let history = Builder::of(log(5, 60_000)).admit(1_000, 5);
        history.held(1, 0, 90_000).refund(0, 2, 2_000)
    };
    let cut = || refunded().cut(1, 2, 1_990, 5_000);
    let pending = || cut().pending(2, 2_000);
    let owner_lost = || pending().removed(2, 1, 4_500);
    owner_lost().admit(9_000, 4).passes();
    owner_lost().admit(9_000, 5).violates(too_many);
    owner_lost().end(1).passes();
    let deduplicated: [&dyn Fn() -> Builder; 7] = [
        &pending,
        // The owner acknowledged the refund, or no message was lost.
        &|| cut().removed(2, 1, 4_500),
        &|| refunded().pending(2, 2_000).removed(2, 1, 4_500),
        // The removal was by another node, of another node, or at another time.
        &|| pending().removed(3, 1, 4_500),
        &|| pending().removed(2, 3, 4_500),
        &|| pending().removed(2, 1, 1_999),
        &|| pending().removed(2, 1, 8_001),
    ];
    for history in deduplicated {
        history().admit(9_000, 2).passes();
        history().admit(9_000, 3).violates(too_many);
        history().end(2).violates(lost);
    }
}

/// Another limit refused the check, and the rollback reached an owner that never had the charge.
#[test]
fn a_rollback_at_another_owner_may_remove_another_charge() {
    let rolled_back = |it: &mut Answer| it.response = Response::Given;
    let history = || {
        let history = Builder::of(log(5, 1_000)).held(1, 0, 5_000);
        history
            .answer(4_900, 2, 1)
            .but(rolled_back)
            .answer(5_100, 7, 2)
    };
    history()
        .held(2, 4_800, 9_000)
        .accused(1, 4_700, 6_000)
        .passes();
    history().held(2, 5_001, 9_000).violates(too_many);
}

/// A standby's charge is refunded on the standby, so it frees none of the owner's later admissions.
#[test]
fn a_refund_does_not_wait_for_a_paused_owner() {
    let history = Builder::of(log(5, 5_000)).held(1, 0, 90_000);
    let standby = |it: &mut Answer| it.by = DecidedBy::Standby;
    let history = history.answer(8_000, 2, 2).but(standby).refund(0, 2, 9_000);
    let (node, since, until) = (node(1), at(7_000), at(10_000));
    let history = history.fault(Fault::Pause { node, since, until });
    let more = history.admit(11_000, 5).admit(15_000, 1);
    more.violates(too_many);
}
