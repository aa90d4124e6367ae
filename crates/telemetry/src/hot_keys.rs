//! Finds the most frequently checked keys, and keeps their names: the store has only hashes.
//!
//! Recording every check would cost too much. So one check in `stride` is sampled, and counts `stride` times in a
//! fixed-size [`SpaceSaving`] sketch. An unsampled check costs one atomic load and one multiplication.
//!
//! The stride follows the load, so that a [`PERIOD`] has about [`SAMPLES_PER_PERIOD`] samples. After a period with a
//! count of 100,000, the stride is 100,000 / 4,096 = 24, rounded up to a power of two: 32. The load may also rise
//! within a period, so the stride doubles after every [`SAMPLES_PER_PERIOD`] samples.
//!
//! Most keys of a quiet node do not recur. A key's first sample, if admitted, therefore goes to [`FirstSamples`] and not
//! to the sketch. A snapshot adds that sample to the count of a key that the sketch has.
//!
//! A snapshot covers the current and the previous period; the [`refusals`] are kept for an hour, and those in shadow mode for a day.
//! It shows only the mask of a credential. An operator may later ask for the counter of a masked key, so the node remembers its alias.

mod first_samples;
mod key_name;
mod refusals;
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
use tollgate_cluster::snapshot::{HotKey, HotSnapshot};
use tollgate_limit::{
    Attributes, CheckRequest, Decision, DirectCounter, Enforcement, KeyHash, Limit, LimitCheck,
    Nanos, NowOrLater, SpaceSaving, Tracked,
};
use tollgate_wire::peer::{KeyCounts, PeriodSnapshot, RefusedKey, TrafficSnapshot};

use self::{
    first_samples::FirstSamples,
    key_name::{AliasedKey, Aliases, KeyName},
    refusals::{Description, LAST_DAY, LAST_HOUR, Refusals},
};
use crate::{closed_keys::ClosedKeys, history::History};

const PERIOD: Nanos = Nanos::from_millis(10_000);
/// The most keys that a period tracks.
const CAPACITY: usize = 128;
const SAMPLES_PER_PERIOD: u64 = 4_096;
/// 2^64 divided by the golden ratio.
const FIBONACCI_HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug)]
pub struct HotKeys {
    /// One check in this many is sampled. A power of two.
    stride: AtomicU64,
    periods: Mutex<Periods>,
    /// The aliases of the keys that have appeared in reports.
    reported_aliases: Mutex<Aliases>,
}

/// The refusals that a snapshot counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RefusalKind {
    Enforced,
    Shadow,
    Both,
}

#[derive(Debug)]
struct Periods {
    current: Period,
    previous: Period,
    first_samples: FirstSamples,
    /// The samples since the current period began or the stride last grew.
    samples: u64,
    /// The refusals share the lock of the periods, so that a sample takes only one.
    enforced: Refusals,
    /// A separate record, so that a trial cannot crowd out the keys that are really refused.
    shadow: Refusals,
    shadow_day: Refusals,
}

#[derive(Debug)]
struct Period {
    started_at: Nanos,
    /// The sketch's own count replaces [`KeyCount::checks`].
    sketch: SpaceSaving<KeyCount>,
    /// The total weight of the period's samples in [`FirstSamples`].
    first_weight: u64,
}

/// The keys of the current and the previous period, most frequent first.
struct Ranking {
    /// The time that the two periods cover.
    length: Nanos,
    keys: Vec<KeyCount>,
}

/// A check that is selected for sampling, and whose keys have no names yet.
#[derive(Debug)]
pub struct Draw {
    selected: Vec<LimitCheck>,
    weight: u64,
}

/// A sampled check, with the names of its keys.
#[derive(Debug)]
pub struct Sample {
    names: SmallVec<(KeyHash, Arc<KeyName>), 2>,
    /// The number of checks that it represents.
    weight: u64,
}

impl Default for HotKeys {
    fn default() -> Self {
        Self {
            stride: AtomicU64::new(1),
            periods: Mutex::new(Periods {
                current: Period::default(),
                previous: Period::default(),
                first_samples: FirstSamples::default(),
                samples: 0,
                enforced: Refusals::new(LAST_HOUR),
                shadow: Refusals::new(LAST_HOUR),
                shadow_day: Refusals::new(LAST_DAY),
            }),
            reported_aliases: Mutex::default(),
        }
    }
}

