//! Notices a limit that matches no check, and values that get the default tier by mistake.
//!
//! A limit that has matched within the last hour costs a check one atomic read. Only the others count their mismatches.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

use super::{Limit, route::ROUTE};
use crate::{request::Attributes, units::Nanos};

/// A match is remembered for at least an hour.
const MATCH_TICKS: u8 = 7;
/// A value that is unlisted, or in the wrong case, is remembered for at least ten minutes.
const VALUE_TICKS: u8 = 2;
const MAX_VALUE_CHARS: usize = 64;

/// How a limit's conditions and tiers have fared on one node.
#[derive(Debug)]
pub struct MatchSnapshot {
    /// The checks since the limit was loaded or its last match was forgotten; `None` if one has matched.
    pub unmatched: Option<u64>,
    /// The attributes of `match` that none of those checks had. Empty if one of several tables can do without them.
    pub never_sent: Vec<String>,
    pub miscased: Option<MiscasedTier>,
    /// Such as `plan=team`, if a metered limit has no tier for that value.
    pub unlisted: Option<String>,
}

impl MatchSnapshot {
    /// How often to call [`Limit::age_matches`].
    pub const TICK: Nanos = Nanos::from_millis(600_000);
}

/// A value that got the default tier, although it differs from a listed one only by case.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{attribute}={sent} gets the default tier, because the tier is spelt `{listed}`; send that, or list `{attribute}` in ignore_case under [attributes]"
)]
pub struct MiscasedTier {
    attribute: String,
    sent: String,
    listed: String,
}

#[derive(Debug, Default)]
pub(super) struct MatchRecorder {
    /// The ticks until the last match is forgotten.
    match_ticks: AtomicU8,
    mismatches: AtomicU64,
    /// One bit for each of the first 64 attributes of `match`, set once a check has it.
    sent: AtomicU64,
    miscased_ticks: AtomicU8,
    miscased: Mutex<Option<MiscasedTier>>,
    unlisted_ticks: AtomicU8,
    unlisted: Mutex<String>,
}

// `Tally` is unwind-safe in its public interface, and a panic leaves any record valid.
impl std::panic::RefUnwindSafe for MatchRecorder {}

impl MatchRecorder {
    pub(super) fn reset(&self) {
        self.match_ticks.store(0, Relaxed);
        self.miscased_ticks.store(0, Relaxed);
        self.unlisted_ticks.store(0, Relaxed);
        self.mismatches.store(0, Relaxed);
        self.sent.store(0, Relaxed);
    }
}

impl Limit {
    /// As [`matches`](Self::matches), for a caller's check, which is recorded.
    #[inline]
    pub(super) fn matches_check(&self, attributes: &Attributes<'_>) -> bool {
        let is_match = self.matches(attributes);
        if is_match {
            self.record_match();
        } else if self.tally().matches.match_ticks.load(Relaxed) == 0 && !self.exempts() {
            self.record_mismatch(attributes);
        }
        is_match
    }

    #[inline]
    pub fn record_match(&self) {
        let ticks = &self.tally().matches.match_ticks;
        if ticks.load(Relaxed) != MATCH_TICKS {
            ticks.store(MATCH_TICKS, Relaxed);
        }
    }

    fn record_mismatch(&self, attributes: &Attributes<'_>) {
        let recorder = &self.tally().matches;
        recorder.mismatches.fetch_add(1, Relaxed);
        for (bit, name) in self.never_sent() {
            if self.has_attribute(name, attributes) {
                recorder.sent.fetch_or(bit, Relaxed);
            }
        }
    }

    fn never_sent(&self) -> impl Iterator<Item = (u64, &str)> {
        let sent = self.tally().matches.sent.load(Relaxed);
        let bits = (0..u64::BITS).map(|index| 1_u64.rotate_left(index));
        bits.zip(self.matcher().required_attributes())
            .filter(move |(bit, _)| sent & bit == 0)
    }

