//! The atomic counters and histograms behind the metrics of checks and forwarding.
//!
//! All accesses are relaxed: each value is exact, but two values read together may be one event apart.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::Nanos;

/// The upper bounds of the buckets of forwarding latency, in microseconds. A final bucket has no bound.
pub const LATENCY_BOUNDS_MICROS: [u64; 14] = [
    50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000,
];

#[derive(Debug, Default)]
pub(crate) struct MetricCounter(AtomicU64);

impl MetricCounter {
    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Latencies {
    buckets: [AtomicU64; LATENCY_BOUNDS_MICROS.len() + 1],
    sum_nanos: AtomicU64,
}

/// A snapshot of a latency histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LatencyReading {
    /// Latencies in each bucket of [`LATENCY_BOUNDS_MICROS`], and above the last; not cumulative.
    pub buckets: [u64; LATENCY_BOUNDS_MICROS.len() + 1],
    /// The sum of all latencies, in nanoseconds.
    pub sum_nanos: u64,
}

impl Latencies {
    pub(crate) fn record(&self, latency: Nanos) {
        let micros = latency.as_nanos() / 1000;
        let bucket = LATENCY_BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_nanos
            .fetch_add(latency.as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn reading(&self) -> LatencyReading {
        let buckets = std::array::from_fn(|at| self.buckets[at].load(Ordering::Relaxed));
        LatencyReading {
            buckets,
            sum_nanos: self.sum_nanos.load(Ordering::Relaxed),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct NodeMetrics {
    /// Checks that peers forwarded and this node decided.
    pub(crate) decided_for_peers: MetricCounter,
    /// Duplicate checks from peers that were answered with the earlier decision.
    pub(crate) repeated: MetricCounter,
    /// Checks from peers for keys that this node does not own.
    pub(crate) not_owner: MetricCounter,
    /// Checks that were rejected because they had waited too long, as during a pause.
    pub(crate) too_late: MetricCounter,
    /// Detected pauses of this process.
    pub(crate) pauses: MetricCounter,
    /// Admissions, one per limit, that were marked degraded, meaning that the count may be inexact.
    pub(crate) degraded_admissions: MetricCounter,
    /// Charges that this node rolled back at a peer's request.
    pub(crate) given_back: MetricCounter,
}
