//! Reads CSV: finds the separator and the header row, and turns the other rows into records.
//!
//! Uses `csv-core` with fixed buffers, so an unclosed quote cannot exhaust memory. A row with more than
//! [`MAX_LINE`] bytes or [`MAX_COLUMNS`] columns is discarded, but its lines are counted.

use std::{
    borrow::Cow,
    cmp::Reverse,
    io::{self, BufRead},
};

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use super::{
    MAX_LINE,
    fields::Fault,
    names::{is_known_column, same_name},
    record::Record,
    text::decode,
};

const MAX_COLUMNS: usize = 1024;

/// Reads a CSV file row by row.
#[derive(Debug)]
pub(super) struct CsvReader<R> {
    input: R,
    reader: Reader,
    text: Vec<u8>,
    ends: Vec<usize>,
    /// Line breaks consumed so far.
    lines: u64,
    position: u64,
}

/// One row. A quoted value can span several lines.
#[derive(Debug)]
pub(super) struct CsvRow<'a> {
    /// The line that it starts on, from 1.
    pub(super) line: u64,
    /// The number of lines that it spans.
    pub(super) lines: u64,
    /// The columns; `None` if the record is too long.
    pub(super) columns: Option<Columns<'a>>,
}

/// The values of a row.
#[derive(Clone, Copy, Debug)]
pub(super) struct Columns<'a> {
    text: &'a [u8],
    ends: &'a [usize],
}

impl<'a> Columns<'a> {
    const fn count(&self) -> usize {
        self.ends.len()
    }

    fn column(&self, at: usize) -> Option<Cow<'a, str>> {
        let start = match at.checked_sub(1) {
            Some(before) => *self.ends.get(before)?,
            None => 0,
        };
        let bytes = self.text.get(start..*self.ends.get(at)?)?;
        Some(decode(bytes))
    }
}

impl<R: BufRead> CsvReader<R> {
    pub(super) fn new(input: R, separator: u8) -> Self {
        Self {
            input,
            reader: ReaderBuilder::new().delimiter(separator).build(),
            text: vec![0; MAX_LINE],
            ends: vec![0; MAX_COLUMNS],
            lines: 0,
            position: 0,
        }
    }

    /// The number of bytes read so far.
    pub(super) const fn position(&self) -> u64 {
        self.position
    }

    /// The next row, skipping empty lines; `None` at the end.
    pub(super) fn next_row(&mut self) -> io::Result<Option<CsvRow<'_>>> {
        self.skip_empty_lines()?;
        let before = self.lines;
        let (mut text_length, mut count) = (0_usize, 0_usize);
        let mut fits = true;
        loop {
            let input = self.input.fill_buf()?;
            let text = self.text.get_mut(text_length..).unwrap_or_default();
            let ends = self.ends.get_mut(count..).unwrap_or_default();
            let (result, read, written, ended) = self.reader.read_record(input, text, ends);
            self.lines = self.lines.saturating_add(line_ends(input, read));
            self.position = self.position.saturating_add(read as u64);
            self.input.consume(read);
            text_length = text_length.saturating_add(written);
            count = count.saturating_add(ended);
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull | ReadRecordResult::OutputEndsFull => {
                    fits = false;
                    (text_length, count) = (0, 0);
                }
                ReadRecordResult::End => return Ok(None),
                ReadRecordResult::Record => break,
            }
        }
        let columns = Columns {
            text: self.text.get(..text_length).unwrap_or_default(),
            ends: self.ends.get(..count).unwrap_or_default(),
        };
        Ok(Some(CsvRow {
            line: before.saturating_add(1),
            // The end of its last line may be unread yet.
            lines: self.lines.saturating_sub(before).max(1),
            columns: fits.then_some(columns),
        }))
    }

    /// Skips line breaks, so that a row gets the number of the line that holds its first column.
    fn skip_empty_lines(&mut self) -> io::Result<()> {
        loop {
            let input = self.input.fill_buf()?;
            let ends = input
                .iter()
                .take_while(|byte| matches!(byte, b'\r' | b'\n'));
            let read = ends.count();
            let more = read > 0 && read == input.len();
            self.lines = self.lines.saturating_add(line_ends(input, read));
            self.position = self.position.saturating_add(read as u64);
            self.input.consume(read);
            if !more {
                return Ok(());
            }
        }
    }
}

/// The rows of a CSV text, each with the number of its first line. A row that is too long has no cells.
pub fn csv_rows(text: &str, separator: u8) -> impl Iterator<Item = (u64, Option<Vec<String>>)> {
    let mut reader = CsvReader::new(text.as_bytes(), separator);
    std::iter::from_fn(move || {
        // Reading from memory cannot fail.
        let row = reader.next_row().ok()??;
        let cells = row.columns.map(|columns| {
            let cells = (0..columns.count()).filter_map(|at| columns.column(at));
            cells.map(Cow::into_owned).collect()
        });
        Some((row.line, cells))
    })
}

fn line_ends(input: &[u8], read: usize) -> u64 {
    let input = input.get(..read).unwrap_or_default();
    input.iter().filter(|byte| **byte == b'\n').count() as u64
}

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
            let mut records = CsvReader::new(head.as_bytes(), separator);
            let rows = std::iter::from_fn(move || {
                let row = records.next_row().ok()??;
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
    let unquoted = trimmed.strip_circumfix('"', '"');
    unquoted
        .filter(|_| !cell.starts_with('"'))
        .unwrap_or(trimmed)
}
