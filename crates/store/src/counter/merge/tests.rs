//! A test harness for merging: model nodes that exchange the series of one counter.

mod examples;
mod owners;
mod properties;

use std::collections::BTreeMap;

use tollgate_limit::{
    Algorithm, Alignment, Concurrency, Cost, FixedWindow, LeakyBucket, Nanos, Rule, SlidingLog,
    SlidingWindow, TokenBucket, Window,
    series::{SeriesUpdate, SeriesWords, clock_offset},
};

use super::{BucketWriters, SeriesRef, build_total, local_series, update_total, words_needed};
use crate::{
    algorithm::{OwnedCounter, admission::Usage as _, log},
    counter::{
        ClockReading, CounterMut, CounterUsage, charge, refund_by_position,
        refund_without_position, word_count,
    },
};

const WINDOW: u64 = 40_000_000;
const SLICE: u64 = WINDOW / 4;
/// The time for one unit to drain from a bucket.
const UNIT: u64 = WINDOW / 40;

/// The true time at the start. All clocks have been running and agree on wall time.
const START: u64 = 1_000_000_000_000;
const UNIX_ORIGIN: Nanos = Nanos::new((1 << 60) + 7);

fn window() -> Window {
    Window::new(Nanos::new(WINDOW)).expect("a valid window")
}

fn sliding() -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit: 1000,
        window: window(),
        slices: 4,
    }))
}

fn log() -> Rule {
    let window = window();
    Rule::new(Algorithm::SlidingLog(SlidingLog {
        limit: 1000,
        window,
    }))
}

fn fixed() -> Rule {
    let alignment = Alignment::Epoch(window());
    Rule::new(Algorithm::FixedWindow(FixedWindow::new(1000, alignment)))
}

fn permits() -> Rule {
    Rule::new(Algorithm::Concurrency(Concurrency {
        limit: 1000,
        ttl: window(),
    }))
}

fn token_bucket() -> Rule {
    let window = window();
    Rule::new(Algorithm::TokenBucket(TokenBucket::new(40, window, 40)))
}

fn leaky_bucket() -> Rule {
    let window = window();
    Rule::new(Algorithm::LeakyBucket(LeakyBucket::new(40, window, 39)))
}

/// The rules whose series add up exactly when clocks agree.
fn summed() -> [Rule; 4] {
    [sliding(), log(), fixed(), permits()]
}

/// A series in transit.
#[derive(Clone, Debug)]
struct Sent {
    writer: usize,
    version: u64,
    updated_at: Nanos,
    clock: u64,
    words: SeriesWords,
}

/// A stored series of another writer.
#[derive(Clone, Debug)]
struct Remote {
    writer: usize,
    version: u64,
    updated_at: Nanos,
    offset: u64,
    words: SeriesWords,
}

impl Remote {
    fn as_series(&self) -> SeriesRef<'_> {
        SeriesRef {
            writer: self.writer as u64,
            updated_at: self.updated_at,
            clock_offset: self.offset,
            words: &self.words,
        }
    }
}

/// One counter in one store.
#[derive(Clone, Debug)]
struct Node {
    rule: Rule,
    number: usize,
    /// How far its clock is ahead of true time.
    clock_lead: u64,
    version: u64,
    total: Option<OwnedCounter>,
    remote: BTreeMap<usize, Remote>,
}

impl Node {
    fn new(rule: Rule, number: usize, clock_lead: u64) -> Self {
        Self {
            rule,
            number,
            clock_lead,
            version: 0,
            total: None,
            remote: BTreeMap::new(),
        }
    }

