//! Finds what a set of event files lacks, from the numbers and checkpoints of each process.
//!
//! Consecutive numbers are kept as one run, so memory follows the processes and the gaps, not the records. All times
//! are Unix milliseconds.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    ops::Range,
};

use serde::{Deserialize, Serialize};

use super::{Time, show_time};
use crate::batch::State;

/// A member that stays is listed again within this time.
const RELISTED_MS: i64 = 3_600_000;
/// Allows for files that were collected one after another, and for a webhook's retries.
const COLLECTION_MS: i64 = 300_000;
/// Allows for nodes that reload the same policies one after another.
const RELOAD_MS: i64 = 5_000;
/// A node that is back on its data directory within this time was only restarted.
const RESTART_MS: i64 = 60_000;
/// Clients report unchecked requests and undelivered adjustments with their next call, which is
/// taken to come within this time.
const REPORTING_MS: i64 = 300_000;
/// The most gaps of one process that are named.
const MAX_GAPS: usize = 100;
/// Lost records can make a sum too high as well as too low.
const OVERCHARGE: &str = "If a settlement or refund is missing, its estimate stays on the bill";

/// The processes, by boot.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Completeness(HashMap<String, Process>);

/// The `data` of a checkpoint.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Checkpoint {
    pub(super) boot: String,
    pub(super) number: u64,
    pub(super) state: State,
    started: Time,
    previous: Option<String>,
    #[serde(default)]
    interval_ms: u32,
    pub(super) since: Time,
    pub(super) until: Time,
    unrecorded: u64,
    unchecked: Option<u64>,
    #[serde(default)]
    unchecked_unmetered: u64,
    #[serde(default)]
    undelivered: u64,
    clock_step: Option<[Time; 2]>,
    members: BTreeMap<String, String>,
    left: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
struct Process {
    node: String,
    numbers: Numbers,
    /// The last number of a usage record, or of a checkpoint that ended an interval.
    last_written: u64,
    /// The size of the units in its repeated records, by their time.
    repeated_units: BTreeMap<i64, u128>,
    /// Whether it ran a release that does not number its records.
    is_unnumbered: bool,
    started: Option<i64>,
    /// When it began to meter, if that was after its start.
    metered_from: Option<i64>,
    interval_ms: i64,
    /// The time of its last record or checkpoint, or at which another member last listed it.
    alive: i64,
    /// When another member first listed it.
    joined: Option<i64>,
    /// When another member last saw it leave.
    left: Option<i64>,
    /// Whether it started on a used data directory.
    has_predecessor: bool,
    /// When other processes started on its data directory, or on a copy of that.
    successors: BTreeSet<i64>,
    stopped: Option<i64>,
    /// When another process found its last interval open.
    crashed: Option<i64>,
    /// When another member last listed it.
    listed: Option<i64>,
    /// Warnings of what its records lack, each with the time that it concerns.
    losses: BTreeMap<String, Range<i64>>,
    /// Notes of what its records probably do not lack, each with the time that it concerns.
    notes: BTreeMap<String, Range<i64>>,
    /// The earliest and the latest time of each step of its clock.
    clock_steps: BTreeSet<[i64; 2]>,
}

struct Lifetime {
    time: Range<i64>,
    has_predecessor: bool,
}

/// A set of numbers, as runs by their first number.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Numbers(BTreeMap<u64, Run>);

/// A boot, and the first and the last of some consecutive numbers of its events.
#[derive(Debug, Deserialize, Serialize)]
pub struct NumberRun(String, u64, u64);

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Run {
    last: u64,
    /// The `until` of its first and of its last checkpoint.
    first_until: Option<i64>,
    last_until: Option<i64>,
}

#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) warnings: Vec<String>,
    /// The crashes that cost only their last second, which no file can have.
    pub(super) crashes: Vec<String>,
    pub(super) notes: Vec<String>,
    /// The time before which the files say nothing.
    pub(super) beginning: Option<i64>,
    /// The time after which the files say nothing, and the node whose records end then.
    pub(super) horizon: Option<(i64, String)>,
}

impl Checkpoint {
    pub(super) const fn is_of_0_5_0(&self) -> bool {
        self.unchecked.is_none()
    }