    #[cold]
    pub(super) fn record_miscased_tier(&self, attribute: &str, sent: &str, listed: &str) {
        let recorder = &self.tally().matches;
        if recorder.miscased_ticks.load(Relaxed) != VALUE_TICKS && !self.masks(attribute) {
            *recorder.miscased.lock() = Some(MiscasedTier {
                attribute: attribute.to_owned(),
                sent: sent.to_owned(),
                listed: listed.to_owned(),
            });
            recorder.miscased_ticks.store(VALUE_TICKS, Relaxed);
        }
    }

    /// Records that a check of a metered limit got the default tier.
    pub(super) fn record_unlisted_tier(&self, attribute: &str, attributes: &Attributes<'_>) {
        let recorder = &self.tally().matches;
        // Tiers by route, address or key list only the exceptions.
        let lists_only_exceptions = || {
            [ROUTE, "path", "method"].contains(&attribute)
                || self.attribute_rules().is_address(attribute)
                || self.key_parts().flatten().any(|name| name == attribute)
        };
        if recorder.unlisted_ticks.load(Relaxed) != VALUE_TICKS
            && let Some(sent) = attributes.value(attribute)
            && !lists_only_exceptions()
            && !self.masks(attribute)
        {
            let shown = self.display_value(attribute, sent);
            *recorder.unlisted.lock() = format!("{attribute}={shown:.MAX_VALUE_CHARS$}");
            recorder.unlisted_ticks.store(VALUE_TICKS, Relaxed);
        }
    }

    /// Lets one [`MatchSnapshot::TICK`] pass.
    pub fn age_matches(&self) {
        self.age_duties();
        let recorder = &self.tally().matches;
        if recorder.match_ticks.load(Relaxed) == 1 {
            recorder.reset();
        }
        for ticks in [
            &recorder.match_ticks,
            &recorder.miscased_ticks,
            &recorder.unlisted_ticks,
        ] {
            // This may overwrite a concurrent check's record, which the next such check restores.
            ticks.store(ticks.load(Relaxed).saturating_sub(1), Relaxed);
        }
    }

    #[must_use]
    pub fn match_snapshot(&self) -> MatchSnapshot {
        let recorder = &self.tally().matches;
        let miscased = recorder.miscased.lock().clone();
        let mut never_sent = Vec::from_iter(self.never_sent().map(|(_, name)| name.to_owned()));
        if self.matcher().has_table_without(&never_sent) {
            never_sent.clear();
        }
        MatchSnapshot {
            unmatched: (recorder.match_ticks.load(Relaxed) == 0)
                .then(|| recorder.mismatches.load(Relaxed)),
            never_sent,
            miscased: miscased.filter(|_| recorder.miscased_ticks.load(Relaxed) > 0),
            unlisted: (recorder.unlisted_ticks.load(Relaxed) > 0)
                .then(|| recorder.unlisted.lock().clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        AlgorithmSpec, Amount, ConditionSpec, HashKey, Limit, LimitSpec, Nanos,
        policy::tests::attributes,
    };

    #[test]
    fn a_limit_that_stops_matching_is_reported_after_an_hour() {
        let window = Nanos::from_millis(1_000);
        let spec = LimitSpec {
            matches: vec![vec![ConditionSpec::new("tier", ["free"])]],
            ..LimitSpec::new("a", Amount::Fixed(1), AlgorithmSpec::FixedWindow { window })
        };
        let limit = Limit::new("p", spec, &HashKey::new([1; 16])).unwrap();
        assert!(!limit.matches_check(&attributes(&[("tier", "pro")])));
        assert!(limit.match_snapshot().never_sent.is_empty());
        assert!(limit.matches_check(&attributes(&[("tier", "free")])));
        limit.record_miscased_tier("plan", "Pro", "pro");
        limit.record_unlisted_tier("plan", &attributes(&[("plan", "team")]));
        for tick in 0..7 {
            assert_eq!(limit.match_snapshot().unlisted.is_some(), tick < 2);
            assert_eq!(limit.match_snapshot().unmatched, None);
            assert_eq!(limit.match_snapshot().miscased.is_some(), tick < 2);
            limit.age_matches();
            assert!(!limit.matches_check(&attributes(&[("plan", "free")])));
        }
        assert_eq!(limit.match_snapshot().unmatched, Some(1));
        assert_eq!(limit.match_snapshot().never_sent, ["tier"]);
    }
}
