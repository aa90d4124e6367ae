//! Warns, in the log and in the node's status, when the counters' memory is nearly full and when live ones are evicted.
//!
//! It also warns if the memory would not suffice with one member gone. Every key has two copies, so each of three nodes
//! keeps two thirds of the keys. While one node restarts, the other two keep all keys: a usage of 70% becomes 105%.

use std::collections::BTreeMap;

use tollgate_cluster::{MemberIndex, Placement};
use tollgate_limit::Nanos;
use tollgate_store::{LimitMemory, Store, StoreConfig, StoreStats};
use tracing::warn;

use crate::{
    LOG_TARGET, LogThrottle,
    limit_memory::{EVICTION_SHOWN_FOR, EvictedLimits},
};

const WARN_AT_PERCENT: u64 = 80;
/// The warning ends below this, so that usage which hovers around `WARN_AT_PERCENT` is logged once.
pub const CLEAR_BELOW_PERCENT: u64 = 75;
/// The same two thresholds for the usage with one member gone. They leave some room below the 98% at which eviction
/// starts.
const FORECAST_WARN_AT_PERCENT: u64 = 90;
const FORECAST_CLEAR_BELOW_PERCENT: u64 = 85;
/// Quotas and bans lose their protection at 90% of all cells. With indexes, that is at least 75% of the budget
/// without its overhead.
const LASTING_ADVICE_PERCENT: u64 = 70;
/// After a change of placement, the node still keeps counters that it has handed off. A forecast waits this long.
const FORECAST_DELAY: Nanos = Nanos::from_millis(30_000);
/// A node that uses less skips the work of a forecast.
const FORECAST_FROM_PERCENT: u64 = 5;
/// Without evictions, the baseline for the growth of the limits is renewed this often.
const GROWTH_INTERVAL: Nanos = Nanos::from_millis(60_000);

#[derive(Debug, Default)]
pub struct MemoryWatch {
    /// The percentage of the budget in use, while it is high.
    high_usage: Option<u64>,
    /// The percentage that would be in use with one member gone, while it is high.
    high_forecast: Option<u64>,
    forecaster: Forecaster,
    /// The live counters that were evicted since the start, and how many of those were logged.
    evicted: u64,
    logged: u64,
    last_eviction: Option<Nanos>,
    throttle: LogThrottle,
    limits: EvictedLimits,
    limits_observed_at: Nanos,
    /// The last observation before the evictions that have not been logged.
    unlogged_since: Option<Nanos>,
    /// The used receipts that were forgotten since the start, and when that last happened.
    forgotten: u64,
    last_forgotten: Option<Nanos>,
    forgotten_throttle: LogThrottle,
}

/// Predicts this node's usage with one member gone, from the number of slots that it keeps.
#[derive(Debug, Default)]
struct Forecaster {
    placement_fingerprint: u64,
    placement_since: Nanos,
    /// The slots that this node would gain, in percent of those that it has. Computed once for each placement.
    growth_percent: Option<u64>,
}

impl MemoryWatch {
    /// Follows the limits' memory and the used receipts. Call it before [`observe`](Self::observe).
    pub fn observe_store(
        &mut self,
        now: Nanos,
        store: &Store,
        stats: &StoreStats,
        limits: impl FnOnce() -> BTreeMap<(String, String), LimitMemory>,
    ) {
        let has_evicted = live_evictions(stats) > self.evicted;
        if has_evicted {
            self.unlogged_since.get_or_insert(self.limits_observed_at);
        }
        if has_evicted || now >= self.limits_observed_at.saturating_add(GROWTH_INTERVAL) {
            self.limits_observed_at = now;
            self.limits.observe(now, limits());
        }
        let forgotten = store.receipt_memory().forgotten;
        if forgotten > self.forgotten {
            self.forgotten = forgotten;
            self.last_forgotten = Some(now);
            if self.forgotten_throttle.try_acquire(now) {
                let max_memory_mb = stats.max_bytes >> 20;
                warn!(
                    target: LOG_TARGET,
                    forgotten,
                    max_memory_mb,
                    "memory for used receipts is full; the oldest ids are rejected, so raise \
                     max_memory_mb if callers settle that late"
                );
            }
        }
    }

    /// The warnings that name limits, which not every caller may read.
    pub fn limit_warnings(&self, now: Nanos) -> Vec<String> {
        let evictions = self.limits.since(now.saturating_sub(EVICTION_SHOWN_FOR));
        let texts = evictions.map(|(evicted, grown)| {
            format!(
                "live counters of {evicted} were evicted while {grown} grew; \
                 raise max_memory_mb, add nodes, or count by fewer keys or over a shorter window"
            )
        });
        texts.collect()
    }

