//! Computes billing periods: calendar periods that start on another day or at another time than the calendar's.
//!
//! A monthly quota may renew on the 15th at 09:00, for example, instead of on the 1st at midnight.

use jiff::{
    Timestamp,
    civil::{Date, DateTime, Time},
};

use super::{CalendarUnit, TimeZone};

const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

/// Where a period starts within a day, week, month or year of local time. The default is where that unit starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PeriodStart {
    /// Months after January.
    month_offset: u8,
    /// Days after Monday, or after the first of the month.
    day_offset: u8,
    hour: u8,
    minute: u8,
    second: u8,
}

impl PeriodStart {
    /// Reads a start for periods of `unit`: a weekday, a day of the month or `MM-DD`, then a time of day. A date, a
    /// timestamp or a Unix time, such as those of a subscription, stand for their place in the unit in `zone`.
    /// For months, `2024-03-15` means the 15th.
    ///
    /// # Errors
    /// A description of the valid forms.
    pub fn parse(text: &str, unit: CalendarUnit, zone: TimeZone) -> Result<Self, &'static str> {
        let text = text.trim();
        let start = match parse_datetime(text, zone) {
            Some(datetime) => Self::from_datetime(datetime, unit),
            None => Self::parse_day_and_time(text, unit),
        };
        start.ok_or(match unit {
            // Hours take no start, so this names the windows that do.
            CalendarUnit::Hour => "a calendar window of a day or more",
            CalendarUnit::Day => "a time such as \"09:00\", or a timestamp such as \"2026-03-15T14:20:00Z\"",
            CalendarUnit::Week => {
                "a weekday such as \"sunday\" or \"sunday 09:00\", a date or a timestamp such as \"2026-03-15T14:20:00Z\""
            }
            CalendarUnit::Month => {
                "a day from 1 to 31, a day and time such as \"15 09:00\", a date or a timestamp such as \"2026-03-15T14:20:00Z\""
            }
            CalendarUnit::Year => {
                "a month and day such as \"04-06\" or \"04-06 09:00\", a date or a timestamp such as \"2026-03-15T14:20:00Z\""
            }
        })
    }

    /// Reads the forms without a year, such as `09:00`, `sunday` or `04-06 09:00`.
    fn parse_day_and_time(text: &str, unit: CalendarUnit) -> Option<Self> {
        let (day_text, time_text) = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => ("", text),
            CalendarUnit::Week | CalendarUnit::Month | CalendarUnit::Year => {
                text.split_once(' ').unwrap_or((text, "00:00"))
            }
        };
        let (month_offset, day_offset) = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => (0, 0),
            CalendarUnit::Week => (0, parse_weekday(day_text)?),
            CalendarUnit::Month => (0, parse_ordinal(day_text)?),
            CalendarUnit::Year => {
                let (month, day) = day_text.split_once('-')?;
                if !is_day_of_some_year(month, day) {
                    return None;
                }
                (parse_ordinal(month)?, parse_ordinal(day)?)
            }
        };
        let [hour, minute, second] = parse_time(time_text)?;
        Self::from_parts(unit, [month_offset, day_offset, hour, minute, second])
    }

    /// The place of `time` within its `unit`.
    fn from_datetime(time: DateTime, unit: CalendarUnit) -> Option<Self> {
        let (month_offset, day_offset) = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => (0, 0),
            CalendarUnit::Week => (0, time.weekday().to_monday_zero_offset()),
            CalendarUnit::Month => (0, time.day().saturating_sub(1)),
            CalendarUnit::Year => (time.month().saturating_sub(1), time.day().saturating_sub(1)),
        };
        let parts = [
            month_offset,
            day_offset,
            time.hour(),
            time.minute(),
            time.second(),
        ];
        Self::from_parts(unit, parts.map(i8::cast_unsigned))
    }

    /// The inverse of [`parts`](Self::parts); `None` if a part lies outside `unit`, or the unit is an hour.
    #[must_use]
    pub const fn from_parts(
        unit: CalendarUnit,
        [month, day, hour, minute, second]: [u8; 5],
    ) -> Option<Self> {
        let (months, days) = match unit {
            CalendarUnit::Hour => return None,
            CalendarUnit::Day => (1, 1),
            CalendarUnit::Week => (1, 7),
            CalendarUnit::Month => (1, 31),
            CalendarUnit::Year => (12, 31),
        };
        if month >= months || day >= days || hour >= 24 || minute >= 60 || second >= 60 {
            return None;
        }
        Some(Self {
            month_offset: month,
            day_offset: day,
            hour,
            minute,
            second,
        })
    }

    /// The month, day, hour, minute and second within the unit, each counted from zero.
    #[must_use]
    pub const fn parts(self) -> [u8; 5] {
        [
            self.month_offset,
            self.day_offset,
            self.hour,
            self.minute,
            self.second,
        ]
    }

    /// The start as [`parse`](Self::parse) reads it.
    #[must_use]
    pub fn describe(self, unit: CalendarUnit) -> String {
        let (month, day) = (
            self.month_offset.saturating_add(1),
            self.day_offset.saturating_add(1),
        );
        let time = format!("{:02}:{:02}:{:02}", self.hour, self.minute, self.second);
        match unit {
            CalendarUnit::Hour | CalendarUnit::Day => time,
            CalendarUnit::Week => format!(
                "{} {time}",
                WEEKDAYS.get(usize::from(self.day_offset)).unwrap_or(&"")
            ),
            CalendarUnit::Month => format!("{day} {time}"),
            CalendarUnit::Year => format!("{month:02}-{day:02} {time}"),
        }
    }

    /// The local time of the start in the unit that begins on `first_day`. A day that a month lacks is its last day.
    pub(super) fn start_in(self, unit: CalendarUnit, first_day: Date) -> Option<DateTime> {
        let [month_offset, day_offset, hour, minute, second] = self.parts().map(u8::cast_signed);
        let date = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => first_day,
            CalendarUnit::Week => {
                (0..day_offset).try_fold(first_day, |date, _| date.tomorrow().ok())?
            }
            CalendarUnit::Month | CalendarUnit::Year => {
                let year = first_day.year();
                let month = first_day.month().saturating_add(month_offset);
                let last_day = Date::new(year, month, 1).ok()?.days_in_month();
                Date::new(year, month, day_offset.saturating_add(1).min(last_day)).ok()?
            }
        };
        Some(date.to_datetime(Time::new(hour, minute, second, 0).ok()?))
    }
}