    /// The warnings that it gives rise to, if it was written at `time`.
    fn losses(&self, node: &str, time: i64) -> Vec<(String, Range<i64>)> {
        let (Time(since), Time(until)) = (self.since, self.until);
        let mut losses = Vec::new();
        if let count @ 1.. = self.unrecorded {
            let when = between(since, until);
            let text = format!(
                "{node} could not record {count} checks or corrections {when}. {OVERCHARGE}"
            );
            losses.push((text, since..until));
        }
        if let Some(count @ 1..) = self.unchecked {
            let text = format!(
                "applications admitted {count} requests unchecked, which are in no record; they reported them to {node} {}",
                between(since, until)
            );
            losses.push((text, since - REPORTING_MS..time));
        }
        if let count @ 1.. = self.undelivered {
            let text = format!(
                "applications could not deliver {count} refunds or settlements, so the bill may be \
                 too high, or too low if a cost exceeded its estimate; they reported them to \
                 {node} {}",
                between(since, until)
            );
            losses.push((text, since - REPORTING_MS..time));
        }
        losses
    }
}

impl Completeness {
    /// Adds what other files show.
    pub(super) fn add(&mut self, other: Self) {
        for (boot, process) in other.0 {
            self.process(&boot, &process.node).add(process);
        }
    }

    /// All runs of the processes of which both have some event.
    pub(super) fn shared_runs(&self, other: &Self) -> Vec<NumberRun> {
        let mut runs = Vec::new();
        for (boot, Process { numbers, .. }) in &self.0 {
            let theirs = other.0.get(boot).into_iter().flat_map(|it| &it.numbers.0);
            if theirs
                .into_iter()
                .any(|(first, run)| numbers.has_any(*first, run.last))
            {
                let own = numbers.0.iter();
                runs.extend(own.map(|(first, run)| NumberRun(boot.clone(), *first, run.last)));
            }
        }
        runs
    }

    /// Makes the records with these numbers count as repeats.
    pub(super) fn add_runs(&mut self, runs: Vec<NumberRun>) {
        for NumberRun(boot, first, last) in runs {
            let run = Run {
                last,
                first_until: None,
                last_until: None,
            };
            self.process(&boot, "").numbers.insert_run(first, run);
        }
    }

    pub(super) fn records_of(&self, node: &str) -> u64 {
        let processes = self.0.values().filter(|process| process.node == node);
        let runs = processes.flat_map(|process| &process.numbers.0);
        runs.map(|(first, run)| (run.last - first).saturating_add(1))
            .fold(0, u64::saturating_add)
    }

    /// Returns whether the record is new.
    pub(super) fn add_record(&mut self, boot: &str, node: &str, number: u64, time: i64) -> bool {
        let process = self.process(boot, node);
        process.alive = process.alive.max(time);
        process.last_written = process.last_written.max(number);
        process.numbers.insert(number, None)
    }

    pub(super) fn add_repeat(&mut self, boot: &str, time: i64, units: u128) {
        if let Some(process) = self.0.get_mut(boot) {
            *process.repeated_units.entry(time).or_default() += units;
        }
    }

    /// Whether the process has written usage or ended an interval under this number or a later one.
    pub(super) fn has_written(&self, boot: &str, number: u64) -> bool {
        let process = self.0.get(boot);
        process.is_some_and(|process| process.last_written >= number)
    }

    /// Records that different records have the same numbers in the interval that starts `time`.
    pub(super) fn add_conflict(&mut self, boot: &str, time: Range<i64>) {
        if let Some(process) = self.0.get_mut(boot) {
            let repeats = process.repeated_units.range(time.start..);
            let text = format!(
                "the records of {} from {} conflict with those that 0.5.0 wrote from a copy of its data directory at {}; \
                 up to {} units were left out as repeats, and may be the right ones; remove the copy's records",
                process.node,
                show_time(time.start),
                show_time(time.end),
                repeats.map(|(_, units)| units).sum::<u128>()
            );
            process.losses.insert(text, time);
        }
    }

    pub(super) fn add_unnumbered(&mut self, boot: &str, node: &str) {
        self.process(boot, node).is_unnumbered = true;
    }

