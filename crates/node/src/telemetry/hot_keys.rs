//! Finds the most frequently checked keys, and keeps their names: the store has only hashes.
//!
//! Recording every check would cost too much. So one check in `stride` is sampled, and counts `stride` times in a
//! fixed-size top-k [`Sketch`]. An unsampled check costs one atomic load and one multiplication.
//!
//! The stride follows the load, so that a [`PERIOD`] has about [`SAMPLES_PER_PERIOD`] samples. After a period with a
//! count of 100,000, the stride is 100,000 / 4,096 = 24, rounded up to a power of two: 32. The load may also rise
//! within a period, so the stride doubles after every [`SAMPLES_PER_PERIOD`] samples.
//!
//! A report covers the current and the previous period. It shows a credential only as a mask. An *alias* is a hash that
//! both the credential and its mask yield, by which an operator's later query finds the counter of a masked key.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tollgate_limit::{
    AppliedLimit, AppliedLimits, Attributes, Decision, DirectCounter, KeyHash, Limit, Nanos,
    Question, Subject,
};
use tollgate_wire::peer::{KeyCounts, TrafficReport};

use super::aliases::Aliases;

const PERIOD: Nanos = Nanos::from_millis(10_000);
/// The target number of samples in a period.
const SAMPLES_PER_PERIOD: u64 = 4_096;
/// The most characters that are kept of each attribute value.
const MAX_VALUE_CHARS: usize = 64;
/// The most bytes of attributes that are kept in full for one key. An operator's override accepts no more.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;

#[derive(Debug)]
pub(crate) struct HotKeys {
    /// One check in this many is sampled. A power of two.
    stride: AtomicU64,
    periods: Mutex<Periods>,
    aliases: Mutex<Aliases>,
}

#[derive(Debug, Default)]
struct Periods {
    since: Nanos,
    /// The samples since the period began or the stride last grew.
    samples: u64,
    current: Sketch,
    last: Sketch,
    /// The start of the previous period.
    last_since: Nanos,
}

/// A sampled check, with the names of its keys.
pub(crate) struct Sample {
    names: SmallVec<[(KeyHash, KeyName); 2]>,
    /// The number of checks that it represents.
    weight: u64,
}

/// What a report says about a key. See [`KeyCounts`].
#[derive(Clone, Debug, Default)]
struct KeyName {
    text: String,
    attributes: Vec<(String, String)>,
    tier: Option<(String, String)>,
    /// The alias and key of each counter of the sampled check whose key has a credential. With them, an operator can
    /// read all limits of a customer who is reported under only one.
    aliases: Arc<[(KeyHash, KeyHash)]>,
}

/// A frequently checked key.
#[derive(Clone, Debug)]
pub struct HotKey {
    /// Its limit.
    pub limit: Arc<Limit>,
    /// Its key attributes as comma-separated `name=value` pairs. Long values are truncated.
    pub name: String,
    /// The estimated number of checks.
    pub checks: u64,
    /// The estimated number of those that this limit refused.
    pub refused: u64,
}

/// A node's most frequently checked keys.
#[derive(Clone, Debug, Default)]
pub struct HotReport {
    /// The time that the report covers.
    pub length: Nanos,
    /// The keys, most frequent first.
    pub keys: Vec<HotKey>,
}

impl Default for HotKeys {
    fn default() -> Self {
        Self {
            stride: AtomicU64::new(1),
            periods: Mutex::default(),
            aliases: Mutex::default(),
        }
    }
}

impl HotKeys {
    /// Returns a sample if the check with this sequence number is selected.
    pub(crate) fn sample(
        &self,
        number: u64,
        question: &Question<'_>,
        applied: &AppliedLimits,
    ) -> Option<Box<Sample>> {
        let weight = self.weight(number)?;
        let (Subject::Policy { attributes, .. }
        | Subject::Inline {
            key: attributes, ..
        }) = &question.subject;
        let alias = |it: &AppliedLimit| Some((it.limit.alias_of(attributes)?, it.key));
        let aliases: Arc<[_]> = applied.iter().filter_map(alias).collect();
        let name = |it: &AppliedLimit| KeyName::new(&it.limit, attributes, Arc::clone(&aliases));
        let names = applied.iter().map(|it| (it.key, name(it)));
        let names = names.collect();
        Some(Box::new(Sample { names, weight }))
    }

    /// Like [`sample`](Self::sample), for a counter that the caller names directly instead of through a policy.
    pub(crate) fn sample_direct(
        &self,
        number: u64,
        counter: &DirectCounter<'_>,
        applied: &AppliedLimit,
    ) -> Option<Box<Sample>> {
        let weight = self.weight(number)?;
        let name = KeyName {
            text: counter.describe(&applied.limit),
            ..KeyName::default()
        };
        let names = SmallVec::from_iter([(applied.key, name)]);
        Some(Box::new(Sample { names, weight }))
    }