    /// Advises more memory before a flood under another limit could reset a quota or a ban.
    pub fn quota_advice(&self, lasting_bytes: u64, max_bytes: u64) -> Option<String> {
        let growth = self.forecaster.growth_percent.unwrap_or(0);
        let capacity = max_bytes.saturating_sub(StoreConfig::OVERHEAD_BYTES);
        let percent = (lasting_bytes * (100 + growth)).checked_div(capacity)?;
        let when = if growth > 0 {
            " with one member gone"
        } else {
            ""
        };
        (percent >= LASTING_ADVICE_PERCENT).then(|| {
            format!(
                "quotas and bans need {percent}% of the usable counter memory{when}; above \
                 {LASTING_ADVICE_PERCENT}%, a flood of keys under any limit may reset some, so raise \
                 max_memory_mb or add nodes"
            )
        })
    }

    pub fn observe(&mut self, now: Nanos, stats: &StoreStats) {
        let (percent, max_memory_mb) = (percent_used(stats), stats.max_bytes >> 20);
        let threshold = match self.high_usage {
            Some(_) => CLEAR_BELOW_PERCENT,
            None => WARN_AT_PERCENT,
        };
        if self.high_usage.is_none() && percent >= threshold {
            warn!(
                target: LOG_TARGET,
                percent,
                max_memory_mb, "counter memory is nearly full; raise max_memory_mb or add nodes"
            );
        }
        self.high_usage = (percent >= threshold).then_some(percent);
        let evicted = live_evictions(stats);
        if evicted > self.evicted {
            (self.evicted, self.last_eviction) = (evicted, Some(now));
        }
        if evicted > self.logged && self.throttle.try_acquire(now) {
            self.log_evictions(stats);
        }
    }

    /// Updates the warning about the usage with one member gone. `own` is this node in the placement.
    pub fn forecast(
        &mut self,
        now: Nanos,
        stats: &StoreStats,
        placement: &Placement,
        own: MemberIndex,
    ) {
        if !self.forecaster.is_placement_stable(now, placement) {
            return;
        }
        let threshold = match self.high_forecast {
            Some(_) => FORECAST_CLEAR_BELOW_PERCENT,
            None => FORECAST_WARN_AT_PERCENT,
        };
        let forecast = self
            .forecaster
            .usage_after_loss(percent_used(stats), placement, own);
        let forecast = forecast.filter(|percent| *percent >= threshold);
        if let (None, Some(percent)) = (self.high_forecast, forecast) {
            let max_memory_mb = stats.max_bytes >> 20;
            warn!(
                target: LOG_TARGET,
                percent,
                max_memory_mb,
                "counter memory would be full with one member gone; raise max_memory_mb or add \
                 nodes before you restart any"
            );
        }
        self.high_forecast = forecast;
    }

    /// Logs the evictions that no earlier line has reported, regardless of the limit of one line a minute.
    pub fn log_evictions(&mut self, stats: &StoreStats) {
        let (evicted, max_memory_mb) = (live_evictions(stats), stats.max_bytes >> 20);
        if evicted > self.logged {
            let counters = evicted - self.logged;
            self.logged = evicted;
            let since = self.unlogged_since.take().unwrap_or_default();
            let (limits, grown): (Vec<_>, Vec<_>) = self.limits.since(since).unzip();
            warn!(
                target: LOG_TARGET,
                counters,
                max_memory_mb,
                limits = limits.join(", "),
                grown = grown.join(", "),
                "evicted live counters; their keys start again from zero, so raise max_memory_mb \
                 or add nodes"
            );
        }
    }

    pub fn warnings(&self, now: Nanos) -> impl Iterator<Item = String> + use<> {
        let usage = self.high_usage.map(|percent| {
            format!(
                "counter memory is {percent}% full, and live counters are evicted at 98%; raise \
                 max_memory_mb or add nodes"
            )
        });
        let forecast = self.high_forecast.map(|percent| {
            format!(
                "counter memory would be {percent}% full with one member gone, so a restart of \
                 another node can evict live counters; add nodes, or raise max_memory_mb"
            )
        });
        let age = self.last_eviction.map(|at| now.saturating_sub(at));
        let evictions = age.filter(|age| *age < EVICTION_SHOWN_FOR).map(|age| {
            format!(
                "{} live counters were evicted, the last {} s ago, so their keys started again from \
                 zero; raise max_memory_mb or add nodes",
                self.evicted,
                age.ceil_millis() / 1000
            )
        });
        let is_recent = |at: &Nanos| now.saturating_sub(*at) < EVICTION_SHOWN_FOR;
        let receipts = self.last_forgotten.filter(is_recent).map(|_| {
            "memory for used decision IDs is full, so refunds, settlements and reports of the oldest ids \
             are rejected; raise max_memory_mb or add nodes"
                .to_owned()
        });
        usage
            .into_iter()
            .chain(forecast)
            .chain(evictions)
            .chain(receipts)
    }
}

