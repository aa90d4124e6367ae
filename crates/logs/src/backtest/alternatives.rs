//! Evaluates each limit at half and at twice its size, in the same pass as the policy itself.
//!
//! An *alternative* is the whole policy with one limit scaled. It has its own counters for every limit, so its
//! result equals that of a second backtest with the edited file. All alternatives share one store.

use tollgate_limit::{Algorithm, KeyHash, MAX_LOG_LIMIT, MAX_UNITS, Nanos, Rule};
use tollgate_store::Store;

use super::decision::{LoggedCheck, decide};

/// The factor by which an alternative changes a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Scale {
    Half,
    Twice,
}

impl Scale {
    pub(super) const ALL: [Self; 2] = [Self::Half, Self::Twice];

    /// The rule with its limit, burst, queue and reserved share scaled.
    pub(super) fn rule(self, mut rule: Rule) -> Rule {
        let scale = |units: &mut u64| *units = self.units(*units);
        match &mut rule.algorithm {
            Algorithm::SlidingWindow(it) => scale(&mut it.limit),
            Algorithm::SlidingLog(it) => it.limit = self.units(it.limit).min(MAX_LOG_LIMIT),
            Algorithm::FixedWindow(it) => scale(&mut it.limit),
            Algorithm::TokenBucket(it) => {
                scale(&mut it.limit);
                scale(&mut it.burst);
                scale(&mut it.ceiling);
            }
            Algorithm::LeakyBucket(it) => {
                scale(&mut it.limit);
                it.queue = self.units(it.queue.saturating_add(1)) - 1;
                scale(&mut it.ceiling);
            }
            Algorithm::Concurrency(_) => {}
        }
        rule.set_aside = self.units(rule.set_aside).min(rule.capacity());
        rule
    }

    /// Halves are rounded up, so that no limit becomes a block.
    fn units(self, units: u64) -> u64 {
        match self {
            Self::Half => units.div_ceil(2),
            Self::Twice => units.saturating_mul(2).min(MAX_UNITS),
        }
    }

    /// Decides a check in the alternative that scales the policy's limit number `scaled`, and returns whether that
    /// limit refuses it.
    pub(super) fn refuses(
        self,
        store: &Store,
        now: Nanos,
        scaled: usize,
        checks: &[LoggedCheck<'_>],
    ) -> bool {
        let alternative = (scaled as u64) << 1 | u64::from(self == Self::Twice);
        let mut own = checks.to_vec();
        for check in &mut own {
            check.request.key = own_key(check.request.key, alternative);
            if let Some(marker) = &mut check.marker {
                marker.key = own_key(marker.key, alternative);
            }
            if check.number == scaled {
                check.request.rule = self.rule(check.request.rule);
            }
        }
        let mut verdicts = own.iter().zip(decide(store, now, &own));
        verdicts.any(|(check, verdict)| check.number == scaled && !verdict.is_allowed())
    }
}

/// The key of an alternative's copy of a counter. The odd multiplier spreads the copies over the store's tables.
const fn own_key(key: KeyHash, alternative: u64) -> KeyHash {
    let mask = alternative.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    KeyHash::from_halves(key.high() ^ mask, key.low() ^ mask)
}

/// The `limit` of a rule as the policy file gives it. For a bucket this is the rate, not the capacity.
pub(super) const fn units_per_window(rule: &Rule) -> u64 {
    match &rule.algorithm {
        Algorithm::TokenBucket(bucket) => bucket.limit,
        Algorithm::LeakyBucket(bucket) => bucket.limit,
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::Concurrency(_) => rule.capacity(),
    }
}
