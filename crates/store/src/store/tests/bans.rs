//! Bans: how reported failures start, escalate and end them.

use std::collections::{BTreeMap, HashMap};

use tollgate_limit::Ban;

use super::*;

/// Five failures in ten minutes.
fn five_in_ten_minutes(ban: Ban) -> Rule {
    let window = window(600_000);
    let log = Algorithm::SlidingLog(SlidingLog { limit: 5, window });
    Rule {
        ban: Some(ban),
        ..Rule::new(log)
    }
}

/// One hour, doubling each time, up to five hours.
fn escalating() -> Ban {
    Ban {
        length: minutes(60),
        escalation: 2000,
        longest: minutes(300),
    }
}

fn fail(store: &Store, now: Nanos, request: &CounterRequest) -> Verdict {
    let verdict = store.decide(now, request, Mode::Consume);
    if verdict.is_allowed() {
        store.adjust(now, request, Change::Failure);
    }
    verdict
}

/// Five failures at once.
fn get_banned(store: &Store, now: Nanos, request: &CounterRequest) {
    for _ in 0..5 {
        assert_eq!(ban_remaining(store, now, request), None);
        assert!(fail(store, now, request).is_allowed());
    }
}

fn ban_remaining(store: &Store, now: Nanos, request: &CounterRequest) -> Option<Nanos> {
    let peek = store.decide(now, request, Mode::Peek);
    let read = store.read(now, request.key, &request.rule);
    if peek.outcome != Outcome::Refuse(Reason::Banned) {
        return None;
    }
    let read = read.expect("a ban can be read");
    assert_eq!(read.outcome, peek.outcome);
    assert_eq!((peek.used, peek.remaining), (5, 0));
    let left = peek.retry_after.expect("a ban ends");
    assert_eq!((peek.more_after, peek.reset_after), (left, left));
    Some(left)
}

#[test]
fn the_last_allowed_failure_starts_a_ban_of_the_configured_length() {
    for algorithm in every_algorithm(5, 600_000) {
        if matches!(algorithm, Algorithm::Concurrency(_)) {
            continue;
        }
        let store = store(16 * MEBIBYTE);
        let ban = Some(escalating());
        let rule = Rule {
            ban,
            ..Rule::new(algorithm)
        };
        let one = request(key(1), rule, 1);
        for _ in 0..4 {
            fail(&store, NOW, &one);
            assert_eq!(ban_remaining(&store, NOW, &one), None, "{algorithm:?}");
        }
        fail(&store, NOW, &one);
        assert_eq!(
            ban_remaining(&store, NOW, &one),
            Some(minutes(60)),
            "{algorithm:?}"
        );
        let end = NOW.saturating_add(minutes(60));
        let just_before = end.saturating_sub(Nanos::new(1));
        assert_eq!(
            ban_remaining(&store, just_before, &one),
            Some(Nanos::new(1))
        );
        // The ban cleared the failures, so four more do not start another.
        for _ in 0..4 {
            assert!(fail(&store, end, &one).is_allowed(), "{algorithm:?}");
        }
        assert_eq!(ban_remaining(&store, end, &one), None);
    }
}

/// Even after a ban that is shorter than the window, earlier failures no longer count.
#[test]
fn a_ban_clears_the_failures_that_caused_it() {
    let brief = Ban {
        length: minutes(1),
        escalation: 1000,
        longest: minutes(1),
    };
    let store = store(16 * MEBIBYTE);
    let one = request(key(1), five_in_ten_minutes(brief), 1);
    for number in 0..3 {
        let now = NOW.saturating_add(minutes(number));
        get_banned(&store, now, &one);
        assert_eq!(ban_remaining(&store, now, &one), Some(minutes(1)));
    }
}

