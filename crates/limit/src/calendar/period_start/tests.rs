//! Billing periods against a calculation that uses no date library and no time zone database.

use proptest::{prelude::*, test_runner::RngSeed};

use super::PeriodStart;
use crate::{
    calendar::{CalendarUnit, Zone, window_at},
    units::Nanos,
};

const DAY: i64 = 86_400;
const HOUR: i64 = 3600;

fn days_in(year: i64, month: i64) -> i64 {
    let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    match month {
        2 => 28 + i64::from(is_leap),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Days since 1970-01-01, a Thursday.
fn day_number(year: i64, month: i64, day: i64) -> i64 {
    let years: i64 = (1970..year).map(|it| 337 + days_in(it, 2)).sum();
    years + (1..month).map(|it| days_in(year, it)).sum::<i64>() + day - 1
}

/// The first Sunday on or after a date.
fn sunday_from(year: i64, month: i64, day: i64) -> i64 {
    let number = day_number(year, month, day);
    number + (3 - number).rem_euclid(7)
}

/// A zone's standard offset, and the instants at which its summer time begins and ends in a year.
fn rules(zone: &str, year: i64) -> (i64, i64, i64) {
    let at = |month, day, hour| sunday_from(year, month, day) * DAY + hour * HOUR;
    match zone {
        "Europe/Berlin" => (HOUR, at(3, 25, 1), at(10, 25, 1)),
        "America/New_York" => (-5 * HOUR, at(3, 8, 7), at(11, 1, 6)),
        "Asia/Kolkata" => (5 * HOUR + 1800, 0, 0),
        _ => (0, 0, 0),
    }
}

/// Every start of a period in `year`, in Unix seconds.
fn starts(zone: &str, unit: CalendarUnit, parts: [u8; 5], year: i64) -> Vec<i64> {
    let [month, day, hour, minute, second] = parts.map(i64::from);
    let (offset, summer, winter) = rules(zone, year);
    let in_month = |month| day_number(year, month, (day + 1).min(days_in(year, month)));
    let all = day_number(year, 1, 1)..day_number(year + 1, 1, 1);
    let days: Vec<_> = match unit {
        CalendarUnit::Hour | CalendarUnit::Day => all.collect(),
        CalendarUnit::Week => all.filter(|it| (it + 3) % 7 == day).collect(),
        CalendarUnit::Month => (1..=12).map(in_month).collect(),
        CalendarUnit::Year => vec![in_month(month + 1)],
    };
    let instant = |day: i64| {
        let standard = day * DAY + hour * HOUR + minute * 60 + second - offset;
        let is_summer = (summer..winter).contains(&(standard - HOUR));
        standard - if is_summer { HOUR } else { 0 }
    };
    days.into_iter().map(instant).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(400) })]

    #[test]
    fn periods_equal_an_independent_calculation(
        name in prop::sample::select(vec!["UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata"]),
        (unit, months, days) in prop::sample::select(vec![
            (CalendarUnit::Day, 1, 1), (CalendarUnit::Week, 1, 7), (CalendarUnit::Month, 1, 31), (CalendarUnit::Year, 12, 31),
        ]),
        month in prop_oneof![Just(1_u8), 0..12_u8],
        day in prop_oneof![27..31_u8, Just(6), 0..31_u8],
        (hour, minute) in (prop_oneof![0..4_u8, 0..24_u8], prop_oneof![Just(0), 0..60_u8]),
        year in prop_oneof![2009..2040_i64, Just(2028), Just(2100)],
    ) {
        let parts = [month % months, day % days, hour, minute, 0];
        let start = PeriodStart::from_parts(unit, parts).unwrap();
        let zone = Zone::named(name).unwrap().with_period_start(start);
        let years = year - 1..=year + 1;
        let starts: Vec<_> = years.flat_map(|it| starts(name, unit, parts, it)).collect();
        let nanos = |seconds: i64| u64::try_from(seconds).unwrap() * 1_000_000_000;
        for pair in starts.windows(2).take(400) {
            let (from, to) = (nanos(pair[0]), nanos(pair[1]));
            for at in [from, from.midpoint(to), to - 1] {
                prop_assert_eq!(window_at(unit, zone, Nanos::new(at)), (Nanos::new(from), Nanos::new(to)));
            }
        }
    }
}

#[test]
fn every_spelling_of_a_start_is_read() {
    use CalendarUnit::{Day, Hour, Month, Week, Year};
    let zone = Zone::named("Europe/Berlin").unwrap();
    for (unit, texts, expected) in [
        (Day, &["9", "09:00", "2026-01-31T08:00:00Z"][..], "09:00:00"),
        (Week, &["Sunday", "sun", "2026-02-01"], "sunday 00:00:00"),
        (Week, &["tue 9:30"], "tuesday 09:30:00"),
        (Month, &["31", " 31 0 ", "2026-01-31"], "31 00:00:00"),
        (
            Month,
            &[
                "1 00:30",
                "2026-01-31T23:30:00Z",
                "1769902200",
                "2026-02-01T00:30",
            ],
            "1 00:30:00",
        ),
        (Year, &["02-29", "2-29", "2024-02-29"], "02-29 00:00:00"),
    ] {
        for text in texts.iter().chain([&expected]) {
            let start = PeriodStart::parse(text, unit, zone).unwrap();
            assert_eq!(start.describe(unit), expected, "{text}");
        }
    }
    for (unit, texts) in [
        (Hour, &["5"][..]),
        (Day, &["24", "9:60", "", "1:2:3:4", "noon"]),
        (Week, &["1", "s", "sundays"]),
        (
            Month,
            &[
                "0",
                "32",
                "1.5",
                "-1",
                "2026-02-30",
                "1769902200000",
                "monday",
            ],
        ),
        (Year, &["4", "02-30", "13-01"]),
    ] {
        for text in texts {
            assert!(PeriodStart::parse(text, unit, zone).is_err(), "{text}");
        }
    }
}