/// Reads at least three letters of a weekday as the days after Monday.
fn parse_weekday(text: &str) -> Option<u8> {
    if text.len() < 3 {
        return None;
    }
    let prefix = text.to_ascii_lowercase();
    let index = WEEKDAYS.iter().position(|name| name.starts_with(&prefix))?;
    u8::try_from(index).ok()
}

/// Reads a day or month that counts from one as an offset that counts from zero.
fn parse_ordinal(text: &str) -> Option<u8> {
    text.parse::<u8>().ok()?.checked_sub(1)
}

fn is_day_of_some_year(month: &str, day: &str) -> bool {
    const LEAP_YEAR: i16 = 2000;
    let (Ok(month), Ok(day)) = (month.parse(), day.parse()) else {
        return false;
    };
    Date::new(LEAP_YEAR, month, day).is_ok()
}

/// Reads `HH`, `HH:MM` or `HH:MM:SS` as hour, minute and second, without checking their ranges.
fn parse_time(text: &str) -> Option<[u8; 3]> {
    let mut time = [0; 3];
    for (number, digits) in time.iter_mut().zip(text.trim().splitn(3, ':')) {
        *number = digits.parse().ok()?;
    }
    Some(time)
}

/// Reads a Unix time or an ISO 8601 date, with or without a time and an offset, as a local time of `zone`.
fn parse_datetime(text: &str, zone: TimeZone) -> Option<DateTime> {
    let instant = match text.as_bytes() {
        // A year and a hyphen begin an ISO 8601 date.
        [_, _, _, _, b'-', ..] => match text.parse() {
            Ok(instant) => instant,
            Err(_no_offset) => match parse_with_spaced_offset(text) {
                Some(instant) => instant,
                None => return text.parse().ok(),
            },
        },
        _ => parse_unix_time(text)?,
    };
    Some(zone.with_time_zone(|zone| zone.to_datetime(instant)))
}