    pub(super) fn add_checkpoint(&mut self, node: &str, time: i64, checkpoint: &Checkpoint) {
        let Checkpoint {
            started: Time(started),
            since: Time(since),
            until: Time(until),
            ..
        } = *checkpoint;
        let process = self.process(&checkpoint.boot, node);
        node.clone_into(&mut process.node);
        process.numbers.insert(checkpoint.number, Some(until));
        process.started = Some(started);
        process.has_predecessor = checkpoint.previous.is_some();
        process.interval_ms = checkpoint.interval_ms.into();
        if checkpoint.state == State::Started && since > started {
            process.metered_from = Some(since);
        }
        process.alive = process.alive.max(time);
        match checkpoint.state {
            State::Stopped => process.stopped = Some(time),
            State::Crashed => process.crashed = Some(time),
            State::Started | State::Running => {}
        }
        let is_announcement = checkpoint.state == State::Started
            || !(checkpoint.members.is_empty() && checkpoint.left.is_empty());
        if !is_announcement {
            process.last_written = process.last_written.max(checkpoint.number);
        }
        process.losses.extend(checkpoint.losses(node, time));
        if let count @ 1.. = checkpoint.unchecked_unmetered {
            let text = format!(
                "applications admitted {count} requests unchecked, and reported them to {node} {} under \
                 a policy without `meter`; they are missing only if the same client also checks a metered one",
                between(since, until)
            );
            process.notes.insert(text, since - REPORTING_MS..time);
        }
        // A checkpoint of 0.5.0 shows only a step back, by ending before it begins.
        let step = checkpoint.clock_step.map(|times| times.map(|time| time.0));
        process
            .clock_steps
            .extend(step.or_else(|| (until < since).then_some([until, since])));
        if let Some(boot) = &checkpoint.previous {
            self.process(boot, node).successors.insert(started);
        }
        for (boot, name) in &checkpoint.members {
            let member = self.process(boot, name);
            member.joined = Some(member.joined.map_or(time, |known| known.min(time)));
            member.alive = member.alive.max(time);
            member.listed = member.listed.max(Some(time));
        }
        for (boot, name) in &checkpoint.left {
            let member = self.process(boot, name);
            member.left = member.left.max(Some(time));
        }
    }

    fn process(&mut self, boot: &str, node: &str) -> &mut Process {
        self.0.entry(boot.to_owned()).or_insert_with(|| Process {
            node: node.to_owned(),
            ..Process::default()
        })
    }

    /// What may be missing within `range`.
    pub(super) fn findings(&self, range: &Range<i64>) -> Findings {
        let mut processes =
            Vec::from_iter(self.0.values().filter(|process| !process.is_unnumbered));
        processes.sort_by_key(|process| (&process.node, process.started, process.alive));
        let mut findings = Findings::default();
        let mut running = Vec::new();
        let mut lifetimes = Vec::new();
        let latest = processes
            .iter()
            .map(|process| process.alive)
            .max()
            .unwrap_or_default();
        for (position, process) in processes.iter().enumerate() {
            let next = processes
                .get(position + 1)
                .filter(|next| next.node == process.node);
            let restarted = next.and_then(|next| next.started);
            let gone = [process.left, restarted]
                .into_iter()
                .flatten()
                .find(|time| *time >= process.alive);
            let missing_end = process.missing_end(process.replaced().or(gone), latest);
            lifetimes.push(process.lifetime(missing_end.as_ref().map(|(_, time)| time.end)));
            if missing_end.is_none() && process.ended().is_none() {
                running.push((process.until(), process.node.clone()));
            }
            let losses = process.late_start().into_iter().chain(process.gaps(range));
            for (text, time) in losses.chain(process.losses.clone()).chain(missing_end) {
                if overlaps(&time, range) {
                    findings.warnings.push(text);
                }
            }
            process.add_crash(range, &mut findings);
            let notes = process
                .notes
                .iter()
                .filter(|(_, time)| overlaps(time, range));
            findings.notes.extend(notes.map(|(text, _)| text.clone()));
        }
        findings.warnings.extend(uncovered(lifetimes, range));
        findings.beginning = processes
            .iter()
            .filter_map(|process| process.metered_from.or(process.started))
            .min();
        let with_records = processes
            .iter()
            .filter(|process| !process.numbers.0.is_empty());
        let ends = with_records.map(|process| {
            let end = process.ended().unwrap_or_else(|| process.until());
            (end, process.node.clone())
        });
        findings.horizon = running.into_iter().min().or_else(|| ends.max());
        findings
    }

    /// Warns of each step of a clock that crossed one of the `boundaries`.
    pub(super) fn clock_steps(&self, boundaries: &BTreeSet<i64>) -> BTreeSet<String> {
        let mut warnings = BTreeSet::new();
        for Process {
            node, clock_steps, ..
        } in self.0.values()
        {
            for &[first, last] in clock_steps {
                if let Some(&boundary) = boundaries
                    .range(first..)
                    .next()
                    .filter(|time| **time <= last)
                {
                    let [first, last, boundary] = [first, last, boundary].map(show_time);
                    warnings.insert(format!(
                        "the clock of {node} was stepped between {first} and {last}; usage may be on the wrong side of {boundary}"
                    ));
                }
            }
        }
        warnings
    }

    /// The first time from `time` on at which every process has ended an interval.
    pub(super) fn next_checkpoint(&self, time: i64) -> i64 {
        let intervals = self.0.values().map(|process| process.interval_ms.max(1));
        let ends = intervals.map(|interval| time + (-time).rem_euclid(interval));
        ends.max().unwrap_or(time)
    }
}

