//! The numbers in rate limit headers, which the node's HTTP API and the tower layer must derive alike.
//!
//! Times are rounded up to whole seconds, so that a client that waits that long has waited long enough.

use crate::{Nanos, Outcome, Reason, Verdict, Window};

/// The largest integer of a structured field: 15 digits.
pub const MAX_HEADER_INTEGER: u64 = 999_999_999_999_999;
const SECOND: Nanos = Nanos::from_millis(1000);

/// A window in seconds. A shorter one is omitted, because the draft has only whole seconds.
#[inline]
#[must_use]
pub fn header_window(window: Nanos) -> Option<u64> {
    (window >= SECOND).then(|| window.ceil_seconds())
}

impl Verdict {
    /// The wait that a response states. `None` where waiting does not help.
    #[inline]
    #[must_use]
    pub fn stated_wait(&self) -> Option<Nanos> {
        // The outage's length is unknown, and the API documents one second.
        let is_undecided = self.outcome == Outcome::Refuse(Reason::Undecided);
        self.retry_after.or_else(|| is_undecided.then_some(SECOND))
    }

    /// The `Retry-After` of a refusal, which is at least 1.
    #[inline]
    #[must_use]
    pub fn retry_seconds(&self) -> Option<u64> {
        let wait = self.stated_wait().filter(|_| !self.is_allowed())?;
        Some(wait.ceil_seconds().max(1))
    }

    /// Seconds until more quota is available. Equals `Retry-After` for a refusal, and is `None` for a full quota.
    #[inline]
    #[must_use]
    pub fn seconds_until_more(&self) -> Option<u64> {
        match self.is_allowed() {
            true => (self.more_after > Nanos::ZERO).then(|| self.more_after.ceil_seconds()),
            false => self.retry_seconds(),
        }
    }

    /// What to add to the time of the reset before it is truncated to seconds.
    ///
    /// The owner's time to the end of a fixed window arrives a little late, and the nodes' clocks differ. If the window
    /// ends on a whole second, the nearest second is therefore that end on every node.
    #[inline]
    #[must_use]
    pub fn reset_rounding(&self, fixed_window: Option<Window>) -> Nanos {
        let ends_on_a_second = fixed_window
            .is_some_and(|window| window.span().as_nanos().is_multiple_of(SECOND.as_nanos()))
            && self.reset_after > Nanos::ZERO
            && !matches!(
                self.outcome,
                Outcome::Refuse(Reason::Banned | Reason::Undecided)
            );
        match ends_on_a_second {
            true => Nanos::from_millis(500),
            false => Nanos::new(999_999_999),
        }
    }
}
