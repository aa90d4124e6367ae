//! The rate limit layer's settings, with their defaults and bounds.

use std::time::Duration;

use thiserror::Error;

use super::{HeaderFamilies, Question, WallClock};

/// The shortest and the longest [`LayerConfig::deadline`].
const DEADLINES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(60));

/// The settings of the rate limit layer.
#[derive(Clone, Debug)]
pub struct LayerConfig {
    /// Builds each request's check. The default sends the method, path and host to the policy `default`.
    pub question: Question,
    /// How long the node may be silent before requests pass: 1 ms to 60 s, default 50 ms. The client's deadline
    /// applies instead if it is shorter, and its default counts as 100 ms.
    /// Each further waiting request adds 5 ms, up to 500 ms in all.
    pub deadline: Duration,
    /// The rate limit headers to add to responses; all by default. This does not affect `Retry-After`.
    pub headers: HeaderFamilies,
    /// The clock for `X-RateLimit-Reset`; the system clock by default.
    pub wall_clock: WallClock,
}

impl Default for LayerConfig {
    fn default() -> Self {
        Self {
            question: Question::default(),
            deadline: Duration::from_millis(50),
            headers: HeaderFamilies::default(),
            wall_clock: WallClock::default(),
        }
    }
}

impl LayerConfig {
    pub(super) fn validate(&self) -> Result<(), LayerError> {
        let (shortest, longest) = DEADLINES;
        if !(shortest..=longest).contains(&self.deadline) {
            return Err(LayerError::Deadline);
        }
        Ok(())
    }
}

/// An invalid setting of the rate limit layer.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum LayerError {
    /// The deadline is out of range.
    #[error("deadline: give 1 ms to 60 s")]
    Deadline,
}