    /// The number of checks that this check represents; `None` if it is not sampled.
    fn weight(&self, number: u64) -> Option<u64> {
        let weight = self.stride.load(Ordering::Relaxed);
        // Hash the number: taking every nth check would miss keys of a client that rotates through them.
        let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (mixed & weight.wrapping_sub(1) == 0).then_some(weight)
    }

    pub(crate) fn record(&self, now: Nanos, sample: Sample, decision: &Decision) {
        let Sample { names, weight } = sample;
        let mut periods = self.periods.lock();
        periods.rotate(now, &self.stride);
        for (key, name) in names {
            let mut limits = decision.limits.iter();
            let Some(limit) = limits.find(|limit| limit.key == key) else {
                continue;
            };
            periods.current.add(KeyCount {
                key,
                limit: Arc::clone(&limit.limit),
                name,
                checks: weight,
                refused: if limit.verdict.is_allowed() {
                    0
                } else {
                    weight
                },
            });
        }
        periods.samples = periods.samples.saturating_add(1);
        if periods.samples > SAMPLES_PER_PERIOD {
            periods.samples = 0;
            self.stride
                .store(weight.saturating_mul(2), Ordering::Relaxed);
        }
    }

    /// The most frequent keys of the current and the previous period.
    pub(crate) fn report(&self, now: Nanos) -> HotReport {
        let (length, keys) = self.ranked(now);
        self.remember(&keys);
        let keys = keys.into_iter().map(|entry| HotKey {
            limit: entry.limit,
            name: entry.name.text,
            checks: entry.checks,
            refused: entry.refused,
        });
        let keys = keys.collect();
        HotReport { length, keys }
    }

    /// As many of those keys as a [`TrafficReport`] takes, and the time that they cover. Half are the most frequent,
    /// and half the most refused of the rest.
    pub(super) fn busiest(&self, now: Nanos) -> (Nanos, Vec<KeyCounts>) {
        let (length, mut keys) = self.ranked(now);
        if let Some(rest) = keys.get_mut(TrafficReport::MAX_KEYS / 2..) {
            rest.sort_by_key(|it| Reverse(it.refused));
        }
        keys.truncate(TrafficReport::MAX_KEYS);
        self.remember(&keys);
        let counts = keys.into_iter().map(|entry| {
            let mut counts = KeyCounts::default();
            entry.limit.policy().clone_into(&mut counts.policy);
            entry.limit.name().clone_into(&mut counts.limit);
            counts.is_block = entry.limit.is_block();
            (counts.name, counts.attributes) = (entry.name.text, entry.name.attributes);
            counts.tier = entry.name.tier;
            (counts.checks, counts.refused) = (entry.checks, entry.refused);
            counts
        });
        (length, counts.collect())
    }

    /// Those of the aliases that this node has reported or recently sampled, each with its counter's key.
    pub(crate) fn resolve(&self, aliases: &[KeyHash]) -> Vec<(KeyHash, KeyHash)> {
        let periods = self.periods.lock();
        let entries = periods.current.keys().iter().chain(periods.last.keys());
        let sampled: Vec<_> = entries.map(|it| Arc::clone(&it.name.aliases)).collect();
        drop(periods);
        let reported = self.aliases.lock();
        let resolve = |alias: &KeyHash| {
            let mut pairs = sampled.iter().flat_map(|it| it.iter().copied());
            let known = reported.key(*alias).map(|key| (*alias, key));
            known.or_else(|| pairs.find(|it| it.0 == *alias))
        };
        aliases.iter().filter_map(resolve).collect()
    }

    fn remember(&self, reported: &[KeyCount]) {
        let mut aliases = self.aliases.lock();
        for (alias, key) in reported.iter().flat_map(|it| it.name.aliases.iter()) {
            aliases.insert(*alias, *key);
        }
    }

    /// The length of the current and the previous period, and their keys, most frequent first.
    fn ranked(&self, now: Nanos) -> (Nanos, Vec<KeyCount>) {
        let mut periods = self.periods.lock();
        periods.rotate(now, &self.stride);
        let mut both = periods.last.clone();
        for entry in periods.current.keys() {
            both.add(entry.clone());
        }
        let length = now.saturating_sub(periods.last_since);
        drop(periods);
        let mut keys = both.keys;
        keys.sort_by(|one, other| {
            let by_name = || one.name.text.cmp(&other.name.text);
            other.checks.cmp(&one.checks).then_with(by_name)
        });
        (length, keys)
    }
}

