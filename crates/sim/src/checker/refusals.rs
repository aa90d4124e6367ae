//! P9: a check that fits is admitted, and a refund takes effect within a second of its acknowledgement.
//!
//! Applies only to runs without faults and membership changes. Usage at the time of a refusal is estimated from above:
//! a sliding window gets one extra slice, and a charge counts until its refund must have taken effect.

use tollgate_cluster::PROVISIONAL_CHARGE_TTL;
use tollgate_limit::{Algorithm, Alignment, Nanos, Reason};

use super::{key_history::KeyHistory, violation::Violation};
use crate::history::{AdjustmentKind, Answer, Response};

/// The time within which a refund or reset takes effect on every node, and a cached refusal expires.
pub(super) const PROPAGATION: Nanos = Nanos::from_millis(1_000);

/// The time within which a refused check's charges are rolled back, and the cached refusals that they caused expire.
const ROLLBACK_TIME: Nanos = PROVISIONAL_CHARGE_TTL.saturating_add(PROVISIONAL_CHARGE_TTL);

/// Reports every refusal of a key that would have fitted.
pub(super) fn check(key: &KeyHistory<'_>, violations: &mut Vec<Violation>) {
    if !key.is_fault_free() || key.rule.set_aside > 0 {
        return;
    }
    // Charges on credit arrive late, and so expire late.
    let capacity = key.rule.open_capacity().saturating_sub(key.tolerance);
    for answer in &key.answers {
        let Response::Refused(Reason::LimitExceeded | Reason::QueueFull | Reason::SetAside) =
            answer.response
        else {
            continue;
        };
        let Some(used) = most_used(key, answer) else {
            continue;
        };
        if used.saturating_add(answer.cost) <= capacity {
            violations.push(Violation::RefusedThoughItFits {
                check: answer.check,
                key: key.name.to_owned(),
                cost: answer.cost,
                at: answer.asked,
                used,
                capacity,
            });
        }
    }
}

/// An upper bound on the usage when a check was refused. `None` for calendar windows.
fn most_used(key: &KeyHistory<'_>, refused: &Answer) -> Option<u64> {
    let lookback = match key.rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            let window = rule.window.span();
            let slice = window.as_nanos().div_ceil(u64::from(rule.slices.max(1)));
            window.saturating_add(Nanos::new(slice))
        }
        Algorithm::SlidingLog(rule) => rule.window.span(),
        Algorithm::FixedWindow(rule) => match rule.alignment {
            Alignment::Epoch(window) => window.span(),
            Alignment::Calendar(..) => return None,
        },
        Algorithm::TokenBucket(rule) => {
            return Some(level(key, refused, (rule.limit, rule.window.span())));
        }
        Algorithm::LeakyBucket(rule) => {
            return Some(level(key, refused, (rule.limit, rule.window.span())));
        }
        Algorithm::Concurrency(rule) => rule.ttl.span(),
    };
    let from = refused
        .earliest()
        .as_nanos()
        .checked_sub(lookback.as_nanos());
    let charged = charged_before(key, refused);
    let inside = charged.filter(|it| from.is_none_or(|from| it.latest().as_nanos() >= from));
    let inside: Vec<_> = inside.collect();
    let used = inside
        .iter()
        .fold(0_u64, |sum, it| sum.saturating_add(it.cost));
    Some(used.saturating_sub(certainly_refunded(key, refused, &inside)))
}

/// The checks that may have been charged at the time of a refusal, including those whose rollback was pending.
fn charged_before<'a>(
    key: &'a KeyHistory<'_>,
    refused: &'a Answer,
) -> impl Iterator<Item = &'a Answer> {
    let up_to = refused.latest();
    let reset = key.adjustments.iter().filter(|adjustment| {
        let effective = adjustment.answered.map(|at| at.saturating_add(PROPAGATION));
        adjustment.what == AdjustmentKind::Reset && effective.is_some_and(|at| at <= refused.asked)
    });
    let reset = reset.map(|adjustment| adjustment.asked).max();
    let charged = move |answer: &&Answer| {
        let charged = match answer.response {
            Response::Admitted => answer.admitted() > 0,
            Response::Nothing => true,
            Response::Given => {
                let rolled_back = answer.latest().saturating_add(ROLLBACK_TIME);
                rolled_back >= refused.earliest()
            }
            Response::Refused(_) | Response::Peeked => false,
        };
        charged && answer.earliest() <= up_to && reset.is_none_or(|reset| answer.latest() >= reset)
    };
    key.answers.iter().copied().filter(charged)
}

/// The units of `charged` whose refund must have taken effect before the refusal.
fn certainly_refunded(key: &KeyHistory<'_>, refused: &Answer, charged: &[&Answer]) -> u64 {
    let mut refunded = 0_u64;
    for adjustment in &key.adjustments {
        let AdjustmentKind::Refund {
            units,
            of: Some(check),
        } = adjustment.what
        else {
            continue;
        };
        let effective = adjustment.answered.map(|at| at.saturating_add(PROPAGATION));
        let effective = effective.is_some_and(|at| at <= refused.asked);
        if effective && charged.iter().any(|answer| answer.check == check) {
            refunded = refunded.saturating_add(units);
        }
    }
    refunded
}

/// An upper bound on a bucket's level when a check was refused, ignoring refunds.
fn level(key: &KeyHistory<'_>, refused: &Answer, rate: (u64, Nanos)) -> u64 {
    let (limit, window) = rate;
    let at = refused.earliest();
    let (mut highest, mut sum) = (0_u64, 0_u64);
    let mut charged: Vec<_> = charged_before(key, refused).collect();
    charged.sort_by_key(|answer| answer.latest());
    for answer in charged.iter().rev() {
        sum = sum.saturating_add(answer.cost);
        let since = at.saturating_sub(answer.latest());
        let drained = u128::from(limit) * u128::from(since.as_nanos());
        let drained = drained / u128::from(window.as_nanos().max(1));
        let drained = u64::try_from(drained).unwrap_or(u64::MAX);
        highest = highest.max(sum.saturating_sub(drained));
    }
    highest
}
