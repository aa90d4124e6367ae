//! Makes leaky buckets refuse a check whose turn would come later than its caller accepts.
//!
//! The check's rule *sets aside* (withholds) the part of the queue beyond the accepted delay. At 10 units per second
//! and a `max_delay` of 500 ms, at most 5 units may be ahead of the check. The node that decides the key thus refuses
//! atomically and charges nothing. Charging and then refunding would not do. If a second request queued up before the
//! refund, a third request would be given the same turn as the second.

use smallvec::SmallVec;

use crate::{
    check_request::Turn,
    decision::Decision,
    key::KeyHash,
    policy::{Decider, LimitCheck, LimitRole},
    rule::{Algorithm, LeakyBucket},
    units::{Cost, Nanos},
    verdict::{Outcome, Reason},
};

/// The queues that [`shorten`](Self::shorten) has shortened for one check, for [`restore`](Self::restore) to put back.
#[derive(Debug)]
pub struct DelayCap(SmallVec<ShortenedQueue, 2>);

#[derive(Debug)]
struct ShortenedQueue {
    key: KeyHash,
    configured_set_aside: u64,
}

impl DelayCap {
    /// Shortens the queue of each enforced leaky bucket to the units that drain within the turn's `max_delay`. With
    /// [`Turn::yields`], the check also leaves the queue's last place to other callers.
    #[must_use]
    pub fn shorten(limits: &mut [LimitCheck], turn: Option<Turn>) -> Self {
        let mut shortened = SmallVec::new();
        let takes_turn = |it: &LimitCheck| it.rule.is_enforced() && it.role == LimitRole::Charge;
        for limit in limits.iter_mut().filter(|it| takes_turn(it)) {
            let Algorithm::LeakyBucket(bucket) = limit.rule.algorithm else {
                continue;
            };
            let max_ahead = max_units_ahead(bucket, limit.cost, turn);
            let usable_capacity = max_ahead.saturating_add(limit.cost.units());
            let set_aside = bucket.capacity().saturating_sub(usable_capacity);
            if set_aside > limit.rule.set_aside {
                shortened.push(ShortenedQueue {
                    key: limit.key,
                    configured_set_aside: limit.rule.set_aside,
                });
                limit.rule.set_aside = set_aside;
            }
        }
        Self(shortened)
    }

    /// Makes the decision describe the configured queues. A turn that is too late is refused as `queue_full`.
    pub fn restore(&self, decision: &mut Decision) {
        for limit in &mut decision.limits {
            let Some(queue) = self.0.iter().find(|queue| queue.key == limit.key) else {
                continue;
            };
            limit.rule.set_aside = queue.configured_set_aside;
            let verdict = &mut limit.verdict;
            if verdict.outcome == Outcome::Refuse(Reason::SetAside) {
                verdict.outcome = Outcome::Refuse(Reason::QueueFull);
            }
            // If the key's owner was unreachable, a fallback on this node may have decided with only a fraction of the
            // queue. Its `remaining` then stays.
            if verdict.is_allowed() && limit.decider != Decider::Fallback {
                verdict.remaining = limit.rule.open_capacity().saturating_sub(verdict.used);
            }
        }
    }
}

/// The most units that may be queued before a check of `cost`.
fn max_units_ahead(bucket: LeakyBucket, cost: Cost, turn: Option<Turn>) -> u64 {
    let within_delay = units_drained_in(bucket, turn.map_or(Nanos::MAX, |turn| turn.max_delay));
    if !turn.is_some_and(|turn| turn.yields) {
        return within_delay;
    }
    // The queue must have room for this check, and for one more of the same cost.
    let two_checks = cost.units().saturating_mul(2);
    within_delay.min(bucket.capacity().saturating_sub(two_checks))
}

/// `limit * time / window`, rounded down.
fn units_drained_in(bucket: LeakyBucket, time: Nanos) -> u64 {
    let product = u128::from(bucket.limit).saturating_mul(time.as_nanos().into());
    let units = product.checked_div(bucket.window.span().as_nanos().into());
    u64::try_from(units.unwrap_or(0)).unwrap_or(u64::MAX)
}
