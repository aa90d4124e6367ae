//! Records the checks that this node receives from its callers, and reports them to operators and peers.
//!
//! A check costs one atomic addition. The maintenance task copies the running totals into a [`History`]: each second
//! for all checks (at most 128 KiB), and every ten seconds for each limit (at most 16 KiB).

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tollgate_limit::{DecidedBy, Limit, LimitDecision, Nanos, Tally};
use tollgate_wire::peer::{CheckCounts, Inspection, LimitCounts, TrafficReport};

use super::{
    history::{History, Sample},
    hot_keys::HotKeys,
    metrics::Counter,
};

const CHECKS_INTERVAL: Nanos = Nanos::from_millis(1_000);
const LIMIT_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// The time over which current rates are averaged.
const RECENT: Nanos = Nanos::from_millis(10_000);

#[derive(Debug)]
pub(crate) struct Traffic {
    pub(crate) hot: HotKeys,
    /// Shared by all inline limits, whose number is unbounded. It is leaked, once per start, because its public
    /// accessor is `const` and so cannot go through an `Arc`.
    pub(crate) inline_tally: &'static Tally,
    admitted: Counter,
    refused: Counter,
    by_fallback: Counter,
    started: Nanos,
    histories: Mutex<Histories>,
}

#[derive(Debug)]
struct Histories {
    checks: History,
    inline: History,
    /// By policy and name.
    limits: BTreeMap<(String, String), (Arc<Limit>, History)>,
}

impl Traffic {
    pub(crate) fn new(now: Nanos) -> Self {
        let zero = Sample {
            at: now,
            totals: CheckCounts::default(),
        };
        Self {
            hot: HotKeys::default(),
            inline_tally: Box::leak(Box::<Tally>::default()),
            admitted: Counter::default(),
            refused: Counter::default(),
            by_fallback: Counter::default(),
            started: now,
            histories: Mutex::new(Histories {
                checks: History::new(CHECKS_INTERVAL, zero),
                inline: History::new(LIMIT_INTERVAL, zero),
                limits: BTreeMap::new(),
            }),
        }
    }

    /// Counts one check, given the decisions of all its limits.
    pub(crate) fn count(&self, limits: &[LimitDecision]) {
        match limits.iter().any(LimitDecision::refuses) {
            true => self.refused.increment(),
            false => self.admitted.increment(),
        }
        if limits.iter().any(|it| it.decided_by == DecidedBy::Fallback) {
            self.by_fallback.increment();
        }
    }

    /// Counts one check that a block refused.
    pub(crate) fn count_blocked(&self) {
        self.refused.increment();
    }

    /// Sets the limits to keep a history of. One that shares the tally of its predecessor continues its history.
    pub(crate) fn track(&self, at: Nanos, limits: impl Iterator<Item = Arc<Limit>>) {
        let mut histories = self.histories.lock();
        let mut before = std::mem::take(&mut histories.limits);
        for limit in limits {
            let name = (limit.policy().to_owned(), limit.name().to_owned());
            let history = match before.remove(&name) {
                Some((old, history)) if std::ptr::eq(old.tally(), limit.tally()) => history,
                Some(_) | None => {
                    let totals = totals_of(limit.tally());
                    History::new(LIMIT_INTERVAL, Sample { at, totals })
                }
            };
            histories.limits.insert(name, (limit, history));
        }
    }

    /// Takes the samples that are due.
    pub(crate) fn sample(&self, now: Nanos) {
        let mut histories = self.histories.lock();
        histories.checks.record(now, || self.totals());
        histories
            .inline
            .record(now, || totals_of(self.inline_tally));
        for (limit, history) in histories.limits.values_mut() {
            history.record(now, || totals_of(limit.tally()));
        }
    }

    /// The response to an operator's question; `None` if the message is not a request.
    pub(crate) fn respond(&self, now: Nanos, request: &Inspection) -> Option<Inspection> {
        if let Inspection::ResolveAliases(aliases) = request {
            return Some(Inspection::Aliases(self.hot.resolve(aliases)));
        }
        let Inspection::ReportTraffic { step_ms, lag_ms } = *request else {
            return None;
        };
        let report = self.report(now, step_ms.into(), lag_ms.into());
        Some(Inspection::Traffic(Box::new(report)))
    }

    fn report(&self, at: Nanos, step_ms: u64, lag_ms: u64) -> TrafficReport {
        let age = |steps: u32| Nanos::from_millis(lag_ms + u64::from(steps) * step_ms);
        let uptime = at.saturating_sub(self.started);
        let (keys_length, keys) = self.hot.busiest(at);
        let mut report = TrafficReport::default();
        report.uptime_ms = uptime.ceil_millis();
        report.recent_ms = uptime.min(RECENT).ceil_millis();
        (report.keys_ms, report.keys) = (keys_length.min(uptime).ceil_millis(), keys);
        let histories = self.histories.lock();
        let totals = self.totals();
        let last = |span| histories.checks.last(span, Sample { at, totals });
        report.recent = last(RECENT);
        let steps = (1..=TrafficReport::STEPS).rev();
        let steps = steps.map(|it| last(age(it)).zip(last(age(it - 1)), u64::saturating_sub));
        report.history = steps.chain([last(age(0))]).collect();
        let limits = histories.limits.values();
        let limits = limits.map(|(it, history)| (it.policy(), it.name(), it.tally(), history));
        let inline = ("", "inline", self.inline_tally, &histories.inline);
        for (policy, name, tally, history) in limits.chain([inline]) {
            let totals = totals_of(tally);
            let mut counts = LimitCounts::default();
            counts.recent = history.last(RECENT, Sample { at, totals });
            counts.total = history.last(age(TrafficReport::STEPS), Sample { at, totals });
            if counts.total != CheckCounts::default() {
                (counts.policy, counts.name) = (policy.to_owned(), name.to_owned());
                report.limits.push(counts);
            }
        }
        let checks = |it: &LimitCounts| it.total.admitted.saturating_add(it.total.refused);
        report.limits.sort_by_key(|it| Reverse(checks(it)));
        report.limits.truncate(TrafficReport::MAX_LIMITS);
        report
    }

    fn totals(&self) -> CheckCounts {
        let by_fallback = self.by_fallback.value();
        CheckCounts::new(self.admitted.value(), self.refused.value(), by_fallback)
    }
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
