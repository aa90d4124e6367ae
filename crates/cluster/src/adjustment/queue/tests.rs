//! Tests of the queue of amendments.

use tollgate_limit::{
    Algorithm, Ask, Change, Concurrency, Cost, KeyHash, Nanos, OldestSlice, Rule, SlidingWindow,
    Window,
};
use tollgate_wire::identity::BootId;

use super::{AMEND_WINDOW, AmendQueue, Amendment, QueueFull, Returned};
use crate::adjustment::{Acceptance, AmendWindow, MAY_BE_OLDER};

const RETRY: Nanos = at(100);

const fn at(millis: u64) -> Nanos {
    Nanos::from_millis(millis)
}

fn amendment(change: Change) -> Amendment {
    let rule = Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit: 5,
        window: Window::new(at(1_000)).unwrap(),
        slices: 1,
        oldest: OldestSlice::Weighted,
    }));
    let key = KeyHash::from_halves(1, 2);
    let cost = Cost::ONE;
    Amendment {
        ask: Ask { key, rule, cost },
        change,
    }
}

fn give_back(slice: u64) -> Amendment {
    amendment(Change::GiveBack {
        slice,
        age: Nanos::ZERO,
    })
}

fn due(queue: &mut AmendQueue, now: u64) -> Vec<u64> {
    queue
        .due(at(now), RETRY)
        .map(|(sequence, _)| sequence)
        .collect()
}

#[test]
fn an_amendment_is_repeated_until_acknowledged() {
    let mut queue = AmendQueue::new(BootId(1));
    assert_eq!(queue.push(at(0), give_back(7)), Ok(0));
    assert_eq!(queue.push(at(0), give_back(8)), Ok(1));
    let sent: Vec<_> = queue.due(at(0), RETRY).collect();
    let age = MAY_BE_OLDER;
    let aged = |slice| amendment(Change::GiveBack { slice, age });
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
        queue.push(at(100), give_back(9)),
        Ok(2),
        "no number is used twice"
    );
    assert_eq!(due(&mut queue, 150), [2]);
    queue.acknowledge(2);
    queue.acknowledge(1);
    assert!(queue.is_empty());
    assert_eq!(due(&mut queue, 900), []);
    assert_eq!(queue.push(at(900), give_back(9)), Ok(3));
}

