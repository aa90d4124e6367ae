//! Computes calendar windows: the hours, days, weeks, months and years of a time zone, as spans of Unix time.
//!
//! The zone data is bundled, so all nodes of one build agree on any machine.
//!
//! Invariant (`INV-CALENDAR-PARTITION`): a unit's windows in one zone have no gaps or overlaps, even at clock changes.

mod billing_period;

use std::{cell::RefCell, sync::LazyLock};

use jiff::{
    Timestamp,
    civil::Date,
    tz::{self, TimeZoneDatabase},
};

pub use self::billing_period::PeriodStart;
use crate::units::{Nanos, Window};

/// A calendar period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CalendarUnit {
    /// From one full hour of the local clock to the next.
    Hour,
    /// From midnight to midnight: 23 or 25 hours where clocks change.
    Day,
    /// From Monday to Monday, as ISO 8601 counts weeks.
    Week,
    /// From the first day of a month to the first of the next.
    Month,
    /// From 1 January to 1 January.
    Year,
}

impl CalendarUnit {
    /// All units, shortest first.
    pub const ALL: [Self; 5] = [Self::Hour, Self::Day, Self::Week, Self::Month, Self::Year];

    /// Its name in policy files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hour => "hour",
            Self::Day => "day",
            Self::Week => "week",
            Self::Month => "month",
            Self::Year => "year",
        }
    }

    /// The unit of this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| unit.name() == name)
    }

    /// The window length that responses report for this unit: an hour, 24 hours, 7 days, 31 days or 366 days.
    #[must_use]
    pub const fn nominal(self) -> Window {
        const HOUR: u64 = 3_600_000;
        const DAY: u64 = 24 * HOUR;
        let millis = match self {
            Self::Hour => HOUR,
            Self::Day => DAY,
            Self::Week => 7 * DAY,
            Self::Month => 31 * DAY,
            Self::Year => 366 * DAY,
        };
        match Window::new(Nanos::from_millis(millis)) {
            Some(window) => window,
            None => Window::SHORTEST,
        }
    }
}

/// A time zone of the IANA database, and the local time at which its calendar periods start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TimeZone {
    index: u16,
    start: PeriodStart,
}

/// The sorted names of all zones. A [`TimeZone`] has an index into this list.
static NAMES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let database = TimeZoneDatabase::bundled();
    let mut names: Vec<_> = database.available().map(|name| name.to_string()).collect();
    names.push(UTC.to_owned());
    names.sort_unstable();
    names.dedup();
    names
});

const UTC: &str = "UTC";

thread_local! {
    /// The zone that this thread used last. Usually all limits share one zone.
    static CACHED_ZONE: RefCell<Option<(u16, tz::TimeZone)>> = const { RefCell::new(None) };
}

impl TimeZone {
    /// Coordinated universal time.
    #[must_use]
    pub fn utc() -> Self {
        Self::named(UTC).unwrap_or_else(|| Self::at(0))
    }

    /// Looks up a zone, ignoring case; `None` if the bundled data does not have it.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let index = NAMES
            .iter()
            .position(|known| known.eq_ignore_ascii_case(name))?;
        u16::try_from(index).ok().map(Self::at)
    }

    fn at(index: u16) -> Self {
        let start = PeriodStart::default();
        Self { index, start }
    }

    /// The same zone, with periods that start at `start`, such as days from 06:00 or months from the 15th.
    ///
    /// The start decides only where a counter's next window lies. It is no part of the counter's identity, and
    /// replicas and saved counters record the window itself.
    #[must_use]
    pub const fn with_period_start(self, start: PeriodStart) -> Self {
        Self { start, ..self }
    }

    /// Where its periods start; `None` if they start where the calendar's do.
    #[must_use]
    pub fn period_start(self) -> Option<PeriodStart> {
        (self.start != PeriodStart::default()).then_some(self.start)
    }

    /// Its name.
    #[must_use]
    pub fn name(self) -> &'static str {
        NAMES
            .get(usize::from(self.index))
            .map_or(UTC, String::as_str)
    }

    /// The zone's index, which is stable only within this process.
    pub const fn number(self) -> u16 {
        self.index
    }

    pub fn from_number(number: u64) -> Option<Self> {
        let number = u16::try_from(number).ok()?;
        (usize::from(number) < NAMES.len()).then(|| Self::at(number))
    }

    fn with_time_zone<T>(self, read: impl FnOnce(&tz::TimeZone) -> T) -> T {
        CACHED_ZONE.with_borrow_mut(|last| {
            last.take_if(|(index, _)| *index != self.index);
            let (_, zone) = last.get_or_insert_with(|| {
                let zone = TimeZoneDatabase::bundled().get(self.name());
                (self.index, zone.unwrap_or(tz::TimeZone::UTC))
            });
            read(zone)
        })
    }
}