impl KeyName {
    fn new(limit: &Limit, given: &Attributes<'_>, aliases: Arc<[(KeyHash, KeyHash)]>) -> Self {
        let pairs = limit.display_key(given);
        let mut attributes: Vec<_> = pairs
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let text = text_of(&attributes);
        // The attributes let an operator make an override from a report. Drop them if that override would be rejected.
        let bytes = attributes.iter().map(|it| it.0.len() + it.1.len());
        if bytes.sum::<usize>() > MAX_ATTRIBUTE_BYTES
            || !attributes.iter().all(|it| is_valid_in_override(&it.1))
        {
            attributes = Vec::new();
        }
        let tier = limit.tier_attribute().filter(|it| !limit.masks(it));
        let tier = tier.and_then(|name| {
            Some((
                name,
                given.value(name).filter(|it| is_valid_in_override(it))?,
            ))
        });
        Self {
            text,
            attributes,
            tier: tier.map(|(name, value)| (name.to_owned(), value.to_owned())),
            aliases,
        }
    }
}

/// Whether an operator's request accepts this value. A proxied request may have any value.
fn is_valid_in_override(value: &str) -> bool {
    value.len() <= tollgate_limit::MAX_VALUE_LENGTH && !value.contains(char::is_control)
}

impl Periods {
    /// Begins a new period if the current one is over. Discards its counts if it began two or more periods ago.
    fn rotate(&mut self, now: Nanos, stride: &AtomicU64) {
        let length = now.saturating_sub(self.since);
        if length < PERIOD {
            return;
        }
        let current = std::mem::take(&mut self.current);
        let checks_per_sample = current.total() / SAMPLES_PER_PERIOD;
        let next = checks_per_sample
            .checked_next_power_of_two()
            .unwrap_or(1)
            .max(1);
        stride.store(next, Ordering::Relaxed);
        let is_adjacent = length < PERIOD.saturating_add(PERIOD);
        (self.last, self.last_since) = if is_adjacent {
            (current, self.since)
        } else {
            (Sketch::default(), now)
        };
        (self.since, self.samples) = (now, 0);
    }
}

/// A key's display name, from the attributes that its limit counts by.
fn text_of(attributes: &[(String, String)]) -> String {
    let mut name = String::new();
    for (attribute, value) in attributes {
        if !name.is_empty() {
            name.push_str(", ");
        }
        name.push_str(attribute);
        name.push('=');
        let mut chars = value.chars().map(|it| {
            if it.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                it
            }
        });
        name.extend(chars.by_ref().take(MAX_VALUE_CHARS));
        if chars.next().is_some() {
            name.push('…');
        }
    }
    name
}

const MAX_KEYS: usize = 128;

#[derive(Clone, Debug)]
struct KeyCount {
    key: KeyHash,
    limit: Arc<Limit>,
    name: KeyName,
    checks: u64,
    /// Never overcounted: unlike `checks`, it is not inherited from an evicted key.
    refused: u64,
}

/// A top-k summary in fixed memory: the Space-Saving algorithm of Metwally, Agrawal and El Abbadi (2005).
///
/// Any key with more than `1 / MAX_KEYS` of the total is present, and no key is overcounted by more than that share.
#[derive(Clone, Debug, Default)]
struct Sketch {
    keys: Vec<KeyCount>,
    /// The low half of each entry's key, and its `checks`. Searching these dense copies avoids most cache misses.
    hashes: Vec<u64>,
    checks: Vec<u64>,
    total: u64,
}

impl Sketch {
    /// Adds to a key's counts. If the sketch is full, a new key replaces the rarest one and inherits its checks.
    fn add(&mut self, entry: KeyCount) {
        self.total = self.total.saturating_add(entry.checks);
        let hash = entry.key.low();
        let mut positions = 0..self.keys.len();
        if let Some(at) =
            positions.find(|at| self.hashes[*at] == hash && self.keys[*at].key == entry.key)
        {
            let known = &mut self.keys[at];
            known.checks = known.checks.saturating_add(entry.checks);
            known.refused = known.refused.saturating_add(entry.refused);
            known.name = entry.name;
            self.checks[at] = known.checks;
        } else if self.keys.len() < MAX_KEYS {
            self.hashes.push(hash);
            self.checks.push(entry.checks);
            self.keys.push(entry);
        } else if let Some(at) = (0..MAX_KEYS).min_by_key(|at| self.checks[*at]) {
            let checks = self.checks[at].saturating_add(entry.checks);
            (self.hashes[at], self.checks[at]) = (hash, checks);
            self.keys[at] = KeyCount { checks, ..entry };
        }
    }

    const fn total(&self) -> u64 {
        self.total
    }

    /// The tracked keys, unordered.
    fn keys(&self) -> &[KeyCount] {
        &self.keys
    }
}