/// Warns of each time between the first and the last process in which none ran.
fn uncovered(mut lifetimes: Vec<Lifetime>, range: &Range<i64>) -> Vec<String> {
    lifetimes.sort_by_key(|lifetime| (lifetime.time.start, lifetime.has_predecessor));
    let mut warnings = Vec::new();
    let mut covered_until = lifetimes.first().map_or(0, |first| first.time.start);
    for Lifetime {
        time,
        has_predecessor,
    } in lifetimes
    {
        let gap = covered_until..time.start;
        let allowed = if has_predecessor { RESTART_MS } else { 0 };
        if gap.end.saturating_sub(gap.start) > allowed && overlaps(&gap, range) {
            let [from, to] = [gap.start, gap.end].map(show_time);
            warnings.push(format!(
                "no process in the files ran between {from} and {to}; its files are missing, or the cluster was down"
            ));
        }
        covered_until = covered_until.max(time.end);
    }
    warnings
}

fn between(from: i64, to: i64) -> String {
    format!("between {} and {}", show_time(from), show_time(to))
}

/// The end of `time` is inclusive.
const fn overlaps(time: &Range<i64>, range: &Range<i64>) -> bool {
    time.start < range.end && time.end >= range.start
}

impl Process {
    fn add(&mut self, other: Self) {
        for (first, run) in other.numbers.0 {
            self.numbers.insert_run(first, run);
        }
        for (time, units) in other.repeated_units {
            *self.repeated_units.entry(time).or_default() += units;
        }
        self.last_written = self.last_written.max(other.last_written);
        self.is_unnumbered |= other.is_unnumbered;
        self.started = self.started.or(other.started);
        self.metered_from = self.metered_from.or(other.metered_from);
        self.interval_ms = self.interval_ms.max(other.interval_ms);
        self.alive = self.alive.max(other.alive);
        self.joined = self.joined.into_iter().chain(other.joined).min();
        self.left = self.left.max(other.left);
        self.has_predecessor |= other.has_predecessor;
        self.successors.extend(other.successors);
        self.stopped = self.stopped.or(other.stopped);
        self.crashed = self.crashed.or(other.crashed);
        self.listed = self.listed.max(other.listed);
        self.losses.extend(other.losses);
        self.notes.extend(other.notes);
        self.clock_steps.extend(other.clock_steps);
    }

    /// When another process took over its data directory. One that started while it still ran had a copy.
    fn replaced(&self) -> Option<i64> {
        let last_until = self.numbers.0.values().rev().find_map(|run| run.last_until);
        let mut later = self.successors.range(last_until.unwrap_or(i64::MIN)..);
        later.find(|time| !self.was_member_after(**time)).copied()
    }

    /// When it stopped, or when its crash was found. A clone finds a crash even if the process goes on.
    fn ended(&self) -> Option<i64> {
        let crashed = self.crashed.filter(|time| !self.was_member_after(*time));
        self.stopped.or(crashed)
    }

    /// Other members need a moment to notice that a process is gone.
    fn was_member_after(&self, time: i64) -> bool {
        self.left.unwrap_or(i64::MIN).max(self.alive) > time + RESTART_MS
    }

    /// The time that it accounts for, with its records or with a warning that they are missing until `missing_until`.
    fn lifetime(&self, missing_until: Option<i64>) -> Lifetime {
        let start = self.started.or(self.joined).unwrap_or(i64::MIN);
        Lifetime {
            time: start..self.ended().or(missing_until).unwrap_or(i64::MAX),
            has_predecessor: self.has_predecessor,
        }
    }

    /// The end of its last interval in the files.
    fn until(&self) -> i64 {
        let mut runs = self.numbers.0.values().rev();
        runs.find_map(|run| run.last_until).unwrap_or(self.alive)
    }

    /// A start on a restored or cloned data directory also finds a crash. Only the other members show the difference,
    /// if they saw the process after it must have ended another interval.
    fn add_crash(&self, range: &Range<i64>, findings: &mut Findings) {
        let (node, until) = (&self.node, self.until());
        let Some(found) = self.crashed.filter(|time| overlaps(&(until..*time), range)) else {
            return;
        };
        let last_seen = self.listed.max(self.left);
        match last_seen.filter(|time| *time > until + self.interval_ms + COLLECTION_MS) {
            Some(time) => findings.warnings.push(format!(
                "the records of {node} end at {}, but it was a member until {}; its data directory was \
                 restored or cloned, or could not be written, so collect its earlier files. {OVERCHARGE}",
                show_time(until),
                show_time(time)
            )),
            None => findings.crashes.push(format!(
                "{node} crashed {}; what it had not saved, normally its last second, is missing. If its data \
                 directory was restored or cloned instead, everything since the copy is missing: collect its files. {OVERCHARGE}",
                between(until, found)
            )),
        }
    }

