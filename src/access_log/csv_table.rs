//! Finds the separator and header row of a CSV file, and turns its rows into records.

use std::{borrow::Cow, cmp::Reverse};

use super::{
    csv_records::{Columns, CsvRecords},
    fields::Fault,
    names::{is_known_column, same_name},
    record::Record,
};

const SEPARATORS: [u8; 4] = *b",;\t|";
/// The header must be among this many rows. Exports often start with a title.
const MAX_HEADER_ROW: usize = 32;

/// The header row of a CSV file.
#[derive(Debug)]
pub(super) struct Header {
    pub(super) separator: u8,
    /// The line that it starts on, from 1.
    pub(super) line: u64,
    pub(super) names: Vec<String>,
}

impl Header {
    /// The widest row of `head` that names the time, the client or one of the `named` columns.
    pub(super) fn find(head: &str, named: &[&str]) -> Option<Self> {
        let is_known =
            |cell: &String| is_known_column(cell) || named.iter().any(|name| same_name(name, cell));
        Self::rows(head, MAX_HEADER_ROW)
            .filter(|row| row.names.iter().any(is_known))
            .min_by_key(|row| (Reverse(row.width()), row.line))
    }

    /// The first row, split at the separator that gives the most columns.
    pub(super) fn first_row(head: &str) -> Option<Self> {
        Self::rows(head, 1).min_by_key(|row| Reverse(row.width()))
    }

    /// Converts a row; `None` if it is blank or repeats the header, as in concatenated files.
    pub(super) fn record<'a>(&'a self, columns: Columns<'a>) -> Result<Option<Record<'a>>, Fault> {
        let values: Vec<Cow<'a, str>> = cells(columns).collect();
        if values.iter().all(|value| value.is_empty()) || values == self.names {
            return Ok(None);
        }
        // A trailing separator, in the row or in the header, adds no column.
        let (found, wanted) = (values.len(), self.names.len());
        let is_blank_tail = values.iter().skip(wanted).all(|value| value.is_empty())
            && self.names.iter().skip(found).all(String::is_empty);
        if !is_blank_tail {
            return Err(Fault::Width { found, wanted });
        }
        let mut record = Record::default();
        for (name, value) in self.names.iter().zip(values) {
            record.push(name, value);
        }
        Ok(Some(record))
    }

    fn width(&self) -> usize {
        self.names.iter().filter(|name| !name.is_empty()).count()
    }

    /// The first `count` rows under each separator.
    fn rows(head: &str, count: usize) -> impl Iterator<Item = Self> {
        SEPARATORS.into_iter().flat_map(move |separator| {
            let mut records = CsvRecords::new(head.as_bytes(), separator);
            let rows = std::iter::from_fn(move || {
                let row = records.next_record().ok()??;
                let names = cells(row.columns?).map(Cow::into_owned).collect();
                Some(Self {
                    separator,
                    line: row.line,
                    names,
                })
            });
            rows.take(count)
        })
    }
}

fn cells(columns: Columns<'_>) -> impl Iterator<Item = Cow<'_, str>> {
    (0..columns.count()).filter_map(move |at| {
        Some(match columns.column(at)? {
            Cow::Borrowed(cell) => trim(cell).into(),
            Cow::Owned(cell) => trim(&cell).to_owned().into(),
        })
    })
}

/// Removes padding, and the quotes that padding hid from the CSV parser.
fn trim(cell: &str) -> &str {
    let trimmed = cell.trim_start_matches('\u{feff}').trim();
    let unquoted = trimmed
        .strip_prefix('"')
        .and_then(|it| it.strip_suffix('"'));
    unquoted
        .filter(|_| !cell.starts_with('"'))
        .unwrap_or(trimmed)
}
