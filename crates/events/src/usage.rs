//! Usage reports: each key's usage by period, as a table, as CSV or as JSON.

mod completeness;
#[cfg(feature = "writer")]
pub mod directory;
mod ledger;
pub mod poll;
mod replays;
#[cfg(feature = "writer")]
pub mod reporter;
mod totals;

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use jiff::Timestamp;
use litemap::LiteMap;
use serde::{Deserialize, Serialize};
use tollgate_limit::text::{grouped, printable};

pub use self::{
    completeness::NumberRun,
    ledger::{Ledger, Period, Query, ReadError},
    totals::Totals,
};

/// A longer key does not widen the other rows of the table.
const MAX_WIDTH: usize = 60;
/// The first columns of the CSV. The attributes follow, then [`CSV_TOTAL`], and then the tiers.
const CSV_COLUMNS: [&str; 6] = ["period", "policy", "limit", "units", "refused", "hash"];
const CSV_TOTAL: &str = "total_units";
const CSV_TIER_PREFIX: &str = "tier.";

#[derive(Debug)]
pub struct Report<'a> {
    rows: Vec<Row<'a>>,
    nodes: &'a BTreeSet<String>,
    /// The time after which the files say nothing, in Unix milliseconds, and the node whose records end then.
    horizon: Option<(i64, String)>,
    pub warnings: Vec<String>,
    /// What the sums may lack in ordinary operation. Unlike a warning, it does not fail the report.
    losses: Vec<String>,
    /// When periods that have ended will be final, unless a warning says so.
    unfinished: Option<String>,
    /// Records of 0.4.0 lack the uncounted units.
    has_totals: bool,
}

#[derive(Debug, Serialize)]
struct Row<'a> {
    period: String,
    /// Whether the period is final in the files, and the range does not cut it.
    whole_period: bool,
    hash: &'a str,
    #[serde(flatten)]
    key: &'a Key,
    #[serde(flatten)]
    sum: Sum,
}

#[derive(Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize)]
struct Key {
    /// `None` if the files have only corrections of this key.
    policy: Option<String>,
    limit: String,
    attributes: LiteMap<String, String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
struct Sum {
    units: i128,
    refused: i128,
    /// Includes the uncounted units, as `tiers` does.
    total_units: i128,
    tiers: LiteMap<String, i128>,
    /// A report's rows lack this and the next field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checks_without_units: Option<u64>,
    /// The time and the node of the last negative record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    last_refund: Option<(i64, String)>,
}

/// Unix milliseconds, written as RFC 3339.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
struct Time(i64);

impl Report<'_> {
    /// What the reader should know besides the warnings.
    pub fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if !self.nodes.is_empty() {
            let nodes = Vec::from_iter(self.nodes.iter().map(String::as_str));
            notes.push(format!("usage from these nodes: {}", nodes.join(", ")));
        }
        notes.extend_from_slice(&self.losses);
        if let Some((time, node)) = &self.horizon {
            let but = match (self.warnings.is_empty(), self.losses.is_empty()) {
                (true, true) => "",
                (true, false) => "otherwise ",
                (false, _) => "apart from the warnings, ",
            };
            notes.push(format!(
                "{but}complete up to {}, when the records of {node} end",
                show_time(*time)
            ));
        }
        notes.extend(self.unfinished.clone());
        if self.has_uncounted() {
            notes.push(format!(
                "`units` lacks what was admitted without a counter; `{CSV_TOTAL}` has all"
            ));
        }
        notes
    }

    fn has_uncounted(&self) -> bool {
        self.rows
            .iter()
            .any(|row| row.sum.total_units != row.sum.units)
    }

    pub fn write_table(&self, out: &mut impl Write) -> io::Result<()> {
        let number = |number: i128| match u64::try_from(number.unsigned_abs()) {
            Ok(size) => format!("{}{}", if number < 0 { "-" } else { "" }, grouped(size)),
            Err(_) => number.to_string(),
        };
        let has_tiers = self.rows.iter().any(|row| !row.sum.tiers.is_empty());
        let has_more = has_tiers || self.has_uncounted();
        let tiers = if has_tiers { "  tiers" } else { "" };
        let mut lines = vec![
            [
                "period", "limit", "key", "units", "refused", CSV_TOTAL, tiers,
            ]
            .map(str::to_owned),
        ];
        for row @ Row { key, sum, .. } in &self.rows {
            let tiers = sum
                .tiers
                .iter()
                .map(|(name, units)| format!("  {name}={}", number(*units)));
            lines.push([
                row.period.clone(),
                printable(&format!(
                    "{}/{}",
                    key.policy.as_deref().unwrap_or("?"),
                    key.limit
                )),
                printable(&row.key_name()),
                number(sum.units),
                number(sum.refused),
                number(sum.total_units),
                printable(&String::from_iter(tiers)),
            ]);
        }
        let [a, b, c, d, e, f] = std::array::from_fn(|column| {
            let widths = lines.iter().map(|line| line[column].chars().count());
            widths.max().unwrap_or(0).min(MAX_WIDTH)
        });
        for [period, limit, key, units, refused, total, tiers] in lines {
            write!(
                out,
                "{period:a$}  {limit:b$}  {key:c$}  {units:>d$}  {refused:>e$}"
            )?;
            if has_more {
                write!(out, "  {total:>f$}{tiers}")?;
            }
            writeln!(out)?;
        }
        Ok(())
    }

    pub fn write_csv(&self, out: &mut impl Write) -> io::Result<()> {
        let names = BTreeSet::from_iter(self.rows.iter().flat_map(|row| row.key.attributes.keys()));
        let tiers = BTreeSet::from_iter(self.rows.iter().flat_map(|row| row.sum.tiers.keys()));
        let mut header = Vec::from(CSV_COLUMNS.map(str::to_owned));
        header.extend(names.iter().map(|name| match is_report_column(name) {
            true => text_cell(&format!("attributes.{name}")),
            false => text_cell(name),
        }));
        header.extend(self.has_totals.then(|| CSV_TOTAL.to_owned()));
        header.extend(
            tiers
                .iter()
                .map(|tier| text_cell(&format!("{CSV_TIER_PREFIX}{tier}"))),
        );
        writeln!(out, "{}", header.join(","))?;
        for Row {
            period,
            hash,
            key,
            sum,
            ..
        } in &self.rows
        {
            let policy = key.policy.as_deref().unwrap_or_default();
            let [policy, limit, hash] = [policy, &key.limit, hash].map(text_cell);
            let mut cells = vec![
                period.clone(),
                policy,
                limit,
                sum.units.to_string(),
                sum.refused.to_string(),
                hash,
            ];
            cells.extend(
                names
                    .iter()
                    .map(|name| text_cell(key.attributes.get(*name).map_or("", String::as_str))),
            );
            cells.extend(self.has_totals.then(|| sum.total_units.to_string()));
            cells.extend(
                tiers
                    .iter()
                    .map(|tier| sum.tiers.get(*tier).unwrap_or(&0).to_string()),
            );
            writeln!(out, "{}", cells.join(","))?;
        }
        Ok(())
    }

    pub fn write_json(&self, out: &mut impl Write) -> io::Result<()> {
        #[derive(Serialize)]
        struct Json<'a> {
            complete_until: Option<String>,
            warnings: &'a [String],
            notes: &'a [String],
            nodes: &'a BTreeSet<String>,
            rows: &'a [Row<'a>],
        }
        let json = Json {
            complete_until: self.horizon.as_ref().map(|(time, _)| show_time(*time)),
            warnings: &self.warnings,
            notes: &self.losses,
            nodes: self.nodes,
            rows: &self.rows,
        };
        serde_json::to_writer(&mut *out, &json)?;
        writeln!(out)
    }
}