/// The start and exclusive end of the calendar window that contains `unix`.
pub fn window_at(unit: CalendarUnit, zone: TimeZone, unix: Nanos) -> (Nanos, Nanos) {
    let start = zone.start;
    let found = zone.with_time_zone(|zone| match unit {
        CalendarUnit::Hour => hour_at(zone, unix),
        CalendarUnit::Day | CalendarUnit::Week | CalendarUnit::Month | CalendarUnit::Year => {
            date_window_at(unit, zone, start, unix)
        }
    });
    // The lookup fails only outside the supported range of years.
    found.unwrap_or_else(|| epoch_window_at(unit.nominal(), unix))
}

/// The start and exclusive end of the epoch-aligned window that contains `unix`.
pub fn epoch_window_at(window: Window, unix: Nanos) -> (Nanos, Nanos) {
    let span = window.span();
    let within = unix
        .as_nanos()
        .checked_rem(span.as_nanos())
        .unwrap_or_default();
    let start = unix.saturating_sub(Nanos::new(within));
    (start, start.saturating_add(span))
}

/// The window of the local hour that contains `unix`. A clock change, such as for summer time, splits the hour.
fn hour_at(zone: &tz::TimeZone, unix: Nanos) -> Option<(Nanos, Nanos)> {
    let at = timestamp(unix)?;
    let local = zone.to_datetime(at).time();
    let minutes = u64::try_from(local.minute()).ok()?;
    let seconds = u64::try_from(local.second()).ok()?;
    let nanos = u64::try_from(local.subsec_nanosecond()).ok()?;
    let seconds = minutes.saturating_mul(60).saturating_add(seconds);
    let elapsed = seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
    let mut start = unix.saturating_sub(Nanos::new(elapsed));
    let mut end = start.saturating_add(CalendarUnit::Hour.nominal().span());
    // `preceding` is exclusive, so add a nanosecond to find a change at exactly this instant.
    let after = timestamp(unix.saturating_add(Nanos::new(1)))?;
    if let Some(change) = zone.preceding(after).next() {
        start = start.max(unix_nanos(change.timestamp()).unwrap_or(start));
    }
    if let Some(change) = zone.following(at).next() {
        end = end.min(unix_nanos(change.timestamp())?);
    }
    Some((start, end))
}

/// The start and end of the day, week, month or year that contains `unix`. A period is identified by the first `date`
/// of its calendar unit, and begins at the `period_start` within that unit.
fn date_window_at(
    unit: CalendarUnit,
    zone: &tz::TimeZone,
    period_start: PeriodStart,
    unix: Nanos,
) -> Option<(Nanos, Nanos)> {
    // If a clock change repeats the start time, the first counts. If it skips the start time, the
    // start moves later by the length of the gap: 02:30 becomes 03:30.
    let start_of = |date: Date| {
        let local = period_start.start_in(unit, date)?;
        unix_nanos(zone.to_ambiguous_timestamp(local).compatible().ok()?)
    };
    let mut date = first_of(unit, zone.to_datetime(timestamp(unix)?).date())?;
    let mut start = start_of(date)?;
    // If months begin on the 15th, March 10 is still in February's period.
    while start > unix {
        date = first_of(unit, date.yesterday().ok()?)?;
        start = start_of(date)?;
    }
    // A period ends where the next begins. After a clock change, that may already be past.
    loop {
        // The last representable window never ends.
        let Some((next, end)) = next_of(unit, date).and_then(|it| Some((it, start_of(it)?))) else {
            return Some((start, Nanos::MAX));
        };
        if end > unix {
            return Some((start, end));
        }
        (date, start) = (next, end);
    }
}

