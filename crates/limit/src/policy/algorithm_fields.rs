//! Builds an algorithm's spec from its fields, for policy files and inline limits alike.

use crate::{AlgorithmKind, AlgorithmSpec, Amount, CalendarUnit, DEFAULT_SLICES, Nanos};

/// The fields of [`AlgorithmKind::ALL_FIELDS`], as written.
#[derive(Debug, Default)]
pub struct AlgorithmFields {
    pub window: Option<Nanos>,
    pub calendar: Option<CalendarUnit>,
    pub time_zone: Option<String>,
    pub slices: Option<u64>,
    /// Accepted, and ignored.
    pub hard: Option<bool>,
    pub burst: Option<Amount>,
    pub queue: Option<u64>,
    pub ttl: Option<Nanos>,
}

impl AlgorithmFields {
    /// `None` if the algorithm lacks its window. The caller must reject the fields that `kind` does not accept.
    #[must_use]
    pub fn into_spec(self, kind: AlgorithmKind) -> Option<AlgorithmSpec> {
        Some(match kind {
            AlgorithmKind::SlidingWindow => AlgorithmSpec::SlidingWindow {
                window: self.window?,
                slices: self.slices.unwrap_or(DEFAULT_SLICES),
            },
            AlgorithmKind::SlidingLog => AlgorithmSpec::SlidingLog {
                window: self.window?,
            },
            AlgorithmKind::FixedWindow => match self.calendar {
                Some(unit) => AlgorithmSpec::CalendarWindow {
                    unit,
                    time_zone: self.time_zone,
                },
                None => AlgorithmSpec::FixedWindow {
                    window: self.window?,
                },
            },
            AlgorithmKind::TokenBucket => AlgorithmSpec::TokenBucket {
                window: self.window?,
                burst: self.burst,
            },
            AlgorithmKind::LeakyBucket => AlgorithmSpec::LeakyBucket {
                window: self.window?,
                queue: self.queue,
            },
            AlgorithmKind::Concurrency => AlgorithmSpec::Concurrency { ttl: self.ttl },
        })
    }
}
