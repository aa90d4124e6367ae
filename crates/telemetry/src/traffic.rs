//! Records the checks that this node receives from its callers, and reports them to operators and peers.
//!
//! A check costs one atomic addition to a running total. Each limit has its own totals, called its *tally*. The
//! maintenance task copies the totals into a [`History`], which covers the last hour. The history of all checks has a
//! sample every second (128 KiB for the hour), and that of each limit has one every ten seconds (16 KiB, and 8 KiB
//! each for its skipped and its forwarded checks). [`shadow`] keeps the refusals in shadow mode for a day.

mod shadow;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use tollgate_cluster::snapshot::Counter;
use tollgate_limit::{DecidedBy, Decider, Limit, LimitCheck, MatchSnapshot, Nanos, Tally};
use tollgate_store::Store;
use tollgate_wire::peer::{
    CheckCounts, LimitChecks, LimitCounts, PeriodSnapshot, Query, QueryReply, TrafficSnapshot,
    sharing::TenantSnapshot,
};

use self::shadow::{RefusalsByMode, ShadowHistory};
use crate::{
    closed_keys::ClosedKeys,
    history,
    hot_keys::{HotKeys, RefusalKind},
    retention::RETENTION,
    tenant_names::TenantNames,
};

const CHECKS_INTERVAL: Nanos = Nanos::from_millis(1_000);
const LIMIT_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// The time over which current rates are averaged.
const RECENT: Nanos = Nanos::from_millis(10_000);
const HOUR: Nanos = Nanos::from_millis(3_600_000);

#[derive(Debug)]
pub struct Traffic {
    pub health: OnceLock<JsonSource>,
    /// Set if the node has events.
    pub usage: OnceLock<JsonSource>,
    pub tap: OnceLock<JsonSource>,
    pub history: Arc<history::History>,
    pub hot: HotKeys,
    pub tenant_names: TenantNames,
    pub closed_keys: ClosedKeys,
    /// One tally for all *inline* limits, which come with a request instead of from a policy and so are unbounded in
    /// number.
    pub inline_tally: Tally,
    admitted: Counter,
    refused: Counter,
    by_fallback: Counter,
    /// The admitted checks that a limit in shadow mode would have refused.
    would_refuse: Counter,
    started: Nanos,
    histories: Mutex<Histories>,
}

/// Writes a response whose content only the program knows. It gets the query's JSON, which may be empty.
pub struct JsonSource(pub Box<dyn Fn(&str) -> String + Send + Sync>);

impl fmt::Debug for JsonSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JsonSource")
    }
}

/// The checks of a limit in the last hour, or since a reload changed it.
#[derive(Debug)]
pub struct LimitActivity {
    pub limit: Arc<Limit>,
    pub applied: u64,
    pub skipped: u64,
}

#[derive(Debug)]
struct Histories {
    checks: History,
    inline: History,
    would_refuse: ShadowHistory,
    inline_refusals: RefusalsByMode,
    matches_aged_at: Nanos,
    /// By policy and name.
    limits: BTreeMap<(String, String), (Arc<Limit>, LimitHistory)>,
}

#[derive(Debug)]
struct LimitHistory {
    decided: History,
    skipped: History<u64>,
    remote: History<u64>,
    refusals: RefusalsByMode,
    /// The totals when the limit's current definition was loaded.
    decided_at_load: CheckCounts,
    skipped_at_load: u64,
}

/// Divides the past into the steps of a chart: [`TrafficSnapshot::STEPS`] complete ones, then the current one.
///
/// At 12:00:20, one-minute steps have a `length_ms` of 60,000 and a `current_ms` of 20,000. The node that asks sends
/// both to all nodes, so their steps line up and can be summed even if their clocks differ.
#[derive(Clone, Copy, Debug)]
struct Steps {
    length_ms: u64,
    /// How much of the current step has passed.
    current_ms: u64,
}

impl Steps {
    /// How long ago a step began. Step 0 is the current one, and step 1 is the one before it.
    fn start_age(self, step: u32) -> Nanos {
        Nanos::from_millis(self.current_ms + u64::from(step) * self.length_ms)
    }
}

