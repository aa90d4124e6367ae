//! The histogram of a link's forwarding latency.
//!
//! All accesses are relaxed: each value is exact, but two values read together may be one event apart.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_cluster::snapshot::{LATENCY_BOUNDS_MICROS, LatencyReading};
use tollgate_limit::Nanos;

#[derive(Debug, Default)]
pub struct Latencies {
    buckets: [AtomicU64; LATENCY_BOUNDS_MICROS.len() + 1],
    sum_nanos: AtomicU64,
}

impl Latencies {
    #[inline]
    pub fn record(&self, latency: Nanos) {
        let micros = latency.as_nanos() / 1000;
        let bucket = LATENCY_BOUNDS_MICROS.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_nanos
            .fetch_add(latency.as_nanos(), Ordering::Relaxed);
    }

    pub fn reading(&self) -> LatencyReading {
        let buckets = std::array::from_fn(|at| self.buckets[at].load(Ordering::Relaxed));
        LatencyReading {
            buckets,
            sum_nanos: self.sum_nanos.load(Ordering::Relaxed),
        }
    }
}
