//! Reads overrides from CSV. The header names the attributes, and fields such as `value` and `note`.
//!
//! An unknown column is an error. Taken as an attribute, it would give blocks that match no check.

use serde_json::{Map, Value, json};
use tollgate_api::body::LoadedLimitBody;
use tollgate_events::usage::{cell_value, is_report_column};
use tollgate_limit::MAX_OVERRIDES;
use tollgate_logs::access_log::csv_rows;

use super::import_file::{Place, Row};
use crate::arguments::ImportDefaults;

/// The header must be among this many rows. Spreadsheets often start with a title.
const MAX_HEADER_ROW: usize = 32;
const NO_HEADER: &str = "expected JSON as from `export`, an address or a network on each line, or CSV whose header \
                         names the attributes, such as `user,value`";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Column {
    Attribute(String),
    Field(&'static str),
    Ignored,
    Unknown,
}

pub(super) fn read(
    text: &str,
    limits: &[LoadedLimitBody],
    defaults: &ImportDefaults,
) -> Result<Vec<Row>, String> {
    let column = |name: &String| Column::of(name, limits, defaults);
    let headers = b",;\t|".iter().filter_map(|&separator| {
        let mut rows = csv_rows(text, separator).take(MAX_HEADER_ROW);
        let is_attribute = |it: &String| matches!(column(it), Column::Attribute(_));
        rows.find_map(|(line, cells)| {
            Some((
                line,
                separator,
                cells.filter(|it| it.iter().any(is_attribute))?,
            ))
        })
    });
    let best = headers.min_by_key(|(line, _, cells)| (*line, std::cmp::Reverse(cells.len())));
    let (header_line, separator, header) = best.ok_or(NO_HEADER)?;
    let mut columns: Vec<_> = header.iter().map(column).collect();
    let is_report = adopt_usage_report(&header, &mut columns);
    for (at, (name, it)) in header.iter().zip(&columns).enumerate() {
        if *it == Column::Unknown && !name.trim().is_empty() {
            return Err(format!(
                "line {header_line}: no limit counts by the column `{name:.64}`; leave it out with --ignore, or name it \
                 `attributes.NAME` if checks have it"
            ));
        }
        if matches!(it, Column::Attribute(_) | Column::Field(_)) && columns[..at].contains(it) {
            return Err(format!(
                "line {header_line}: the column `{name:.64}` repeats an earlier one"
            ));
        }
    }
    // In a table such as `user,limit`, the limit is the number.
    if !is_report && !columns.contains(&Column::Field("value")) && defaults.value.is_none() {
        let named_limit = columns
            .iter_mut()
            .filter(|it| **it == Column::Field("limit"));
        named_limit.for_each(|it| *it = Column::Field("value"));
    }
    let mut rows = Vec::new();
    for (line, cells) in csv_rows(text, separator).filter(|it| it.0 > header_line) {
        let place = Place::Line(line);
        let cells = cells
            .ok_or_else(|| format!("{place}: the row is too long, or a quote is not closed"))?;
        if cells == header || cells.iter().all(|it| it.trim().is_empty()) {
            continue;
        }
        let row = if is_report {
            report_row(&columns, &cells, limits)
        } else {
            row_of(&columns, &cells)
        };
        let mut value = row.map_err(|problem| format!("{place}: {problem}"))?;
        if value["limit"].is_null()
            && defaults.limit.is_none()
            && (!value["value"].is_null() || defaults.value.is_some())
        {
            let limit = only_limit(&value, limits, defaults)
                .map_err(|problem| format!("{place}: {problem}"))?;
            (value["policy"], value["limit"]) = (json!(limit.policy), json!(limit.name));
        }
        rows.push(Row::new(place, value));
        if rows.len() > MAX_OVERRIDES {
            break;
        }
    }
    match rows.last() {
        Some(last) if is_total(&last.value) => Err(format!(
            "{}: this looks like a row of totals; remove it, or move it up if it is a key",
            last.place
        )),
        Some(_) | None => Ok(rows),
    }
}

/// If the header is that of `tollgate usage --csv`, ignores its sums and returns true.
fn adopt_usage_report(header: &[String], columns: &mut [Column]) -> bool {
    let names = Vec::from_iter(header.iter().map(|name| name.trim().to_lowercase()));
    let is_report = ["period", "units", "hash"]
        .iter()
        .all(|name| names.iter().any(|other| other == name));
    for (name, column) in names.iter().zip(columns) {
        if is_report && is_report_column(name) && !matches!(column, Column::Field(_)) {
            *column = Column::Ignored;
        }
    }
    is_report
}

/// A usage report escapes its values, and leaves the attributes of other limits empty.
fn report_row(
    columns: &[Column],
    cells: &[String],
    limits: &[LoadedLimitBody],
) -> Result<Value, String> {
    let cells = Vec::from_iter(cells.iter().map(|cell| cell_value(cell.trim())));
    let field = |name| {
        cells.get(
            columns
                .iter()
                .position(|column| *column == Column::Field(name))?,
        )
    };
    let limit = limits.iter().find(|limit| {
        field("policy") == Some(&limit.policy) && field("limit") == Some(&limit.name)
    });
    let mut columns = columns.to_vec();
    for (column, cell) in columns.iter_mut().zip(&cells) {
        if let Column::Attribute(name) = column
            && cell.is_empty()
            && limit.is_some_and(|limit| {
                !limit
                    .key_parts()
                    .any(|part| part == std::slice::from_ref(&*name))
            })
        {
            *column = Column::Ignored;
        }
    }
    row_of(&columns, &cells)
}

/// Warns of a value that a spreadsheet has probably changed.
pub(super) fn changed_value(row: &Value) -> Option<String> {
    row["attributes"].as_object()?.iter().find_map(|(name, value)| {
        let value = value.as_str()?;
        let plain = value.replace(',', ".").to_lowercase();
        let is_converted = plain.contains("e+") || (plain.ends_with('0') && plain.trim_end_matches('0').ends_with('.'));
        let escaped = value.strip_prefix('\'').filter(|rest| !rest.ends_with('\''));
        let is_changed = (is_converted && plain.parse::<f64>().is_ok())
            || escaped.is_some_and(|rest| !rest.starts_with(char::is_alphabetic));
        is_changed.then(|| {
            format!("`{name}`: a spreadsheet may have changed this value; it matches only a caller that sends {value:?}")
        })
    })
}

/// Whether a row's key is the label that a spreadsheet gives to a sum.
fn is_total(row: &Value) -> bool {
    let attributes = row["attributes"].as_object().into_iter();
    let mut values = attributes.flat_map(Map::values).filter_map(Value::as_str);
    values.any(|it| matches!(it, "Total" | "TOTAL" | "Grand Total" | "Sum"))
}

impl Column {
    fn of(name: &str, limits: &[LoadedLimitBody], defaults: &ImportDefaults) -> Self {
        let name = name.trim();
        let folded = name.to_lowercase().replace([' ', '-'], "_");
        let mut keys = limits.iter().flat_map(LoadedLimitBody::key_parts).flatten();
        if defaults
            .ignore
            .iter()
            .any(|it| it.trim().eq_ignore_ascii_case(name))
        {
            return Self::Ignored;
        }
        if let Some(attribute) = name.strip_prefix("attributes.") {
            return Self::Attribute(attribute.to_owned());
        }
        if let Some(key) =
            keys.find(|it| it.eq_ignore_ascii_case(name) || it.eq_ignore_ascii_case(&folded))
        {
            return Self::Attribute(key.clone());
        }
        let fields = ["policy", "limit", "value", "for", "expires_at_ms", "note"];
        match folded.as_str() {
            "ip" | "ip_address" | "address" | "cidr" | "network" => {
                Self::Attribute("ip".to_owned())
            }
            "method" | "path" | "host" | "route" => Self::Attribute(folded),
            "comment" | "reason" | "notes" => Self::Field("note"),
            _ => match name.split_once('.') {
                Some(("header" | "query" | "cookie" | "route", _)) => {
                    Self::Attribute(name.to_owned())
                }
                _ => fields
                    .into_iter()
                    .find(|it| *it == folded)
                    .map_or(Self::Unknown, Self::Field),
            },
        }
    }
}

fn row_of(columns: &[Column], cells: &[String]) -> Result<Value, String> {
    let (mut row, mut attributes) = (json!({}), Map::new());
    for at in 0..columns.len().max(cells.len()) {
        let cell = cells.get(at).map_or("", |it| it.trim());
        if cell.contains('\n') {
            return Err("a cell has a line break, or its quote is not closed".to_owned());
        }
        match (columns.get(at).unwrap_or(&Column::Unknown), cell.is_empty()) {
            // Without the attribute, the row would apply to more callers than it names.
            (Column::Attribute(name), true) => return Err(format!("`{name}` is empty")),
            (Column::Field("value"), true) => return Err("the new limit is empty".to_owned()),
            (Column::Attribute(name), false) => drop(attributes.insert(name.clone(), cell.into())),
            (Column::Field(name), false) => row[*name] = cell.into(),
            (Column::Unknown, false) => {
                return Err(format!("column {} has a value but no name", at + 1));
            }
            (Column::Ignored, _) | (Column::Field(_) | Column::Unknown, true) => {}
        }
    }
    row["attributes"] = attributes.into();
    Ok(row)
}

/// The one limit that counts by exactly a row's attributes.
fn only_limit<'l>(
    row: &Value,
    limits: &'l [LoadedLimitBody],
    defaults: &ImportDefaults,
) -> Result<&'l LoadedLimitBody, String> {
    let policy = row["policy"].as_str().or(defaults.policy.as_deref());
    let count = row["attributes"].as_object().map_or(0, Map::len);
    let fits = |it: &&LoadedLimitBody| {
        policy.is_none_or(|policy| policy == it.policy)
            && it.key.len() == count
            && it
                .key_parts()
                .all(|part| part.iter().any(|name| !row["attributes"][name].is_null()))
    };
    match *limits.iter().filter(fits).collect::<Vec<_>>() {
        [only] => Ok(only),
        [] => Err(
            "no limit counts by exactly these columns; leave the others out with --ignore"
                .to_owned(),
        ),
        [one, other, ..] => Err(format!(
            "several limits count by these columns, such as {}/{} and {}/{}; choose one with --limit",
            one.policy, one.name, other.policy, other.name
        )),
    }
}
