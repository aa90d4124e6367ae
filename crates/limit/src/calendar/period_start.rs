//! Billing periods: calendar periods that start on another day or at another time than the calendar's.
//!
//! A monthly quota may renew on the 15th at 09:00, for example, instead of on the 1st at midnight.

use jiff::{
    Timestamp,
    civil::{Date, DateTime, Time},
};

use super::{CalendarUnit, Zone};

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
    /// timestamp or Unix seconds, such as those of a subscription, stand for their place in the unit in `zone`.
    /// For months, `2024-03-15` means the 15th.
    ///
    /// # Errors
    /// A description of the valid forms.
    pub fn parse(text: &str, unit: CalendarUnit, zone: Zone) -> Result<Self, &'static str> {
        let text = text.trim();
        let start = match parse_datetime(text, zone) {
            Some(datetime) => Self::from_datetime(datetime, unit),
            None => Self::parse_day_and_time(text, unit),
        };
        start.ok_or(match unit {
            // Hours take no start, so this names the windows that do.
            CalendarUnit::Hour => "a calendar window of a day or more",
            CalendarUnit::Day => "a time such as \"09:00\", or a timestamp",
            CalendarUnit::Week => {
                "a weekday such as \"sunday\" or \"sunday 09:00\", a date or a timestamp"
            }
            CalendarUnit::Month => {
                "a day from 1 to 31, a day and time such as \"15 09:00\", a date or a timestamp"
            }
            CalendarUnit::Year => {
                "a month and day such as \"04-06\" or \"04-06 09:00\", a date or a timestamp"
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

/// Reads Unix seconds or an ISO 8601 date, with or without a time and an offset, as a local time of `zone`.
fn parse_datetime(text: &str, zone: Zone) -> Option<DateTime> {
    let instant = match text.as_bytes() {
        // A year and a hyphen begin an ISO 8601 date.
        [_, _, _, _, b'-', ..] => match text.parse() {
            Ok(instant) => instant,
            Err(_no_offset) => return text.parse().ok(),
        },
        // Unix seconds have 9 or 10 digits from 1973 to 2286.
        digits if (9..=10).contains(&digits.len()) => {
            Timestamp::from_second(text.parse().ok()?).ok()?
        }
        _ => return None,
    };
    Some(zone.with_time_zone(|zone| zone.to_datetime(instant)))
}

#[cfg(test)]
mod tests;
