//! A throttle for recurring log lines.

use tollgate_limit::Nanos;

/// The minimum time between two log lines of one kind.
const LOG_INTERVAL: Nanos = Nanos::from_millis(60_000);

/// Limits a recurring log line to once a minute.
#[derive(Debug, Default)]
pub struct LogThrottle {
    last: Option<Nanos>,
}

impl LogThrottle {
    /// Returns whether to log now: on the first call, and then once a minute.
    pub fn try_acquire(&mut self, now: Nanos) -> bool {
        let is_throttled = self
            .last
            .is_some_and(|last| now.saturating_sub(last) < LOG_INTERVAL);
        if !is_throttled {
            self.last = Some(now);
        }
        !is_throttled
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::LogThrottle;

    #[test]
    fn the_throttle_allows_the_first_line_and_then_one_a_minute() {
        let mut line = LogThrottle::default();
        let due: Vec<u64> = (5..=130)
            .filter(|second| line.try_acquire(Nanos::from_millis(second * 1_000)))
            .collect();
        assert_eq!(due, [5, 65, 125]);
    }
}
