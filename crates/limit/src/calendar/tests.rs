//! Tests of the calendar: known instants, and the partition invariant for all zones.

use jiff::Timestamp;
use proptest::prelude::*;

use super::{CalendarUnit, NAMES, Zone, window_at};
use crate::units::Nanos;

fn unix(text: &str) -> Nanos {
    let at: Timestamp = text.parse().expect("an instant");
    Nanos::new(u64::try_from(at.as_nanosecond()).expect("after 1970"))
}

/// Each row has an instant, and the start and end of its window.
fn check(zone: &str, unit: CalendarUnit, rows: &[&str]) {
    let zone = Zone::named(zone).expect("a zone");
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
fn days_are_as_long_as_the_clocks_make_them() {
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
fn zones_have_names() {
    assert_eq!(
        Zone::named("europe/berlin").map(Zone::name),
        Some("Europe/Berlin")
    );
    assert_eq!(Zone::utc().name(), "UTC");
    assert_eq!(Zone::named("Europe/Nowhere"), None);
    assert_eq!(Zone::named(""), None);
    assert!(NAMES.len() > 400, "{}", NAMES.len());
}

fn any_unit() -> impl Strategy<Value = CalendarUnit> {
    (0..CalendarUnit::ALL.len()).prop_map(|at| CalendarUnit::ALL[at])
}

proptest! {
    /// INV-CALENDAR-PARTITION, from 1970 to the end of representable time.
    #[test]
    fn windows_follow_each_other(
        unit in any_unit(),
        zone in any::<prop::sample::Index>(),
        at in prop_oneof![0_u64..4_102_444_800_000_000_000, any::<u64>()],
    ) {
        let zone = Zone::at(u16::try_from(zone.index(NAMES.len())).unwrap());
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
