//! Usage reports: each key's usage by day or month, as a table or as CSV.

mod ledger;

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use tollgate_logs::format::{grouped, printable};

pub use self::ledger::{Ledger, Period, Row};

/// A longer key does not widen the other rows of the table.
const MAX_WIDTH: usize = 60;
const CSV_COLUMNS: [&str; 6] = ["period", "policy", "limit", "units", "refused", "hash"];

pub fn write_table(out: &mut impl Write, rows: &[Row<'_>]) -> io::Result<()> {
    let number = |it: i128| match u64::try_from(it.unsigned_abs()) {
        Ok(size) => format!("{}{}", if it < 0 { "-" } else { "" }, grouped(size)),
        Err(_) => it.to_string(),
    };
    let mut lines = vec![["period", "limit", "key", "units", "refused"].map(str::to_owned)];
    for Row {
        period,
        hash,
        key,
        sum,
    } in rows
    {
        let pairs = key
            .attributes
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let (policy, name) = match key.policy.as_deref() {
            None => ("?", format!("unknown: {hash}")),
            Some(policy) if key.attributes.is_empty() => (policy, "all callers".to_owned()),
            Some(policy) => (policy, Vec::from_iter(pairs).join(", ")),
        };
        let limit = printable(&format!("{policy}/{}", key.limit));
        lines.push([
            (*period).to_owned(),
            limit,
            printable(&name),
            number(sum.units),
            number(sum.refused),
        ]);
    }
    let [a, b, c, d, e] = std::array::from_fn(|column| {
        let widths = lines.iter().map(|it| it[column].chars().count());
        widths.max().unwrap_or(0).min(MAX_WIDTH)
    });
    for [period, limit, key, units, refused] in lines {
        writeln!(
            out,
            "{period:a$}  {limit:b$}  {key:c$}  {units:>d$}  {refused:>e$}"
        )?;
    }
    Ok(())
}

/// The fixed columns come first, and then one for each attribute.
pub fn write_csv(out: &mut impl Write, rows: &[Row<'_>]) -> io::Result<()> {
    let names = BTreeSet::from_iter(rows.iter().flat_map(|it| it.key.attributes.keys()));
    write!(out, "{}", CSV_COLUMNS.join(","))?;
    for name in &names {
        let prefix = if CSV_COLUMNS.contains(&name.as_str()) {
            "attributes."
        } else {
            ""
        };
        write!(out, ",{}", text_cell(&format!("{prefix}{name}")))?;
    }
    for Row {
        period,
        hash,
        key,
        sum,
    } in rows
    {
        let policy = key.policy.as_deref().unwrap_or_default();
        let [policy, limit, hash] = [policy, &key.limit, hash].map(text_cell);
        write!(
            out,
            "\n{period},{policy},{limit},{},{},{hash}",
            sum.units, sum.refused
        )?;
        for name in &names {
            write!(
                out,
                ",{}",
                text_cell(key.attributes.get(*name).map_or("", String::as_str))
            )?;
        }
    }
    writeln!(out)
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