/// Reads `2026-03-15 14:20:00 +0100` or `... UTC`, as Ruby, Git and SQL print it. Go adds the zone's abbreviation.
fn parse_with_spaced_offset(text: &str) -> Option<Timestamp> {
    let words = Vec::from_iter(text.split(' '));
    let (time, offset) = match words.as_slice() {
        [time @ .., offset] | [time @ .., offset, _] if offset.starts_with(['+', '-']) => {
            (time, *offset)
        }
        [time @ .., "UTC" | "GMT" | "Z"] => (time, "Z"),
        _ => return None,
    };
    // Rails can print the abbreviation before the offset.
    let time = match time {
        [rest @ .., zone]
            if zone.len() > 2 && zone.bytes().all(|byte| byte.is_ascii_uppercase()) =>
        {
            rest
        }
        _ => time,
    };
    format!("{}{offset}", time.join("T")).parse().ok()
}

/// Reads seconds, milliseconds, microseconds or nanoseconds since 1970, and drops any fraction of a second.
///
/// From 1973 to 2286 the seconds have 9 or 10 digits. Each smaller unit adds three, so the length tells the unit.
fn parse_unix_time(text: &str) -> Option<Timestamp> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = |it: &str| !it.is_empty() && it.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let seconds = match whole.len() {
        9 | 12 | 15 | 18 => whole.get(..9)?,
        10 | 13 | 16 | 19 => whole.get(..10)?,
        _ => return None,
    };
    Timestamp::from_second(seconds.parse().ok()?).ok()
}

#[cfg(test)]
mod tests {
    //! Billing periods against a calculation that uses no date library and no time zone database.

    use proptest::{prelude::*, test_runner::RngSeed};

    use super::PeriodStart;
    use crate::{
        calendar::{CalendarUnit, TimeZone, window_at},
        units::Nanos,
    };

    const DAY: i64 = 86_400;
    const HOUR: i64 = 3600;

    #[test]
    fn an_offset_may_follow_a_space() {
        let parse = |text| {
            PeriodStart::parse(
                text,
                CalendarUnit::Month,
                TimeZone::named("Asia/Kolkata").unwrap(),
            )
        };
        let expected = parse("15 19:50").unwrap();
        for text in [
            "2026-03-15 14:20:00 UTC",
            "2026-03-15 15:20:00 +0100",
            "2026-03-15T09:20:00.5 -05:00",
            "2026-03-15 15:20:00 +0100 CET",
            "2026-03-15 15:20:00 CET +01:00",
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
        assert!(
            parse("2026-03-15 14:20:00 CST")
                .unwrap_err()
                .contains("T14:20:00Z")
        );
    }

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
            let zone = TimeZone::named(name).unwrap().with_period_start(start);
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
        let zone = TimeZone::named("Europe/Berlin").unwrap();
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
                    "1769902200.75",
                    "1769902200999",
                    "1769902200000000",
                    "1769902200000000000",
                    "2026-02-01T00:30",
                ],
                "1 00:30:00",
            ),
            (Year, &["02-29", "2-29", "2024-02-29"], "02-29 00:00:00"),
            (Year, &["946684800", "946684800000"], "01-01 01:00:00"),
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
                    "17699022000",
                    "1769902200.",
                    "20260131233000",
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
}