#[test]
fn it_ends_with_its_window() {
    let mut queue = AmendQueue::new(BootId(1));
    queue.push(at(0), give_back(1)).unwrap();
    queue.push(at(500), give_back(2)).unwrap();
    queue.push_until(at(600), give_back(3), ()).unwrap();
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
fn what_was_for_another_boot_comes_out_and_says_what_was_its_alone() {
    let mut queue = AmendQueue::new(BootId(1));
    queue.push(at(0), give_back(1)).unwrap();
    let lasting = [
        Change::Refund,
        Change::Charge,
        Change::Failure,
        Change::Reset,
    ]
    .map(amendment);
    for amendment in lasting {
        queue.push(at(0), amendment).unwrap();
    }
    assert_eq!(queue.handle_owner(BootId(1)), []);
    assert_eq!(queue.len(), 5);
    let returned = |amendment, boot| {
        let returned = Returned {
            amendment,
            expires: at(1_000),
            boot,
        };
        (returned, ())
    };
    let mut expected = vec![returned(give_back(1), Some(BootId(1)))];
    expected.extend(lasting.map(|amendment| returned(amendment, None)));
    assert_eq!(queue.handle_owner(BootId(2)), expected);
    assert!(queue.is_empty());
    assert_eq!(
        queue.push(at(0), give_back(2)),
        Ok(5),
        "the new boot may have heard of the old numbers"
    );
}

#[test]
fn what_the_owner_does_not_take_comes_out() {
    let mut queue = AmendQueue::new(BootId(1));
    let charge = amendment(Change::Charge);
    queue.push(at(0), give_back(1)).unwrap();
    queue.push(at(0), charge).unwrap();
    let mut release = give_back(9);
    release.ask.rule.algorithm = Algorithm::Concurrency(Concurrency {
        limit: 5,
        ttl: Window::new(at(1_000)).unwrap(),
    });
    queue.push(at(0), release).unwrap();
    let (returned, ()) = queue.take_back(0).unwrap();
    let said = (returned.amendment, returned.boot);
    assert_eq!(said, (give_back(1), Some(BootId(1))));
    assert_eq!(
        queue.take_back(2).unwrap().0.amendment,
        release,
        "by number"
    );
    let (returned, ()) = queue.take_back(1).unwrap();
    assert_eq!((returned.amendment, returned.expires), (charge, at(1_000)));
    assert_eq!(queue.take_back(1), None, "once");
    assert_eq!(due(&mut queue, 100), []);
}

#[test]
fn what_came_too_late_is_due_again_under_another_number() {
    let mut queue = AmendQueue::new(BootId(1));
    assert_eq!(queue.push(at(0), give_back(7)), Ok(0));
    assert_eq!(due(&mut queue, 0), [0]);
    assert_eq!(queue.renew(at(10), 0), None);
    assert!(!queue.is_outstanding(0));
    assert_eq!(due(&mut queue, 109), []);
    let again: Vec<_> = queue.due(at(110), RETRY).collect();
    let age = at(110).saturating_add(MAY_BE_OLDER);
    assert_eq!(
        again,
        [(1, amendment(Change::GiveBack { slice: 7, age }))],
        "to who has charged it means what it meant"
    );
    assert_eq!(queue.renew(at(120), 0), None, "told of once");
    assert_eq!(queue.len(), 1);
    assert_eq!(
        queue
            .renew(at(1_000), 1)
            .map(|(returned, ())| returned.expires),
        None
    );
    queue.expire(at(1_000));
    assert!(queue.is_empty(), "its time does not begin anew");
}

#[test]
fn what_came_too_late_comes_out_where_there_is_no_room() {
    let mut queue = AmendQueue::new(BootId(1));
    for slice in 0..u64::try_from(AMEND_WINDOW).unwrap() {
        assert_eq!(queue.push(at(0), give_back(slice)), Ok(slice));
    }
    let (returned, ()) = queue.renew(at(10), 5).unwrap();
    assert_eq!(returned.amendment, give_back(5));
    assert_eq!(returned.boot, Some(BootId(1)));
}

#[test]
fn what_is_held_is_held_until_the_owner_has_it_or_it_is_of_no_use() {
    let held = std::sync::Arc::new(());
    let holders = || std::sync::Arc::strong_count(&held) - 1;
    let mut queue = AmendQueue::new(BootId(1));
    let charge = amendment(Change::Charge);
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
    let returned = (queue.take_back(2), queue.drain());
    assert_eq!(holders(), 2);
    drop(returned);
    assert_eq!(holders(), 0);
}

#[test]
fn all_that_is_outstanding_fits_the_owners_window() {
    let mut queue = AmendQueue::new(BootId(1));
    let mut owner = AmendWindow::new();
    for _ in 0..AMEND_WINDOW {
        queue.push(at(0), give_back(1)).unwrap();
    }
    assert_eq!(queue.push(at(0), give_back(1)), Err(QueueFull(())));
    queue.acknowledge(5);
    assert_eq!(
        queue.push(at(0), give_back(1)),
        Err(QueueFull(())),
        "0 holds the window"
    );
    queue.acknowledge(0);
    assert_eq!(queue.push(at(0), give_back(1)), Ok(1_024));
    let mut sent = due(&mut queue, 0);
    sent.reverse();
    for sequence in sent {
        assert_eq!(owner.accept(sequence), Acceptance::Fresh);
    }
}

#[test]
fn a_give_back_is_one_to_the_boot_that_charged_and_a_refund_to_another() {
    let change = |amendment, boot| Returned {
        amendment,
        expires: at(1_009),
        boot,
    };
    let (charged, other) = (BootId(1), BootId(2));
    let told = change(give_back(7), Some(charged));
    let older = |told: Returned| {
        let age = at(2_591);
        let change = Change::GiveBack { slice: 7, age };
        Returned {
            amendment: amendment(change),
            ..told
        }
    };
    assert_eq!(told.for_owner(at(500), charged), older(told));
    let refund = change(amendment(Change::RefundOf { age: at(2_591) }), None);
    assert_eq!(told.for_owner(at(500), other), refund);
    assert_eq!(refund.for_owner(at(500), other), refund);
    assert_eq!(refund.amendment.ask, told.amendment.ask, "of as much");
    let for_any = change(give_back(7), None);
    assert_eq!(for_any.for_owner(at(500), other), older(for_any));
}

/// While it waits there as well more flows out of a bucket.
#[test]
fn another_owner_is_told_how_old_the_charge_is() {
    let told = Returned {
        amendment: give_back(7),
        expires: at(1_009),
        boot: Some(BootId(1)),
    };
    let refund = told.for_owner(at(500), BootId(2));
    assert_eq!(refund.amendment.change, Change::RefundOf { age: at(2_591) });
    let mut queue = AmendQueue::new(BootId(2));
    queue
        .push_until(refund.expires, refund.amendment, ())
        .unwrap();
    for now in [500, 700] {
        let sent: Vec<_> = queue.due(at(now), RETRY).collect();
        let age = at(now + 2_091);
        assert_eq!(sent, [(0, amendment(Change::RefundOf { age }))]);
    }
}

#[test]
fn what_is_sent_at_once_is_not_due_before_its_time() {
    let mut queue = AmendQueue::new(BootId(1));
    queue.push(at(0), give_back(1)).unwrap();
    queue.push(at(0), give_back(2)).unwrap();
    queue.mark_sent(at(0), 0);
    queue.mark_sent(at(0), 55);
    assert_eq!(due(&mut queue, 99), [1], "the other is on its way");
    assert_eq!(due(&mut queue, 100), [0]);
}