    /// Only members that meter list others.
    fn late_start(&self) -> Option<(String, Range<i64>)> {
        let time = self.joined?..self.metered_from?;
        let [from, to] = [time.start, time.end].map(show_time);
        let text = format!(
            "{} had no metered limit between {from} and {to}, but other members had",
            self.node
        );
        (time.end - time.start > RELOAD_MS).then_some((text, time))
    }

    /// `None` if it has ended in the files, or may have been running at the `latest` time in them.
    fn missing_end(&self, gone: Option<i64>, latest: i64) -> Option<(String, Range<i64>)> {
        let node = &self.node;
        let end = gone.unwrap_or(self.alive + self.interval_ms + RELISTED_MS);
        if self.numbers.0.is_empty() {
            let when = match self.joined {
                Some(joined) => format!("was a member at {}", show_time(joined)),
                None => format!("ran before {}", show_time(end)),
            };
            let text = format!(
                "{node} {when}, but the files have no records of that process; its files are missing, or it did not meter"
            );
            return Some((text, self.joined.unwrap_or(i64::MIN)..end));
        }
        let until = self.until();
        let evidence = match gone {
            _ if self.ended().is_some() => return None,
            Some(gone) => format!("it was gone by {}", show_time(gone)),
            None if latest > until + self.interval_ms + COLLECTION_MS => {
                format!("others go on until {}", show_time(latest))
            }
            None => return None,
        };
        let text = format!(
            "the records of {node} end at {} without a stop, but {evidence}; it crashed, or its later records are missing. \
             After a crash, start it on its data directory, which may hold more usage, and collect its files again. \
             {OVERCHARGE}",
            show_time(until)
        );
        Some((text, until..end))
    }

    /// The gaps that may concern `range`. The checkpoints around a gap bound its time.
    fn gaps(&self, range: &Range<i64>) -> Vec<(String, Range<i64>)> {
        let node = &self.node;
        let runs = Vec::from_iter(&self.numbers.0);
        let mut ends = Vec::from_iter(runs.iter().rev().scan(i64::MAX, |end, (_, run)| {
            *end = run.first_until.unwrap_or(*end);
            Some(*end)
        }));
        ends.reverse();
        let mut gaps = Vec::new();
        let mut expected = 1;
        let mut since = self.started;
        for ((first, run), end) in runs.into_iter().zip(ends) {
            let time = since.unwrap_or(i64::MIN)..end;
            if *first > expected && overlaps(&time, range) {
                if gaps.len() == MAX_GAPS {
                    gaps.push((format!("the records of {node} have further gaps"), time));
                    break;
                }
                let from = since.map_or_else(|| "its start".to_owned(), show_time);
                let to = show_time(end.min(self.alive));
                gaps.push((
                    format!(
                        "{} records of {node} are missing between {from} and {to}",
                        first - expected
                    ),
                    time,
                ));
            }
            expected = run.last.saturating_add(1);
            since = run.last_until.or(since);
        }
        gaps
    }
}

impl Numbers {
    /// Returns whether the number is new. A checkpoint has an `until`.
    pub(super) fn insert(&mut self, number: u64, until: Option<i64>) -> bool {
        let is_new = !self.has_any(number, number);
        if is_new {
            let run = Run {
                last: number,
                first_until: until,
                last_until: until,
            };
            self.insert_run(number, run);
        }
        is_new
    }

    fn has_any(&self, first: u64, last: u64) -> bool {
        let before = self.0.range(..=last).next_back();
        before.is_some_and(|(_, run)| first <= run.last)
    }

    /// Joins a run with those that it overlaps or touches.
    fn insert_run(&mut self, mut first: u64, mut run: Run) {
        while let Some((&start, &known)) = self.0.range(..=run.last.saturating_add(1)).next_back()
            && first <= known.last.saturating_add(1)
        {
            self.0.remove(&start);
            run = match start <= first {
                true => known.join(run),
                false => run.join(known),
            };
            first = first.min(start);
        }
        self.0.insert(first, run);
    }
}

impl Run {
    /// `next` starts no earlier.
    fn join(self, next: Self) -> Self {
        let (shorter, longer) = match self.last <= next.last {
            true => (self, next),
            false => (next, self),
        };
        Self {
            last: longer.last,
            first_until: self.first_until.or(next.first_until),
            last_until: longer.last_until.or(shorter.last_until),
        }
    }
}
