//! Billing periods: calendar periods that start on another day or at another time than the calendar's.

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
    month: u8,
    /// Days after Monday, or after the first of the month.
    day: u8,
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
        let start = match local_time(text, zone) {
            Some(at) => Self::of(at, unit),
            None => Self::parse_parts(text, unit),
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

    fn parse_parts(text: &str, unit: CalendarUnit) -> Option<Self> {
        let (date, time) = text.split_once(' ').unwrap_or((text, "0"));
        let from_one = |text: &str| text.parse::<u8>().ok()?.checked_sub(1);
        let (month, day, time) = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => (0, 0, text),
            CalendarUnit::Week => {
                let date = date.to_ascii_lowercase();
                let day = WEEKDAYS
                    .iter()
                    .position(|it| date.len() >= 3 && it.starts_with(&date))?;
                (0, u8::try_from(day).ok()?, time)
            }
            CalendarUnit::Month => (0, from_one(date)?, time),
            CalendarUnit::Year => {
                let (month, day) = date.split_once('-')?;
                // 2000 is a leap year.
                Date::new(2000, month.parse().ok()?, day.parse().ok()?).ok()?;
                (from_one(month)?, from_one(day)?, time)
            }
        };
        let mut time = time.trim().splitn(3, ':');
        let mut next = || time.next().map_or(Some(0), |it| it.parse().ok());
        Self::from_parts(unit, [month, day, next()?, next()?, next()?])
    }

    fn of(at: DateTime, unit: CalendarUnit) -> Option<Self> {
        let (month, day) = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => (0, 0),
            CalendarUnit::Week => (0, at.weekday().to_monday_zero_offset()),
            CalendarUnit::Month => (0, at.day().saturating_sub(1)),
            CalendarUnit::Year => (at.month().saturating_sub(1), at.day().saturating_sub(1)),
        };
        let parts = [month, day, at.hour(), at.minute(), at.second()];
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
            month,
            day,
            hour,
            minute,
            second,
        })
    }

    /// The month, day, hour, minute and second within the unit, each counted from zero.
    #[must_use]
    pub const fn parts(self) -> [u8; 5] {
        [self.month, self.day, self.hour, self.minute, self.second]
    }

    /// The start as [`parse`](Self::parse) reads it.
    #[must_use]
    pub fn describe(self, unit: CalendarUnit) -> String {
        let (month, day) = (self.month.saturating_add(1), self.day.saturating_add(1));
        let time = format!("{:02}:{:02}:{:02}", self.hour, self.minute, self.second);
        match unit {
            CalendarUnit::Hour | CalendarUnit::Day => time,
            CalendarUnit::Week => format!(
                "{} {time}",
                WEEKDAYS.get(usize::from(self.day)).unwrap_or(&"")
            ),
            CalendarUnit::Month => format!("{day} {time}"),
            CalendarUnit::Year => format!("{month:02}-{day:02} {time}"),
        }
    }

    /// The local start in the unit whose first day is `first`. A day that a month lacks is its last day.
    pub(super) fn within(self, unit: CalendarUnit, first: Date) -> Option<DateTime> {
        let [month, day, hour, minute, second] = self.parts().map(u8::cast_signed);
        let date = match unit {
            CalendarUnit::Hour | CalendarUnit::Day => first,
            CalendarUnit::Week => (0..day).try_fold(first, |date, _| date.tomorrow().ok())?,
            CalendarUnit::Month | CalendarUnit::Year => {
                let first = Date::new(first.year(), first.month().saturating_add(month), 1).ok()?;
                let day = day.saturating_add(1).min(first.days_in_month());
                Date::new(first.year(), first.month(), day).ok()?
            }
        };
        Some(date.to_datetime(Time::new(hour, minute, second, 0).ok()?))
    }
}

/// Reads Unix seconds or an ISO 8601 date, with or without a time and an offset, as a local time of `zone`.
fn local_time(text: &str, zone: Zone) -> Option<DateTime> {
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
