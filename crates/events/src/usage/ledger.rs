//! Reads event files, and sums their usage records by key and period.
//!
//! Invariant: a line that could hold usage is summed, rejected or named in a warning, or the report ends before it.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    io::{self, BufRead as _},
    ops::Range,
    path::Path,
};

use clap::ValueEnum;
use jiff::{ToSpan as _, tz::TimeZone};
use serde::{Deserialize, de::Error as _};
use serde_json::{Deserializer, Error, value::RawValue};
use tollgate_limit::{HashKey, KeyHash, KeyHasher};
use tollgate_logs::access_log::{collected_json, open_text};

use super::{
    Key, Report, Row, Sum, Time,
    completeness::{Completeness, Findings, Numbers},
    show_time, timestamp,
};
use crate::format::{CHECKPOINT, USAGE, VERSION, may_be_shortened};

const EXPECTED: &str =
    "expected one event or batch in JSON on each line; convert indented JSON with `jq -c . FILE`";
/// The most keys that a warning names.
const MAX_NAMED: usize = 10;

#[derive(Debug)]
pub struct Ledger {
    query: Query,
    completeness: Completeness,
    /// The ids of unnumbered records. Those of 0.4.0 end in a number, and are kept by the hash of the rest.
    sequential_ids: HashMap<KeyHash, Numbers>,
    other_ids: HashSet<KeyHash>,
    /// By the key's hash.
    accounts: HashMap<String, (Key, BTreeMap<Span, Sum>)>,
    /// The nodes whose usage was summed.
    nodes: BTreeSet<String>,
    /// The calendar period of the last record.
    calendar: Span,
    has_events: bool,
    /// The records and checkpoints that were read, including repeated ones.
    numbered: u64,
    unnumbered: u64,
    sums_unnumbered: bool,
    /// A warning about the first record that lies on both sides of a boundary.
    straddling: Option<String>,
    /// A warning for each file with lines that were skipped.
    skipped: Vec<String>,
}

#[derive(Debug)]
pub struct Query {
    pub by: Period,
    pub time_zone: TimeZone,
    /// In Unix milliseconds.
    pub from: Option<i64>,
    pub to: Option<i64>,
    pub over: Option<u64>,
    pub is_strict: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Period {
    Day,
    Month,
    /// Each key's billing period
    #[value(name = "period")]
    Billing,
}

/// A start and an exclusive end, in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Span(i64, i64);

/// The files cannot be summed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Open(io::Error),
    #[error("line {0}: {1}")]
    Read(u64, io::Error),
    #[error("line {0}: invalid usage event: {1:.200}; {EXPECTED}")]
    Invalid(u64, String),
    #[error("no file has events; {EXPECTED}")]
    NoEvents,
}

#[derive(Deserialize)]
struct Event<'a> {
    #[serde(borrow, rename = "type")]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    id: Cow<'a, str>,
    #[serde(borrow)]
    source: Cow<'a, str>,
    node: Option<String>,
    time: Time,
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
    #[serde(default)]
    uncounted_units: i64,
    tier: Option<String>,
    period_start: Option<Time>,
    period_end: Option<Time>,
    until: Option<Time>,
    boot: Option<String>,
    number: Option<u64>,
}

impl Query {
    fn range(&self) -> Range<i64> {
        self.from.unwrap_or(i64::MIN)..self.to.unwrap_or(i64::MAX)
    }

    /// The day or month at `time`.
    fn calendar_span(&self, time: i64) -> Result<Span, jiff::Error> {
        let date = self.time_zone.to_datetime(timestamp(time)).date();
        let (first, length) = match self.by {
            Period::Day => (date, 1.day()),
            Period::Month | Period::Billing => (date.first_of_month(), 1.month()),
        };
        let [start, end] = [first, first.checked_add(length)?]
            .map(|date| date.to_zoned_datetime(self.time_zone.clone()));
        Ok(Span(
            start?.timestamp().as_millisecond(),
            end?.timestamp().as_millisecond(),
        ))
    }

