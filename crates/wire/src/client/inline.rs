//! Inline limits, which a client defines in the check instead of in a policy file.
//!
//! Decoding borrows from the frame and does not validate the numbers. The node does, and names the
//! invalid field.

use std::{borrow::Cow, time::Duration};

use serde::{Deserialize, Serialize};
use tollgate_limit::{AlgorithmSpec, Amount, CalendarUnit, Fallback, Nanos};

use crate::rule::RawUnit;

const DEFAULT_SLICES: u8 = 10;

/// A limit that is defined in the check itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineLimit<'a> {
    /// Its name, `[A-Za-z0-9._-]{1,64}`.
    #[serde(borrow)]
    pub name: Cow<'a, str>,
    /// Units per window, or concurrent permits: 0 to 2^53. A limit of 0 refuses everything.
    pub limit: u64,
    /// Its algorithm.
    #[serde(borrow)]
    pub algorithm: InlineAlgorithm<'a>,
    /// The behaviour when neither owner nor standby responds.
    #[serde(with = "RawFallback")]
    pub fallback: Fallback,
}

impl<'a> InlineLimit<'a> {
    /// A sliding window with the defaults: 10 slices and [`Fallback::LocalFull`]. A window
    /// above 584 years is clamped.
    #[must_use]
    pub fn sliding_window(name: impl Into<Cow<'a, str>>, limit: u64, window: Duration) -> Self {
        Self {
            name: name.into(),
            limit,
            algorithm: InlineAlgorithm::SlidingWindow {
                window_nanos: Nanos::from(window).as_nanos(),
                slices: DEFAULT_SLICES,
                hard: false,
            },
            fallback: Fallback::LocalFull,
        }
    }

    /// At most `permits` at once. A permit lasts as long as its holder, or ten minutes with a node of 0.11.0.
    #[must_use]
    pub fn permits(name: impl Into<Cow<'a, str>>, permits: u64) -> Self {
        Self::concurrency(name, permits, Duration::ZERO)
    }

    /// As [`Self::permits`], but a permit expires after `ttl` even if it is still held. Zero means no TTL.
    #[must_use]
    pub fn concurrency(name: impl Into<Cow<'a, str>>, permits: u64, ttl: Duration) -> Self {
        Self {
            name: name.into(),
            limit: permits,
            algorithm: InlineAlgorithm::Concurrency {
                ttl_nanos: Nanos::from(ttl).as_nanos(),
            },
            fallback: Fallback::LocalFull,
        }
    }
}

/// The algorithm of an inline limit. Windows are 1 ms to 10 years. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InlineAlgorithm<'a> {
    /// One counter per slice of the window.
    SlidingWindow {
        /// The window, in nanoseconds.
        window_nanos: u64,
        /// Slices of the window, 1 to 60.
        slices: u8,
        /// Has no effect.
        hard: bool,
    },
    /// One entry per admitted check. The limit is at most 10,000.
    SlidingLog {
        /// The window, in nanoseconds.
        window_nanos: u64,
    },
    /// A counter that resets at each multiple of the window since the Unix epoch.
    FixedWindow {
        /// The window, in nanoseconds.
        window_nanos: u64,
    },
    /// A fixed window that follows the calendar.
    CalendarWindow {
        /// The calendar unit.
        #[serde(with = "RawUnit")]
        unit: CalendarUnit,
        /// The name of a time zone such as `Europe/Berlin`; empty is UTC.
        #[serde(borrow)]
        time_zone: Cow<'a, str>,
    },
    /// A level that drains at limit / window.
    TokenBucket {
        /// The window, in nanoseconds.
        window_nanos: u64,
        /// The bucket's capacity; `None` means the limit.
        burst: Option<u64>,
    },
    /// A queue that drains at limit / window: an admitted check is told how long to wait.
    LeakyBucket {
        /// The window, in nanoseconds.
        window_nanos: u64,
        /// How many units may queue; `None` means the limit minus one.
        queue: Option<u64>,
    },
    /// Permits. Valid only in an acquire request.
    Concurrency {
        /// The longest life of a permit, in nanoseconds; 0 for none.
        ttl_nanos: u64,
    },
}

impl From<&InlineAlgorithm<'_>> for AlgorithmSpec {
    fn from(algorithm: &InlineAlgorithm<'_>) -> Self {
        match algorithm {
            InlineAlgorithm::SlidingWindow {
                window_nanos,
                slices,
                hard: _,
            } => Self::SlidingWindow {
                window: Nanos::new(*window_nanos),
                slices: u64::from(*slices),
            },
            InlineAlgorithm::SlidingLog { window_nanos } => Self::SlidingLog {
                window: Nanos::new(*window_nanos),
            },
            InlineAlgorithm::FixedWindow { window_nanos } => Self::FixedWindow {
                window: Nanos::new(*window_nanos),
            },
            InlineAlgorithm::CalendarWindow { unit, time_zone } => Self::CalendarWindow {
                unit: *unit,
                time_zone: (!time_zone.is_empty()).then(|| time_zone.clone().into_owned()),
            },
            InlineAlgorithm::TokenBucket {
                window_nanos,
                burst,
            } => Self::TokenBucket {
                window: Nanos::new(*window_nanos),
                burst: burst.map(Amount::Fixed),
            },
            InlineAlgorithm::LeakyBucket {
                window_nanos,
                queue,
            } => Self::LeakyBucket {
                window: Nanos::new(*window_nanos),
                queue: *queue,
            },
            InlineAlgorithm::Concurrency { ttl_nanos } => Self::Concurrency {
                ttl: (*ttl_nanos > 0).then_some(Nanos::new(*ttl_nanos)),
            },
        }
    }
}

/// The wire form of a [`Fallback`]. Only append variants.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Fallback")]
enum RawFallback {
    LocalFull,
    LocalFair,
    Allow,
    Deny,
}
