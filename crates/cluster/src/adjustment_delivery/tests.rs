//! Tests of the adjustment queue and the deduplication window.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tollgate_limit::{Algorithm, Change, Concurrency, Nanos};
use tollgate_wire::identity::BootId;

use super::{
    ADJUSTMENT_WINDOW, Acceptance, AdjustmentEnvelope, AdjustmentQueue, AdjustmentWindow,
    QueueFull, WINDOW,
};
use crate::{
    adjustment::AGE_MARGIN,
    testing::{adjustment, at, rollback, window},
};

const RETRY: Nanos = at(100);

fn due(queue: &mut AdjustmentQueue, now: u64) -> Vec<u64> {
    queue
        .due(at(now), RETRY)
        .map(|(sequence, _)| sequence)
        .collect()
}

#[test]
fn an_adjustment_is_resent_until_acknowledged() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    assert_eq!(queue.push(at(0), rollback(7)), Ok(0));
    assert_eq!(queue.push(at(0), rollback(8)), Ok(1));
    let sent: Vec<_> = queue.due(at(0), RETRY).collect();
    let age = AGE_MARGIN;
    let aged = |slice| adjustment(Change::Rollback { slice, age });
    assert_eq!(sent, [(0, aged(7)), (1, aged(8))]);
    assert_eq!(due(&mut queue, 99), []);
    assert!(queue.is_outstanding(0));
    queue.acknowledge(0);
    queue.acknowledge(0);
    queue.acknowledge(55);
    assert!(!queue.is_outstanding(0) && queue.is_outstanding(1));
    assert_eq!(queue.len(), 1);
    assert_eq!(due(&mut queue, 100), [1]);
    assert_eq!(
        queue.push(at(100), rollback(9)),
        Ok(2),
        "no number is used twice"
    );
    assert_eq!(due(&mut queue, 150), [2]);
    queue.acknowledge(2);
    queue.acknowledge(1);
    assert!(queue.is_empty());
    assert_eq!(due(&mut queue, 900), []);
    assert_eq!(queue.push(at(900), rollback(9)), Ok(3));
}

#[test]
fn an_adjustment_expires_with_its_window() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    queue.push(at(0), rollback(1)).unwrap();
    queue.push(at(500), rollback(2)).unwrap();
    queue.push_until(at(600), rollback(3), ()).unwrap();
    queue.expire(at(599));
    assert_eq!(queue.len(), 3);
    queue.expire(at(600));
    assert_eq!(queue.len(), 2);
    queue.expire(at(1_000));
    assert_eq!(due(&mut queue, 1_000), [1]);
    queue.expire(at(1_500));
    assert!(queue.is_empty());
}

#[test]
fn a_restart_returns_all_adjustments_and_ties_rollbacks_to_the_old_boot() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    queue.push(at(0), rollback(1)).unwrap();
    let portable = [
        Change::Refund,
        Change::Charge,
        Change::Failure,
        Change::Reset,
    ]
    .map(adjustment);
    for adjustment in portable {
        queue.push(at(0), adjustment).unwrap();
    }
    assert_eq!(queue.set_target_boot(BootId(1)), []);
    assert_eq!(queue.len(), 5);
    let returned = |adjustment, boot| (AdjustmentEnvelope::new(adjustment, at(1_000), boot), ());
    let mut expected = vec![returned(rollback(1), Some(BootId(1)))];
    expected.extend(portable.map(|adjustment| returned(adjustment, None)));
    assert_eq!(queue.set_target_boot(BootId(2)), expected);
    assert!(queue.is_empty());
    assert_eq!(
        queue.push(at(0), rollback(2)),
        Ok(5),
        "the new boot may have seen the old numbers"
    );
}

#[test]
fn a_rejected_adjustment_is_returned_once() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    let charge = adjustment(Change::Charge);
    queue.push(at(0), rollback(1)).unwrap();
    queue.push(at(0), charge).unwrap();
    let mut release = rollback(9);
    release.request.rule.algorithm = Algorithm::Concurrency(Concurrency {
        limit: 5,
        ttl: window(1_000),
    });
    queue.push(at(0), release).unwrap();
    let (returned, ()) = queue.remove(0).unwrap();
    let actual = (returned.adjustment, returned.boot);
    assert_eq!(actual, (rollback(1), Some(BootId(1))));
    assert_eq!(queue.remove(2).unwrap().0.adjustment, release, "by number");
    let (returned, ()) = queue.remove(1).unwrap();
    assert_eq!((returned.adjustment, returned.expires), (charge, at(1_000)));
    assert_eq!(queue.remove(1), None, "once");
    assert_eq!(due(&mut queue, 100), []);
}

