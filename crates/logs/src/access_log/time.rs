//! Parses log timestamps into nanoseconds since 1970, without losing precision.
//!
//! A time without a zone is UTC. A number is a Unix time: in seconds, or in milliseconds from 10^11, microseconds from 10^14
//! and nanoseconds from 10^17. An ambiguous time, such as `01/02/2026`, `20260303` or the spreadsheet date `46084.5`, needs
//! `--time-format`.

use std::str::FromStr;

use jiff::{
    Timestamp,
    civil::DateTime,
    fmt::{rfc2822, strtime},
    tz::Offset,
};
use thiserror::Error;
use tollgate_limit::Nanos;

use super::text::{is_digits, quotable_value};

/// Unambiguous layouts other than ISO 8601 and RFC 2822.
const LAYOUTS: [&str; 8] = [
    "%d/%b/%Y:%H:%M:%S%.f %z",
    "%d/%b/%Y:%H:%M:%S%.f",
    "%Y-%m-%d %H:%M:%S%.f %z",
    "%Y-%m-%d %H:%M:%S%.f %:z",
    "%Y-%m-%d %H:%M:%S%.f",
    "%Y/%m/%d %H:%M:%S%.f %z",
    "%Y/%m/%d %H:%M:%S%.f",
    "%d.%m.%Y %H:%M:%S%.f",
];
const SECOND: u128 = 1_000_000_000;
const MILLISECOND: u128 = 1_000_000;
const MICROSECOND: u128 = 1_000;
pub(super) const DAY: u128 = 86_400 * SECOND;
/// 1970-01-01 as a spreadsheet serial date.
const SPREADSHEET_EPOCH: u128 = 25_569;

/// An invalid timestamp.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum TimeError {
    /// The format is unknown.
    #[error(
        "{text:?} is not a time in the expected format; use RFC 3339 or Unix time, or set --time-format"
    )]
    Malformed {
        /// The text, truncated or masked.
        text: String,
    },
    /// Before 1970, or too late for 64 bits of nanoseconds.
    #[error("{text:?} is not between the years 1970 and 2554; check --time-format")]
    OutOfRange {
        /// The text, truncated or masked.
        text: String,
    },
}

/// An explicit timestamp format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TimeFormat {
    /// Unix time, in units of this many nanoseconds.
    Unix(u32),
    /// Days since 1899-12-30.
    Spreadsheet,
    /// A `strftime` pattern.
    Pattern(String),
}

impl FromStr for TimeFormat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "s" => Ok(Self::Unix(1_000_000_000)),
            "ms" => Ok(Self::Unix(1_000_000)),
            "us" => Ok(Self::Unix(1_000)),
            "ns" => Ok(Self::Unix(1)),
            "spreadsheet" => Ok(Self::Spreadsheet),
            _ if text.contains('%') => Ok(Self::Pattern(text.to_owned())),
            _ => {
                Err("expected s, ms, us, ns, spreadsheet or a pattern such as '%m/%d/%Y %H:%M:%S'")
            }
        }
    }
}

/// Parses a timestamp in any of the usual formats. A time without a zone is UTC.
///
/// # Errors
/// The format is unknown or the time is out of range.
pub fn parse_time(text: &str) -> Result<Nanos, TimeError> {
    parse(text, None, Offset::UTC)
}

/// Whether `text` starts like `2026-03-03T10:`.
pub(super) const fn is_iso_time(text: &str) -> bool {
    matches!(
        text.as_bytes(),
        [
            b'0'..=b'9',
            _,
            _,
            _,
            b'-',
            _,
            _,
            b'-',
            _,
            _,
            b'T',
            _,
            _,
            b':',
            ..
        ]
    )
}

/// `offset` applies to a time without a zone.
pub(super) fn parse(
    text: &str,
    format: Option<&TimeFormat>,
    offset: Offset,
) -> Result<Nanos, TimeError> {
    let text = text.trim();
    let since_epoch = |stamp: Timestamp| u128::try_from(stamp.as_nanosecond()).ok();
    // The outer `None` is a malformed time, the inner one a time out of range.
    let nanos = match (format, decimal(text)) {
        (Some(TimeFormat::Pattern(layout)), _) => {
            with_layout(layout, text, offset).map(since_epoch)
        }
        (Some(TimeFormat::Unix(unit)), number) => number.map(|it| scale(it, (*unit).into())),
        (Some(TimeFormat::Spreadsheet), number) => number.map(|days| {
            // A fraction of a day is rarely exact, so round to the millisecond.
            let nanos = scale(days, DAY)?.checked_sub(SPREADSHEET_EPOCH * DAY)?;
            Some((nanos + MILLISECOND / 2) / MILLISECOND * MILLISECOND)
        }),
        (None, Some(number)) => Some(scale(number, unit_of(number.0))),
        (None, None) => timestamp(text, offset).map(since_epoch),
    };
    nanos
        .ok_or_else(|| TimeError::Malformed {
            text: quotable_value(text),
        })?
        .and_then(|nanos| u64::try_from(nanos).ok())
        .map(Nanos::new)
        .ok_or_else(|| TimeError::OutOfRange {
            text: quotable_value(text),
        })
}

