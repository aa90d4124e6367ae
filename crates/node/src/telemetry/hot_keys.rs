//! Finds the most frequently checked keys, and keeps their names: the store has only hashes.
//!
//! Recording every check would cost too much. So one check in `stride` is sampled, and counts `stride` times in a
//! fixed-size top-k [`Sketch`]. An unsampled check costs one atomic load and one multiplication.
//!
//! The stride follows the load, so that a [`PERIOD`] has about [`SAMPLES_PER_PERIOD`] samples. After a period with a
//! count of 100,000, the stride is 100,000 / 4,096 = 24, rounded up to a power of two: 32. The load may also rise
//! within a period, so the stride doubles after every [`SAMPLES_PER_PERIOD`] samples.
//!
//! A report covers the current and the previous period. It shows a credential, such as an API key, only as a *mask*
//! that hides most of it. An operator may later ask for the counter of a masked key. So the node remembers each such
//! counter under an *alias*: a hash that can be computed from either the credential or its mask.

mod key_name;
mod sketch;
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
    AppliedLimit, AppliedLimits, Decision, DirectCounter, KeyHash, Limit, Nanos, Question, Subject,
};
use tollgate_wire::peer::{KeyCounts, TrafficReport};

use self::{
    key_name::{AliasedKey, KeyName},
    sketch::{KeyCount, Sketch},
};
use super::aliases::Aliases;

const PERIOD: Nanos = Nanos::from_millis(10_000);
/// The target number of samples in a period.
const SAMPLES_PER_PERIOD: u64 = 4_096;
/// 2^64 divided by the golden ratio.
const FIBONACCI_HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug)]
pub(crate) struct HotKeys {
    /// One check in this many is sampled. A power of two.
    stride: AtomicU64,
    periods: Mutex<Periods>,
    /// The aliases of the keys that have appeared in reports.
    reported_aliases: Mutex<Aliases>,
}

#[derive(Debug, Default)]
struct Periods {
    current: Period,
    previous: Period,
    /// The samples since the current period began or the stride last grew.
    samples: u64,
}

#[derive(Debug, Default)]
struct Period {
    started_at: Nanos,
    sketch: Sketch,
}

/// The keys of the current and the previous period, most frequent first.
struct Ranking {
    /// The time that the two periods cover.
    length: Nanos,
    keys: Vec<KeyCount>,
}

/// A sampled check, with the names of its keys.
pub(crate) struct Sample {
    names: SmallVec<[(KeyHash, KeyName); 2]>,
    /// The number of checks that it represents.
    weight: u64,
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
            reported_aliases: Mutex::default(),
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
        let weight = self.weight_if_sampled(number)?;
        let (Subject::Policy { attributes, .. }
        | Subject::Inline {
            key: attributes, ..
        }) = &question.subject;
        let aliased_key = |it: &AppliedLimit| {
            let alias = it.limit.alias_of(attributes)?;
            Some(AliasedKey { alias, key: it.key })
        };
        let aliases: Arc<[_]> = applied.iter().filter_map(aliased_key).collect();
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
        let weight = self.weight_if_sampled(number)?;
        let name = KeyName {
            text: counter.describe(&applied.limit),
            ..KeyName::default()
        };
        let names = SmallVec::from_iter([(applied.key, name)]);
        Some(Box::new(Sample { names, weight }))
    }

    /// The number of checks that this check represents; `None` if it is not sampled.
    fn weight_if_sampled(&self, number: u64) -> Option<u64> {
        let stride = self.stride.load(Ordering::Relaxed);
        // Hash the number: taking every nth check would miss keys of a client that rotates through them.
        let hash = number.wrapping_mul(FIBONACCI_HASH_FACTOR) >> 32;
        let is_multiple_of_stride = hash & stride.wrapping_sub(1) == 0;
        is_multiple_of_stride.then_some(stride)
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
            periods.current.sketch.add(KeyCount {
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
        let Ranking { length, keys } = self.rank(now);
        self.remember_aliases(&keys);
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
        let Ranking { length, mut keys } = self.rank(now);
        if let Some(rest) = keys.get_mut(TrafficReport::MAX_KEYS / 2..) {
            rest.sort_by_key(|it| Reverse(it.refused));
        }
        keys.truncate(TrafficReport::MAX_KEYS);
        self.remember_aliases(&keys);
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
        let sampled = self.periods.lock().aliases();
        let reported = self.reported_aliases.lock();
        let mut resolved = Vec::new();
        for &alias in aliases {
            let mut sampled_keys = sampled.iter().flat_map(|it| it.iter());
            let find_sampled = || sampled_keys.find(|it| it.alias == alias).map(|it| it.key);
            if let Some(key) = reported.key(alias).or_else(find_sampled) {
                resolved.push((alias, key));
            }
        }
        resolved
    }

    /// Keeps the aliases of reported keys, so that an operator can look those keys up after their period has ended.
    fn remember_aliases(&self, reported: &[KeyCount]) {
        let mut aliases = self.reported_aliases.lock();
        for aliased in reported.iter().flat_map(|it| it.name.aliases.iter()) {
            aliases.insert(aliased.alias, aliased.key);
        }
    }

    fn rank(&self, now: Nanos) -> Ranking {
        let mut periods = self.periods.lock();
        periods.rotate(now, &self.stride);
        let mut both = periods.previous.sketch.clone();
        for entry in periods.current.sketch.keys() {
            both.add(entry.clone());
        }
        let length = now.saturating_sub(periods.previous.started_at);
        drop(periods);
        let mut keys = both.into_keys();
        keys.sort_by(|one, other| {
            let by_name = || one.name.text.cmp(&other.name.text);
            other.checks.cmp(&one.checks).then_with(by_name)
        });
        Ranking { length, keys }
    }
}

impl Periods {
    /// Begins a new period if the current one is over, and sets the stride from its load. Discards its counts if it
    /// began two or more periods ago.
    fn rotate(&mut self, now: Nanos, stride: &AtomicU64) {
        let length = now.saturating_sub(self.current.started_at);
        if length < PERIOD {
            return;
        }
        let ended = std::mem::replace(&mut self.current, Period::starting_at(now));
        let checks_per_sample = ended.sketch.total() / SAMPLES_PER_PERIOD;
        let next_stride = checks_per_sample.checked_next_power_of_two().unwrap_or(1);
        stride.store(next_stride, Ordering::Relaxed);
        let is_recent = length < PERIOD.saturating_add(PERIOD);
        self.previous = match is_recent {
            true => ended,
            false => Period::starting_at(now),
        };
        self.samples = 0;
    }

    /// The aliases of each key in the two periods.
    fn aliases(&self) -> Vec<Arc<[AliasedKey]>> {
        let (current, previous) = (&self.current.sketch, &self.previous.sketch);
        let keys = current.keys().iter().chain(previous.keys());
        keys.map(|it| Arc::clone(&it.name.aliases)).collect()
    }
}

impl Period {
    fn starting_at(now: Nanos) -> Self {
        Self {
            started_at: now,
            sketch: Sketch::default(),
        }
    }
}
