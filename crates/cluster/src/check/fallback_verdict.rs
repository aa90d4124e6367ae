//! Decides a check when neither the key's owner nor its standby responds.
//!
//! [`substitute_for`] applies the limit's `fallback` setting. `LocalFull` enforces the whole limit on this node, and
//! `LocalFair` the limit divided by the number of members. `Allow` admits but still counts, and `Deny` refuses.

use tollgate_limit::{
    Algorithm, Concurrency, Fallback, FixedWindow, LeakyBucket, Nanos, Outcome, Reason, Rule,
    SlidingLog, SlidingWindow, TokenBucket, Verdict,
};

/// The retry delay of a refusal by `fallback = "deny"`.
pub const UNDECIDED_RETRY_AFTER: Nanos = Nanos::from_millis(1_000);

/// How this node decides a limit in place of the unreachable owner.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Substitute {
    /// Decide locally with this rule, under the limit's key.
    Decide(Rule),
    /// Admit with this verdict, but count the cost under the rule for a later backfill to the owner. If the rule refuses,
    /// the caller forces the count with a [`Change::Charge`](tollgate_limit::Change::Charge).
    Count(Rule, Verdict),
    /// Return this verdict and charge nothing.
    Fixed(Verdict),
}

impl Substitute {
    /// The verdict for the client. `decided` is the verdict of the local counter, if there is one.
    ///
    /// `Decide` returns the counter's verdict. `Count` and `Fixed` return their fixed verdict. `Count` adds the counter's
    /// `charged_slice` to it, so that a rollback can find the charge.
    #[must_use]
    pub fn verdict(&self, decided: Option<Verdict>) -> Option<Verdict> {
        match self {
            Self::Decide(_) => decided,
            Self::Count(_, verdict) => Some(Verdict {
                charged_slice: decided.map_or(0, |decided| decided.charged_slice),
                ..*verdict
            }),
            Self::Fixed(verdict) => Some(*verdict),
        }
    }
}

/// The substitute for a limit's owner, in a cluster with `members` active members.
#[must_use]
pub fn substitute_for(rule: &Rule, fallback: Fallback, members: usize) -> Substitute {
    match fallback {
        Fallback::LocalFull => Substitute::Decide(*rule),
        Fallback::LocalFair => Substitute::Decide(fair_share(rule, members)),
        Fallback::Allow => {
            let verdict = Verdict {
                outcome: Outcome::Allow,
                used: 0,
                remaining: rule.open_capacity(),
                retry_after: Some(Nanos::ZERO),
                more_after: Nanos::ZERO,
                reset_after: Nanos::ZERO,
                delay: Nanos::ZERO,
                charged_slice: 0,
            };
            Substitute::Count(*rule, verdict)
        }
        Fallback::Deny => Substitute::Fixed(Verdict {
            outcome: Outcome::Refuse(Reason::Undecided),
            used: 0,
            remaining: 0,
            retry_after: Some(UNDECIDED_RETRY_AFTER),
            more_after: UNDECIDED_RETRY_AFTER,
            reset_after: UNDECIDED_RETRY_AFTER,
            delay: Nanos::ZERO,
            charged_slice: 0,
        }),
    }
}

/// Divides a rule's numbers by `members`, rounding down. A positive number stays at least 1.
///
/// `set_aside` reserves units for other callers, and dividing it could leave this caller nothing. So this divides what
/// the caller may use, and sets aside the rest. Take a capacity of 105 with 100 set aside, and 10 members. The capacity
/// becomes 10 and the caller's 5 units become 1, so 9 are set aside.
fn fair_share(rule: &Rule, members: usize) -> Rule {
    let members = u64::try_from(members).unwrap_or(u64::MAX).max(1);
    let share_of = |number: u64| {
        let share = number.checked_div(members).unwrap_or(0);
        share.max(number.min(1))
    };
    let algorithm = match rule.algorithm {
        Algorithm::SlidingWindow(whole) => Algorithm::SlidingWindow(SlidingWindow {
            limit: share_of(whole.limit),
            ..whole
        }),
        Algorithm::SlidingLog(whole) => Algorithm::SlidingLog(SlidingLog {
            limit: share_of(whole.limit),
            ..whole
        }),
        Algorithm::FixedWindow(whole) => Algorithm::FixedWindow(FixedWindow {
            limit: share_of(whole.limit),
            ..whole
        }),
        Algorithm::TokenBucket(whole) => Algorithm::TokenBucket(TokenBucket {
            limit: share_of(whole.limit),
            burst: share_of(whole.burst),
            ..whole
        }),
        Algorithm::LeakyBucket(whole) => Algorithm::LeakyBucket(LeakyBucket {
            limit: share_of(whole.limit),
            // The capacity is the queue plus the request being served.
            queue: share_of(whole.capacity()).saturating_sub(1),
            ..whole
        }),
        Algorithm::Concurrency(whole) => Algorithm::Concurrency(Concurrency {
            limit: share_of(whole.limit),
            ..whole
        }),
    };
    // `open_capacity` is the capacity less `set_aside`. `ceiling` is the most that a shared bucket may hold.
    let usable = share_of(rule.open_capacity());
    Rule {
        algorithm: algorithm.with_ceiling(share_of(rule.algorithm.ceiling())),
        set_aside: algorithm.capacity().saturating_sub(usable),

        ..*rule
    }
}

#[cfg(test)]
mod tests;
