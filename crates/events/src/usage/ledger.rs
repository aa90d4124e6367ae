//! Reads event files, and sums their usage records by key and period.
//!
//! Invariant: a line that could hold usage is summed, rejected or named in a warning.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    io::BufRead as _,
    path::Path,
};

use clap::ValueEnum;
use jiff::{Timestamp, tz::TimeZone};
use serde::{Deserialize, de::Error as _};
use serde_json::{Error, value::RawValue};
use tollgate_limit::{HashKey, KeyHash, KeyHasher};
use tollgate_logs::access_log::open_text;

use crate::format::{Kind, VERSION, may_be_shortened};

const EXPECTED: &str = "expected one event in JSON on each line";
/// The most keys that a warning names.
const MAX_NAMED: usize = 10;

#[derive(Debug)]
pub struct Ledger {
    by: Period,
    time_zone: TimeZone,
    /// A hash of each record's source and id.
    seen: HashSet<KeyHash>,
    /// Each key and its sums by period, by the key's hash.
    accounts: HashMap<String, (Key, BTreeMap<String, Sum>)>,
    /// The nodes whose usage was read.
    pub nodes: BTreeSet<String>,
    has_events: bool,
    /// A warning for each file with lines that were skipped.
    skipped: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Period {
    Day,
    Month,
}

#[derive(Debug)]
pub struct Row<'a> {
    pub(super) period: &'a str,
    pub(super) hash: &'a str,
    pub(super) key: &'a Key,
    pub(super) sum: Sum,
}

#[derive(Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Key {
    /// `None` if the files have only corrections of this key.
    pub(super) policy: Option<String>,
    pub(super) limit: String,
    pub(super) attributes: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sum {
    pub(super) units: i128,
    pub(super) refused: i128,
    uncounted: u128,
}

#[derive(Deserialize)]
struct Event<'a> {
    #[serde(rename = "type")]
    kind: String,
    id: String,
    source: String,
    node: Option<String>,
    time: String,
    formatversion: u64,
    #[serde(borrow)]
    data: &'a RawValue,
}

#[derive(Deserialize)]
struct Record {
    policy: Option<String>,
    limit: String,
    #[serde(default)]
    attributes: BTreeMap<String, String>,
    hash: String,
    units: i64,
    refused: u64,
    #[serde(default)]
    uncounted: u64,
}

impl Ledger {
    pub fn new(by: Period, time_zone: TimeZone) -> Self {
        Self {
            by,
            time_zone,
            seen: HashSet::new(),
            accounts: HashMap::new(),
            nodes: BTreeSet::new(),
            has_events: false,
            skipped: Vec::new(),
        }
    }

    /// Adds a file. It may also have log lines, as a container's output does, and lines that a crash has cut off.
    pub fn read(&mut self, file: &Path) -> Result<(), String> {
        let text =
            open_text(file).map_err(|it| it.to_string().replace("--log", "tollgate usage"))?;
        let (mut skipped, mut first_skipped) = (0_u64, None);
        for (number, bytes) in (1_u64..).zip(text.split(b'\n')) {
            let mut bytes = bytes.map_err(|error| format!("line {number}: {error}"))?;
            // After a power loss, a file can end in zeros.
            while bytes.pop_if(|it| *it == 0).is_some() {}
            let line = bytes
                .strip_prefix("\u{feff}".as_bytes())
                .unwrap_or(&bytes)
                .trim_ascii();
            if line.is_empty() {
                continue;
            }
            let Err(error) = self.add_line(line) else {
                self.has_events = true;
                continue;
            };
            if String::from_utf8_lossy(line).contains(Kind::Usage.name()) {
                if !error.is_eof() {
                    let error = error.to_string();
                    let cause = error.split(" at line ").next().unwrap_or_default();
                    return Err(format!(
                        "line {number}: invalid usage event: {cause:.200}; {EXPECTED}"
                    ));
                }
                self.has_events = true;
            }
            skipped += 1;
            first_skipped.get_or_insert(number);
        }
        if let Some(first) = first_skipped {
            self.skipped.push(format!(
                "{}: skipped lines that are cut off or are not events: {skipped}, starting with line {first}",
                file.display()
            ));
        }
        Ok(())
    }

    /// Fails if the files have only other lines. One such file among others is normal: the output of an idle node.
    pub fn require_events(&self) -> Result<(), String> {
        match self.has_events || self.skipped.is_empty() {
            true => Ok(()),
            false => Err(format!("no file has events; {EXPECTED}")),
        }
    }

