//! The load shedder's settings and priority classes.

use std::time::Duration;

use thiserror::Error;

/// The class of a request. A class is shed only while all lower classes are shed completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Priority {
    /// Shed first, such as test traffic and batch jobs.
    Low,
    /// Shed second, such as reads.
    Normal,
    /// Shed last, such as writes.
    High,
    /// Never shed, such as payments and health checks.
    Critical,
}

/// The settings of a [`ShedLayer`](super::ShedLayer).
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct ShedConfig {
    /// How many requests the service can work on at once; at least 1.
    pub workers: u32,
    /// The share of busy workers above which shedding increases: 0.1 to 0.95, default 0.8.
    pub target_utilisation: f64,
    /// The shortest time from shedding nothing to shedding all non-critical requests, or back: 1 s to
    /// 1 h, default 60 s. Shedding can oscillate if this is under 100 times a request's duration.
    pub ramp: Duration,
    /// The `Retry-After` of a shed request, rounded up to seconds: 1 s to 1 h, default 5 s.
    pub retry_after: Duration,
    /// Count the requests that would be shed, but serve them. Off by default.
    pub shadow: bool,
}

impl ShedConfig {
    /// The defaults for a service with this many workers.
    #[must_use]
    pub const fn new(workers: u32) -> Self {
        Self {
            workers,
            target_utilisation: 0.8,
            ramp: Duration::from_secs(60),
            retry_after: Duration::from_secs(5),
            shadow: false,
        }
    }

    pub(super) fn validate(&self) -> Result<(), ShedConfigError> {
        let durations = Duration::from_secs(1)..=Duration::from_secs(3600);
        if self.workers == 0 {
            Err(ShedConfigError::Workers)
        } else if !(0.1..=0.95).contains(&self.target_utilisation) {
            Err(ShedConfigError::TargetUtilisation)
        } else if !durations.contains(&self.ramp) {
            Err(ShedConfigError::Ramp)
        } else if !durations.contains(&self.retry_after) {
            Err(ShedConfigError::RetryAfter)
        } else {
            Ok(())
        }
    }
}

/// The setting of a [`ShedConfig`] that is out of range.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShedConfigError {
    /// [`ShedConfig::workers`].
    #[error("workers must be at least 1")]
    Workers,
    /// [`ShedConfig::target_utilisation`].
    #[error("target_utilisation must be from 0.1 to 0.95")]
    TargetUtilisation,
    /// [`ShedConfig::ramp`].
    #[error("ramp must be from 1 s to 1 h")]
    Ramp,
    /// [`ShedConfig::retry_after`].
    #[error("retry_after must be from 1 s to 1 h")]
    RetryAfter,
}
