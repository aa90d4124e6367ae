//! Tests of the fallback.

use proptest::prelude::*;
use tollgate_limit::{
    Algorithm, Alignment, Ban, CalendarUnit, Concurrency, Enforcement, Fallback, FixedWindow,
    LeakyBucket, Outcome, Reason, Rule, SlidingLog, TimeZone, TokenBucket, Verdict,
};

use super::{Substitute, UNDECIDED_RETRY_AFTER, substitute_for};
use crate::testing::{at, rule, window};

fn token_bucket(limit: u64, burst: u64) -> Algorithm {
    Algorithm::TokenBucket(TokenBucket::new(limit, window(60_000), burst))
}

fn leaky_bucket(limit: u64, queue: u64) -> Algorithm {
    Algorithm::LeakyBucket(LeakyBucket::new(limit, window(60_000), queue))
}

/// One algorithm of each kind. The leaky bucket's queue is `burst - 1`.
fn algorithms(limit: u64, burst: u64) -> [Algorithm; 7] {
    let minute = window(60_000);
    let alignments = [
        Alignment::Epoch(minute),
        Alignment::Calendar(CalendarUnit::Day, TimeZone::utc()),
    ];
    let [epoch, calendar] =
        alignments.map(|alignment| Algorithm::FixedWindow(FixedWindow::new(limit, alignment)));
    [
        rule(limit).algorithm,
        Algorithm::SlidingLog(SlidingLog {
            limit,
            window: minute,
        }),
        epoch,
        calendar,
        token_bucket(limit, if limit == 0 { 0 } else { burst.max(1) }),
        leaky_bucket(limit, burst.saturating_sub(1)),
        Algorithm::Concurrency(Concurrency { limit, ttl: minute }),
    ]
}

#[track_caller]
fn fair(rule: Rule, members: usize) -> Rule {
    match substitute_for(&rule, Fallback::LocalFair, members) {
        Substitute::Decide(share) => share,
        other @ (Substitute::Count(..) | Substitute::Fixed(_)) => panic!("{other:?}"),
    }
}

/// Units per window.
const fn rate(algorithm: &Algorithm) -> u64 {
    match algorithm {
        Algorithm::SlidingWindow(rule) => rule.limit,
        Algorithm::SlidingLog(rule) => rule.limit,
        Algorithm::FixedWindow(rule) => rule.limit,
        Algorithm::TokenBucket(rule) => rule.limit,
        Algorithm::LeakyBucket(rule) => rule.limit,
        Algorithm::Concurrency(rule) => rule.limit,
    }
}

#[test]
fn local_full_uses_the_unchanged_rule() {
    let substitute = substitute_for(&rule(10), Fallback::LocalFull, 5);
    assert_eq!(substitute, Substitute::Decide(rule(10)));
}

#[test]
fn fair_divides_only_the_limit_and_never_rounds_it_to_zero() {
    let shares = [
        (10, 3, 3),
        (10, 1, 10),
        (10, 0, 10),
        (2, 3, 1),
        (1, 1_000, 1),
        (0, 3, 0),
        (1 << 53, 2, 1 << 52),
    ];
    for (limit, members, share) in shares {
        assert_eq!(
            fair(rule(limit), members),
            rule(share),
            "{limit} / {members}"
        );
    }
}

#[test]
fn fair_divides_the_numbers_of_every_algorithm() {
    for (whole, share) in algorithms(12, 24).into_iter().zip(algorithms(3, 6)) {
        assert_eq!(fair(Rule::new(whole), 4), Rule::new(share));
    }
    let share = |algorithm, members| fair(Rule::new(algorithm), members).algorithm;
    assert_eq!(share(token_bucket(10, 1), 3), token_bucket(3, 1));
    assert_eq!(share(token_bucket(1, 9), 3), token_bucket(1, 3));
    assert_eq!(share(token_bucket(0, 0), 3), token_bucket(0, 0));
    assert_eq!(share(leaky_bucket(10, 0), 3), leaky_bucket(3, 0));
    assert_eq!(share(leaky_bucket(10, 8), 3), leaky_bucket(3, 2));
    assert_eq!(share(leaky_bucket(0, 8), 3), leaky_bucket(0, 0));
}