impl Sample {
    /// Names the keys of `named`, which are among `applied`. Builds a name only if `known_name` has none that still fits.
    fn new(
        attributes: &Attributes<'_>,
        selected: &[LimitCheck],
        named: &[&LimitCheck],
        weight: u64,
        known_name: impl Fn(&LimitCheck) -> Option<Arc<KeyName>>,
    ) -> Box<Self> {
        let aliased_key = |check: &LimitCheck| {
            let alias = check.limit.alias_of(attributes)?;
            Some(AliasedKey {
                alias,
                key: check.key,
            })
        };
        let aliases: Arc<[_]> = selected.iter().filter_map(aliased_key).collect();
        let name = |check: &LimitCheck| {
            known_name(check)
                .filter(|name| name.fits(check, attributes, &aliases))
                .unwrap_or_else(|| Arc::new(KeyName::new(check, attributes, Arc::clone(&aliases))))
        };
        let names = named.iter().map(|check| (check.key, name(check))).collect();
        Box::new(Self { names, weight })
    }

    /// Names the keys of a check that represents no traffic, in case one is banned.
    pub fn only_for_bans(attributes: &Attributes<'_>, selected: &[LimitCheck]) -> Box<Self> {
        let named: SmallVec<_, 2> = selected.iter().collect();
        Self::new(attributes, selected, &named, 0, |_| None)
    }

    /// Lists the bans that the decision shows.
    pub fn list_bans(&self, unix_ms: u64, decision: &Decision, history: &History) {
        // If a report exhausts a limit while its owner stalls, the ban starts later. A report has no weight.
        let is_ban_pending = |limit: &LimitCheck| {
            self.weight == 0
                && limit.limit.counts_responses()
                && limit.request().ban_after_report(&limit.verdict).is_some()
        };
        for limit in decision
            .limits
            .iter()
            .filter(|it| it.is_banned() || is_ban_pending(it))
        {
            if let Some((_, name)) = self.names.iter().find(|(key, _)| *key == limit.key) {
                let alias = name.aliases.iter().find(|it| it.key == limit.key);
                history.bans(limit.rule.enforcement).record(
                    unix_ms,
                    limit,
                    &name.text,
                    &name.attributes,
                    alias.map(|it| it.alias),
                );
            }
        }
    }
}

impl HotKeys {
    /// Returns a draw if the check with this sequence number is selected.
    #[inline]
    pub fn draw(&self, number: u64, selected: &[LimitCheck]) -> Option<Draw> {
        let weight = self.weight_if_sampled(number)?;
        let selected = selected.to_vec();
        Some(Draw { selected, weight })
    }

    /// Names the keys that [`record`](Self::record) may need. Returns `None` if nothing is left to record.
    ///
    /// A check that is already admitted needs names only for the keys that recur. A pending check may be refused after
    /// its request is gone, so it needs all of them.
    pub fn sample(
        &self,
        now: Nanos,
        draw: &Draw,
        request: &CheckRequest<'_>,
        checked: &NowOrLater<Decision>,
    ) -> Option<Box<Sample>> {
        let weight = draw.weight;
        let mut named = SmallVec::<&LimitCheck, 2>::new();
        if let NowOrLater::Now(Decision { limits, .. }) = checked
            && limits.iter().all(|limit| limit.verdict.is_allowed())
        {
            let mut periods = self.periods.lock();
            periods.rotate(now, &self.stride);
            named.extend(
                limits
                    .iter()
                    .filter(|limit| !periods.add_if_first(limit.key, weight)),
            );
            if named.is_empty() {
                periods.count_sample(weight, &self.stride);
                return None;
            }
        } else {
            named.extend(&draw.selected);
        }
        let known_name = |check: &LimitCheck| self.known_name(check);
        Some(Sample::new(
            request.subject.attributes(),
            &draw.selected,
            &named,
            weight,
            known_name,
        ))
    }

    /// The name of a key that is in the sketch, unless a reload has replaced its limit.
    fn known_name(&self, check: &LimitCheck) -> Option<Arc<KeyName>> {
        let periods = self.periods.lock();
        let known = periods.current.sketch.get(check.key)?;
        Arc::ptr_eq(&known.limit, &check.limit).then(|| Arc::clone(&known.name))
    }

