//! Reads the time and cost of each record, and defines the reasons why a record can be unreadable.

use std::borrow::Cow;

use jiff::tz::Offset;
use thiserror::Error;
use tollgate_limit::{Cost, MAX_UNITS, Nanos, Policy};

use super::{
    MAX_LINE,
    names::TIME_NAMES,
    record::Record,
    text::{is_digits, quotable_value},
    time::{DAY, TimeError, TimeFormat, decimal, parse},
};

/// The fields to read from each record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// The attributes to keep.
    pub attributes: Vec<String>,
    /// The time field; by default the first of the usual names.
    pub time: Option<String>,
    /// The fields whose sum is the cost; by default the cost is 1.
    pub cost: Vec<String>,
}

/// Why a record is unreadable. Messages never quote the line, which may hold credentials.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum Fault {
    /// The line is in none of the text formats.
    #[error("not a common, combined, ALB, CloudFront, Envoy or HAProxy log entry")]
    NotAnEntry,
    /// The line is not a JSON object.
    #[error("not a JSON object: {0}")]
    NotJson(String),
    /// The record and the header have different numbers of columns.
    #[error("has {found} columns, but the header has {wanted}")]
    Width {
        /// Columns in the record.
        found: usize,
        /// Columns in the header.
        wanted: usize,
    },
    /// A CSV record is too large.
    #[error("longer than {MAX_LINE} bytes or has too many columns; check for an unclosed quote")]
    TooLong,
    /// The time or a cost field is missing.
    #[error("missing field `{name}`")]
    Absent {
        /// The field.
        name: String,
    },
    /// The time is invalid.
    #[error(transparent)]
    Time(#[from] TimeError),
    /// A cost is invalid.
    #[error("{name}: {text:?} is not a whole number from 0 to 2^53 without digit grouping")]
    Cost {
        /// The field.
        name: String,
        /// Its value, truncated or masked.
        text: String,
    },
    /// The sum of the costs is too large.
    #[error("the total cost exceeds 2^53")]
    CostTooLarge,
    /// A common-format line has an unknown prefix, or two addresses that could be the client.
    #[error(
        "cannot identify the client; expected `[HOST] CLIENT - USER` before the time, so remove any other prefix or address"
    )]
    UnknownClient,
    /// The client is one of several forwarded addresses.
    #[error(
        "several forwarded addresses could be the client; list your proxies with --trusted-proxies"
    )]
    AmbiguousHops,
}

impl Fields {
    /// The time and cost fields that were named explicitly.
    pub(super) fn named(&self) -> impl Iterator<Item = &str> {
        self.time.iter().chain(&self.cost).map(String::as_str)
    }

    /// The cost of a record.
    pub(crate) fn cost_of(&self, record: &Record<'_>) -> Result<Cost, Fault> {
        if self.cost.is_empty() {
            return Ok(Cost::ONE);
        }
        let mut sum = 0_u64;
        for name in &self.cost {
            let text = record
                .value(name)
                .ok_or_else(|| Fault::Absent { name: name.clone() })?;
            let units: Option<u64> = whole_number(text).and_then(|digits| digits.parse().ok());
            let units = units
                .filter(|units| *units <= MAX_UNITS)
                .ok_or_else(|| Fault::Cost {
                    name: name.clone(),
                    text: quotable_value(text),
                })?;
            sum = sum.saturating_add(units);
        }
        Cost::new(sum).map_err(|_too_large| Fault::CostTooLarge)
    }
}

/// The digits of a whole number such as `12`, `12.0` or `12,00`. Rejects `12.000`, which may be 12000.
pub(super) fn whole_number(text: &str) -> Option<&str> {
    let text = text.trim().trim_start_matches('+');
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let may_be_grouped = fraction.len() == 3 && whole.len() <= 3 && whole != "0";
    let is_whole = is_digits(whole) && fraction.bytes().all(|digit| digit == b'0');
    (is_whole && !may_be_grouped).then_some(whole)
}

/// A logged status, which an export may write as `404.0`.
pub(crate) fn parse_status(text: &str) -> Option<u16> {
    whole_number(text)?.parse().ok()
}

/// Reads the time of each record, and notices numbers that may not be Unix times.
#[derive(Debug)]
pub(crate) struct TimeReader<'a> {
    field: Option<&'a str>,
    format: Option<&'a TimeFormat>,
    /// Applies to a time without a zone.
    pub(super) offset: Offset,
    /// The first number that looked like a date.
    date_like: Option<String>,
    /// Whether another time was near 1970, as in a trace that counts seconds from its start.
    is_relative: bool,
    /// Whether a record had no time field.
    pub(crate) was_missing: bool,
}

impl<'a> TimeReader<'a> {
    pub(crate) const fn new(field: Option<&'a str>, format: Option<&'a TimeFormat>) -> Self {
        Self {
            field,
            format,
            offset: Offset::UTC,
            date_like: None,
            is_relative: false,
            was_missing: false,
        }
    }

    pub(crate) fn read(&mut self, record: &Record<'_>) -> Result<Nanos, Fault> {
        let text = record.time(self.field);
        self.was_missing |= text.is_none();
        let text = text.ok_or_else(|| Fault::Absent {
            name: self.field.unwrap_or("time").to_owned(),
        })?;
        let time = parse(&text, self.format, self.offset)?;
        if self.field.is_none() && is_near_epoch(time) {
            // Beside a timestamp, a small number is a duration. A date alone is too coarse to use.
            let names = TIME_NAMES.iter().filter(|name| **name != "date");
            let mut times =
                names.filter_map(|name| parse(record.value(name)?, self.format, self.offset).ok());
            if let Some(timestamp) = times.find(|time| !is_near_epoch(*time)) {
                return Ok(timestamp);
            }
        }
        // Serial dates, YYYYMMDD and YYYYMMDDhhmm from 2000 to 2099.
        if let Some((
            36_526..73_051 | 20_000_101..21_000_000 | 200_001_010_000..210_000_000_000,
            _,
        )) = decimal(&text)
        {
            self.date_like.get_or_insert_with(|| quotable_value(&text));
        } else {
            self.is_relative |= is_near_epoch(time) && decimal(&text).is_some();
        }
        Ok(time)
    }

    /// A warning if a number's unit was guessed, and gave a time in 1970.
    pub(crate) fn unit_warning(&self) -> Option<String> {
        (self.is_relative && self.format.is_none()).then(|| {
            "Times fall in 1970, as in a trace that counts from its start. They were read as seconds; state their unit \
             with --time-format s, ms, us or ns."
                .to_owned()
        })
    }

    /// An error message if the times read so far are more likely dates than Unix times.
    pub(crate) fn ambiguity(&self) -> Option<String> {
        let example = self
            .date_like
            .as_ref()
            .filter(|_| self.format.is_none() && !self.is_relative)?;
        Some(format!(
            "times such as {example} look like dates rather than Unix times; pass --time-format \
             spreadsheet, a pattern such as %Y%m%d, or a unit (s, ms)"
        ))
    }
}

fn is_near_epoch(time: Nanos) -> bool {
    u128::from(time.as_nanos()) < 365 * DAY
}

/// A logged value as `policy` should see it: exports write a cost of 12 as `12.0`.
pub(crate) fn field_value<'a>(policy: Option<&Policy>, name: &str, value: &'a str) -> Cow<'a, str> {
    let mut limits = policy.into_iter().flat_map(Policy::limits);
    let is_number = limits.any(|limit| limit.numeric_attributes().any(|it| it == name));
    is_number
        .then(|| whole_number(value))
        .flatten()
        .unwrap_or(value)
        .into()
}
