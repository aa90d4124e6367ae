//! Tests of the credit accounts.

use tollgate_limit::{Algorithm, Alignment, FixedWindow};

use super::*;
use crate::testing::{admission, at, request, rule, window};

/// A limit of 1,000 then gives each member a credit of 10.
fn terms(members_since: u64) -> CreditTerms {
    CreditTerms {
        tolerance: Share::new(0.05).unwrap(),
        members: 5,
        members_since: at(members_since),
    }
}

fn check(rule: Rule) -> CounterRequest {
    CounterRequest {
        rule,
        ..request(1, 1)
    }
}

fn hourly(limit: u64) -> CounterRequest {
    let alignment = Alignment::Epoch(window(3_600_000));
    check(Algorithm::FixedWindow(FixedWindow::new(limit, alignment)).into())
}

/// A response that takes 80 ms, about usage that expires after 500 ms.
fn response(sent_at: u64, used: u64) -> OwnerResponse {
    OwnerResponse {
        sent_at: at(sent_at),
        received_at: at(sent_at + 80),
        verdict: Some(Verdict {
            more_after: at(500),
            reset_after: at(500),
            ..admission(used)
        }),
    }
}

/// Admits as many checks as the credit allows.
fn drain(accounts: &CreditAccounts, now: u64, request: &CounterRequest, members_since: u64) -> u64 {
    let mut admitted = 0;
    while accounts
        .hold(at(now), request, &terms(members_since))
        .is_some()
    {
        accounts.commit(request.key, request.cost);
        admitted += 1;
    }
    admitted
}

fn charge(accounts: &CreditAccounts, request: &CounterRequest, response: &OwnerResponse) {
    let charge = accounts.poll_charge(request.key).unwrap();
    accounts.handle_charged(&charge, response.sent_at, response);
}

#[test]
fn a_new_key_needs_a_short_window_and_stable_members() {
    let short = check(rule(1_000));
    let stable_at = 2_000 + short.rule.window().span().ceil_millis();
    for (now, request, expected) in [
        (stable_at - 1, short, 0),
        (stable_at, short, 10),
        (9_000_000, hourly(1_000), 0),
    ] {
        assert_eq!(
            drain(&CreditAccounts::default(), now, &request, 0),
            expected
        );
    }
}

#[test]
fn only_a_reading_that_includes_the_charge_renews_the_credit() {
    let (accounts, request) = (CreditAccounts::default(), hourly(1_000));
    assert_eq!(drain(&accounts, 5_000, &request, 0), 0);
    for (sent_at, expected) in [(5_000, 10), (5_100, 0)] {
        accounts.handle_forwarded(&request, &response(sent_at, 1));
        assert_eq!(drain(&accounts, sent_at + 80, &request, 0), expected);
    }
    charge(&accounts, &request, &response(5_200, 993));
    assert_eq!(drain(&accounts, 5_280, &request, 0), 7);
}

#[test]
fn usage_beyond_the_capacity_suspends_credit_until_it_has_expired() {
    let (accounts, request) = (CreditAccounts::default(), check(rule(1_000)));
    assert_eq!(drain(&accounts, 90_000, &request, 0), 10);
    charge(&accounts, &request, &response(90_100, 1_005));
    // An older response arrives late.
    accounts.handle_forwarded(&request, &response(90_050, 3));
    assert_eq!(drain(&accounts, 90_679, &request, 0), 0);
    assert_eq!(drain(&accounts, 90_680, &request, 0), 10);
}

#[test]
fn a_charge_without_a_reading_needs_a_later_one() {
    let (accounts, request) = (CreditAccounts::default(), check(rule(1_000)));
    drain(&accounts, 90_000, &request, 0);
    let unread = OwnerResponse {
        verdict: None,
        ..response(90_100, 0)
    };
    charge(&accounts, &request, &unread);
    for (sent_at, expected) in [(90_100, 0), (90_101, 10)] {
        accounts.handle_forwarded(&request, &response(sent_at, 10));
        assert_eq!(drain(&accounts, 90_200, &request, 0), expected);
    }
}

#[test]
fn another_rule_does_not_renew_the_credit() {
    let (accounts, free, paid) = (
        CreditAccounts::default(),
        check(rule(1_000)),
        check(rule(2_000)),
    );
    assert_eq!(drain(&accounts, 90_000, &free, 0), 10);
    accounts.handle_forwarded(&paid, &response(90_000, 0));
    assert_eq!(drain(&accounts, 90_100, &paid, 0), 0);
    charge(&accounts, &free, &response(90_100, 10));
    accounts.handle_forwarded(&paid, &response(90_200, 11));
    assert_eq!(drain(&accounts, 90_300, &free, 0), 0);
    assert_eq!(drain(&accounts, 90_300, &paid, 0), 20);
}

#[test]
fn a_membership_change_requires_a_reading_after_the_delay() {
    let (accounts, request) = (CreditAccounts::default(), hourly(1_000));
    drain(&accounts, 5_000, &request, 0);
    for (sent_at, expected) in [(5_000, 0), (7_999, 0), (8_000, 10)] {
        accounts.handle_forwarded(&request, &response(sent_at, 1));
        assert_eq!(drain(&accounts, 8_100, &request, 6_000), expected);
    }
}

#[test]
fn accounts_are_capped_and_outlive_what_they_owe() {
    let accounts = CreditAccounts::default();
    let of_key = |key| CounterRequest {
        rule: rule(1_000),
        ..request(key, 1)
    };
    let held = (0..200_000)
        .map(of_key)
        .take_while(|it| accounts.hold(at(90_000), it, &terms(0)).is_some());
    assert_eq!(held.count(), MAX_CREDIT_ACCOUNTS);
    accounts.release(of_key(0).key, Cost::ONE);
    for (now, dropped) in [(150_000, 0), (150_001, 1)] {
        accounts.sweep(at(now));
        assert_eq!(accounts.count(), MAX_CREDIT_ACCOUNTS - dropped);
    }
}