fn timestamp(text: &str, offset: Offset) -> Option<Timestamp> {
    let text = text.strip_circumfix('[', ']').unwrap_or(text);
    let bare = match text.rsplit_once(' ') {
        Some((time, "UTC" | "utc" | "GMT" | "Z")) => time,
        // Go writes the zone's name after its offset.
        Some((time, zone))
            if zone.chars().all(char::is_uppercase)
                && (time.contains(" +") || time.contains(" -")) =>
        {
            time
        }
        _ => text.trim_suffix("UTC"),
    };
    let offset = if bare == text { offset } else { Offset::UTC };
    let iso = || {
        bare.get(..4).filter(|year| is_digits(year))?;
        bare.parse()
            .ok()
            .or_else(|| offset.to_timestamp(bare.parse::<DateTime>().ok()?).ok())
    };
    iso()
        .or_else(|| {
            LAYOUTS
                .iter()
                .find_map(|layout| with_layout(layout, bare, offset))
        })
        .or_else(|| Some(rfc2822::parse(text).ok()?.timestamp()))
}

fn with_layout(layout: &str, text: &str, offset: Offset) -> Option<Timestamp> {
    let parts = strtime::parse(layout, text).ok()?;
    parts
        .to_timestamp()
        .ok()
        .or_else(|| offset.to_timestamp(parts.to_datetime().ok()?).ok())
}

/// The whole part and the fraction digits of a number with a decimal point or comma.
pub(super) fn decimal(text: &str) -> Option<(u128, &str)> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let is_number = is_digits(whole) && (fraction.is_empty() || is_digits(fraction));
    is_number.then(|| (whole.parse().unwrap_or(u128::MAX), fraction))
}

/// The unit of a Unix time. Each bound is 1973 in the smaller unit and 5138 in the larger.
const fn unit_of(whole: u128) -> u128 {
    match whole {
        0..100_000_000_000 => SECOND,
        100_000_000_000..100_000_000_000_000 => MILLISECOND,
        100_000_000_000_000..100_000_000_000_000_000 => MICROSECOND,
        _ => 1,
    }
}

fn scale((whole, fraction): (u128, &str), unit: u128) -> Option<u128> {
    let digits = fraction.bytes().rev().map(|digit| u128::from(digit - b'0'));
    let part = digits.fold(0, |part, digit| (part + digit * unit) / 10);
    whole.checked_mul(unit)?.checked_add(part)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tollgate_limit::Nanos;

    use super::{TimeError, parse_time};

    #[test]
    fn every_format_keeps_its_nanoseconds() {
        for (text, nanos) in [
            ("17/May/2015:10:05:03 +0000", 1_431_857_103_000_000_000),
            ("17/May/2015:12:05:03 +0200", 1_431_857_103_000_000_000),
            ("2015-05-17T10:05:03Z", 1_431_857_103_000_000_000),
            ("2015-05-17T12:05:03.5+02:00", 1_431_857_103_500_000_000),
            ("2023-11-16 18:15:46.6805900", 1_700_158_546_680_590_000),
            ("2023-11-16T18:15:46.680590001", 1_700_158_546_680_590_001),
            ("1431857103", 1_431_857_103_000_000_000),
            (" 1431857103.000000001 ", 1_431_857_103_000_000_001),
            ("1431857103000", 1_431_857_103_000_000_000),
            ("1431857103000.25", 1_431_857_103_000_250_000),
            ("17/May/2015:10:05:03", 1_431_857_103_000_000_000),
            ("[17/May/2015:10:05:03 +0000]", 1_431_857_103_000_000_000),
            ("2015-05-17 10:05:03 UTC", 1_431_857_103_000_000_000),
            ("2015-05-17 12:05:03 +02:00", 1_431_857_103_000_000_000),
            ("2015-05-17 12:05:03 +0200 CEST", 1_431_857_103_000_000_000),
            ("Sun, 17 May 2015 10:05:03 GMT", 1_431_857_103_000_000_000),
            ("17.05.2015 10:05:03", 1_431_857_103_000_000_000),
            ("17/May/2015:10:05:03.120", 1_431_857_103_120_000_000),
            ("2015/05/17 10:05:03.120", 1_431_857_103_120_000_000),
            ("2015-05-17 10:05:03,120", 1_431_857_103_120_000_000),
            ("1431857103000001", 1_431_857_103_000_001_000),
            ("1431857103000000001", 1_431_857_103_000_000_001),
            ("0", 0),
            ("7.5", 7_500_000_000),
            ("2554-07-21T23:34:33Z", 18_446_744_073_000_000_000),
        ] {
            assert_eq!(parse_time(text), Ok(Nanos::new(nanos)), "{text}");
        }
    }

    #[test]
    fn invalid_times_are_malformed_or_out_of_range() {
        for text in [
            "",
            "-",
            ".",
            "1.2.3",
            "yesterday",
            "32/May/2015:10:05:03 +0000",
            "01/02/2024 10:05:03",
            "2015-05-17 10:05:03 CST",
            "2015-05-17T25:00:00Z",
            "1e9",
            "/",
            "é/é",
        ] {
            let error = parse_time(text).unwrap_err();
            assert_matches!(error, TimeError::Malformed { .. }, "{text:?}: {error}");
        }
        for text in [
            "1969-12-31T23:59:59Z",
            "2999-01-01T00:00:00Z",
            "99999999999999999999",
        ] {
            let error = parse_time(text).unwrap_err();
            assert_matches!(error, TimeError::OutOfRange { .. }, "{text:?}: {error}");
        }
        let long = parse_time(&"x".repeat(1 << 20)).unwrap_err().to_string();
        assert!(long.len() < 400, "{}", long.len());
    }
}
