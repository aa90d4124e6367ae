//! Worked examples of each algorithm, including calendar windows.

use jiff::Timestamp;
use tollgate_limit::{Ban, CalendarUnit, MAX_UNITS, TimeZone};

use super::*;

fn consume(store: &Store, now: Nanos, request: &CounterRequest) -> Verdict {
    store.decide(now, request, Mode::Consume)
}

/// How many of `tries` checks are admitted at `now`.
fn admitted(store: &Store, now: Nanos, request: &CounterRequest, tries: usize) -> usize {
    let admit = |_: &usize| consume(store, now, request).is_allowed();
    (0..tries).filter(admit).count()
}

#[test]
fn a_token_bucket_admits_its_burst_and_then_its_rate() {
    let store = store(16 * MEBIBYTE);
    let bucket = Algorithm::TokenBucket(TokenBucket::new(60, window(60_000), 12));
    let one = request(key(1), bucket.into(), 1);
    assert_eq!(admitted(&store, NOW, &one, 100), 12);
    for half_minute in 1..=120 {
        let now = later(30 * half_minute);
        assert_eq!(admitted(&store, now, &one, 1), 1, "{half_minute}");
    }
    // Two a second from a full bucket.
    let start = later(3660);
    let mut instants = Vec::new();
    for half in 0..1200 {
        let now = start.saturating_add(Nanos::new(half * SECOND / 2));
        if consume(&store, now, &one).is_allowed() {
            instants.push(half);
        }
    }
    assert!((0..12).all(|half| instants.contains(&half)), "the burst");
    for from in 0..1200 {
        for length in [1, 2, 60, 120, 600] {
            let within = from..from + length;
            let count = instants
                .iter()
                .filter(|half| within.contains(*half))
                .count();
            // `length` instants half a second apart span `length - 1` half seconds.
            let most = 12 + (length - 1) / 2;
            assert!(count as u64 <= most, "{count} of {length} from {from}");
        }
    }
    let minute = |number: u64| {
        let within = number * 120..(number + 1) * 120;
        instants
            .iter()
            .filter(|half| within.contains(*half))
            .count()
    };
    assert_eq!((minute(0), minute(1), minute(9)), (71, 60, 60));
}

#[test]
fn a_leaky_bucket_spaces_requests_evenly() {
    let store = store(16 * MEBIBYTE);
    let bucket = Algorithm::LeakyBucket(LeakyBucket::new(10, window(1000), 4));
    let one = request(key(1), bucket.into(), 1);
    for place in 0..5 {
        let verdict = consume(&store, NOW, &one);
        assert!(verdict.is_allowed());
        assert_eq!(verdict.delay, Nanos::from_millis(100 * place));
    }
    let refused = consume(&store, NOW, &one);
    assert_eq!(refused.outcome, Outcome::Refuse(Reason::QueueFull));
    assert_eq!(refused.retry_after, Some(Nanos::from_millis(100)));
    assert_eq!(refused.delay, Nanos::ZERO);
    // Whatever the arrival times, departures are at least 100 ms apart.
    let mut last_out = NOW.saturating_add(Nanos::from_millis(400));
    for step in [130, 10, 90, 400, 7, 7, 7, 300, 1000, 1, 1, 1] {
        let now = last_out.saturating_sub(Nanos::from_millis(300));
        let now = now.saturating_add(Nanos::from_millis(step));
        let verdict = consume(&store, now, &one);
        if verdict.is_allowed() {
            let out = now.saturating_add(verdict.delay);
            assert!(out.saturating_sub(last_out) >= Nanos::from_millis(100));
            last_out = out;
        }
    }
    let together = [
        request(key(2), bucket.into(), 2),
        request(key(2), bucket.into(), 1),
    ];
    for mode in [Mode::Peek, Mode::Consume] {
        let verdicts = decide_all(&store, &together, mode);
        let delays = [verdicts[0].delay, verdicts[1].delay];
        assert_eq!(delays, [Nanos::ZERO, Nanos::from_millis(200)], "{mode:?}");
    }
}

