//! Warns, in the log and in the node's status, when the counters' memory is nearly full and when live ones are evicted.

use tollgate_limit::{Nanos, StoreStats};
use tracing::warn;

use super::OnceAMinute;

const WARN_AT_PERCENT: u64 = 80;
/// The warning ends below this, so that usage which hovers around [`WARN_AT_PERCENT`] is logged once.
pub(crate) const CLEAR_BELOW_PERCENT: u64 = 75;
/// How long the status shows an eviction.
const EVICTION_SHOWN_FOR: Nanos = Nanos::from_millis(3_600_000);

#[derive(Debug, Default)]
pub(crate) struct MemoryWatch {
    /// The percentage of the budget in use, while it is high.
    high_usage: Option<u64>,
    /// The live counters that were evicted since the start, and how many of those were logged.
    evicted: u64,
    logged: u64,
    last_eviction: Option<Nanos>,
    throttle: OnceAMinute,
}

impl MemoryWatch {
    pub(crate) fn observe(&mut self, now: Nanos, stats: &StoreStats) {
        let (percent, max_memory_mb) = (stats.bytes * 100 / stats.max_bytes, stats.max_bytes >> 20);
        let threshold = match self.high_usage {
            Some(_) => CLEAR_BELOW_PERCENT,
            None => WARN_AT_PERCENT,
        };
        if self.high_usage.is_none() && percent >= threshold {
            warn!(percent, max_memory_mb, "counter memory is nearly full");
        }
        self.high_usage = (percent >= threshold).then_some(percent);
        let evicted = stats.evicted + stats.evicted_at_limit;
        if evicted > self.evicted {
            (self.evicted, self.last_eviction) = (evicted, Some(now));
        }
        if evicted > self.logged && self.throttle.is_due(now) {
            let counters = evicted - std::mem::replace(&mut self.logged, evicted);
            warn!(counters, max_memory_mb, "evicted live counters");
        }
    }

    pub(crate) fn warnings(&self, now: Nanos) -> impl Iterator<Item = String> + use<> {
        let usage = self.high_usage.map(|percent| {
            format!(
                "counter memory is {percent}% full, and live counters are evicted at 98%; raise \
                 max_memory_mb or add nodes"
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
        usage.into_iter().chain(evictions)
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, StoreStats};

    use super::MemoryWatch;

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