    /// Adds an event, or a webhook's batch.
    fn add_line(&mut self, line: &[u8]) -> Result<(), Error> {
        if !line.starts_with(b"[") {
            return self.add(&serde_json::from_slice(line)?);
        }
        let batch: Vec<Event<'_>> = serde_json::from_slice(line)?;
        batch.iter().try_for_each(|it| self.add(it))
    }

    fn add(&mut self, event: &Event<'_>) -> Result<(), Error> {
        if event.kind != Kind::Usage.name() {
            return Ok(());
        }
        if event.formatversion != VERSION {
            let version = event.formatversion;
            return Err(Error::custom(format!(
                "format {version} needs a later release of Tollgate"
            )));
        }
        let record: Record = serde_json::from_str(event.data.get())?;
        let time = event.time.parse::<Timestamp>();
        let time = time.map_err(|error| Error::custom(format!("`time`: {error}")))?;
        let mut id = KeyHasher::new(&HashKey::new(*b"an event's id   "));
        id.part(event.source.as_bytes());
        id.part(event.id.as_bytes());
        if !self.seen.insert(id.finish()) {
            return Ok(());
        }
        let date = self.time_zone.to_datetime(time).date();
        let period = match self.by {
            Period::Day => date.to_string(),
            Period::Month => format!("{:04}-{:02}", date.year(), date.month()),
        };
        let (key, sums) = self.accounts.entry(record.hash).or_default();
        if key.policy.is_none() {
            *key = Key {
                policy: record.policy,
                limit: record.limit,
                attributes: record.attributes,
            };
        }
        let sum = sums.entry(period).or_default();
        sum.units += i128::from(record.units);
        sum.refused += i128::from(record.refused);
        sum.uncounted += u128::from(record.uncounted);
        self.nodes.extend(event.node.clone());
        Ok(())
    }

    /// The rows with more than `over` units, in the order of the report.
    pub fn report(&self, over: Option<u64>) -> Vec<Row<'_>> {
        let is_large = |row: &Row<'_>| over.is_none_or(|it| row.sum.units > it.into());
        let mut rows = Vec::from_iter(self.rows().filter(is_large));
        rows.sort_by_key(|it| {
            (
                it.period,
                &it.key.policy,
                &it.key.limit,
                Reverse(it.sum.units),
                &it.key.attributes,
                it.hash,
            )
        });
        rows
    }

    /// An edited window gives a key a second hash. Its row sums both, and shows the lower one.
    fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        let mut rows = HashMap::new();
        for (hash, (key, sums)) in &self.accounts {
            let is_ambiguous =
                key.policy.is_none() || key.attributes.values().any(|it| may_be_shortened(it));
            for (period, sum) in sums {
                let identity = (period, key, is_ambiguous.then_some(hash));
                let row = rows.entry(identity).or_insert_with(|| Row {
                    period,
                    hash,
                    key,
                    sum: Sum::default(),
                });
                row.hash = row.hash.min(hash);
                row.sum.units += sum.units;
                row.sum.refused += sum.refused;
                row.sum.uncounted += sum.uncounted;
            }
        }
        rows.into_values()
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.skipped.clone();
        if self.accounts.is_empty() {
            warnings.push("the files have no usage; set `meter = true` on a limit".to_owned());
        }
        let unknown = self.accounts.values().filter(|it| it.0.policy.is_none());
        if let count @ 1.. = unknown.count() {
            warnings.push(format!(
                "keys with corrections but no checks: {count}; a node's file may be missing, or a limit without \
                 `meter` has the name of a metered one"
            ));
        }
        let uncounted = Vec::from_iter(self.rows().filter(|it| it.sum.uncounted > 0));
        if let count @ 1.. = uncounted.iter().map(|it| it.sum.uncounted).sum::<u128>() {
            let names = uncounted.iter().flat_map(|it| &it.key.attributes);
            let names = BTreeSet::from_iter(names.map(|(name, value)| format!(", {name}={value}")));
            let names = String::from_iter(names.into_iter().take(MAX_NAMED)).replacen(
                ',',
                ", such as for",
                1,
            );
            warnings.push(format!(
                "admitted checks whose units are missing: {count}; the kill switch, shadow mode, an `unlimited` \
                 override or a fallback let them pass uncounted{names}"
            ));
        }
        warnings
    }
}
