//! Counts the degraded decisions of each cause, for the metrics and the status.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_cluster::Cause;
use tollgate_limit::Nanos;

/// Most causes end within seconds, so the status names them for long enough that an operator can look.
const RECENT_FOR: Nanos = Nanos::from_millis(60_000);

#[derive(Debug, Default)]
pub(crate) struct CauseCounts {
    totals: [AtomicU64; Cause::ALL.len()],
    recent_until: [AtomicU64; Cause::ALL.len()],
}

impl CauseCounts {
    pub(super) fn increment(&self, now: Nanos, cause: Cause) {
        self.totals[cause as usize].fetch_add(1, Ordering::Relaxed);
        let until = now.saturating_add(RECENT_FOR).as_nanos();
        self.recent_until[cause as usize].store(until, Ordering::Relaxed);
    }

    pub(crate) fn total(&self, cause: Cause) -> u64 {
        self.totals[cause as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn is_recent(&self, now: Nanos, cause: Cause) -> bool {
        now.as_nanos() < self.recent_until[cause as usize].load(Ordering::Relaxed)
    }
}