/// The reserved part keeps its proportion, and takes the whole share only if it took the whole limit.
#[test]
fn fair_keeps_some_capacity_open() {
    let share = |limit, set_aside, members| {
        let mut whole = rule(limit);
        whole.set_aside = set_aside;
        let share = fair(whole, members);
        (share.capacity(), share.set_aside)
    };
    assert_eq!(share(100, 20, 4), (25, 5));
    assert_eq!(share(100, 0, 4), (25, 0));
    assert_eq!(
        share(10, 9, 3),
        (3, 2),
        "one of ten is open, and one of three"
    );
    assert_eq!(share(10, 8, 3), (3, 2));
    assert_eq!(share(2, 1, 3), (1, 0));
    assert_eq!(share(10, 10, 3), (3, 3), "all of it is set aside");
    assert_eq!(share(0, 0, 3), (0, 0));
}

#[test]
fn fair_keeps_the_other_fields_of_the_rule() {
    let terms = Rule {
        enforcement: Enforcement::Shadow,
        ban: Some(Ban {
            length: at(1_000),
            escalation: 2_000,
            longest: at(9_000),
        }),
        ..rule(10)
    };
    let share = Rule {
        algorithm: rule(2).algorithm,

        ..terms
    };
    assert_eq!(fair(terms, 5), share);
}

proptest! {
    /// The members' shares sum to at most the whole, except that each gets at least one unit. The same
    /// holds for the open capacity.
    #[test]
    fn fair_shares_do_not_exceed_the_whole_limit(
        limit in prop_oneof![0_u64..200, 0..=10_000_u64],
        burst in 0_u64..200,
        part in any::<u64>(),
        members in 0_usize..40,
    ) {
        let count = u64::try_from(members).unwrap().max(1);
        let is_part = |share: u64, whole: u64| {
            let fits = share * count <= whole || (share == 1 && whole < count);
            fits && (share == 0) == (whole == 0) && (share + 1) * count > whole
        };
        for algorithm in algorithms(limit, burst) {
            let set_aside = part % (algorithm.capacity() + 1);
            let whole = Rule { set_aside, ..Rule::new(algorithm) };
            let share = fair(whole, members);
            prop_assert!(is_part(share.capacity(), whole.capacity()), "{share:?}");
            prop_assert!(is_part(rate(&share.algorithm), rate(&algorithm)), "{share:?}");
            prop_assert!(is_part(share.open_capacity(), whole.open_capacity()), "{share:?}");
            prop_assert!(share.set_aside <= share.capacity());
            prop_assert_eq!(share.window(), whole.window());
        }
    }
}

#[test]
fn deny_refuses_without_a_counter() {
    let substitute = substitute_for(&rule(10), Fallback::Deny, 3);
    let Substitute::Fixed(deny) = substitute else {
        panic!("{substitute:?}")
    };
    assert_eq!(deny.outcome, Outcome::Refuse(Reason::Undecided));
    assert_eq!(deny.retry_after, Some(UNDECIDED_RETRY_AFTER));
    assert_eq!(UNDECIDED_RETRY_AFTER.ceil_seconds(), 1);
    assert_eq!(substitute.verdict(None), Some(deny));
}

#[test]
fn allow_admits_and_counts_with_the_full_rule() {
    let substitute = substitute_for(&rule(10), Fallback::Allow, 3);
    let Substitute::Count(by, allow) = substitute else {
        panic!("{substitute:?}")
    };
    assert_eq!(by, rule(10));
    assert!(allow.is_allowed());
    assert_eq!(allow.remaining, 10);
    // Only the charged slice is taken from the local verdict.
    let refused = Verdict {
        outcome: Outcome::Refuse(Reason::LimitExceeded),
        charged_slice: 77,
        ..allow
    };
    assert_eq!(substitute.verdict(None), Some(allow));
    let verdict = substitute.verdict(Some(refused)).unwrap();
    assert!(verdict.is_allowed());
    assert_eq!(verdict.charged_slice, 77);
    let decided = Substitute::Decide(rule(10));
    assert_eq!(decided.verdict(Some(refused)), Some(refused));
    assert_eq!(decided.verdict(None), None);
}