#[test]
fn bans_grow_up_to_the_longest_and_are_forgotten_with_time() {
    let store = store(16 * MEBIBYTE);
    let one = request(key(1), five_in_ten_minutes(escalating()), 1);
    let mut now = NOW;
    for hours in [1, 2, 4, 5, 5] {
        get_banned(&store, now, &one);
        assert_eq!(ban_remaining(&store, now, &one), Some(minutes(hours * 60)));
        now = now.saturating_add(minutes(hours * 60));
    }
    // After five bans the level is 5. It falls by one every five hours, to 2.
    now = now.saturating_add(minutes(3 * 300));
    get_banned(&store, now, &one);
    assert_eq!(ban_remaining(&store, now, &one), Some(minutes(240)));
    now = now.saturating_add(minutes(240 + 50 * 300));
    get_banned(&store, now, &one);
    assert_eq!(ban_remaining(&store, now, &one), Some(minutes(60)));
}

#[test]
fn only_a_reset_changes_an_active_ban() {
    let store = store(16 * MEBIBYTE);
    let one = request(key(1), five_in_ten_minutes(escalating()), 1);
    let first = fail(&store, NOW, &one);
    for _ in 0..4 {
        fail(&store, NOW, &one);
    }
    let later = NOW.saturating_add(minutes(30));
    let slice = first.charged_slice;
    store.adjust(later, &one, refund_at(slice));
    store.adjust(later, &one, Change::Refund);
    for _ in 0..20 {
        store.adjust(later, &one, Change::Failure);
    }
    let left = Some(minutes(30));
    assert_eq!(
        ban_remaining(&store, later, &one),
        left,
        "neither lifted nor extended"
    );
    let end = NOW.saturating_add(minutes(60));
    for _ in 0..4 {
        assert!(
            fail(&store, end, &one).is_allowed(),
            "the twenty were ignored"
        );
    }
    assert_eq!(ban_remaining(&store, end, &one), None);
    fail(&store, end, &one);
    assert_eq!(ban_remaining(&store, end, &one), Some(minutes(120)));
    store.adjust(end, &one, Change::Reset);
    assert_eq!(ban_remaining(&store, end, &one), None, "a reset lifts it");
    assert_eq!(store.read(end, one.key, &one.rule), None);
    get_banned(&store, end, &one);
    let first_again = Some(minutes(60));
    assert_eq!(
        ban_remaining(&store, end, &one),
        first_again,
        "a reset also clears the level"
    );
}

#[test]
fn successes_do_not_clear_failures() {
    let store = store(16 * MEBIBYTE);
    let one = request(key(1), five_in_ten_minutes(escalating()), 1);
    for number in 0..4 {
        fail(&store, NOW, &one);
        let now = NOW.saturating_add(Nanos::new(number * SECOND));
        let slice = store.decide(now, &one, Mode::Consume).charged_slice;
        store.adjust(now, &one, refund_at(slice));
    }
    let now = NOW.saturating_add(minutes(9));
    fail(&store, now, &one);
    assert_eq!(ban_remaining(&store, now, &one), Some(minutes(60)));
}

/// P5: the retry time covers causes that outlast the ban.
#[test]
fn the_retry_time_can_exceed_the_ban() {
    let store = store(16 * MEBIBYTE);
    let one = request(key(1), five_in_ten_minutes(escalating()), 1);
    get_banned(&store, NOW, &one);
    let six = CounterRequest {
        cost: Cost::new(6).expect("small"),
        ..one
    };
    assert_eq!(store.decide(NOW, &six, Mode::Consume).retry_after, None);
    // A debt that is charged late in the ban expires after the ban does.
    let settled = NOW.saturating_add(minutes(55));
    store.adjust(settled, &six, Change::Charge);
    let refused = store.decide(settled, &one, Mode::Consume);
    assert_eq!(refused.outcome, Outcome::Refuse(Reason::Banned));
    let wait = refused.retry_after.expect("a retry can succeed");
    assert_eq!((wait, refused.reset_after), (minutes(10), minutes(10)));
    let then = settled.saturating_add(wait);
    assert!(store.decide(then, &one, Mode::Consume).is_allowed());
}

