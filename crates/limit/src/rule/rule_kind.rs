//! Tells how a rule decides, including the algorithms that [`Algorithm`] cannot name.
//!
//! `Algorithm` is released and exhaustive, so a later algorithm is stored as one of its variants
//! with a *marker*: a number that validation rejects. Only [`Rule::kind`] reads markers.

use super::{
    Algorithm, Concurrency, FixedWindow, LeakyBucket, Rule, SlidingLog, SlidingWindow, TokenBucket,
    bucket_ceiling::OVERDRAFT_MARKER,
};

/// A rule's algorithm with its marker resolved. Code that decides, charges, refunds or encodes a
/// rule matches on this, so that a new variant does not compile until that code handles it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleKind<'a> {
    SlidingWindow(&'a SlidingWindow),
    SlidingLog(&'a SlidingLog),
    FixedWindow(&'a FixedWindow),
    /// A fixed window that also counts the checks that it refuses. See [`Rule::with_overdraft`].
    Overdraft(&'a FixedWindow),
    TokenBucket(&'a TokenBucket),
    LeakyBucket(&'a LeakyBucket),
    Concurrency(&'a Concurrency),
}

impl Rule {
    #[inline]
    #[must_use]
    pub const fn kind(&self) -> RuleKind<'_> {
        match &self.algorithm {
            Algorithm::SlidingWindow(params) => RuleKind::SlidingWindow(params),
            Algorithm::SlidingLog(params) => RuleKind::SlidingLog(params),
            Algorithm::FixedWindow(params) if self.ceiling == OVERDRAFT_MARKER => {
                RuleKind::Overdraft(params)
            }
            Algorithm::FixedWindow(params) => RuleKind::FixedWindow(params),
            Algorithm::TokenBucket(params) => RuleKind::TokenBucket(params),
            Algorithm::LeakyBucket(params) => RuleKind::LeakyBucket(params),
            Algorithm::Concurrency(params) => RuleKind::Concurrency(params),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Rule, RuleKind};
    use crate::{Nanos, Window};

    #[test]
    fn only_the_marker_makes_an_overdraft() {
        let marked = Rule::with_overdraft(5, Window::new(Nanos::from_millis(1_000)).unwrap());
        assert!(matches!(marked.kind(), RuleKind::Overdraft(window) if window.limit == 5));
        let plain = Rule::new(marked.algorithm);
        assert!(matches!(plain.kind(), RuleKind::FixedWindow(window) if window.limit == 5));
    }
}
