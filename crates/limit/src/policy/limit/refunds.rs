//! Limits under which some responses cost nothing, as with `refund_statuses = ["5xx", 422]`.
//!
//! The check charges such a limit like any other. Its decision tells the middleware which statuses the limit refunds.
//! After one of them, the middleware refunds the check's receipt under that limit alone.
//!
//! A framework's redirect from `/reset/` to `/reset` is refunded in the same way under a limit on `/reset`, because the
//! client follows it, and is then charged.

use std::ops::RangeInclusive;

use super::Limit;
use crate::{
    policy::{
        spec::{AlgorithmSpec, Amount, Counted, LimitSpec, SpecError},
        tiers::TierMap,
    },
    request::{AMBIGUOUS_PATH, Attributes},
    rule::Algorithm,
};

const MAX_ENTRIES: usize = 16;

#[derive(Debug)]
pub(super) struct Refunds {
    statuses: Vec<RangeInclusive<u16>>,
    /// See [`Limit::refund_entry`].
    entry: String,
}

impl Refunds {
    pub(super) fn compile(spec: &LimitSpec) -> Result<Option<Box<Self>>, SpecError> {
        let Some(listed) = &spec.refund_statuses else {
            return Ok(None);
        };
        let error = |problem, expected| SpecError::new("refund_statuses", problem, expected);
        if !(1..=MAX_ENTRIES).contains(&listed.len()) {
            let problem = format!("has {} entries", listed.len());
            return Err(error(problem, "1 to 16, such as [\"5xx\", 422]"));
        }
        if let Some(other) = conflicting_setting(spec) {
            let problem = format!("cannot be combined with {other}");
            return Err(error(problem, "remove one of the two"));
        }
        let statuses = listed.iter().map(|text| {
            let expected = "a number from 200 to 599, or a class from \"2xx\" to \"5xx\"";
            range_of(text).ok_or_else(|| error(format!("{text:?} is not a status"), expected))
        });
        Ok(Some(Box::new(Self {
            statuses: statuses.collect::<Result<_, _>>()?,
            entry: format!("refund {} {}", spec.name, listed.join(" ")),
        })))
    }
}

fn range_of(text: &str) -> Option<RangeInclusive<u16>> {
    let bound = |digits| {
        let status = text.replace("xx", digits).parse().ok();
        status.filter(|status| text.len() == 3 && (200..600).contains(status))
    };
    Some(bound("00")?..=bound("99")?)
}

fn conflicting_setting(spec: &LimitSpec) -> Option<&'static str> {
    match spec.algorithm {
        _ if spec.limit == Amount::Unlimited => Some("unlimited = true"),
        _ if spec.count == Counted::Failures => Some("count = \"failures\""),
        _ if spec.statuses.is_some() => Some("statuses"),
        AlgorithmSpec::Concurrency { .. } => Some("algorithm \"concurrency\""),
        // The request has had its turn, so a refund would give that turn out twice.
        AlgorithmSpec::LeakyBucket { .. } => Some("algorithm \"leaky-bucket\""),
        AlgorithmSpec::SlidingWindow { .. }
        | AlgorithmSpec::SlidingLog { .. }
        | AlgorithmSpec::FixedWindow { .. }
        | AlgorithmSpec::CalendarWindow { .. }
        | AlgorithmSpec::TokenBucket { .. } => None,
    }
}

impl Limit {
    /// Whether it has `refund_statuses`.
    #[inline]
    #[must_use]
    pub fn refunds_responses(&self) -> bool {
        self.refunds.is_some()
    }

    #[must_use]
    pub fn refunds_status(&self, status: u16) -> bool {
        let mut listed = self.refunds.iter().flat_map(|it| &it.statuses);
        listed.any(|range| range.contains(&status))
    }

    /// Whether it can [refund a redirect](Self::refunds_redirect) of some request.
    pub(in crate::policy) fn may_refund_redirects(&self) -> bool {
        let is_refundable = self.representative_rule().is_some_and(|rule| {
            !matches!(
                rule.algorithm,
                Algorithm::Concurrency(_) | Algorithm::LeakyBucket(_)
            )
        });
        let compares_paths = self.matcher().compares_paths()
            || self.counts_by_path()
            || self
                .cost_tiers
                .as_ref()
                .is_some_and(|it| it.listed.compares_paths())
            || self
                .rules
                .tiers
                .listed()
                .is_some_and(TierMap::compares_paths);
        is_refundable && !self.counts_responses() && compares_paths
    }

    /// Whether it takes a request for the same one with the path's trailing slash added or removed: in `match`, in its key,
    /// or for its cost or tier. A redirect to that form then costs nothing.
    #[must_use]
    pub fn refunds_redirect(&self, attributes: &Attributes<'_>) -> bool {
        let folds_key = || {
            self.counts_by_path()
                && attributes
                    .folding_router()
                    .is_some_and(|it| it.ignores_trailing_slash)
        };
        self.may_refund_redirects()
            && self.matches(attributes)
            && attributes.value(AMBIGUOUS_PATH).is_none()
            && (!self.matcher().matches_with_own_slash(attributes)
                || folds_key()
                || self
                    .cost_tiers
                    .as_ref()
                    .is_some_and(|it| it.listed.depends_on_slash(attributes))
                || self
                    .rules
                    .tiers
                    .listed()
                    .is_some_and(|it| it.depends_on_slash(attributes)))
    }

    fn counts_by_path(&self) -> bool {
        self.key_parts().flatten().any(|name| name == "path")
    }

    /// Its entry in `Tollgate-Report`, such as `refund quota 5xx 422`.
    #[inline]
    #[must_use]
    pub fn refund_entry(&self) -> Option<&str> {
        Some(&self.refunds.as_ref()?.entry)
    }
}
