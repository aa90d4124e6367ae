//! The compact form in which logged requests are sorted.

use tollgate_limit::{Cost, Nanos};

/// Separates fields.
const FIELD_SEPARATOR: char = '\n';
/// Separates the values of a repeated header.
const VALUE_SEPARATOR: char = '\r';

/// One logged request: its time, its cost and the values of the selected attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The time since 1970.
    pub time: Nanos,
    /// The number of its first line in the log, from 1.
    pub line: u64,
    /// The cost.
    pub cost: Cost,
    values: Box<str>,
}

impl Request {
    /// The size of a request in bytes, excluding its values.
    pub const FIXED_BYTES: usize = size_of::<Self>();

    /// Creates a request. `values` is in the format of [`Request::joined`].
    #[must_use]
    pub fn new(time: Nanos, line: u64, cost: Cost, values: Box<str>) -> Self {
        Self {
            time,
            line,
            cost,
            values,
        }
    }

    /// The values of the selected attributes, in order. An absent value is empty.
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
            let value = value.as_ref();
            if value.contains(FIELD_SEPARATOR) || value.contains(VALUE_SEPARATOR) {
                text.push_str(&value.replace([FIELD_SEPARATOR, VALUE_SEPARATOR], "?"));
            } else {
                text.push_str(value);
            }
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
