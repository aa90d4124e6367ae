//! The keys that this node is asked for most, by name: counters know hashes alone.
//!
//! A sample of the checks is looked at, of many a smaller part, so that it costs the same however many there are.
//! What is told covers the last one to two [`PERIOD`]s. Invariant: a check that is not looked at pays one load and one
//! multiplication.

#[cfg(test)]
mod tests;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tollgate_limit::{
    Applied, AppliedLimits, Attributes, Decision, DirectCounter, KeyHash, Limit, Nanos, Question,
    Subject,
};

/// How long is counted before counting starts anew.
const PERIOD: Nanos = Nanos::from_millis(10_000);
/// About so many checks are looked at in a period.
const LOOKED_AT: u64 = 4_096;
/// Of a key's name so many characters of each value are kept.
const MOST_CHARS: usize = 64;

/// Counts a sample of checks by key.
#[derive(Debug)]
pub(crate) struct HotKeys {
    /// One of so many checks is looked at: a power of two.
    stride: AtomicU64,
    periods: Mutex<Periods>,
}

#[derive(Debug, Default)]
struct Periods {
    since: Nanos,
    /// Checks that were looked at since, or since the stride grew.
    looked_at: u64,
    current: Sketch,
    last: Sketch,
    /// When the last one began.
    last_since: Nanos,
}

/// A check that is looked at: the names of its keys.
pub(crate) struct Sample {
    names: SmallVec<[(KeyHash, String); 2]>,
    /// Of so many checks it is one.
    weight: u64,
}

/// A key that is asked for often.
#[derive(Clone, Debug)]
pub struct HotKey {
    /// Its limit.
    pub limit: Arc<Limit>,
    /// The attributes that it is counted by, `name=value` and more; long values are cut.
    pub name: String,
    /// Checks of it, about.
    pub checks: u64,
    /// Of these, refused by this limit.
    pub refused: u64,
}

/// The keys that a node was asked for most.
#[derive(Clone, Debug, Default)]
pub struct HotReport {
    /// How long was counted.
    pub length: Nanos,
    /// The most asked for first.
    pub keys: Vec<HotKey>,
}

impl Default for HotKeys {
    fn default() -> Self {
        Self {
            stride: AtomicU64::new(1),
            periods: Mutex::default(),
        }
    }
}

impl HotKeys {
    /// Whether the check of that number is looked at, and what it is called then.
    pub(crate) fn sample(
        &self,
        number: u64,
        question: &Question<'_>,
        applied: &AppliedLimits,
    ) -> Option<Sample> {
        let weight = self.weight(number)?;
        let (Subject::Policy { attributes, .. }
        | Subject::Inline {
            key: attributes, ..
        }) = &question.subject;
        let names = applied.iter();
        let names = names.map(|applied| (applied.key, name_of(&applied.limit, attributes)));
        Some(Sample {
            names: names.collect(),
            weight,
        })
    }

    /// The same for a check of a directly addressed counter.
    pub(crate) fn sample_direct(
        &self,
        number: u64,
        counter: &DirectCounter<'_>,
        applied: &Applied,
    ) -> Option<Sample> {
        let weight = self.weight(number)?;
        let names = SmallVec::from_iter([(applied.key, counter.describe(&applied.limit))]);
        Some(Sample { names, weight })
    }

    /// How many checks the one with this number stands for; `None` if it is not sampled.
    fn weight(&self, number: u64) -> Option<u64> {
        let weight = self.stride.load(Ordering::Relaxed);
        // Not each so many-th: clients ask in turn, too.
        let mixed = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (mixed & weight.wrapping_sub(1) == 0).then_some(weight)
    }

    /// What became of one that is looked at.
    pub(crate) fn record(&self, now: Nanos, sample: Sample, decision: &Decision) {
        let Sample { names, weight } = sample;
        let mut periods = self.periods.lock();
        periods.turn(now, &self.stride);
        for (key, name) in names {
            let mut limits = decision.limits.iter();
            let Some(limit) = limits.find(|limit| limit.key == key) else {
                continue;
            };
            periods.current.add(Counted {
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
        periods.looked_at = periods.looked_at.saturating_add(1);
        if periods.looked_at > LOOKED_AT {
            periods.looked_at = 0;
            self.stride
                .store(weight.saturating_mul(2), Ordering::Relaxed);
        }
    }

    /// The keys that were asked for most.
    pub(crate) fn report(&self, now: Nanos) -> HotReport {
        let mut periods = self.periods.lock();
        periods.turn(now, &self.stride);
        let mut both = periods.last.clone();
        for counted in periods.current.keys() {
            both.add(counted.clone());
        }
        let length = now.saturating_sub(periods.last_since);
        drop(periods);
        let keys = both.keys().iter().map(|counted| HotKey {
            limit: Arc::clone(&counted.limit),
            name: counted.name.clone(),
            checks: counted.checks,
            refused: counted.refused,
        });
        let mut keys: Vec<_> = keys.collect();
        keys.sort_by(|one, other| {
            other
                .checks
                .cmp(&one.checks)
                .then(one.name.cmp(&other.name))
        });
        HotReport { length, keys }
    }
}

impl Periods {
    /// Begins a new period if the current one is over.
    fn turn(&mut self, now: Nanos, stride: &AtomicU64) {
        let length = now.saturating_sub(self.since);
        if length < PERIOD {
            return;
        }
        let current = std::mem::take(&mut self.current);
        let many = current.total() / LOOKED_AT;
        // A power of two at least as large.
        let next = many.checked_next_power_of_two().unwrap_or(1).max(1);
        stride.store(next, Ordering::Relaxed);
        let is_just_over = length < PERIOD.saturating_add(PERIOD);
        (self.last, self.last_since) = if is_just_over {
            (current, self.since)
        } else {
            (Sketch::default(), now)
        };
        (self.since, self.looked_at) = (now, 0);
    }
}

/// What a key is called: the attributes that the limit counts by.
fn name_of(limit: &Limit, attributes: &Attributes<'_>) -> String {
    let mut name = String::new();
    for (attribute, value) in limit.display_key(attributes) {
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
        name.extend(chars.by_ref().take(MOST_CHARS));
        if chars.next().is_some() {
            name.push('…');
        }
    }
    name
}

/// Keys that are held.
const MOST_KEYS: usize = 128;

/// One key, and how often it came.
#[derive(Clone, Debug)]
struct Counted {
    key: KeyHash,
    limit: Arc<Limit>,
    name: String,
    checks: u64,
    /// Never overcounted.
    refused: u64,
}

/// The most frequent keys.
#[derive(Clone, Debug, Default)]
struct Sketch {
    keys: Vec<Counted>,
    total: u64,
}

impl Sketch {
    /// Adds what came.
    fn add(&mut self, counted: Counted) {
        self.total = self.total.saturating_add(counted.checks);
        let mut known = self.keys.iter_mut();
        if let Some(known) = known.find(|known| known.key == counted.key) {
            known.checks = known.checks.saturating_add(counted.checks);
            known.refused = known.refused.saturating_add(counted.refused);
            return;
        }
        if self.keys.len() < MOST_KEYS {
            self.keys.push(counted);
            return;
        }
        if let Some(least) = self.keys.iter_mut().min_by_key(|known| known.checks) {
            *least = Counted {
                checks: least.checks.saturating_add(counted.checks),
                ..counted
            };
        }
    }

    /// All that was added.
    const fn total(&self) -> u64 {
        self.total
    }

    /// What is held, in no order.
    fn keys(&self) -> &[Counted] {
        &self.keys
    }
}