fn first_of(unit: CalendarUnit, date: Date) -> Option<Date> {
    match unit {
        CalendarUnit::Hour | CalendarUnit::Day => Some(date),
        CalendarUnit::Week => {
            let days_after_monday = date.weekday().to_monday_zero_offset();
            (0..days_after_monday).try_fold(date, |date, _| date.yesterday().ok())
        }
        CalendarUnit::Month => Some(date.first_of_month()),
        CalendarUnit::Year => Some(date.first_of_year()),
    }
}

fn next_of(unit: CalendarUnit, first: Date) -> Option<Date> {
    match unit {
        CalendarUnit::Hour | CalendarUnit::Day => first.tomorrow().ok(),
        CalendarUnit::Week => (0..7).try_fold(first, |date, _| date.tomorrow().ok()),
        CalendarUnit::Month => first.last_of_month().tomorrow().ok(),
        CalendarUnit::Year => first.last_of_year().tomorrow().ok(),
    }
}

fn timestamp(unix: Nanos) -> Option<Timestamp> {
    Timestamp::from_nanosecond(i128::from(unix.as_nanos())).ok()
}

fn unix_nanos(at: Timestamp) -> Option<Nanos> {
    u64::try_from(at.as_nanosecond()).ok().map(Nanos::new)
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use proptest::prelude::*;

    use super::{CalendarUnit, NAMES, TimeZone, window_at};
    use crate::units::Nanos;

    fn unix(text: &str) -> Nanos {
        let at: Timestamp = text.parse().expect("an instant");
        Nanos::new(u64::try_from(at.as_nanosecond()).expect("after 1970"))
    }

    /// Each row has an instant, and the start and end of its window.
    fn check(zone: &str, unit: CalendarUnit, rows: &[&str]) {
        let zone = TimeZone::named(zone).expect("a zone");
        for row in rows {
            let (at, window) = row.split_once(" in ").expect("a row");
            let (start, end) = window.split_once("..").expect("a range");
            let found = window_at(unit, zone, unix(at));
            assert_eq!(
                found,
                (unix(start), unix(end)),
                "{unit:?} of {at} in {zone:?}"
            );
        }
    }

    #[test]
    fn months_and_years_end_where_the_calendar_ends_them() {
        let months = [
            "2023-01-31T23:59:59Z in 2023-01-01T00:00Z..2023-02-01T00:00Z",
            "2024-02-28T12:00:00Z in 2024-02-01T00:00Z..2024-03-01T00:00Z",
            "2024-02-29T23:59:59.999999999Z in 2024-02-01T00:00Z..2024-03-01T00:00Z",
            "2023-02-28T23:59:59Z in 2023-02-01T00:00Z..2023-03-01T00:00Z",
        ];
        check("UTC", CalendarUnit::Month, &months);
        let year = "2024-12-31T23:59:59Z in 2024-01-01T00:00Z..2025-01-01T00:00Z";
        check("UTC", CalendarUnit::Year, &[year]);
        let months = [
            "2024-01-31T23:30Z in 2024-01-31T23:00Z..2024-02-29T23:00Z",
            "2024-03-15T00:00Z in 2024-02-29T23:00Z..2024-03-31T22:00Z",
        ];
        check("Europe/Berlin", CalendarUnit::Month, &months);
    }

    #[test]
    fn iso_weeks_run_from_monday_over_new_year() {
        let weeks = [
            "2024-12-31T12:00:00Z in 2024-12-30T00:00Z..2025-01-06T00:00Z",
            "2025-01-05T23:59:59Z in 2024-12-30T00:00Z..2025-01-06T00:00Z",
            "2025-01-06T00:00:00Z in 2025-01-06T00:00Z..2025-01-13T00:00Z",
        ];
        check("UTC", CalendarUnit::Week, &weeks);
        let week = "2021-01-01T00:00Z in 2020-12-27T23:00Z..2021-01-03T23:00Z";
        check("Europe/Berlin", CalendarUnit::Week, &[week]);
    }

    #[test]
    fn day_lengths_follow_clock_changes() {
        // Forward on 2024-03-31: 23 hours. Back on 2024-10-27: 25 hours.
        let days = [
            "2024-03-31T10:00Z in 2024-03-30T23:00Z..2024-03-31T22:00Z",
            "2024-10-27T10:00Z in 2024-10-26T22:00Z..2024-10-27T23:00Z",
        ];
        check("Europe/Berlin", CalendarUnit::Day, &days);
        // Midnight itself is skipped.
        let day = "2018-11-04T12:00Z in 2018-11-04T03:00Z..2018-11-05T02:00Z";
        check("America/Sao_Paulo", CalendarUnit::Day, &[day]);
    }

    #[test]
    fn hours_follow_the_local_clock() {
        let hours = [
            "2024-10-27T00:30Z in 2024-10-27T00:00Z..2024-10-27T01:00Z",
            "2024-10-27T01:30Z in 2024-10-27T01:00Z..2024-10-27T02:00Z",
            "2024-03-31T01:30Z in 2024-03-31T01:00Z..2024-03-31T02:00Z",
        ];
        check("Europe/Berlin", CalendarUnit::Hour, &hours);
        let hour = "2024-06-01T00:10Z in 2024-05-31T23:30Z..2024-06-01T00:30Z";
        check("Asia/Kolkata", CalendarUnit::Hour, &[hour]);
        // Half an hour forward at 02:00, 2024-10-06: the local hour from 02:30 is short.
        let hour = "2024-10-05T15:40Z in 2024-10-05T15:30Z..2024-10-05T16:00Z";
        check("Australia/Lord_Howe", CalendarUnit::Hour, &[hour]);
    }

    #[test]
    fn zones_are_looked_up_by_name() {
        assert_eq!(
            TimeZone::named("europe/berlin").map(TimeZone::name),
            Some("Europe/Berlin")
        );
        assert_eq!(TimeZone::utc().name(), "UTC");
        assert_eq!(TimeZone::named("Europe/Nowhere"), None);
        assert_eq!(TimeZone::named(""), None);
        assert!(NAMES.len() > 400, "{}", NAMES.len());
    }

    fn any_unit() -> impl Strategy<Value = CalendarUnit> {
        (0..CalendarUnit::ALL.len()).prop_map(|at| CalendarUnit::ALL[at])
    }

    proptest! {
        /// INV-CALENDAR-PARTITION, from 1970 to the end of representable time.
        #[test]
        fn windows_have_no_gaps_or_overlaps(
            unit in any_unit(),
            zone in any::<prop::sample::Index>(),
            at in prop_oneof![0_u64..4_102_444_800_000_000_000, any::<u64>()],
        ) {
            let zone = TimeZone::at(u16::try_from(zone.index(NAMES.len())).unwrap());
            let at = Nanos::new(at.max(31_622_400_000_000_000));
            let (start, end) = window_at(unit, zone, at);
            prop_assert!(start <= at && (at < end || end == Nanos::MAX), "{start:?} {end:?}");
            for within in [start, end.saturating_sub(Nanos::new(1))] {
                // A local midnight before the epoch cannot be represented.
                if within > Nanos::ZERO && end < Nanos::MAX {
                    prop_assert_eq!(window_at(unit, zone, within), (start, end));
                }
            }
            if end < Nanos::MAX {
                prop_assert_eq!(window_at(unit, zone, end).0, end);
            }
        }
    }
}
