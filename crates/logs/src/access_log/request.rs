//! The compact form in which logged requests are sorted.

use tollgate_limit::{Cost, Nanos};

/// Separates fields.
const FIELD_SEPARATOR: char = '\n';
/// Separates the values of a repeated header.
const VALUE_SEPARATOR: char = '\r';

/// One request of a log: when, what it costs, and the values of the wanted attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// When, since 1970.
    pub time: Nanos,
    /// The line of the log, from 1; of a CSV record the first.
    pub line: u64,
    /// What it costs.
    pub cost: Cost,
    values: Box<str>,
}

impl Request {
    /// Bytes of a request beside its values.
    pub const FIXED_BYTES: usize = size_of::<Self>();

    /// A request whose values are joined as [`Request::joined`] gives them.
    #[must_use]
    pub fn new(time: Nanos, line: u64, cost: Cost, values: Box<str>) -> Self {
        Self {
            time,
            line,
            cost,
            values,
        }
    }

    /// The values of the wanted attributes, in their order; an absent one is empty.
    pub fn values(&self) -> impl Iterator<Item = &str> {
        self.values.split(FIELD_SEPARATOR)
    }

    /// All values, separated by line breaks.
    #[must_use]
    pub const fn joined(&self) -> &str {
        &self.values
    }
}

/// Joins the values of each field. Line breaks, which HTTP cannot carry, become `?`.
pub(crate) fn pack(
    fields: impl Iterator<Item = impl IntoIterator<Item = impl AsRef<str>>>,
) -> Box<str> {
    let mut text = String::new();
    for values in fields {
        for (index, value) in values.into_iter().enumerate() {
            if index > 0 {
                text.push(VALUE_SEPARATOR);
            }
            text.push_str(
                &value
                    .as_ref()
                    .replace([FIELD_SEPARATOR, VALUE_SEPARATOR], "?"),
            );
        }
        text.push(FIELD_SEPARATOR);
    }
    text.pop();
    text.into()
}

/// Splits an item of [`Request::values`] into the values that [`pack`] was given.
pub(crate) fn repeated_values(field: &str) -> impl Iterator<Item = &str> {
    field
        .split(VALUE_SEPARATOR)
        .filter(|value| !value.is_empty())
}