impl Traffic {
    pub fn new(now: Nanos, history: Arc<history::History>) -> Self {
        let zero = Sample {
            at: now,
            totals: CheckCounts::default(),
        };
        let inline_tally = Tally::default();
        let inline_refusals = RefusalsByMode::new(now, &inline_tally);
        Self {
            health: OnceLock::new(),
            usage: OnceLock::new(),
            tap: OnceLock::new(),
            hot: HotKeys::default(),
            history,
            tenant_names: TenantNames::default(),
            closed_keys: ClosedKeys::default(),
            inline_tally,
            admitted: Counter::default(),
            refused: Counter::default(),
            by_fallback: Counter::default(),
            would_refuse: Counter::default(),
            started: now,
            histories: Mutex::new(Histories {
                checks: History::new(CHECKS_INTERVAL, zero),
                inline: History::new(LIMIT_INTERVAL, zero),
                would_refuse: ShadowHistory::new(CHECKS_INTERVAL, now, 0),
                inline_refusals,
                matches_aged_at: now,
                limits: BTreeMap::new(),
            }),
        }
    }

    /// Counts one check, given the decisions of all its limits.
    #[inline]
    pub fn count(&self, limits: &[LimitCheck]) {
        let mut is_refused = false;
        let mut would_refuse = false;
        for refusal in limits.iter().filter(|limit| !limit.verdict.is_allowed()) {
            match refusal.rule.is_enforced() {
                true => is_refused = true,
                false => would_refuse = true,
            }
        }
        match is_refused {
            true => self.refused.increment(),
            false => self.admitted.increment(),
        }
        if would_refuse && !is_refused {
            self.would_refuse.increment();
        }
        if limits.iter().any(|it| it.decider == Decider::Fallback) {
            self.by_fallback.increment();
        }
    }

    /// Counts a request that is blocked or invalid.
    pub fn count_refusal_without_counter(&self) {
        self.refused.increment();
    }

    /// Sets the limits to keep a history of. A limit that keeps its tally across a policy reload keeps its history.
    pub fn track(&self, at: Nanos, limits: impl Iterator<Item = Arc<Limit>>) {
        let mut histories = self.histories.lock();
        let mut before = std::mem::take(&mut histories.limits);
        for limit in limits {
            let name = (limit.policy().to_owned(), limit.name().to_owned());
            let (decided_at_load, skipped_at_load) =
                (totals_of(limit.tally()), limit.tally().skipped());
            let known = before.remove(&name);
            let history = match known.filter(|(old, _)| std::ptr::eq(old.tally(), limit.tally())) {
                Some((old, history)) if old.fingerprint() == limit.fingerprint() => history,
                Some((_, history)) => LimitHistory {
                    decided_at_load,
                    skipped_at_load,
                    ..history
                },
                None => {
                    let totals = decided_at_load;
                    let decided = History::new(LIMIT_INTERVAL, Sample { at, totals });
                    let totals = skipped_at_load;
                    let skipped = History::new(LIMIT_INTERVAL, Sample { at, totals });
                    let totals = limit.tally().remote();
                    LimitHistory {
                        remote: History::new(LIMIT_INTERVAL, Sample { at, totals }),
                        refusals: RefusalsByMode::new(at, limit.tally()),
                        decided,
                        skipped,
                        decided_at_load,
                        skipped_at_load,
                    }
                }
            };
            histories.limits.insert(name, (limit, history));
        }
    }

    /// Takes the samples that are due.
    pub fn sample(&self, now: Nanos) {
        self.hot.expire(now);
        let mut histories = self.histories.lock();
        if now.saturating_sub(histories.matches_aged_at) >= MatchSnapshot::TICK {
            histories.matches_aged_at = now;
            for (limit, _) in histories.limits.values() {
                limit.age_matches();
            }
        }
        histories.checks.record(now, || self.totals());
        histories
            .inline
            .record(now, || totals_of(&self.inline_tally));
        histories
            .would_refuse
            .record(now, &|| self.would_refuse.value());
        histories.inline_refusals.record(now, &self.inline_tally);
        for (limit, history) in histories.limits.values_mut() {
            history.refusals.record(now, limit.tally());
            history.decided.record(now, || totals_of(limit.tally()));
            history.skipped.record(now, || limit.tally().skipped());
            history.remote.record(now, || limit.tally().remote());
        }
    }