    fn writers(&self) -> BucketWriters<'static> {
        BucketWriters::new(self.number as u64, &[])
    }

    fn at(&self, now: u64) -> ClockReading {
        ClockReading {
            now: Nanos::new(now.wrapping_add(self.clock_lead)),
            unix_origin: UNIX_ORIGIN.saturating_sub(Nanos::new(self.clock_lead)),
        }
    }

    /// Changes the total, building it first if necessary.
    fn write<T>(&mut self, now: u64, change: impl FnOnce(CounterMut<'_>, ClockReading) -> T) -> T {
        let at = self.at(now);
        self.version += 1;
        let mut total = self.current_total(now);
        if let Some(length) = CounterUsage::at(&self.rule, total.view(), at).words_to_grow() {
            grow(&mut total, length);
        }
        change(self.total.insert(total).edit(), at)
    }

    /// The stored total, or else one built from the remote series.
    fn current_total(&self, now: u64) -> OwnedCounter {
        let at = self.at(now);
        self.total.clone().unwrap_or_else(|| {
            let series: Vec<_> = self.remote.values().map(Remote::as_series).collect();
            let mut total = empty_total(&self.rule, at, &series);
            build_total(&self.rule, total.edit(), at, &series, &[]);
            total
        })
    }

    fn charge(&mut self, now: u64, units: u64, number: u64) -> u64 {
        let rule = self.rule;
        self.write(now, |counter, at| {
            charge(&rule, counter, at, (units, number))
        })
    }

    /// Refunds a charge and returns the units removed.
    fn refund_at(&mut self, now: u64, position: u64, units: u64) -> i64 {
        let (rule, before) = (self.rule, self.own_sum(now));
        self.write(now, |counter, at| {
            refund_by_position(&rule, counter, at, (position, Nanos::MAX, cost(units)))
        });
        before - self.own_sum(now)
    }

    /// Refunds a charge that is at most `age` old and returns how far the usage fell.
    fn refund(&mut self, now: u64, units: u64, age: Nanos) -> u64 {
        let (rule, before) = (self.rule, self.used(now));
        self.write(now, |counter, at| {
            refund_without_position(&rule, counter, at, (cost(units), Some(age)))
        });
        before - self.used(now)
    }

    fn own(&self, now: u64) -> SeriesWords {
        let total = self.current_total(now);
        let remote: Vec<_> = self.remote.values().map(Remote::as_series).collect();
        let (at, writers) = (self.at(now), self.writers());
        local_series(&self.rule, total.view(), at, &remote, writers)
    }

    /// The sum of its own series.
    fn own_sum(&self, now: u64) -> i64 {
        let own = self.own(now);
        match self.rule.algorithm {
            Algorithm::SlidingWindow(_) => own[..5].iter().map(|word| word.cast_signed()).sum(),
            Algorithm::FixedWindow(_) => own[2].cast_signed(),
            Algorithm::SlidingLog(_)
            | Algorithm::Concurrency(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_) => {
                own[2..].chunks(3).map(|entry| entry[1].cast_signed()).sum()
            }
        }
    }

    fn used(&self, now: u64) -> u64 {
        let total = self.current_total(now);
        CounterUsage::at(&self.rule, total.view(), self.at(now)).used()
    }

    /// Exports the remote series and then its own.
    fn send(&self, now: u64) -> Vec<Sent> {
        let clock = self.at(now).now.as_nanos();
        let mut sent: Vec<_> = self
            .remote
            .iter()
            .map(|(writer, series)| Sent {
                writer: *writer,
                version: series.version,
                updated_at: series.updated_at,
                clock: clock.wrapping_sub(series.offset),
                words: series.words.clone(),
            })
            .collect();
        if let Some(total) = &self.total {
            sent.push(Sent {
                writer: self.number,
                version: self.version,
                updated_at: total.updated_at,
                clock,
                words: self.own(now),
            });
        }
        sent
    }

    fn merge(&mut self, now: u64, sent: &Sent) {
        let at = self.at(now);
        let offset = clock_offset(at.now, sent.clock, sent.updated_at);
        self.merge_with_offset(now, sent, offset);
    }

    fn merge_with_offset(&mut self, now: u64, sent: &Sent, offset: u64) {
        assert!(super::is_valid(&self.rule, &sent.words), "{sent:?}");
        let known = self.remote.get(&sent.writer).map(|series| series.version);
        if sent.writer == self.number || known >= Some(sent.version) {
            return;
        }
        let at = self.at(now);
        let new = Remote {
            writer: sent.writer,
            version: sent.version,
            updated_at: sent.updated_at,
            offset,
            words: sent.words.clone(),
        };
        let old = self.remote.remove(&sent.writer);
        let writers = self.writers();
        if let Some(total) = &mut self.total {
            let length = words_needed(&self.rule, Some(&total.words), &[new.as_series()]);
            if length > total.words.len() {
                grow(total, length);
            }
            let others: Vec<_> = self.remote.values().map(Remote::as_series).collect();
            let update = SeriesUpdate {
                writer: new.as_series().writer,
                others: &others,
                old: old.as_ref().map(Remote::as_series),
                new: Some(new.as_series()),
            };
            update_total(&self.rule, total.edit(), at, update, writers);
        }
        self.remote.insert(sent.writer, new);
    }
}

/// A zeroed total with room for `series`.
fn empty_total(rule: &Rule, at: ClockReading, series: &[SeriesRef<'_>]) -> OwnedCounter {
    OwnedCounter {
        recorded_capacity: rule.recorded_capacity(),
        updated_at: at.now,
        words: vec![0; words_needed(rule, None, series)],
    }
}

fn grow(log: &mut OwnedCounter, length: usize) {
    let mut longer = vec![0; length];
    log::copy_to(&log.words, &mut longer);
    log.words = longer;
}

fn cost(units: u64) -> Cost {
    Cost::new(units).expect("a valid cost")
}

fn merge_all(node: &mut Node, now: u64, from: &Node) {
    for sent in from.send(now) {
        node.merge(now, &sent);
    }
}

/// The number of words in a new counter.
fn length(rule: &Rule) -> usize {
    word_count(&rule.algorithm)
}