    /// Draws and names a check of a counter that the caller names directly instead of through a policy.
    #[inline]
    pub fn sample_direct(
        &self,
        number: u64,
        counter: &DirectCounter<'_>,
        selected: &LimitCheck,
    ) -> Option<Box<Sample>> {
        let weight = self.weight_if_sampled(number)?;
        let name = KeyName {
            text: counter.describe(&selected.limit),
            ..KeyName::default()
        };
        let names = SmallVec::from_iter([(selected.key, Arc::new(name))]);
        Some(Box::new(Sample { names, weight }))
    }

    /// The number of checks that this check represents; `None` if it is not sampled.
    #[inline]
    fn weight_if_sampled(&self, number: u64) -> Option<u64> {
        let stride = self.stride.load(Ordering::Relaxed);
        // Hash the number: taking every nth check would miss keys of a client that rotates through them.
        let hash = number.wrapping_mul(FIBONACCI_HASH_FACTOR) >> 32;
        let is_multiple_of_stride = hash & stride.wrapping_sub(1) == 0;
        is_multiple_of_stride.then_some(stride)
    }

    pub fn record(
        &self,
        now: Nanos,
        sample: Sample,
        decision: &Decision,
        closed_keys: &ClosedKeys,
    ) {
        let Sample { names, weight } = sample;
        if weight == 0 {
            return;
        }
        let mut periods = self.periods.lock();
        periods.rotate(now, &self.stride);
        for limit in decision.limits.iter().filter(|it| !it.verdict.is_allowed()) {
            if let Some((_, name)) = names.iter().find(|(key, _)| *key == limit.key) {
                let others = || names.iter().map(|(_, other)| &**other);
                let describe = || Description {
                    policy: limit.limit.policy().into(),
                    limit: limit.limit.name().into(),
                    name: Arc::clone(name),
                    seen_with: name.other_attributes(others()),
                };
                let add = |refusals: &mut Refusals| {
                    let description = refusals.add(now, limit.key, weight, describe);
                    Description::narrow(description, |pair| {
                        others().any(|other| other.attributes.contains(pair))
                    });
                };
                if limit.rule.is_enforced() {
                    add(&mut periods.enforced);
                } else {
                    add(&mut periods.shadow);
                    add(&mut periods.shadow_day);
                }
                closed_keys.record_refusal(now, limit, &name.text);
            }
        }
        for (key, name) in names {
            let mut limits = decision.limits.iter();
            let Some(limit) = limits.find(|limit| limit.key == key) else {
                continue;
            };
            if limit.verdict.is_allowed() && periods.add_if_first(key, weight) {
                continue;
            }
            add_to(
                &mut periods.current.sketch,
                key,
                KeyCount {
                    limit: Arc::clone(&limit.limit),
                    name,
                    checks: weight,
                    enforced: if limit.refuses() { weight } else { 0 },
                    refused: if limit.verdict.is_allowed() {
                        0
                    } else {
                        weight
                    },
                },
            );
        }
        periods.count_sample(weight, &self.stride);
    }

    /// The most frequent keys of the current and the previous period.
    pub fn snapshot(&self, now: Nanos) -> HotSnapshot {
        let Ranking { length, keys } = self.rank(now);
        self.remember_aliases(keys.iter().map(|entry| &*entry.name));
        let keys = keys.into_iter().map(|entry| HotKey {
            policy: (entry.name.block.as_deref())
                .map_or_else(|| entry.limit.policy(), LimitCheck::policy)
                .to_owned(),
            limit: entry.limit.name().to_owned(),
            name: entry.name.text.clone(),
            checks: entry.checks,
            refused: entry.refused,
        });
        let keys = keys.collect();
        HotSnapshot { length, keys }
    }