    pub fn limit_activity(&self, at: Nanos) -> Vec<LimitActivity> {
        let histories = self.histories.lock();
        let limits = histories.limits.values().map(|(limit, history)| {
            let totals = totals_of(limit.tally());
            let decided = history.decided.counts_in_last(HOUR, Sample { at, totals });
            let decided = decided.zip(difference(totals, history.decided_at_load), u64::min);
            let totals = limit.tally().skipped();
            let skipped = history.skipped.counts_in_last(HOUR, Sample { at, totals });
            LimitActivity {
                limit: Arc::clone(limit),
                applied: decided.admitted.saturating_add(decided.refused),
                skipped: skipped.min(difference(totals, history.skipped_at_load)),
            }
        });
        limits.collect()
    }

    pub fn forget_skips(&self, counters_ids: &[u64]) {
        for (limit, history) in self.histories.lock().limits.values_mut() {
            if counters_ids.contains(&limit.counters_id()) {
                history.skipped_at_load = limit.tally().skipped();
                limit.record_match();
            }
        }
    }

    pub fn recent_checks(&self, at: Nanos) -> CheckCounts {
        let (histories, totals) = (self.histories.lock(), self.totals());
        histories
            .checks
            .counts_in_last(RECENT, Sample { at, totals })
    }

    /// This node's reply to an operator's query.
    pub fn respond(&self, now: Nanos, unix_ms: u64, store: &Store, query: &Query) -> QueryReply {
        let json =
            |source: &OnceLock<JsonSource>, filter| source.get().map(|source| source.0(filter));
        match query {
            Query::Health => QueryReply::Health(json(&self.health, "").unwrap_or_default()),
            Query::Events => QueryReply::Events(match self.usage.get() {
                Some(_) => self.history.events(),
                None => "null".to_owned(),
            }),
            Query::Tap(filter) => QueryReply::Tap(json(&self.tap, filter).unwrap_or_default()),
            Query::Traffic { step_ms, lag_ms } => {
                QueryReply::Traffic(Box::new(self.full_snapshot(now, *step_ms, *lag_ms)))
            }
            Query::Tenants => QueryReply::Tenants(self.tenant_snapshot(now, unix_ms, store)),
            Query::History(query) => {
                QueryReply::History(self.history.look_up(unix_ms, query).map(Box::new))
            }
            Query::Aliases(aliases) => {
                QueryReply::Aliases(self.hot.resolve(aliases, &self.history))
            }
            Query::Erase(values) => QueryReply::Erase(self.history.erase(values)),
            Query::Usage(poll) => {
                QueryReply::Usage(json(&self.usage, poll).unwrap_or_else(|| "null".to_owned()))
            }
        }
    }

    fn tenant_snapshot(&self, now: Nanos, unix_ms: u64, store: &Store) -> TenantSnapshot {
        let parts = self.tenant_names.parts();
        let wanted = parts.iter().map(|part| part.low()).collect();
        let sums = self.history.counters(unix_ms, &wanted);
        let parts = parts.into_iter();
        let refusals = parts.filter_map(|part| Some((part, sums.get(&part.low())?.count)));
        TenantSnapshot {
            shares: store.tenant_shares(
                now,
                TenantSnapshot::MAX_BUCKETS,
                TenantSnapshot::TENANTS_PER_BUCKET,
            ),
            names: self.tenant_names.all(),
            buckets: store.shared_buckets(now, TenantSnapshot::MAX_BUCKETS),
            refusals: refusals.collect(),
        }
    }

    fn full_snapshot(&self, now: Nanos, step_ms: u32, lag_ms: u32) -> TrafficSnapshot {
        let steps = Steps {
            length_ms: step_ms.into(),
            // The last complete step ended `lag_ms` ago, so the current step has lasted that long.
            current_ms: lag_ms.into(),
        };
        let mut snapshot = self.snapshot(now, steps);
        let span = steps.start_age(TrafficSnapshot::STEPS);
        snapshot.shadow = Some(Box::new(shadow::snapshot(self, now, span, &snapshot)));

        snapshot.period = PeriodSnapshot {
            refused: self.hot.most_refused(now, span, RefusalKind::Both),
            skipped: self.checks_by_limit(now, span, Tally::skipped, |it| &it.skipped),
            remote: self.checks_by_limit(now, span, Tally::remote, |it| &it.remote),
        };
        snapshot
    }

