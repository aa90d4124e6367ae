//! The fields that are read from each record, and the reasons why a record can be unreadable.

use thiserror::Error;
use tollgate_limit::{Cost, MAX_UNITS};

use super::{
    MAX_LINE,
    record::Record,
    text::{is_digits, quotable_value},
    time::TimeError,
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
pub(crate) fn whole_number(text: &str) -> Option<&str> {
    let text = text.trim().trim_start_matches('+');
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let may_be_grouped = fraction.len() == 3 && whole.len() <= 3 && whole != "0";
    let is_whole = is_digits(whole) && fraction.bytes().all(|digit| digit == b'0');
    (is_whole && !may_be_grouped).then_some(whole)
}