    /// As many of those keys as a [`TrafficSnapshot`] takes, and the time that they cover. Half are the most frequent,
    /// and half the most refused of the rest.
    pub(crate) fn busiest(&self, now: Nanos, kind: RefusalKind) -> (Nanos, Vec<KeyCounts>) {
        let Ranking { length, mut keys } = self.rank(now);
        for key in &mut keys {
            key.refused = match kind {
                RefusalKind::Enforced => key.enforced,
                RefusalKind::Shadow => key.refused.saturating_sub(key.enforced),
                RefusalKind::Both => key.refused,
            };
        }
        if let Some(rest) = keys.get_mut(TrafficSnapshot::MAX_KEYS / 2..) {
            rest.sort_by_key(|it| Reverse(it.refused));
        }
        keys.truncate(TrafficSnapshot::MAX_KEYS);
        self.remember_aliases(keys.iter().map(|entry| &*entry.name));
        let counts = keys.into_iter().map(|entry| {
            let mut counts = zero_counts(entry.limit.policy(), entry.limit.name(), entry.name);
            (counts.checks, counts.refused) = (entry.checks, entry.refused);
            counts
        });
        (length, counts.collect())
    }

    /// The most refused keys of the last `span`, as many as a [`PeriodSnapshot`] takes.
    pub(crate) fn most_refused(
        &self,
        now: Nanos,
        span: Nanos,
        kind: RefusalKind,
    ) -> Vec<RefusedKey> {
        let periods = self.periods.lock();
        let start = now.saturating_sub(span);
        let mut totals = match kind {
            RefusalKind::Enforced => Refusals::since(&[&periods.enforced], start),
            RefusalKind::Shadow => Refusals::since(&[&periods.shadow_day], start),
            RefusalKind::Both => Refusals::since(&[&periods.enforced, &periods.shadow], start),
        };
        drop(periods);
        totals.truncate(PeriodSnapshot::MAX_KEYS);
        self.remember_aliases(totals.iter().map(|total| &*total.description.name));
        let keys = totals.iter().map(|total| {
            let mut key = zero_counts(
                &total.description.policy,
                &total.description.limit,
                Arc::clone(&total.description.name),
            );
            (key.checks, key.refused) = (total.refused, total.refused);
            RefusedKey {
                key,
                idle_ms: now.saturating_sub(total.last_at).ceil_millis(),
                seen_with: total.description.seen_with.clone(),
            }
        });
        keys.collect()
    }

    /// Forgets the names of refused keys that no snapshot can cover.
    pub(crate) fn expire(&self, now: Nanos) {
        let mut periods = self.periods.lock();
        periods.enforced.expire(now);
        periods.shadow.expire(now);
        periods.shadow_day.expire(now);
    }

    /// Those of the aliases that this node has reported, banned or recently named, each with its counter's key.
    pub fn resolve(&self, aliases: &[KeyHash], history: &History) -> Vec<(KeyHash, KeyHash)> {
        let sampled = self.periods.lock().aliases();
        let reported = self.reported_aliases.lock();
        let mut resolved = Vec::new();
        for &alias in aliases {
            let mut sampled_keys = sampled.iter().flat_map(|it| it.iter());
            let find_sampled = || sampled_keys.find(|it| it.alias == alias).map(|it| it.key);
            let find_banned = || {
                let mut modes = [Enforcement::Enforced, Enforcement::Shadow].into_iter();
                modes.find_map(|mode| history.bans(mode).resolve(alias))
            };
            if let Some(key) = reported
                .key(alias)
                .or_else(find_sampled)
                .or_else(find_banned)
            {
                resolved.push((alias, key));
            }
        }
        resolved
    }

    /// Keeps the aliases of reported keys, so that an operator can look those keys up after their period has ended.
    fn remember_aliases<'a>(&self, reported: impl Iterator<Item = &'a KeyName>) {
        let mut aliases = self.reported_aliases.lock();
        for aliased in reported.flat_map(|it| it.aliases.iter()) {
            aliases.insert(aliased.alias, aliased.key);
        }
    }

    fn rank(&self, now: Nanos) -> Ranking {
        let mut periods = self.periods.lock();
        periods.rotate(now, &self.stride);
        let mut both = periods.previous.sketch.clone();
        for tracked in periods.current.sketch.iter() {
            add_to(&mut both, tracked.key, KeyCount::of(tracked));
        }
        let length = now.saturating_sub(periods.previous.started_at);
        let with_first_sample = |tracked: &Tracked<KeyCount>| {
            let mut key = KeyCount::of(tracked);
            key.checks = key
                .checks
                .saturating_add(periods.first_samples.weight_of(tracked.key));
            key
        };
        let mut keys: Vec<_> = both.iter().map(with_first_sample).collect();
        drop(periods);
        keys.sort_by(|one, other| {
            let by_name = || one.name.text.cmp(&other.name.text);
            other.checks.cmp(&one.checks).then_with(by_name)
        });
        Ranking { length, keys }
    }
}