    /// Reports the busiest keys, the checks over time, and the busiest limits.
    fn snapshot(&self, at: Nanos, steps: Steps) -> TrafficSnapshot {
        let uptime = at.saturating_sub(self.started);
        let (keys_span, keys) = self.hot.busiest(at, RefusalKind::Both);
        let mut snapshot = TrafficSnapshot {
            uptime_ms: uptime.ceil_millis(),
            recent_ms: uptime.min(RECENT).ceil_millis(),
            keys_ms: keys_span.min(uptime).ceil_millis(),
            keys,
            ..TrafficSnapshot::default()
        };
        let histories = self.histories.lock();
        let current = Sample {
            at,
            totals: self.totals(),
        };
        snapshot.recent = histories.checks.counts_in_last(RECENT, current);
        snapshot.history = checks_per_step(&histories.checks, current, steps);
        let whole_chart = steps.start_age(TrafficSnapshot::STEPS);
        snapshot.limits = self.busiest_limits(&histories, at, whole_chart);
        snapshot
    }

    /// The limits that had checks in the last `span`, busiest first.
    fn busiest_limits(&self, histories: &Histories, at: Nanos, span: Nanos) -> Vec<LimitCounts> {
        let limits = histories.limits.values();
        let limits =
            limits.map(|(it, history)| (it.policy(), it.name(), it.tally(), &history.decided));
        let inline = ("", "inline", &self.inline_tally, &histories.inline);
        let mut busiest = Vec::new();
        for (policy, name, tally, history) in limits.chain([inline]) {
            let totals = totals_of(tally);
            let mut counts = LimitCounts {
                recent: history.counts_in_last(RECENT, Sample { at, totals }),
                total: history.counts_in_last(span, Sample { at, totals }),
                ..LimitCounts::default()
            };
            if counts.total != CheckCounts::default() {
                (counts.policy, counts.name) = (policy.to_owned(), name.to_owned());
                busiest.push(counts);
            }
        }
        keep_busiest(&mut busiest);
        busiest
    }

    /// The limits whose `total` has grown in the last `span`, those with the most first.
    fn checks_by_limit(
        &self,
        at: Nanos,
        span: Nanos,
        total: fn(&Tally) -> u64,
        history_of: fn(&LimitHistory) -> &History<u64>,
    ) -> Vec<LimitChecks> {
        let mut limits = Vec::new();
        for ((policy, name), (limit, history)) in &self.histories.lock().limits {
            let totals = total(limit.tally());
            let checks = history_of(history).counts_in_last(span, Sample { at, totals });
            if checks > 0 {
                let (policy, name) = (policy.clone(), name.clone());
                limits.push(LimitChecks {
                    policy,
                    name,
                    checks,
                });
            }
        }
        limits.sort_by_key(|it| Reverse(it.checks));
        limits.truncate(TrafficSnapshot::MAX_LIMITS);
        limits
    }

    fn totals(&self) -> CheckCounts {
        let by_fallback = self.by_fallback.value();
        CheckCounts::new(self.admitted.value(), self.refused.value(), by_fallback)
    }
}

fn keep_busiest(limits: &mut Vec<LimitCounts>) {
    limits.sort_by_key(|it| Reverse(it.total.admitted.saturating_add(it.total.refused)));
    limits.truncate(TrafficSnapshot::MAX_LIMITS);
}

/// The checks in each step, oldest first. The last entry is the current, incomplete step.
fn checks_per_step(history: &History, current: Sample, steps: Steps) -> Vec<CheckCounts> {
    let since_start_of = |step| history.counts_in_last(steps.start_age(step), current);
    let complete = (1..=TrafficSnapshot::STEPS).rev();
    let complete = complete.map(|step| difference(since_start_of(step), since_start_of(step - 1)));
    complete.chain([since_start_of(0)]).collect()
}

fn totals_of(tally: &Tally) -> CheckCounts {
    let deciders = [
        DecidedBy::Owner,
        DecidedBy::Standby,
        DecidedBy::Cached,
        DecidedBy::Fallback,
        DecidedBy::Switch,
    ];
    CheckCounts::new(
        deciders.iter().map(|by| tally.allowed(*by)).sum(),
        deciders.iter().map(|by| tally.refused(*by)).sum(),
        tally.allowed(DecidedBy::Fallback) + tally.refused(DecidedBy::Fallback),
    )
}

