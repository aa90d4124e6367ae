//! Keeps the refusals in shadow mode apart from the enforced ones, and reports both.
//!
//! A limit's day of shadow refusals takes at most 8 KiB, and so does its hour of enforced ones.

use tollgate_limit::{Nanos, Tally};
use tollgate_wire::peer::{
    CheckCounts, LimitCounts, PeriodSnapshot, ShadowSnapshot, TrafficSnapshot,
};

use super::{History, LIMIT_INTERVAL, RECENT, Sample, Traffic, keep_busiest};
use crate::{hot_keys::RefusalKind, retention::DAY};

const DAY_INTERVAL: Nanos = Nanos::from_millis(300_000);

/// A running total of refusals in shadow mode.
#[derive(Debug)]
pub(super) struct ShadowHistory {
    recent: History<u64>,
    day: History<u64>,
}

/// The refusals of one limit.
#[derive(Debug)]
pub(super) struct RefusalsByMode {
    enforced: History<u64>,
    shadow: ShadowHistory,
}

impl ShadowHistory {
    pub(super) fn new(interval: Nanos, at: Nanos, totals: u64) -> Self {
        let history = |interval, retention| History {
            retention,
            ..History::new(interval, Sample { at, totals })
        };
        Self {
            recent: history(interval, RECENT),
            day: history(DAY_INTERVAL, DAY),
        }
    }

    pub(super) fn record(&mut self, at: Nanos, total: &dyn Fn() -> u64) {
        self.recent.record(at, total);
        self.day.record(at, total);
    }

    /// The recent refusals and those of the last day, without a name.
    fn counts(&self, at: Nanos, totals: u64) -> LimitCounts {
        let mut counts = LimitCounts::default();
        counts.recent.refused = self.recent.counts_in_last(RECENT, Sample { at, totals });
        counts.total.refused = self.day.counts_in_last(DAY, Sample { at, totals });
        counts
    }
}

impl RefusalsByMode {
    pub(super) fn new(at: Nanos, tally: &Tally) -> Self {
        let totals = tally.enforced_refusals();
        Self {
            enforced: History::new(LIMIT_INTERVAL, Sample { at, totals }),
            shadow: ShadowHistory::new(LIMIT_INTERVAL, at, tally.shadow_refusals()),
        }
    }

    pub(super) fn record(&mut self, at: Nanos, tally: &Tally) {
        self.enforced.record(at, || tally.enforced_refusals());
        self.shadow.record(at, &|| tally.shadow_refusals());
    }
}

/// Separates the refusals of `both`, a snapshot of the last `span`.
pub(super) fn snapshot(
    traffic: &Traffic,
    at: Nanos,
    span: Nanos,
    both: &TrafficSnapshot,
) -> ShadowSnapshot {
    let period = |refused| PeriodSnapshot {
        refused,
        ..PeriodSnapshot::default()
    };
    let mut enforced = both.clone();
    let mut would_refuse = TrafficSnapshot::default();
    let histories = traffic.histories.lock();
    let checks = histories
        .would_refuse
        .counts(at, traffic.would_refuse.value());
    would_refuse.recent_ms = both.recent_ms;
    would_refuse.recent = checks.recent;
    would_refuse.history = vec![checks.total];
    let limits = histories.limits.values().map(|(limit, history)| {
        (
            limit.policy(),
            limit.name(),
            limit.tally(),
            &history.refusals,
        )
    });
    let inline = (
        "",
        "inline",
        &traffic.inline_tally,
        &histories.inline_refusals,
    );
    for (policy, name, tally, history) in limits.chain([inline]) {
        let mut counts = history.shadow.counts(at, tally.shadow_refusals());
        if counts.total == CheckCounts::default() {
            continue;
        }
        policy.clone_into(&mut counts.policy);
        name.clone_into(&mut counts.name);
        would_refuse.limits.push(counts);
        let mut listed = enforced.limits.iter_mut();
        if let Some(limit) = listed.find(|limit| limit.policy == policy && limit.name == name) {
            let totals = tally.enforced_refusals();
            let current = Sample { at, totals };
            limit.recent.refused = history.enforced.counts_in_last(RECENT, current);
            limit.total.refused = history.enforced.counts_in_last(span, current);
        }
    }
    drop(histories);
    keep_busiest(&mut would_refuse.limits);
    let keys = traffic.hot.most_refused(at, DAY, RefusalKind::Shadow);
    let has_shadow_refusals = !keys.is_empty() || !would_refuse.limits.is_empty();
    would_refuse.period = period(keys);
    let enforced = has_shadow_refusals.then(|| {
        (_, enforced.keys) = traffic.hot.busiest(at, RefusalKind::Enforced);
        let keys = traffic.hot.most_refused(at, span, RefusalKind::Enforced);
        enforced.period = period(keys);
        enforced
    });
    ShadowSnapshot {
        would_refuse,
        enforced,
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::{LIMIT_INTERVAL, ShadowHistory};

    #[test]
    fn two_days_of_refusals_leave_one_in_bounded_memory() {
        let at = |second: u64| Nanos::from_millis(second * 1_000);
        let mut history = ShadowHistory::new(LIMIT_INTERVAL, at(0), 0);
        for second in (0..=172_800).step_by(10) {
            history.record(at(second), &|| second);
        }
        let counts = history.counts(at(172_800), 172_800);
        assert_eq!((counts.recent.refused, counts.total.refused), (10, 86_400));
        assert!(history.recent.samples.len() + history.day.samples.len() < 300);
    }
}
