//! Reads event files, and sums their usage records by key and period.
//!
//! Invariant: a line that could hold usage is summed, rejected or named in a warning, or the report ends before it.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeSet, HashMap, HashSet},
    io::{self, BufRead},
    mem,
    ops::Range,
    path::Path,
};

use jiff::{ToSpan as _, civil::DateTime, tz::TimeZone};
use serde::{Deserialize, Serialize, de::Error as _};
use serde_json::{Deserializer, Error, value::RawValue};
use tollgate_limit::{HashKey, KeyHash, KeyHasher, MAX_RECEIPT_TTL};
#[cfg(feature = "files")]
use tollgate_logs::access_log::{collected_json, open_text};

use super::{
    Key, Report, Row, Sum, Time,
    completeness::{Checkpoint, Findings, NumberRun, Numbers},
    replays::Replays,
    show_time, timestamp,
    totals::{Account, Dated, Record, Replayed, Span, Totals},
};
use crate::{
    batch::State,
    format::{CHECKPOINT, USAGE, VERSION, may_be_shortened},
};

const EXPECTED: &str =
    "expected one event or batch in JSON on each line; convert indented JSON with `jq -c . FILE`";
/// The most keys that a warning names.
const MAX_NAMED: usize = 10;
/// Allows for a receipt's age in whole seconds, and for the clock of the node that redeems it.
const RECEIPT_MARGIN_MS: i64 = 60_000;
/// The most by which the clocks of two time zones differ.
const MAX_ZONE_DIFFERENCE_MS: i64 = 26 * 3_600_000;
/// The memory of an account or a replayed record, without its attributes' text.
const ACCOUNT_BYTES: usize = 640;
const SUM_BYTES: usize = 400;