#[test]
fn a_late_adjustment_is_resent_under_a_new_number() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    assert_eq!(queue.push(at(0), rollback(7)), Ok(0));
    assert_eq!(due(&mut queue, 0), [0]);
    assert_eq!(queue.requeue(at(10), 0), None);
    assert!(!queue.is_outstanding(0));
    assert_eq!(due(&mut queue, 109), []);
    let again: Vec<_> = queue.due(at(110), RETRY).collect();
    let age = at(110).saturating_add(AGE_MARGIN);
    assert_eq!(
        again,
        [(1, adjustment(Change::Rollback { slice: 7, age }))],
        "it stays a rollback for the same owner"
    );
    assert_eq!(
        queue.requeue(at(120), 0),
        None,
        "a duplicate rejection is ignored"
    );
    assert_eq!(queue.len(), 1);
    assert_eq!(queue.requeue(at(1_000), 1), None);
    queue.expire(at(1_000));
    assert!(queue.is_empty(), "renewing does not extend the expiry");
}

#[test]
fn a_late_adjustment_is_returned_if_the_queue_is_full() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    for slice in 0..u64::try_from(ADJUSTMENT_WINDOW).unwrap() {
        assert_eq!(queue.push(at(0), rollback(slice)), Ok(slice));
    }
    let (returned, ()) = queue.requeue(at(10), 5).unwrap();
    assert_eq!(returned.adjustment, rollback(5));
    assert_eq!(returned.boot, Some(BootId(1)));
}

#[test]
fn the_attached_value_lives_until_acknowledgement_or_expiry() {
    let held = std::sync::Arc::new(());
    let holders = || std::sync::Arc::strong_count(&held) - 1;
    let mut queue = AdjustmentQueue::new(BootId(1));
    let charge = adjustment(Change::Charge);
    for expires in [500, 900, 900, 900] {
        let held = std::sync::Arc::clone(&held);
        queue.push_until(at(expires), charge, held).unwrap();
    }
    assert_eq!(queue.due(at(0), RETRY).count(), 4);
    assert_eq!(holders(), 4);
    queue.acknowledge(1);
    assert_eq!(holders(), 3);
    queue.expire(at(500));
    assert_eq!(holders(), 2);
    let returned = (queue.remove(2), queue.drain());
    assert_eq!(holders(), 2);
    drop(returned);
    assert_eq!(holders(), 0);
}

#[test]
fn outstanding_numbers_fit_the_owners_window() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    let mut owner = AdjustmentWindow::new();
    for _ in 0..ADJUSTMENT_WINDOW {
        queue.push(at(0), rollback(1)).unwrap();
    }
    assert_eq!(queue.push(at(0), rollback(1)), Err(QueueFull(())));
    queue.acknowledge(5);
    assert_eq!(
        queue.push(at(0), rollback(1)),
        Err(QueueFull(())),
        "0 holds the window"
    );
    queue.acknowledge(0);
    assert_eq!(queue.push(at(0), rollback(1)), Ok(1_024));
    let mut sent = due(&mut queue, 0);
    sent.reverse();
    for sequence in sent {
        assert_eq!(owner.accept(sequence), Acceptance::Fresh);
    }
}

#[test]
fn a_rollback_becomes_a_refund_for_another_boot() {
    let change = |adjustment, boot| AdjustmentEnvelope::new(adjustment, at(1_009), boot);
    let (charged, other) = (BootId(1), BootId(2));
    let queued = change(rollback(7), Some(charged));
    let age = at(2_591);
    let older = |boot| change(adjustment(Change::Rollback { slice: 7, age }), boot);
    assert_eq!(queued.for_owner(at(500), charged), older(Some(charged)));
    let refund = change(adjustment(Change::RefundOf { age }), None);
    assert_eq!(queued.for_owner(at(500), other), refund);
    assert_eq!(refund.for_owner(at(500), other), refund);
    assert_eq!(
        refund.adjustment.request, queued.adjustment.request,
        "the cost is unchanged"
    );
    let for_any = change(rollback(7), None);
    assert_eq!(for_any.for_owner(at(500), other), older(None));
}