/// A fixed window admits twice its limit around a boundary; the exact algorithms do not.
#[test]
fn only_a_fixed_window_admits_twice_its_limit_around_a_boundary() {
    const ELEVEN: u64 = 1_767_265_200;
    let store = store_since(Nanos::new((ELEVEN - 1000) * SECOND));
    let at = |minute: u64, second: u64| Nanos::new((1000 + minute * 60 + second) * SECOND);
    let (limit, alignment) = (100, Alignment::Epoch(window(60_000)));
    let fixed = Algorithm::FixedWindow(FixedWindow::new(limit, alignment));
    let log = Algorithm::SlidingLog(SlidingLog {
        limit,
        window: window(60_000),
    });
    let sliding = rule(limit, 60, 10);
    for (number, rule, both) in [
        (1, fixed.into(), [100, 100]),
        (2, log.into(), [100, 0]),
        (3, sliding, [100, 0]),
    ] {
        let one = request(key(number), rule, 1);
        let before = admitted(&store, at(0, 59), &one, 150);
        let after = admitted(&store, at(1, 0), &one, 150);
        assert_eq!([before, after], both, "{rule:?}");
    }
}

#[test]
fn a_cost_that_does_not_fit_leaves_room_for_one_that_does() {
    let store = store(16 * MEBIBYTE);
    for (number, algorithm) in (0..).zip(every_algorithm(10, 10_000)) {
        let costs = |cost| request(key(number), algorithm.into(), cost);
        let all = consume(&store, NOW, &costs(8));
        assert_eq!((all.outcome, all.remaining), (Outcome::Allow, 2));
        let refused = consume(&store, NOW, &costs(5));
        assert!(!refused.is_allowed(), "{algorithm:?}");
        assert_eq!((refused.used, refused.remaining), (8, 2), "{algorithm:?}");
        let one = consume(&store, NOW, &costs(1));
        assert_eq!((one.outcome, one.remaining), (Outcome::Allow, 1));
    }
}

/// P4: a check that one limit refuses is not charged to the other.
#[test]
fn an_exhausted_tenant_limit_does_not_charge_the_user_limit() {
    for algorithm in every_algorithm(4, 3_600_000) {
        let store = store(16 * MEBIBYTE);
        let one = |number| request(key(number), algorithm.into(), 1);
        let (user, tenant, other) = (one(1), one(2), one(3));
        assert_eq!(admitted(&store, NOW, &tenant, 9), 4);
        for _ in 0..2 {
            let verdicts = decide_all(&store, &[user, tenant], Mode::Consume);
            assert!(verdicts[0].is_allowed() && !verdicts[1].is_allowed());
        }
        for _ in 0..4 {
            let verdicts = decide_all(&store, &[user, other], Mode::Consume);
            assert!(verdicts.iter().all(Verdict::is_allowed), "{algorithm:?}");
        }
        let verdicts = decide_all(&store, &[user, other], Mode::Consume);
        assert!(verdicts.iter().all(|verdict| !verdict.is_allowed()));
    }
}

#[test]
fn a_changed_limit_applies_to_existing_usage() {
    const DAY: u64 = 86_400_000;
    let (before, after) = (every_algorithm(1000, DAY), every_algorithm(10_000, DAY));
    for (before, after) in before.into_iter().zip(after) {
        let store = store(1024 * MEBIBYTE);
        for number in 0..1000 {
            let now = NOW.saturating_add(Nanos::new(number));
            assert_eq!(
                admitted(&store, now, &request(key(1), before.into(), 1), 1),
                1
            );
        }
        let now = NOW.saturating_add(Nanos::new(1000));
        let one = request(key(1), after.into(), 1);
        let raised = store.decide(now, &one, Mode::Peek);
        assert_eq!((raised.outcome, raised.remaining), (Outcome::Allow, 9000));
        let raised = consume(&store, now, &one);
        assert_eq!((raised.outcome, raised.remaining), (Outcome::Allow, 8999));
    }
    let (before, after) = (every_algorithm(100, 60_000), every_algorithm(10, 60_000));
    for (number, (before, after)) in (0..).zip(before.into_iter().zip(after)) {
        let store = store(16 * MEBIBYTE);
        assert_eq!(
            admitted(&store, NOW, &request(key(number), before.into(), 1), 1),
            1
        );
        let lowered = consume(&store, NOW, &request(key(number), after.into(), 1));
        assert_eq!((lowered.outcome, lowered.remaining), (Outcome::Allow, 8));
    }
}

