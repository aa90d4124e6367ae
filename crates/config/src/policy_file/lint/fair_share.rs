//! Warns of buckets that are too small or too slow for `fair_by` to share them well.

use tollgate_limit::{Nanos, TierNumber};

use super::Warning;
use crate::policy_file::{limit::RawLimit, raw_amount::RawNumber};

/// A bucket should hold what refills in this time.
const MIN_REFILL: Nanos = Nanos::from_millis(10_000);
/// A quarter of a smaller bucket has too few steps to rank tenants.
const MIN_BURST: u64 = 40;
const MAX_WINDOW: Nanos = Nanos::from_millis(600_000);

pub(super) fn warnings(limit: &RawLimit) -> Vec<Warning> {
    let (Some(_), Some(window), Some(rate)) = (&limit.fair_by, &limit.window, &limit.limit) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    let span = window.get_ref().0;
    if span > MAX_WINDOW {
        let text = format!(
            "with fair_by and this window, a busy new tenant can shut out a busy older one for {} minutes; state the \
             same rate for a window of at most 10m, and set burst",
            span.ceil_seconds() / 5 / 60
        );
        warnings.push((window.span(), "window", text));
    }
    let burst = limit.burst.as_ref().unwrap_or(rate);
    let mut tiers = [None]
        .into_iter()
        .chain(listed(rate.get_ref()))
        .chain(listed(burst.get_ref()));
    let too_small = tiers.find_map(|tier| {
        let rate = number_in(rate.get_ref(), tier).filter(|rate| *rate > 0)?;
        let refill = (u128::from(rate) * u128::from(MIN_REFILL.as_nanos()))
            .checked_div(span.as_nanos().into())?;
        let needed = refill.max(MIN_BURST.into());
        let size = number_in(burst.get_ref(), tier)?;
        (u128::from(size) < needed).then_some((size, needed))
    });
    if let Some((size, needed)) = too_small {
        let text = format!(
            "a bucket of {size} is too small for fair_by, so tenants that retry fastest get more than their share; set \
             burst to at least {needed}, and to four times the largest cost"
        );
        warnings.push((burst.span(), "burst", text));
    }
    warnings
}

fn listed(number: &RawNumber) -> Vec<Option<&String>> {
    match number {
        RawNumber::By(tiers) => tiers.values.keys().map(Some).collect(),
        RawNumber::One(_) | RawNumber::From(_) => Vec::new(),
    }
}

/// The number of a listed tier, or else the default; `None` if it is unlimited.
fn number_in(number: &RawNumber, tier: Option<&String>) -> Option<u64> {
    match number {
        RawNumber::One(number) => Some(*number),
        RawNumber::From(source) => Some(source.default),
        RawNumber::By(tiers) => {
            let listed = tier.and_then(|value| tiers.values.get(value));
            match listed.unwrap_or(&tiers.default).get_ref().0 {
                TierNumber::Units(number) => Some(number),
                TierNumber::Unlimited => None,
            }
        }
    }
}
