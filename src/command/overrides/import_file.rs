//! Reads the file of an import, which is JSON, an address list or CSV, into requests of `POST /v1/overrides`.

use std::{
    fmt,
    fs::File,
    io::{self, Read},
    path::Path,
};

use serde_json::{Value, json};
use tollgate_api::body::{LoadedLimitBody, ValueBody};
use tollgate_limit::MAX_OVERRIDES;

use super::{address_list, csv_table, split_limit};
use crate::{arguments::ImportDefaults, output};

const MAX_FILE_BYTES: u64 = 1 << 30;

/// One override of the file.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) place: Place,
    pub(super) value: Value,
    /// Whether it is an entry of a list of addresses, which someone else has usually published.
    pub(super) is_listed: bool,
}

/// Where a row is in its file, counted from 1.
#[derive(Clone, Copy, Debug)]
pub(super) enum Place {
    Line(u64),
    /// JSON may spread an override over many lines, or have many on one.
    Position(usize),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(line) => write!(f, "line {line}"),
            Self::Position(position) => write!(f, "override {position} of the file"),
        }
    }
}

/// Reads a file, or standard input for `-`, as text whose lines end in `\n`.
pub(super) fn read_text(file: &Path) -> io::Result<String> {
    let source: Box<dyn Read> = match file == Path::new("-") {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(file)?),
    };
    let mut bytes = Vec::new();
    if source.take(MAX_FILE_BYTES).read_to_end(&mut bytes)? as u64 == MAX_FILE_BYTES {
        return Err(io::Error::other(
            "too large; a file must be smaller than 1 GiB",
        ));
    }
    // This follows a byte order mark, because PowerShell and Excel write UTF-16.
    let (mut text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if text.contains('\0') {
        return Err(io::Error::other("not text; unpack it, or save it as UTF-8"));
    }
    if is_malformed {
        output::note("warning: the file is not UTF-8, so it was read as Windows-1252");
        text = encoding_rs::WINDOWS_1252.decode(&bytes).0;
    }
    Ok(text
        .replace("\r\n", "\n")
        .replace('\r', "\n")
        .replace("\n\u{feff}", "\n"))
}

/// Whether the text is CSV, whose columns can only be understood with the node's limits.
pub(super) fn is_csv(text: &str) -> bool {
    !is_json(text) && !tollgate_config::network_list::is_plain(text)
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
}

/// The rows in the order in which to set them.
pub(super) fn rows(
    text: &str,
    limits: &[LoadedLimitBody],
    defaults: &ImportDefaults,
) -> Result<Vec<Row>, String> {
    let mut rows = match (is_json(text), is_csv(text)) {
        (true, _) => read_json(text)?,
        (false, true) => csv_table::read(text, limits, defaults)?,
        (false, false) => address_list::read(text)?,
    };
    if rows.len() > MAX_OVERRIDES {
        return Err(format!(
            "too many rows; a cluster holds at most {MAX_OVERRIDES} overrides and blocks"
        ));
    }
    for row in &mut rows {
        row.complete(defaults)
            .map_err(|problem| format!("{}: {problem}", row.place))?;
    }
    // Of two overrides of one key, the later applies. A saved page of the API is in the order of the ids instead.
    rows.sort_by_cached_key(|it| it.value["set_at_ms"].as_u64().unwrap_or(u64::MAX));
    Ok(rows)
}