/// With a limit below the usage nothing remains. A bucket is clamped to its new capacity.
#[test]
fn a_limit_lowered_below_its_use_admits_nothing_until_it_fits() {
    let (before, after) = (every_algorithm(100, 100_000), every_algorithm(10, 100_000));
    for (number, (before, after)) in (0..).zip(before.into_iter().zip(after)) {
        let store = store(16 * MEBIBYTE);
        consume(&store, NOW, &request(key(number), before.into(), 90));
        let one = request(key(number), after.into(), 1);
        let lowered = consume(&store, NOW, &one);
        assert!(!lowered.is_allowed(), "{after:?}");
        assert_eq!(lowered.remaining, 0);
        let used = match after {
            Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => 10,
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::Concurrency(_) => 90,
        };
        assert_eq!(lowered.used, used, "{after:?}");
        let wait = lowered.retry_after.expect("a retry can succeed");
        let then = NOW.saturating_add(wait);
        let just_before = then.saturating_sub(Nanos::new(1));
        assert!(!store.decide(just_before, &one, Mode::Peek).is_allowed());
        assert!(consume(&store, then, &one).is_allowed(), "{after:?}");
    }
}

#[test]
fn a_cost_that_can_never_fit_has_no_retry_time() {
    let store = store(16 * MEBIBYTE);
    for (limit, cost, reason) in [
        (10, 11, Reason::CostExceedsLimit),
        (10, MAX_UNITS, Reason::CostExceedsLimit),
        (0, 1, Reason::LimitIsZero),
        (0, MAX_UNITS, Reason::LimitIsZero),
    ] {
        for algorithm in every_algorithm(limit, 1000) {
            for mode in [Mode::Peek, Mode::Consume] {
                let verdict = store.decide(NOW, &request(key(1), algorithm.into(), cost), mode);
                assert_eq!(verdict.outcome, Outcome::Refuse(reason), "{algorithm:?}");
                assert_eq!(verdict.retry_after, None, "{algorithm:?}");
            }
        }
    }
    assert_eq!(store.stats().keys, 0);
}

#[test]
fn a_permit_is_released_once_or_expires() {
    let store = store(16 * MEBIBYTE);
    let permits = every_algorithm(2, 30_000)
        .pop()
        .expect("concurrency is the last");
    let one = request(key(1), permits.into(), 1);
    let first = consume(&store, NOW, &one);
    let second = consume(&store, later(1), &one);
    assert_ne!(first.charged_slice, second.charged_slice);
    let refused = consume(&store, later(2), &one);
    assert_eq!(refused.retry_after, Some(Nanos::new(28 * SECOND)));
    let release = |now, verdict: &Verdict| {
        let slice = verdict.charged_slice;
        store.adjust(now, &one, refund_at(slice));
    };
    // A second release frees nothing more.
    release(later(3), &first);
    release(later(3), &first);
    assert_eq!(admitted(&store, later(3), &one, 5), 1);
    // The second permit is never released. It expires after the TTL, and a late release does
    // nothing.
    assert_eq!(admitted(&store, later(31), &one, 5), 1);
    release(later(31), &second);
    release(later(31), &second);
    assert_eq!(admitted(&store, later(31), &one, 5), 0, "never a third");
    assert_eq!(used_at(&store, later(31), &one), 2);
    assert_eq!(used_at(&store, later(33), &one), 1);
    assert_eq!(used_at(&store, later(61), &one), 0);
}

#[test]
fn permits_of_one_acquire_are_released_together_or_in_part() {
    let store = store(16 * MEBIBYTE);
    let permits = every_algorithm(5, 30_000)
        .pop()
        .expect("concurrency is the last");
    let of = |cost| request(key(1), permits.into(), cost);
    let slice = consume(&store, NOW, &of(4)).charged_slice;
    store.adjust(NOW, &of(2), Change::Refund);
    assert_eq!(used(&store, &of(1)), 4, "a permit is not refunded");
    store.adjust(NOW, &of(1), refund_at(slice));
    assert_eq!(used(&store, &of(1)), 3);
    store.adjust(NOW, &of(9), refund_at(slice));
    assert_eq!(used(&store, &of(1)), 0);
}

/// An attempt is charged before its result is known, so a thousand concurrent attempts cannot
/// exceed the limit.
#[test]
fn a_failure_limit_also_bounds_attempts_in_flight() {
    for algorithm in every_algorithm(5, 600_000) {
        let store = store(16 * MEBIBYTE);
        let hour = Nanos::new(3600 * SECOND);
        let ban = Ban {
            length: hour,
            escalation: 1000,
            longest: hour,
        };
        let rule = Rule {
            ban: Some(ban),
            ..Rule::new(algorithm)
        };
        let one = request(key(1), rule, 1);
        assert_eq!(admitted(&store, NOW, &one, 1000), 5, "{algorithm:?}");
        assert_eq!(one.cost, Cost::ONE);
    }
}

