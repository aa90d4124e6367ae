//! One cached refusal: how long it stays true, which checks it covers, and the verdict that it gives them.
//!
//! Say that the owner of a token bucket that regains 10 units a second refuses a cost of 2 with "retry in 300 ms".
//! 100 ms later, the cached refusal gives a cost of 2 "retry in 200 ms", and a cost of 3 "retry in 300 ms". It says
//! nothing about a cost of 1.

use tollgate_limit::{
    Algorithm, Ask, Cost, LeakyBucket, Nanos, Outcome, Reason, Rule, TokenBucket, Verdict,
};

/// When a request to an owner was sent, and when its response arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoundTrip {
    pub(super) sent_at: Nanos,
    pub(super) received_at: Nanos,
}

/// A cost that a key's owner has refused, and its verdict.
#[derive(Clone, Copy, Debug)]
pub(super) struct CachedRefusal {
    pub(super) rule: Rule,
    cost: Cost,
    verdict: Verdict,
    pub(super) round_trip: RoundTrip,
    pub(super) expires: Nanos,
}

impl CachedRefusal {
    /// Returns `None` if the refusal cannot be cached or has already expired.
    ///
    /// The lifetime counts from when the request was sent, which is before the owner read its clock.
    pub(super) fn new(
        round_trip: RoundTrip,
        ask: &Ask,
        verdict: Verdict,
        max_ttl: Nanos,
    ) -> Option<Self> {
        if !is_cacheable(&ask.rule) {
            return None;
        }
        let ttl = stays_true_for(ask, &verdict)?.min(max_ttl);
        let expires = round_trip.sent_at.saturating_add(ttl);
        (expires > round_trip.received_at).then_some(Self {
            rule: ask.rule,
            cost: ask.cost,
            verdict,
            round_trip,
            expires,
        })
    }

    /// Whether this refusal implies that `ask` is refused too.
    pub(super) fn covers(&self, ask: &Ask) -> bool {
        self.cost <= ask.cost && self.rule == ask.rule
    }

    /// Whether `other` should replace this refusal of the same key.
    ///
    /// While this refusal is unexpired and has the same rule, `other` must cover at least the same costs for at least
    /// as long. If this refusal has expired or the rule has changed, the later request wins.
    pub(super) fn is_superseded_by(&self, other: &Self) -> bool {
        let still_applies = self.rule == other.rule && other.round_trip.received_at < self.expires;
        if still_applies {
            other.cost <= self.cost && other.expires >= self.expires
        } else {
            other.round_trip.sent_at >= self.round_trip.sent_at
        }
    }

    /// Whether the verdict's `remaining` is still exact under `rule`.
    ///
    /// Say that a cost of 5 was refused with 3 units left. Smaller checks may have taken those 3 since. So the number
    /// is exact only if nothing was left: a cost of 1 was refused, or an overdraft rule charged the refused cost.
    pub(super) fn has_exact_remaining(&self, rule: &Rule) -> bool {
        self.rule == *rule && (self.cost <= Cost::ONE || self.rule.has_overdraft())
    }

    /// The verdict for a covered `cost`, with times relative to `now`.
    ///
    /// A retry after the stated delay must succeed if nothing else is charged. Delays count down from when the response
    /// was received, so they err on the long side by its travel time.
    pub(super) fn verdict_at(&self, now: Nanos, cost: Cost) -> Verdict {
        let elapsed = now.saturating_sub(self.round_trip.received_at);
        let mut verdict = self.verdict;
        if cost > self.cost {
            verdict.outcome = self.outcome_for_larger(cost);
            verdict.retry_after = self.retry_after_for_larger(cost);
        }
        verdict.retry_after = verdict.retry_after.map(|wait| wait.saturating_sub(elapsed));
        verdict.reset_after = verdict.reset_after.saturating_sub(elapsed);
        // `more_after` is the wait until `remaining` rises. Once that has passed, the next known rise is when the
        // refused cost fits.
        verdict.more_after = match verdict.more_after.saturating_sub(elapsed) {
            Nanos::ZERO => verdict.retry_after.unwrap_or(verdict.reset_after),
            more_after => more_after,
        };
        verdict
    }

    fn outcome_for_larger(&self, cost: Cost) -> Outcome {
        let capacity = self.rule.capacity();
        let is_banned = self.verdict.outcome == Outcome::Refuse(Reason::Banned);
        // A limit of zero and a ban refuse every cost, so they keep their own reason.
        if cost.units() > capacity && capacity > 0 && !is_banned {
            return Outcome::Refuse(Reason::CostExceedsLimit);
        }
        self.verdict.outcome
    }

    /// An upper bound on the delay that the owner would state for a larger cost; `None` if that cost never fits.
    fn retry_after_for_larger(&self, cost: Cost) -> Option<Nanos> {
        // A rule can reserve part of its capacity for other callers, and `open_capacity` is the rest. If 20 of 100 are
        // reserved, a cost of 90 is within the limit, but no wait makes it fit.
        if cost.units() > self.rule.open_capacity() {
            return None;
        }
        let wait = self.verdict.retry_after?;
        Some(match self.rule.algorithm {
            // The window ends for all costs at once.
            Algorithm::FixedWindow(_) => wait,
            Algorithm::TokenBucket(TokenBucket { limit, window, .. })
            | Algorithm::LeakyBucket(LeakyBucket { limit, window, .. }) => {
                let extra_units = cost.units().saturating_sub(self.cost.units());
                wait.saturating_add(drain_time(extra_units, limit, window.span()))
            }
            // The cost certainly fits once the counter is empty; the cache cannot tell if it fits earlier.
            Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => {
                wait.max(self.verdict.reset_after)
            }
        })
    }
}

/// A concurrency limit frees capacity whenever a permit is released, and an unenforced limit refuses no check.
fn is_cacheable(rule: &Rule) -> bool {
    !matches!(rule.algorithm, Algorithm::Concurrency(_)) && rule.is_enforced()
}

/// How long the refusal may be repeated in the owner's place; `None` if the owner must see the next check.
fn stays_true_for(ask: &Ask, verdict: &Verdict) -> Option<Nanos> {
    if !ask.rule.has_overdraft() {
        // A cost that never fits has no retry delay.
        return Some(verdict.retry_after.unwrap_or(Nanos::MAX));
    }
    // An *overdraft* rule is a fixed window that counts refused checks too, and the owner would not see those that the
    // cache refuses. That is harmless only once a charge has put the window over its limit, and only until it ends.
    let is_over_limit = ask.cost > Cost::ZERO && verdict.used > ask.rule.capacity();
    is_over_limit.then_some(verdict.reset_after)
}

/// The time in which a bucket drains `units`: `units * window / limit`, rounded up.
fn drain_time(units: u64, limit: u64, window: Nanos) -> Nanos {
    let product = u128::from(window.as_nanos()).saturating_mul(u128::from(units));
    let nanos = product.div_ceil(u128::from(limit.max(1)));
    Nanos::new(u64::try_from(nanos).unwrap_or(u64::MAX))
}