    fn name(&self, Span(start, end): Span) -> String {
        let date = self.time_zone.to_datetime(timestamp(start)).date();
        match self.by {
            Period::Day => date.to_string(),
            Period::Month => format!("{:04}-{:02}", date.year(), date.month()),
            Period::Billing => format!("{}/{}", show_time(start), show_time(end)),
        }
    }
}

impl Ledger {
    pub fn new(query: Query) -> Self {
        Self {
            query,
            completeness: Completeness::default(),
            sequential_ids: HashMap::new(),
            other_ids: HashSet::new(),
            accounts: HashMap::new(),
            nodes: BTreeSet::new(),
            calendar: Span::default(),
            has_events: false,
            numbered: 0,
            unnumbered: 0,
            sums_unnumbered: false,
            straddling: None,
            skipped: Vec::new(),
        }
    }

    /// Adds a file. It may also have log lines, as a container's output does, and lines that a crash has cut off.
    pub fn read(&mut self, file: &Path) -> Result<(), ReadError> {
        let text = open_text(file).map_err(ReadError::Open)?;
        let mut skipped = 0_u64;
        let mut first_skipped = None;
        for (number, bytes) in (1_u64..).zip(text.split(b'\n')) {
            let bytes = bytes.map_err(|error| ReadError::Read(number, error))?;
            // A power loss and logrotate's `copytruncate` both leave zeros.
            let text = String::from_utf8_lossy(&bytes);
            let line = text.trim_matches(['\u{feff}', '\0', '\r', ' ', '\t']);
            if line.is_empty() {
                continue;
            }
            let added = self
                .add_line(line)
                .or_else(|error| match collected_json(line) {
                    Some(payload) => self.add_line(&payload),
                    None => Err(error),
                });
            let Err(error) = added else {
                if matches!(text, Cow::Owned(_)) && line.contains(USAGE) {
                    return Err(ReadError::Invalid(number, "it is not UTF-8".to_owned()));
                }
                self.has_events = true;
                continue;
            };
            if line.contains(USAGE) {
                if !error.is_eof() {
                    let error = error.to_string();
                    let cause = error.split(" at line ").next().unwrap_or_default();
                    return Err(ReadError::Invalid(number, cause.to_owned()));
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

    /// Adds events or a webhook's batches. Saved bodies have no line break, so `cat` joins them.
    fn add_line(&mut self, line: &str) -> Result<(), Error> {
        let values = Deserializer::from_str(line);
        if !line.starts_with('[') {
            return values.into_iter().try_for_each(|event| self.add(&event?));
        }
        let mut batches = values.into_iter::<Vec<Event<'_>>>();
        batches.try_for_each(|batch| batch?.iter().try_for_each(|event| self.add(event)))
    }

    fn add(&mut self, event: &Event<'_>) -> Result<(), Error> {
        if event.kind != USAGE && event.kind != CHECKPOINT {
            return Ok(());
        }
        if event.formatversion != VERSION {
            let version = event.formatversion;
            return Err(Error::custom(format!(
                "format {version} needs a later release of Tollgate"
            )));
        }
        let node = event.node.as_deref().unwrap_or("a node");
        if event.kind == CHECKPOINT {
            self.completeness.add_checkpoint(
                node,
                event.time.0,
                &serde_json::from_str(event.data.get())?,
            );
            self.numbered += 1;
            return Ok(());
        }
        let record: Record = serde_json::from_str(event.data.get())?;
        if record.until.is_some_and(|until| until.0 < event.time.0) {
            return Err(Error::custom("a collector has replaced its `time`"));
        }
        let is_new = if let Some((boot, number)) = record.boot.as_ref().zip(record.number) {
            self.numbered += 1;
            self.completeness
                .add_record(boot, node, number, event.time.0)
        } else {
            self.unnumbered += 1;
            self.is_new_id(event, node)
        };
        if is_new {
            self.sum(event, node, record)
        } else {
            Ok(())
        }
    }

    fn is_new_id(&mut self, event: &Event<'_>, node: &str) -> bool {
        let hash = |id: &str| {
            let mut hasher = KeyHasher::new(&HashKey::new(*b"an event's id   "));
            hasher.part(event.source.as_bytes());
            hasher.part(id.as_bytes());
            hasher.finish()
        };
        let parts = event
            .id
            .split_once('-')
            .filter(|(_, number)| !number.starts_with(['0', '+']));
        let Some((boot, Ok(number))) = parts.map(|(boot, number)| (boot, number.parse())) else {
            return self.other_ids.insert(hash(&event.id));
        };
        self.completeness.add_unnumbered(boot, node);
        self.sequential_ids
            .entry(hash(boot))
            .or_default()
            .insert(number, None)
    }

    fn sum(&mut self, event: &Event<'_>, node: &str, record: Record) -> Result<(), Error> {
        let time = event.time.0;
        if !(self.calendar.0..self.calendar.1).contains(&time) {
            self.calendar = self.query.calendar_span(time).map_err(Error::custom)?;
        }
        let billing = record
            .period_start
            .zip(record.period_end)
            .filter(|_| self.query.by == Period::Billing);
        let span = billing.map_or(self.calendar, |(start, end)| Span(start.0, end.0));
        let range = self.query.range();
        let boundary = if time < range.start {
            range.start
        } else {
            range.end.min(span.1)
        };
        if let Some(Time(until)) = record
            .until
            .filter(|until| time < boundary && boundary < until.0)
        {
            self.straddling.get_or_insert_with(|| {
                let [time, until, boundary] = [time, until, boundary].map(show_time);
                format!(
                    "records of {node} from {time} to {until} cannot be divided at {boundary}, and count before it; use \
                     --by period, or a shorter events.usage_interval"
                )
            });
        }
        // A record outside the range still names the key of a correction within it.
        let (key, sums) = self.accounts.entry(record.hash).or_default();
        if key.policy.is_none() {
            *key = Key {
                policy: record.policy,
                limit: record.limit,
                attributes: record.attributes,
            };
        }
        if !range.contains(&time) {
            return Ok(());
        }
        let sum = sums.entry(span).or_default();
        let total = i128::from(record.units) + i128::from(record.uncounted_units);
        sum.units += i128::from(record.units);
        sum.total_units += total;
        sum.refused += i128::from(record.refused);
        if let Some(tier) = record.tier {
            *sum.tiers.entry(tier).or_default() += total;
        }
        if total < 0 {
            sum.last_refund = sum.last_refund.take().max(Some((time, node.to_owned())));
        }
        if record.number.is_none() {
            self.sums_unnumbered = true;
            sum.checks_without_units += u128::from(record.uncounted);
        }
        self.nodes.extend(event.node.clone());
        Ok(())
    }

    /// Fails if the files have only other lines. One such file among others is normal: the output of an idle node.
    pub fn report(&self) -> Result<Report<'_>, ReadError> {
        if !self.has_events && !self.skipped.is_empty() {
            return Err(ReadError::NoEvents);
        }
        let range = self.query.range();
        let Findings {
            mut warnings,
            beginning,
            horizon,
        } = self.completeness.findings(&range);
        let mut rows = self.rows(
            range.start
                ..horizon
                    .as_ref()
                    .map_or(i64::MIN, |(end, _)| range.end.min(*end)),
        );
        if let Some((beginning, from)) = beginning.zip(self.query.from)
            && from < beginning
            && self.unnumbered == 0
        {
            warnings.push(format!(
                "the records begin at {}, after --from",
                show_time(beginning)
            ));
        }
        if let Some((end, node)) = horizon
            .as_ref()
            .filter(|(end, _)| self.query.to > Some(*end))
        {
            warnings.push(format!(
                "the records of {node} end at {}, before --to",
                show_time(*end)
            ));
        }
        // Among numbered records, a line that mattered leaves a gap.
        if self.numbered == 0 || self.unnumbered > 0 {
            warnings.extend(self.skipped.clone());
        }
        warnings.extend(self.straddling.clone());
        if self.accounts.is_empty() && self.numbered == 0 {
            warnings.push("the files have no usage; set `meter = true` on a limit".to_owned());
        }
        if self.sums_unnumbered && (self.query.is_strict || self.query.by == Period::Billing) {
            let text =
                "records of release 0.4.0 cannot be checked for gaps, and name no billing period";
            warnings.push(text.to_owned());
        }
        warnings.extend(row_warnings(&rows));
        rows.retain(|row| {
            self.query
                .over
                .is_none_or(|over| row.sum.total_units > over.into())
        });
        Ok(Report {
            rows,
            nodes: &self.nodes,
            horizon: horizon.filter(|_| !self.sums_unnumbered),
            warnings,
            has_totals: self.numbered > 0,
        })
    }

    /// An edited window gives a key a second hash. Its row sums both, and shows the lower one.
    fn rows(&self, covered: Range<i64>) -> Vec<Row<'_>> {
        let mut rows = HashMap::new();
        for (hash, (key, sums)) in &self.accounts {
            let is_ambiguous = key.policy.is_none()
                || key.attributes.values().any(|value| may_be_shortened(value));
            for (span, sum) in sums {
                let identity = (span, key, is_ambiguous.then_some(hash));
                let row = rows.entry(identity).or_insert_with(|| Row {
                    period: self.query.name(*span),
                    whole_period: covered.start <= span.0 && span.1 <= covered.end,
                    hash,
                    key,
                    sum: Sum::default(),
                });
                row.hash = row.hash.min(hash);
                row.sum.add(sum);
            }
        }
        let mut rows = Vec::from_iter(rows.into_values());
        for Row { sum, .. } in &mut rows {
            let without_tier = sum.total_units - sum.tiers.values().sum::<i128>();
            if without_tier != 0 && !sum.tiers.is_empty() {
                *sum.tiers.entry("unknown".to_owned()).or_default() += without_tier;
            }
        }
        rows.sort_by_cached_key(|row| {
            let key = row.key;
            (
                row.period.clone(),
                &key.policy,
                &key.limit,
                Reverse(row.sum.total_units),
                &key.attributes,
                row.hash,
            )
        });
        rows
    }
}

fn row_warnings(rows: &[Row<'_>]) -> Vec<String> {
    let mut warnings = Vec::new();
    for row in rows.iter().filter(|row| row.sum.total_units < 0) {
        warnings.extend(row.sum.last_refund.iter().map(|(time, node)| {
            format!(
                "the sum of {} on {} in {} is negative: {}; {node} recorded its last refund or settlement at {}",
                row.key_name(),
                row.key.limit,
                row.period,
                row.sum.total_units,
                show_time(*time)
            )
        }));
    }
    let unknown = rows.iter().filter(|row| row.key.policy.is_none());
    if let count @ 1.. = BTreeSet::from_iter(unknown.map(|row| row.hash)).len() {
        warnings.push(format!(
            "keys with corrections but no checks: {count}; a node's file may be missing, or a limit without \
             `meter` has the name of a metered one"
        ));
    }
    let uncounted = rows.iter().filter(|row| row.sum.checks_without_units > 0);
    if let count @ 1.. = uncounted
        .clone()
        .map(|row| row.sum.checks_without_units)
        .sum::<u128>()
    {
        let names = BTreeSet::from_iter(uncounted.map(Row::key_name));
        let names = Vec::from_iter(names.into_iter().take(MAX_NAMED)).join(", ");
        warnings.push(format!(
            "admitted checks whose units are missing: {count}; the kill switch, shadow mode, an `unlimited` \
             override or a fallback let them pass uncounted, such as for {names}"
        ));
    }
    warnings
}