/// Running totals, from which the number of checks in any recent span can be read. A sample takes 32 bytes.
#[derive(Debug)]
struct History<T = CheckCounts> {
    /// The least time between two samples, which bounds their number.
    interval: Nanos,
    /// The longest span that can be read.
    retention: Nanos,
    /// Never empty, oldest first.
    samples: VecDeque<Sample<T>>,
}

/// The running totals at one time.
#[derive(Clone, Copy, Debug)]
struct Sample<T = CheckCounts> {
    at: Nanos,
    totals: T,
}

trait Counts: Copy + PartialEq {
    /// Combines each count with the same count of `other`.
    fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self;
}

impl Counts for CheckCounts {
    fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self::zip(self, other, combine)
    }
}

impl Counts for u64 {
    fn zip(self, other: Self, combine: impl Fn(Self, Self) -> Self) -> Self {
        combine(self, other)
    }
}

impl<T: Counts> History<T> {
    fn new(interval: Nanos, first: Sample<T>) -> Self {
        Self {
            interval,
            retention: RETENTION,
            samples: VecDeque::from([first]),
        }
    }

    /// Takes a sample if one is due, and drops those that are no longer needed.
    fn record(&mut self, at: Nanos, totals: impl FnOnce() -> T) {
        let last = self.samples.back();
        if last.is_some_and(|last| at.saturating_sub(last.at) < self.interval) {
            return;
        }
        let totals = totals();
        // An idle period keeps only its first and its last sample.
        let newest = self.samples.iter().rev().take(2);
        if newest.filter(|it| it.totals == totals).count() == 2 {
            self.samples.pop_back();
        }
        self.samples.push_back(Sample { at, totals });
        let is_old = |it: &Sample<T>| at.saturating_sub(it.at) > self.retention;
        // Keep one sample that is too old, because the longest span starts between it and the next sample.
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
    }

    /// The checks in the `span` before `current`. Checks between two samples count as evenly spread.
    fn counts_in_last(&self, span: Nanos, current: Sample<T>) -> T {
        let start = current.at.saturating_sub(span);
        let next = self.samples.partition_point(|it| it.at <= start);
        let after = self.samples.get(next).unwrap_or(&current);
        let before = next.checked_sub(1).and_then(|it| self.samples.get(it));
        let totals_at_start = before.map_or(after.totals, |before| {
            let elapsed = u128::from(start.saturating_sub(before.at).as_nanos());
            let interval = u128::from(after.at.saturating_sub(before.at).as_nanos()).max(1);
            before.totals.zip(after.totals, |from, to| {
                let gained = u128::from(to.saturating_sub(from)) * elapsed / interval;
                from.saturating_add(u64::try_from(gained).unwrap_or(u64::MAX))
            })
        });
        difference(current.totals, totals_at_start)
    }
}

/// Subtracts each count of `part` from the same count of `whole`.
fn difference<T: Counts>(whole: T, part: T) -> T {
    whole.zip(part, u64::saturating_sub)
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;
    use tollgate_wire::peer::CheckCounts;

    use super::{History, Sample};

    fn seconds(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1_000)
    }

    /// Offers a sample each second up to `end`, to a history that takes one in ten.
    fn filled(end: u64, admitted: impl Fn(u64) -> u64) -> (History, Sample) {
        let sample = |second| Sample {
            at: seconds(second),
            totals: CheckCounts::new(admitted(second), 0, 0),
        };
        let mut history = History::new(seconds(10), sample(0));
        for second in 1..=end {
            history.record(seconds(second), || sample(second).totals);
        }
        (history, sample(end))
    }

    #[test]
    fn a_day_of_checks_leaves_an_exact_hour_in_bounded_memory() {
        let (history, current) = filled(86_403, |second| second * 7);
        assert!(history.samples.len() <= 368, "{}", history.samples.len());
        for span in [0, 1, 5, 64, 3_600, 3_660] {
            assert_eq!(
                history.counts_in_last(seconds(span), current).admitted,
                span * 7
            );
        }
    }

    #[test]
    fn a_burst_keeps_its_time_between_idle_periods() {
        let (history, current) = filled(3_000, |second| if second > 1_000 { 500 } else { 0 });
        assert_eq!(history.samples.len(), 4);
        let admitted = |span| history.counts_in_last(seconds(span), current).admitted;
        assert_eq!([1_990, 2_000, 3_600].map(admitted), [0, 500, 500]);
    }
}
