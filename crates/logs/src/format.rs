//! Formats tables, numbers, times and untrusted text for reports on a terminal.

use std::fmt;

use indicatif::{ProgressBar, ProgressStyle};
use jiff::{SignedDuration, Timestamp};
use tollgate_limit::Nanos;

/// A text table. The first column is aligned left, and the others right.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Adds a row.
    pub fn row(&mut self, cells: impl IntoIterator<Item = impl ToString>) {
        self.rows
            .push(cells.into_iter().map(|cell| cell.to_string()).collect());
    }

    /// Whether the table has no rows below its header.
    pub fn is_header_only(&self) -> bool {
        self.rows.len() < 2
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        for (number, row) in self.rows.iter().enumerate() {
            if number > 0 {
                writeln!(f)?;
            }
            for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
                if column == 0 {
                    write!(f, "{cell:<width$}")?;
                } else {
                    write!(f, "  {cell:>width$}")?;
                }
            }
        }
        Ok(())
    }
}

/// Formats a number in groups of three digits: `1 234 567`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}

/// Escapes the control and text-direction characters that a terminal would interpret.
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_unprintable(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Whether a character is a control, breaks a line, or changes the direction of text.
#[doc(hidden)]
#[must_use]
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats a Unix time in UTC, to the second.
#[must_use]
pub fn format_time(nanos: Nanos) -> String {
    let whole = nanos.as_nanos() / 1_000_000_000 * 1_000_000_000;
    // 64 bits of nanoseconds end in 2554, far before jiff's last year.
    Timestamp::from_nanosecond(whole.into()).map_or_else(|_late| String::new(), |it| it.to_string())
}

/// Formats a duration: `1h 30m`.
pub(crate) fn format_duration(span: Nanos) -> String {
    let nanos = i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    format!("{:#}", SignedDuration::from_nanos(nanos))
}

/// `per minute` or `per 1h`.
pub(crate) fn per_period(period: Nanos) -> String {
    if period == Nanos::from_millis(60_000) {
        "per minute".to_owned()
    } else {
        format!("per {}", format_duration(period))
    }
}

/// Formats a share from 0 to 1 as a percentage.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

/// `1 request` or `2 requests`.
pub(crate) fn requests(count: u64) -> String {
    let noun = if count == 1 { "request" } else { "requests" };
    format!("{} {noun}", grouped(count))
}

/// Restarts `progress` as a bar of `total` steps.
pub(crate) fn restart_as_bar(progress: &ProgressBar, total: u64) {
    progress.set_length(total);
    progress.reset();
    if let Ok(style) = ProgressStyle::with_template("{msg} {wide_bar} {percent}% ({eta} left)") {
        progress.set_style(style);
    }
}