fn zero_counts(policy: &str, limit: &str, name: Arc<KeyName>) -> KeyCounts {
    let name = Arc::unwrap_or_clone(name);
    let mut counts = KeyCounts::default();
    let policy = name.block.as_deref().map_or(policy, LimitCheck::policy);
    policy.clone_into(&mut counts.policy);
    limit.clone_into(&mut counts.limit);
    counts.is_block = name.block.is_some();
    (counts.name, counts.attributes, counts.tier) = (name.text, name.attributes, name.tier);
    counts
}

impl Periods {
    /// Counts an admitted sample without a name, if it is its key's first. Otherwise it belongs in the sketch.
    fn add_if_first(&mut self, key: KeyHash, weight: u64) -> bool {
        let is_first = self
            .first_samples
            .insert(key, self.current.started_at, weight);
        if is_first {
            self.current.first_weight = self.current.first_weight.saturating_add(weight);
        }
        is_first
    }

    fn count_sample(&mut self, weight: u64, stride: &AtomicU64) {
        self.samples = self.samples.saturating_add(1);
        if self.samples > SAMPLES_PER_PERIOD {
            self.samples = 0;
            stride.store(weight.saturating_mul(2), Ordering::Relaxed);
        }
    }

    /// Begins a new period if the current one is over, and sets the stride from its load. Discards its counts if it
    /// began two or more periods ago.
    fn rotate(&mut self, now: Nanos, stride: &AtomicU64) {
        let length = now.saturating_sub(self.current.started_at);
        if length < PERIOD {
            return;
        }
        let ended = std::mem::replace(&mut self.current, Period::starting_at(now));
        let named_weight: u64 = ended.sketch.iter().map(|key| key.count).sum();
        let checks_per_sample =
            named_weight.saturating_add(ended.first_weight) / SAMPLES_PER_PERIOD;
        let next_stride = checks_per_sample.checked_next_power_of_two().unwrap_or(1);
        stride.store(next_stride, Ordering::Relaxed);
        let is_recent = length < PERIOD.saturating_add(PERIOD);
        self.previous = match is_recent {
            true => ended,
            false => Period::starting_at(now),
        };
        self.first_samples.expire_before(self.previous.started_at);
        self.samples = 0;
    }

    /// The aliases of each key in the two periods.
    fn aliases(&self) -> Vec<Arc<[AliasedKey]>> {
        let (current, previous) = (&self.current.sketch, &self.previous.sketch);
        let keys = current.iter().chain(previous.iter());
        keys.map(|key| Arc::clone(&key.value.name.aliases))
            .collect()
    }
}

impl Period {
    fn starting_at(now: Nanos) -> Self {
        Self {
            started_at: now,
            sketch: SpaceSaving::new(CAPACITY),
            first_weight: 0,
        }
    }
}

impl Default for Period {
    fn default() -> Self {
        Self::starting_at(Nanos::ZERO)
    }
}

#[derive(Clone, Debug)]
struct KeyCount {
    limit: Arc<Limit>,
    name: Arc<KeyName>,
    checks: u64,
    /// Never overcounted: unlike `checks`, it is not inherited from an evicted key.
    refused: u64,
    /// Those of `refused` that were not in shadow mode.
    enforced: u64,
}

impl KeyCount {
    fn of(tracked: &Tracked<Self>) -> Self {
        Self {
            checks: tracked.count,
            ..tracked.value.clone()
        }
    }
}

fn add_to(sketch: &mut SpaceSaving<KeyCount>, key: KeyHash, added: KeyCount) {
    let known = sketch.add(key, added.checks, || KeyCount {
        refused: 0,
        enforced: 0,
        ..added.clone()
    });
    known.refused = known.refused.saturating_add(added.refused);
    known.enforced = known.enforced.saturating_add(added.enforced);
    known.name = added.name;
}