/// Reads a sequence of JSON values, each an override, a list of them, or a page of `GET /v1/overrides`.
fn read_json(text: &str) -> Result<Vec<Row>, String> {
    let (mut all, mut start) = (Vec::new(), 0);
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    while let Some(value) = stream.next() {
        let mut value = value.map_err(|error| error.to_string())?;
        let written = &text.as_bytes()[start..stream.byte_offset()];
        if let Some(field) = tollgate_api::repeated_member(written) {
            return Err(format!(
                "{}: {field} is given twice",
                Place::Position(all.len() + 1)
            ));
        }
        start = stream.byte_offset();
        if let Some(page) = value.get_mut("overrides") {
            value = page.take();
        }
        match value.as_array_mut() {
            Some(list) => all.append(list),
            None => all.push(value),
        }
    }
    // Spamhaus publishes objects with a `cidr`, and ends with one that describes the list.
    let listed = (1..).zip(all).filter(|(_, it)| it["type"] != "metadata");
    let rows = listed.map(|(position, value)| {
        let network = value.as_str().or_else(|| value["cidr"].as_str());
        let place = Place::Position(position);
        let listed = network.map(|network| Row::listed(place, network));
        listed.unwrap_or_else(|| Row::new(place, value))
    });
    Ok(rows.collect())
}

impl Row {
    pub(super) const fn new(place: Place, value: Value) -> Self {
        Self {
            place,
            value,
            is_listed: false,
        }
    }

    pub(super) fn listed(place: Place, network: &str) -> Self {
        Self {
            is_listed: true,
            ..Self::new(place, json!({"attributes": {"ip": network}}))
        }
    }

    /// Applies the command's options, and converts numbers that are written as text.
    fn complete(&mut self, defaults: &ImportDefaults) -> Result<(), &'static str> {
        let row = &mut self.value;
        if !row.is_object() {
            return Err("expected a JSON object");
        }
        let named = defaults
            .limit
            .as_deref()
            .map(|it| split_limit(it, defaults.policy.as_deref()));
        let (is_block, has_expiry) = (row["block"] == true, !row["expires_at_ms"].is_null());
        let policy = named
            .filter(|_| !is_block)
            .map_or(defaults.policy.as_deref(), |it| it.0);
        for (field, default) in [
            ("policy", json!(policy)),
            ("limit", json!(named.filter(|_| !is_block).map(|it| it.1))),
            (
                "value",
                json!(defaults.value.filter(|_| !is_block).map(ValueBody::from)),
            ),
            (
                "for",
                json!(defaults.lifetime.as_ref().filter(|_| !has_expiry)),
            ),
            ("note", json!(defaults.note)),
            ("replace", json!(defaults.replace.then_some(true))),
        ] {
            if row[field].is_null() && !default.is_null() {
                row[field] = default;
            }
        }
        if row["block"].is_null() && row["limit"].is_null() && row["value"].is_null() {
            let is_address = row["attributes"]
                .as_object()
                .is_some_and(|it| it.keys().eq(["ip"]));
            if !is_address && !defaults.block {
                return Err("has no limit and no value; to block such rows, pass --block");
            }
            row["block"] = json!(true);
        }
        if let Some(text) = row["value"].as_str() {
            if text.contains('+') {
                return Err("an override replaces the limit; give the new total, without a sign");
            }
            let unlimited = text
                .eq_ignore_ascii_case("unlimited")
                .then(|| json!("unlimited"));
            let expected = "the new limit must be a whole number such as 1000, or `unlimited`";
            row["value"] = unlimited.or_else(|| whole_number(text)).ok_or(expected)?;
        }
        if let Some(text) = row["expires_at_ms"].as_str() {
            row["expires_at_ms"] =
                whole_number(text).ok_or("expires_at_ms: expected Unix milliseconds")?;
        }
        match row["expires_at_ms"].as_u64() {
            Some(0) => Err("expires_at_ms: is 0; leave it out for a permanent override"),
            // As milliseconds, these are before 1974.
            Some(1_000_000_000..100_000_000_000) => {
                Err("expires_at_ms: looks like seconds; expected Unix milliseconds")
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Reads `1000`, `1 000` or `1000.00`. Refuses `1,000` and `1.000`, which may mean one or a thousand.
fn whole_number(text: &str) -> Option<Value> {
    let whole = match text.split_once(['.', ',']) {
        Some((whole, "0" | "00")) => whole,
        Some(_) | None => text,
    };
    let digits = whole.replace([' ', '\u{a0}', '\u{202f}', '\''], "");
    digits.parse::<u64>().ok().map(Value::from)
}