#[test]
fn without_a_ban_failed_attempts_only_stay_charged() {
    let store = store(16 * MEBIBYTE);
    let one = CounterRequest {
        rule: Rule {
            ban: None,
            ..five_in_ten_minutes(escalating())
        },
        ..request(key(1), five_in_ten_minutes(escalating()), 1)
    };
    get_banned(&store, NOW, &one);
    let refused = store.decide(NOW, &one, Mode::Consume);
    assert_eq!(refused.outcome, Outcome::Refuse(Reason::LimitExceeded));
    assert_eq!(refused.retry_after, Some(minutes(10)));
}

/// A login attempt: when, from which address, and whether it failed.
struct Login {
    at: Nanos,
    address: String,
    failed: bool,
}

/// A day of interleaved attempts by password guessers and by legitimate users.
fn logins() -> Vec<Login> {
    let mut logins = Vec::new();
    let mut add = |address: &str, seconds: u64, failed| {
        logins.push(Login {
            at: Nanos::from_millis(seconds * 1000),
            address: address.to_owned(),
            failed,
        });
    };
    for guesser in 1..=45 {
        for attempt in 0..20 {
            add(
                &format!("guesser-{guesser}"),
                guesser * 317 + attempt * guesser,
                true,
            );
        }
    }
    for hour in 0..24 {
        for attempt in 0..8 {
            add("mistypes", hour * 3600 + attempt * 5, attempt < 3);
        }
    }
    for seconds in (0..10).map(|it| it * 1200).chain(20_000..20_010) {
        add("slow-at-first", seconds, true);
    }
    logins.sort_by_key(|login| login.at);
    logins
}

/// The number of failures that each banned address had at its first ban.
fn banned_at(logins: &[Login], rule: Rule) -> BTreeMap<String, u32> {
    let store = store(16 * MEBIBYTE);
    let mut numbers = HashMap::new();
    let mut failures: HashMap<&str, u32> = HashMap::new();
    let mut banned = BTreeMap::new();
    for Login {
        at,
        address,
        failed,
    } in logins
    {
        let next = numbers.len() as u64;
        let number = *numbers.entry(address).or_insert(next);
        let one = request(key(number), rule, 1);
        let verdict = store.decide(*at, &one, Mode::Consume);
        let count = failures.entry(address).or_default();
        *count += u32::from(*failed);
        if !verdict.is_allowed() {
            let reason = Outcome::Refuse(Reason::Banned);
            assert_eq!(verdict.outcome, reason, "{address}: nothing else refuses");
            continue;
        }
        let slice = verdict.charged_slice;
        let change = if *failed {
            Change::Failure
        } else {
            refund_at(slice)
        };
        store.adjust(*at, &one, change);
        let peek = store.decide(*at, &one, Mode::Peek);
        if peek.outcome == Outcome::Refuse(Reason::Banned) {
            banned.entry(address.clone()).or_insert(*count);
        }
    }
    banned
}

/// The default algorithm and the exact one ban the same addresses.
#[test]
fn generated_logins_ban_only_the_guessers() {
    let logins = logins();
    let window = window(600_000);
    let log = Algorithm::SlidingLog(SlidingLog { limit: 5, window });
    let by_default = Algorithm::SlidingWindow(SlidingWindow {
        limit: 5,
        window,
        slices: 10,
    });
    let ban = Ban {
        length: minutes(60),
        escalation: 1000,
        longest: minutes(24 * 60),
    };
    for algorithm in [log, by_default] {
        let rule = Rule {
            ban: Some(ban),
            ..Rule::new(algorithm)
        };
        let banned = banned_at(&logins, rule);
        assert_eq!(banned.len(), 46, "{algorithm:?}");
        let at_their_fifth = banned.values().filter(|failures| **failures == 5);
        assert_eq!(at_their_fifth.count(), 45, "{algorithm:?}");
        assert_eq!(banned.get("slow-at-first"), Some(&15), "{algorithm:?}");
        assert_eq!(banned.get("mistypes"), None, "a user who mistypes");
    }
}