fn unix(time: &str) -> Nanos {
    let at: Timestamp = time.parse().expect("a time with its offset");
    Nanos::new(u64::try_from(at.as_nanosecond()).expect("after the epoch"))
}

/// Exhausts a calendar window at `at`, and asserts that checks are refused until exactly `end`.
fn assert_window_end(unit: CalendarUnit, zone: &str, (at, end): (&str, &str)) {
    let (at, end) = (unix(at), unix(end));
    let origin = at.saturating_sub(Nanos::new(500 * SECOND + 17));
    let store = store_since(origin);
    let zone = TimeZone::named(zone).expect("a known zone");
    let rule = Algorithm::FixedWindow(FixedWindow::new(3, Alignment::Calendar(unit, zone)));
    let all = request(key(1), rule.into(), 3);
    let now = at.saturating_sub(origin);
    assert!(store.decide(now, &all, Mode::Consume).is_allowed());
    let refused = store.decide(now, &all, Mode::Consume);
    let wait = end.saturating_sub(at);
    let name = unit.name();
    assert_eq!(refused.retry_after, Some(wait), "{name} of {zone:?}");
    assert_eq!((refused.more_after, refused.reset_after), (wait, wait));
    let then = now.saturating_add(wait);
    let just_before = then.saturating_sub(Nanos::new(1));
    assert!(!store.decide(just_before, &all, Mode::Consume).is_allowed());
    assert!(store.decide(then, &all, Mode::Consume).is_allowed());
    assert!(!store.decide(then, &all, Mode::Consume).is_allowed());
}

#[test]
fn a_month_ends_with_its_last_day() {
    for (at, end) in [
        ("2026-01-31T12:00:00Z", "2026-02-01T00:00:00Z"),
        ("2026-02-28T23:59:59Z", "2026-03-01T00:00:00Z"),
        ("2028-02-28T00:00:00Z", "2028-03-01T00:00:00Z"),
        ("2026-12-01T00:00:00Z", "2027-01-01T00:00:00Z"),
    ] {
        assert_window_end(CalendarUnit::Month, "UTC", (at, end));
    }
    let berlin = "Europe/Berlin";
    let in_march = ("2026-03-01T00:00:00+01:00", "2026-04-01T00:00:00+02:00");
    assert_window_end(CalendarUnit::Month, berlin, in_march);
    let in_october = ("2026-10-31T23:00:00+01:00", "2026-11-01T00:00:00+01:00");
    assert_window_end(CalendarUnit::Month, berlin, in_october);
}

#[test]
fn a_day_with_a_daylight_saving_change_has_23_or_25_hours() {
    for (at, end) in [
        ("2026-03-29T00:00:00+01:00", "2026-03-30T00:00:00+02:00"),
        ("2026-03-29T01:59:59+01:00", "2026-03-30T00:00:00+02:00"),
        ("2026-10-25T00:00:00+02:00", "2026-10-26T00:00:00+01:00"),
        ("2026-10-25T02:30:00+01:00", "2026-10-26T00:00:00+01:00"),
    ] {
        assert_window_end(CalendarUnit::Day, "Europe/Berlin", (at, end));
    }
    let spring =
        unix("2026-03-30T00:00:00+02:00").saturating_sub(unix("2026-03-29T00:00:00+01:00"));
    assert_eq!(spring, Nanos::new(23 * 3600 * SECOND));
}

#[test]
fn hours_keep_their_length_around_a_daylight_saving_change() {
    for (at, end) in [
        ("2026-03-29T01:30:00+01:00", "2026-03-29T03:00:00+02:00"),
        ("2026-10-25T02:30:00+02:00", "2026-10-25T02:00:00+01:00"),
        ("2026-10-25T02:30:00+01:00", "2026-10-25T03:00:00+01:00"),
    ] {
        assert_window_end(CalendarUnit::Hour, "Europe/Berlin", (at, end));
    }
}

#[test]
fn an_iso_week_spans_new_year() {
    for (at, end) in [
        ("2026-12-31T12:00:00Z", "2027-01-04T00:00:00Z"),
        ("2027-01-01T00:00:00Z", "2027-01-04T00:00:00Z"),
        ("2024-12-30T00:00:00Z", "2025-01-06T00:00:00Z"),
    ] {
        assert_window_end(CalendarUnit::Week, "UTC", (at, end));
    }
    let new_year = ("2026-12-31T23:59:59+01:00", "2027-01-01T00:00:00+01:00");
    assert_window_end(CalendarUnit::Year, "Europe/Berlin", new_year);
}
