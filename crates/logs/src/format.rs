//! Formats tables, numbers, times and untrusted text for reports on a terminal.

use std::fmt;

use indicatif::{ProgressBar, ProgressStyle};
use jiff::SignedDuration;
use tollgate_limit::Nanos;
pub use tollgate_limit::text::is_unprintable;
pub use tollgate_limit::text::{format_time, grouped, printable};

/// A text table. The first column is aligned left, and the others right.
#[derive(Debug, Default)]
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