/// A bucket keeps draining while the refund waits in the new owner's queue.
#[test]
fn a_rerouted_refund_carries_the_current_age_of_the_charge() {
    let queued = AdjustmentEnvelope::new(rollback(7), at(1_009), Some(BootId(1)));
    let refund = queued.for_owner(at(500), BootId(2));
    assert_eq!(
        refund.adjustment.change,
        Change::RefundOf { age: at(2_591) }
    );
    let mut queue = AdjustmentQueue::new(BootId(2));
    queue
        .push_until(refund.expires, refund.adjustment, ())
        .unwrap();
    for now in [500, 700] {
        let sent: Vec<_> = queue.due(at(now), RETRY).collect();
        let age = at(now + 2_091);
        assert_eq!(sent, [(0, adjustment(Change::RefundOf { age }))]);
    }
}

#[test]
fn an_adjustment_marked_as_sent_waits_for_the_retry_interval() {
    let mut queue = AdjustmentQueue::new(BootId(1));
    queue.push(at(0), rollback(1)).unwrap();
    queue.push(at(0), rollback(2)).unwrap();
    queue.mark_sent(at(0), 0);
    queue.mark_sent(at(0), 55);
    assert_eq!(due(&mut queue, 99), [1], "0 is in flight");
    assert_eq!(due(&mut queue, 100), [0]);
}

#[test]
fn each_number_is_fresh_once() {
    let mut window = AdjustmentWindow::new();
    for sequence in [0, 1, 5, 3, 1_023, 1_024, 4] {
        assert_eq!(window.accept(sequence), Acceptance::Fresh, "{sequence}");
        assert_eq!(window.accept(sequence), Acceptance::Repeated, "{sequence}");
    }
    assert_eq!(u64::try_from(ADJUSTMENT_WINDOW), Ok(WINDOW));
}

#[test]
fn a_rejected_number_is_never_accepted() {
    let mut window = AdjustmentWindow::new();
    assert_eq!(window.refuse(3), Acceptance::Refused);
    assert_eq!(window.accept(3), Acceptance::Refused);
    assert_eq!(window.accept(4), Acceptance::Fresh);
    assert_eq!(window.refuse(4), Acceptance::Repeated, "it was applied");
    assert_eq!(window.accept(3 + WINDOW), Acceptance::Fresh);
    assert_eq!(window.refuse(3), Acceptance::TooOld);
}

#[test]
fn numbers_below_the_window_are_too_old() {
    let mut window = AdjustmentWindow::new();
    assert_eq!(window.accept(5_000), Acceptance::Fresh);
    assert_eq!(window.accept(5_001 - WINDOW), Acceptance::Fresh);
    assert_eq!(window.accept(5_000 - WINDOW), Acceptance::TooOld);
    assert_eq!(window.accept(0), Acceptance::TooOld);
    assert_eq!(window.accept(u64::MAX), Acceptance::TooOld);
    assert_eq!(window.accept(u64::MAX - 1), Acceptance::Fresh);
    assert_eq!(window.accept(5_000), Acceptance::TooOld);
}

#[test]
fn a_jump_clears_the_entries_that_it_passes() {
    for jump in [1, 1_000, WINDOW, WINDOW + 1, 5 * WINDOW] {
        let mut window = AdjustmentWindow::new();
        assert!((0..WINDOW).all(|sequence| window.accept(sequence) == Acceptance::Fresh));
        let highest = WINDOW - 1 + jump;
        assert_eq!(window.accept(highest), Acceptance::Fresh);
        let new = highest.saturating_sub(WINDOW - 1).max(WINDOW)..highest;
        for sequence in new {
            assert_eq!(
                window.accept(sequence),
                Acceptance::Fresh,
                "{sequence} after {jump}"
            );
        }
    }
}

proptest! {
    /// INV-GIVEN-BACK-ONCE, and no number within the window is reported as too old.
    #[test]
    fn the_window_matches_a_reference_set(steps in prop::collection::vec((0_u64..1_500, 0_u64..1_200), 1..400)) {
        let mut window = AdjustmentWindow::new();
        let (mut seen, mut highest) = (BTreeSet::new(), 0);
        for (forward, back) in steps {
            let sequence = (highest + forward / 100).saturating_sub(back);
            let expected = if sequence + WINDOW <= highest && !seen.is_empty() {
                Acceptance::TooOld
            } else if seen.insert(sequence) {
                Acceptance::Fresh
            } else {
                Acceptance::Repeated
            };
            prop_assert_eq!(window.accept(sequence), expected);
            highest = highest.max(sequence);
        }
    }
}