impl Forecaster {
    /// Follows the placement, and returns whether it has lasted for [`FORECAST_DELAY`].
    fn is_placement_stable(&mut self, now: Nanos, placement: &Placement) -> bool {
        if self.placement_fingerprint != placement.fingerprint() {
            *self = Self {
                placement_fingerprint: placement.fingerprint(),
                placement_since: now,
                growth_percent: None,
            };
        }
        now.saturating_sub(self.placement_since) >= FORECAST_DELAY
    }

    /// What a usage of `percent` would become. `None` if it is low or would not grow, as in a cluster of two.
    fn usage_after_loss(
        &mut self,
        percent: u64,
        placement: &Placement,
        own: MemberIndex,
    ) -> Option<u64> {
        if percent < FORECAST_FROM_PERCENT {
            return None;
        }
        let growth = *self.growth_percent.get_or_insert_with(|| {
            (placement.most_slots_inherited(own) * 100 / placement.slots_kept(own).max(1)) as u64
        });
        (growth > 0).then_some(percent + percent * growth / 100)
    }
}

const fn percent_used(stats: &StoreStats) -> u64 {
    stats.bytes * 100 / stats.max_bytes
}

/// The counters that were evicted while they still counted something.
pub const fn live_evictions(stats: &StoreStats) -> u64 {
    stats.evicted + stats.evicted_at_limit
}

#[cfg(test)]
mod tests {
    use tollgate_cluster::Placement;
    use tollgate_limit::{Nanos, NodeId};
    use tollgate_store::StoreStats;

    use super::MemoryWatch;

    #[test]
    fn three_nodes_warn_from_about_sixty_percent_once_their_placement_is_stable() {
        let members = ["a", "b", "c"].map(|it| (NodeId::new(it).unwrap(), 1));
        let (three, two) = (Placement::new(&members), Placement::new(&members[..2]));
        let mut watch = MemoryWatch::default();
        let mut warns = |minute: u64, bytes, placement: &Placement| {
            let now = Nanos::from_millis(minute * 60_000);
            let stats = StoreStats {
                bytes,
                max_bytes: 100,
                ..StoreStats::default()
            };
            watch.forecast(
                now,
                &stats,
                placement,
                placement.index_of(&members[0].0).unwrap(),
            );
            watch
                .warnings(now)
                .any(|it| it.contains("with one member gone"))
        };
        assert!(!warns(0, 72, &three));
        assert!(!warns(1, 59, &three));
        assert!(warns(2, 62, &three));
        assert!(warns(3, 59, &three));
        assert!(warns(4, 95, &two));
        assert!(!warns(5, 95, &two));
    }

    #[test]
    fn evictions_that_the_throttle_held_back_can_be_logged_at_once() {
        let mut watch = MemoryWatch::default();
        let stats = |evicted| StoreStats {
            max_bytes: 100,
            evicted,
            ..StoreStats::default()
        };
        watch.observe(Nanos::from_millis(1_000), &stats(7));
        watch.observe(Nanos::from_millis(2_000), &stats(20));
        assert_eq!(watch.logged, 7);
        watch.log_evictions(&stats(25));
        assert_eq!(watch.logged, 25);
    }

    #[test]
    fn warnings_start_at_eighty_percent_and_end_an_hour_after_an_eviction() {
        let mut watch = MemoryWatch::default();
        let mut warnings = |minute: u64, bytes, evicted| {
            let now = Nanos::from_millis(minute * 60_000);
            let stats = StoreStats {
                bytes,
                max_bytes: 100,
                evicted,
                ..StoreStats::default()
            };
            watch.observe(now, &stats);
            watch.warnings(now).collect::<Vec<_>>().join("\n")
        };
        assert_eq!(warnings(0, 79, 0), "");
        assert!(warnings(1, 80, 0).contains("80% full"));
        assert!(warnings(2, 75, 0).contains("75% full"));
        assert_eq!(warnings(3, 74, 0), "");
        assert!(warnings(4, 98, 7).contains("\n7 live counters were evicted"));
        assert!(warnings(63, 10, 7).starts_with("7 live counters were evicted"));
        assert_eq!(warnings(64, 10, 7), "");
    }
}