#[derive(Debug)]
pub struct Ledger {
    query: Query,
    metering_began: Option<Range<i64>>,
    pub(super) totals: Totals,
    /// About the memory that the totals' accounts and replayed events take.
    pub(super) sums_bytes: usize,
    /// The ids of unnumbered records. Those of 0.4.0 end in a number, and are kept by the hash of the rest.
    sequential_ids: HashMap<KeyHash, Numbers>,
    other_ids: HashSet<KeyHash>,
    /// The calendar period of the last record.
    calendar: Span,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Query {
    pub by: Period,
    #[serde(with = "jiff::fmt::serde::tz::required")]
    pub time_zone: TimeZone,
    /// In Unix milliseconds.
    pub from: Option<i64>,
    pub to: Option<i64>,
    /// `from` and `to` as they were written, if that was without an offset.
    pub local_times: [Option<DateTime>; 2],
    /// Whether `from` and `to` select whole periods by their end, instead of cutting them.
    pub is_whole: bool,
    pub over: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Period {
    Day,
    Month,
    /// Each key's billing period
    #[cfg_attr(feature = "clap", value(name = "period"))]
    Billing,
}

struct Coverage {
    /// The periods within this time are whole.
    whole: Range<i64>,
    horizon: Option<(i64, String)>,
    warnings: Vec<String>,
    notes: Vec<String>,
    has_crash: bool,
    unfinished: Option<String>,
}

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

impl Query {
    fn range(&self) -> Range<i64> {
        self.from.unwrap_or(i64::MIN)..self.to.unwrap_or(i64::MAX)
    }

    /// Whether a date selects each billing period by the time zone of its own limit.
    fn uses_limits_zones(&self) -> bool {
        self.is_whole && self.by == Period::Billing && self.local_times != [None; 2]
    }

    fn range_in(&self, zone: &TimeZone) -> Range<i64> {
        let [from, to] = self
            .local_times
            .map(|time| Some(zone.to_timestamp(time?).ok()?.as_millisecond()));
        let Range { start, end } = self.range();
        from.unwrap_or(start)..to.unwrap_or(end)
    }

    /// For how long after its end a period can get corrections.
    fn correction_ms(&self) -> i64 {
        match self.by {
            Period::Day | Period::Month => 0,
            Period::Billing => MAX_RECEIPT_TTL.ceil_millis().cast_signed() + RECEIPT_MARGIN_MS,
        }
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
            metering_began: None,
            totals: Totals::default(),
            sums_bytes: 0,
            sequential_ids: HashMap::new(),
            other_ids: HashSet::new(),
            calendar: Span::default(),
        }
    }

    /// States that metering began within these Unix milliseconds. Records that begin then lack nothing earlier.
    pub const fn set_metering_began(&mut self, time: Range<i64>) {
        self.metering_began = Some(time);
    }

    /// The runs of numbers that this ledger has, of each process for which `other` repeats some.
    pub fn known_runs(&self, other: &Totals) -> Vec<NumberRun> {
        self.totals.completeness.shared_runs(&other.completeness)
    }

    /// Adds what a member has summed, which must repeat no record of this ledger. Files may follow, and repeat any.
    pub fn add_totals(&mut self, totals: Totals) {
        self.totals.add(totals);
    }

    /// How many numbered events of this node the ledger has.
    pub fn records_of(&self, node: &str) -> u64 {
        self.totals.completeness.records_of(node)
    }

    /// Adds a file. It may also have log lines, as a container's output does, and lines that a crash has cut off.
    #[cfg(feature = "files")]
    pub fn read(&mut self, file: &Path) -> Result<(), ReadError> {
        self.read_text(open_text(file).map_err(ReadError::Open)?, file)
    }

    /// As [`Self::read`]. `file` names the text in warnings.
    #[cfg(feature = "files")]
    pub fn read_text(&mut self, text: impl BufRead, file: &Path) -> Result<(), ReadError> {
        self.read_lines(text, file, collected_json, |_| Ok(()))
    }

    /// Adds a text. `unwrap` finds the event in a line that a log collector has wrapped.
    pub(super) fn read_lines(
        &mut self,
        text: impl BufRead,
        file: &Path,
        unwrap: impl Fn(&str) -> Option<String>,
        mut before_line: impl FnMut(&mut Self) -> io::Result<()>,
    ) -> Result<(), ReadError> {
        let mut skipped = 0_u64;
        let mut first_skipped = None;
        for (number, bytes) in (1_u64..).zip(text.split(b'\n')) {
            let bytes = before_line(self)
                .and(bytes)
                .map_err(|error| ReadError::Read(number, error))?;
            // A power loss and logrotate's `copytruncate` both leave zeros.
            let text = String::from_utf8_lossy(&bytes);
            let line = text.trim_matches(['\u{feff}', '\0', '\r', ' ', '\t']);
            if line.is_empty() {
                continue;
            }
            let added = self.add_line(line).or_else(|error| match unwrap(line) {
                Some(payload) => self.add_line(&payload),
                None => Err(error),
            });
            let Err(error) = added else {
                if matches!(text, Cow::Owned(_)) && line.contains(USAGE) {
                    return Err(ReadError::Invalid(number, "it is not UTF-8".to_owned()));
                }
                self.totals.has_events = true;
                continue;
            };
            if line.contains(USAGE) {
                if !error.is_eof() {
                    let error = error.to_string();
                    let cause = error.split(" at line ").next().unwrap_or_default();
                    return Err(ReadError::Invalid(number, cause.to_owned()));
                }
                self.totals.has_events = true;
            }
            skipped += 1;
            first_skipped.get_or_insert(number);
        }
        if let Some(first) = first_skipped {
            self.totals.skipped.push(format!(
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
            let checkpoint: Checkpoint = serde_json::from_str(event.data.get())?;
            match checkpoint.state == State::Crashed {
                true => self.totals.replayed.push(Replayed::Checkpoint {
                    node: node.to_owned(),
                    time: event.time.0,
                    checkpoint,
                }),
                false => self
                    .totals
                    .completeness
                    .add_checkpoint(node, event.time.0, &checkpoint),
            }
            self.totals.numbered += 1;
            return Ok(());
        }
        let mut record: Record = serde_json::from_str(event.data.get())?;
        if record.until.is_some_and(|until| until.0 < event.time.0) {
            return Err(Error::custom("a collector has replaced its `time`"));
        }
        let (boot, number, recovered) = (record.boot.take(), record.number, record.recovered);
        let time = event.time.0;
        let dated = Dated {
            node: event.node.clone(),
            time,
            span: self.span_of(time, &record).map_err(Error::custom)?,
            record,
        };
        let Some((boot, number)) = boot.zip(number) else {
            self.totals.unnumbered += 1;
            if self.is_new_id(event, node) {
                self.sum(dated);
            }
            return Ok(());
        };
        self.totals.numbered += 1;
        if let Some(interval) = recovered {
            self.sums_bytes += ACCOUNT_BYTES + event.data.get().len();
            self.totals.replayed.push(Replayed::Record {
                boot,
                interval: interval.map(|time| time.0),
                number,
                dated,
            });
        } else if self
            .totals
            .completeness
            .add_record(&boot, node, number, time)
        {
            self.sum(dated);
        } else {
            let units = dated.record.total_units().unsigned_abs();
            self.totals.completeness.add_repeat(&boot, time, units);
        }
        Ok(())
    }

    /// The period of a record's row.
    fn span_of(&mut self, mut time: i64, record: &Record) -> Result<Span, jiff::Error> {
        if self.query.by == Period::Billing {
            if let Some((start, end)) = record.period_start.zip(record.period_end) {
                return Ok(Span(start.0, end.0));
            }
            time = record.checked.map_or(time, |checked| checked.0);
        }
        if !(self.calendar.0..self.calendar.1).contains(&time) {
            self.calendar = self.query.calendar_span(time)?;
        }
        Ok(self.calendar)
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
        self.totals.completeness.add_unnumbered(boot, node);
        self.sequential_ids
            .entry(hash(boot))
            .or_default()
            .insert(number, None)
    }

    fn sum(
        &mut self,
        Dated {
            node: source,
            time,
            span,
            record,
        }: Dated,
    ) {
        let node = source.as_deref().unwrap_or("a node");
        let range = self.query.range();
        // A correction that follows the end of its period counts as the period's last usage.
        let counted_at = match self.query.is_whole {
            true => span.1 - 1,
            false => time.min(span.1 - 1),
        };
        let boundary = match self.query.is_whole {
            true => span.1,
            false if time < range.start => range.start,
            false => range.end.min(span.1),
        };
        if let Some(Time(until)) = record.until
            && time < boundary.min(span.1)
            && boundary < until
            && (range.start..=range.end).contains(&boundary)
        {
            self.totals.straddling.get_or_insert_with(|| {
                let advice = if self.query.by == Period::Billing { "" } else { "--by period, or " };
                let [time, until, boundary] = [time, until, boundary].map(show_time);
                format!(
                    "records of {node} from {time} to {until} cannot be divided at {boundary}, and count before it; use \
                     {advice}a shorter events.usage_interval"
                )
            });
        }
        let total = record.total_units();
        let mut range = range;
        if self.query.uses_limits_zones() {
            // A correction names no zone, so the report makes the exact selection.
            range.start = range.start.saturating_sub(MAX_ZONE_DIFFERENCE_MS);
            range.end = range.end.saturating_add(MAX_ZONE_DIFFERENCE_MS);
        }
        // A record outside the range still names the key of a correction within it.
        let account = self.totals.accounts.entry(record.hash).or_default();
        if account.key.policy.is_none() {
            let is_new = record.policy.is_some() || account.key.limit.is_empty();
            let text = record.attributes.iter().map(|it| it.0.len() + it.1.len());
            self.sums_bytes += usize::from(is_new) * (ACCOUNT_BYTES + text.sum::<usize>());
            account.key = Key {
                policy: record.policy,
                limit: record.limit,
                attributes: record.attributes,
            };
        }
        account.zone = account.zone.take().or(record.time_zone);
        if !range.contains(&counted_at) {
            return;
        }
        let is_new = account.sums.iter().rev().all(|(known, _)| *known != span);
        self.sums_bytes += usize::from(is_new) * SUM_BYTES;
        let sum = account.sum_of(span);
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
            self.totals.sums_unnumbered = true;
            sum.add_checks_without_units(record.uncounted);
        }
        self.totals.nodes.extend(source);
    }

    /// Fails if the files have only other lines. One such file among others is normal: the output of an idle node.
    pub fn report(&mut self) -> Result<Report<'_>, ReadError> {
        if !self.totals.has_events && !self.totals.skipped.is_empty() {
            return Err(ReadError::NoEvents);
        }
        self.sum_replays();
        if self.query.uses_limits_zones() {
            for Account { zone, sums, .. } in self.totals.accounts.values_mut() {
                let zone = zone.as_deref().and_then(|name| TimeZone::get(name).ok());
                let range = (self.query).range_in(zone.as_ref().unwrap_or(&self.query.time_zone));
                sums.retain(|(span, _)| range.contains(&(span.1 - 1)));
            }
        }
        let Coverage {
            whole,
            horizon,
            mut warnings,
            mut notes,
            has_crash,
            unfinished,
        } = self.coverage();
        let mut rows = self.rows(whole);
        // Among numbered records, a line that mattered leaves a gap.
        if self.totals.numbered == 0 || self.totals.unnumbered > 0 {
            warnings.extend(self.totals.skipped.clone());
        }
        warnings.extend(self.totals.straddling.clone());
        if self.totals.accounts.is_empty() && self.totals.numbered == 0 {
            warnings.push("the files have no usage; set `meter = true` on a limit".to_owned());
        }
        if self.totals.sums_unnumbered {
            let text =
                "records of release 0.4.0 cannot be checked for gaps, and name no billing period";
            warnings.push(text.to_owned());
        }
        // A crash can lose a check and keep its refund.
        match has_crash && warnings.is_empty() {
            true => notes.extend(refunds_without_checks(&rows)),
            false => warnings.extend(refunds_without_checks(&rows)),
        }
        warnings.extend(checks_without_units(&rows));
        rows.retain_mut(|row| {
            (row.sum.checks_without_units, row.sum.last_refund) = (None, None);
            self.query
                .over
                .is_none_or(|over| row.sum.total_units > over.into())
        });
        Ok(Report {
            rows,
            nodes: &self.totals.nodes,
            horizon: horizon.filter(|_| !self.totals.sums_unnumbered),
            warnings,
            losses: notes,
            unfinished,
            has_totals: self.totals.numbered > 0,
        })
    }

    fn sum_replays(&mut self) {
        let mut replays = Replays::new();
        for replayed in mem::take(&mut self.totals.replayed) {
            match replayed {
                Replayed::Record {
                    boot,
                    interval,
                    number,
                    dated,
                } => {
                    let node = dated.node.as_deref().unwrap_or("a node").to_owned();
                    replays.add_record(&boot, &node, interval, number, dated);
                }
                Replayed::Checkpoint {
                    node,
                    time,
                    checkpoint,
                } => replays.add_checkpoint(&node, time, checkpoint),
            }
        }
        for dated in replays.resolve(&mut self.totals.completeness) {
            self.sum(dated);
        }
    }

    /// Compares the time that the sums depend on with the time that the files cover.
    fn coverage(&self) -> Coverage {
        let query = &self.query;
        let spans = self.totals.spans();
        let mut range = query.range();
        if let Some(first) = spans.first().filter(|_| query.is_whole) {
            range.start = range.start.min(first.0);
            range.end = spans.iter().map(|span| span.1).fold(range.end, i64::max);
        }
        let last_end = |until| {
            spans
                .iter()
                .map(|span| span.1)
                .filter(|end| *end <= until)
                .max()
        };
        let delay = query.correction_ms();
        let needed_until = last_end(range.end).map_or(range.end, |end| range.end.max(end + delay));
        let Findings {
            mut warnings,
            crashes,
            notes,
            beginning,
            horizon,
        } = self
            .totals
            .completeness
            .findings(&(range.start..needed_until));
        let bounds = spans.iter().flat_map(|span| [span.0, span.1]);
        let boundaries = bounds.chain(query.from).chain(query.to);
        let boundaries = boundaries.filter(|time| (range.start..=range.end).contains(time));
        warnings.extend(self.totals.completeness.clock_steps(&boundaries.collect()));
        warnings.extend(beginning.and_then(|time| self.late_beginning(time, range.start)));
        let mut unfinished = None;
        let mut whole = range.start..i64::MIN;
        if let Some((until, node)) = &horizon {
            whole.end = range.end.min(until - delay);
            if query.to > Some(*until) {
                let until = show_time(*until);
                warnings.push(format!("the records of {node} end at {until}, before --to"));
            }
            let ended = last_end(query.to.map_or(*until, |_| range.end));
            unfinished = ended.filter(|end| delay > 0 && *end > whole.end).map(|end| {
                format!(
                    "the period that ends at {} can still be corrected; it is final in files that reach {}",
                    show_time(end),
                    show_time(self.totals.completeness.next_checkpoint(end + delay))
                )
            });
            // Without `--to`, periods that are not whole are expected.
            warnings.extend(unfinished.take_if(|_| query.to.is_some()));
        }
        Coverage {
            whole,
            horizon,
            warnings,
            has_crash: !crashes.is_empty(),
            notes: [crashes, notes].concat(),
            unfinished,
        }
    }

    /// A warning if the records begin after the `start` of the time that the sums depend on.
    fn late_beginning(&self, beginning: i64, start: i64) -> Option<String> {
        let from = self.query.from?;
        let began = self.metering_began.as_ref();
        let is_expected = began.is_some_and(|time| time.contains(&beginning));
        if start >= beginning || self.totals.unnumbered > 0 || is_expected {
            return None;
        }
        let start = match from < beginning {
            true => "--from".to_owned(),
            false => format!("the period that starts at {}", show_time(start)),
        };
        Some(format!(
            "the records begin at {}, after {start}; if nothing was metered earlier, pass that time to --metering-began",
            show_time(beginning)
        ))
    }

    /// An edited window gives a key a second hash. Its row sums both, and shows the lower one.
    fn rows(&self, covered: Range<i64>) -> Vec<Row<'_>> {
        let mut rows = HashMap::new();
        for (hash, Account { key, sums, .. }) in &self.totals.accounts {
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

fn refunds_without_checks(rows: &[Row<'_>]) -> Vec<String> {
    let mut warnings = Vec::new();
    for row in rows.iter().filter(|row| row.sum.total_units < 0) {
        warnings.extend(row.sum.last_refund.iter().map(|(time, node)| {
            format!(
                "the sum of {} on {} in {} is negative: {}; {node} recorded its last refund or settlement in the interval from {}",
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
            "keys with corrections but no checks: {count}; a node's file may be missing, or a crash lost the checks"
        ));
    }
    warnings
}

fn checks_without_units(rows: &[Row<'_>]) -> Option<String> {
    let uncounted = rows
        .iter()
        .filter(|row| row.sum.checks_without_units.is_some());
    let counts = rows.iter().filter_map(|row| row.sum.checks_without_units);
    let count: u128 = counts.map(u128::from).sum();
    let names = BTreeSet::from_iter(uncounted.map(Row::key_name));
    let names = Vec::from_iter(names.into_iter().take(MAX_NAMED)).join(", ");
    (count > 0).then(|| {
        format!(
            "admitted checks whose units are missing: {count}; the bypass, shadow mode, an `unlimited` \
             override or a fallback let them pass uncounted, such as for {names}"
        )
    })
}