impl Row<'_> {
    fn key_name(&self) -> String {
        let pairs = self
            .key
            .attributes
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        match self.key.policy {
            None => format!("unknown: {}", self.hash),
            Some(_) if self.key.attributes.is_empty() => "all callers".to_owned(),
            Some(_) => Vec::from_iter(pairs).join(", "),
        }
    }
}

impl Sum {
    fn add(&mut self, other: &Self) {
        self.units += other.units;
        self.refused += other.refused;
        self.total_units += other.total_units;
        self.add_checks_without_units(other.checks_without_units.unwrap_or(0));
        self.last_refund = self.last_refund.take().max(other.last_refund.clone());
        for (tier, units) in &other.tiers {
            *self.tiers.entry(tier.clone()).or_default() += units;
        }
    }

    fn add_checks_without_units(&mut self, checks: u64) {
        if checks > 0 {
            let known = self.checks_without_units.get_or_insert(0);
            *known = known.saturating_add(checks);
        }
    }
}

impl From<Time> for String {
    fn from(Time(unix_ms): Time) -> Self {
        show_time(unix_ms)
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Self, jiff::Error> {
        Ok(Self(text.parse::<Timestamp>()?.as_millisecond()))
    }
}

fn timestamp(unix_ms: i64) -> Timestamp {
    Timestamp::from_millisecond(unix_ms).unwrap_or(Timestamp::MAX)
}

fn show_time(unix_ms: i64) -> String {
    timestamp(unix_ms).to_string()
}

/// Whether a column of the CSV is not an attribute.
pub fn is_report_column(name: &str) -> bool {
    CSV_COLUMNS.contains(&name) || name == CSV_TOTAL || name.starts_with(CSV_TIER_PREFIX)
}

/// Removes the apostrophes that the CSV adds to a value.
pub fn cell_value(cell: &str) -> String {
    Vec::from_iter(cell.split(';').map(|part| part.trim_prefix('\''))).join(";")
}

/// A cell that a spreadsheet reads as text. An apostrophe precedes what it would take for a formula or a number.
fn text_cell(text: &str) -> String {
    let is_formula = |it: &str| {
        it.trim_start_matches(|it: char| it.is_whitespace() || it == '"')
            .starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
    };
    let is_numeric = |it: char| it.is_ascii_digit() || " .,:/-+%$()eE".contains(it);
    let is_number = text.chars().all(is_numeric)
        && text.contains(|it: char| it.is_ascii_digit())
        && text.parse::<std::net::Ipv4Addr>().is_err();
    // Where the separator is a semicolon, a spreadsheet starts a cell after each one, even within these quotes.
    let escaped = printable(text);
    let parts =
        escaped.split(';').map(
            |it| match is_number || is_formula(it) || it.starts_with('\'') {
                true => format!("'{it}"),
                false => it.to_owned(),
            },
        );
    let cell = Vec::from_iter(parts).join(";");
    match cell.contains([',', ';', '"', ' ']) {
        true => format!("\"{}\"", cell.replace('"', "\"\"")),
        false => cell,
    }
}
