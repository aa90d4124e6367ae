//! Decides when expired overrides are deleted, by a clock that follows a forward step of the wall clock an hour late.
//!
//! Checks ignore an override as soon as the wall clock passes its expiry. But deleting it is final on a single node, so
//! a clock that is fast for a moment would end a block for good.

use tollgate_limit::Nanos;

/// How long the wall clock must stay ahead before it is believed.
const STEP_DELAY: Nanos = Nanos::from_millis(3_600_000);

#[derive(Debug, Default)]
pub(super) struct ExpiryClock {
    /// The believed Unix time minus the monotonic time, in milliseconds.
    origin_ms: Option<u64>,
    /// When the wall clock last agreed with it.
    agreed_at: Nanos,
}

impl ExpiryClock {
    /// Takes a reading of both clocks, and returns the believed Unix time.
    pub(super) fn update(&mut self, now: Nanos, unix_ms: u64) -> u64 {
        let origin_ms = unix_ms.saturating_sub(now.ceil_millis());
        let is_recent = now < self.agreed_at.saturating_add(STEP_DELAY);
        match self.origin_ms {
            Some(believed) if believed < origin_ms && is_recent => believed + now.ceil_millis(),
            Some(_) | None => {
                (self.origin_ms, self.agreed_at) = (Some(origin_ms), now);
                unix_ms
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::ExpiryClock;

    #[test]
    fn a_step_forward_counts_after_an_hour_and_a_step_back_at_once() {
        let mut clock = ExpiryClock::default();
        for (now_ms, unix_ms, believed) in [
            (0, 1_000, 1_000),
            (10, 9_010, 1_010),
            (20, 520, 520),
            (3_600_019, 9_000_000, 3_600_519),
            (3_600_020, 9_000_001, 9_000_001),
        ] {
            assert_eq!(clock.update(Nanos::from_millis(now_ms), unix_ms), believed);
        }
    }
}
