//! Finds the limit that represents an answer, and the wait that a refusal states.

use http::HeaderValue;
use tollgate_limit::{Nanos, Outcome, Reason};

use crate::{Answer, LimitAnswer};

#[cfg(test)]
mod tests;

pub(super) const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// Why a limit refuses, and for how long.
#[derive(Clone, Copy, Debug)]
pub(super) struct Refusal {
    pub(super) reason: Reason,
    /// `None` if waiting does not help.
    pub(super) wait: Option<Nanos>,
}

impl Refusal {
    /// The refusal of one limit; `None` if it admits.
    pub(super) fn of(limit: &LimitAnswer) -> Option<Self> {
        let Outcome::Refuse(reason) = limit.verdict.outcome else {
            return None;
        };
        let wait = limit.verdict.stated_wait();
        Some(Self { reason, wait })
    }

    /// The wait in whole seconds, rounded up, at least 1.
    pub(super) fn seconds(&self) -> Option<u64> {
        self.wait.map(|wait| wait.ceil_seconds().max(1))
    }
}

/// The limit that represents the response, or `None` if no limit applies.
///
/// For an admission, it is the limit with the least remaining, and then the latest reset. For a refusal, it
/// is the refusing limit with the longest wait, where no retry time counts as the longest.
pub(super) fn headline(answer: &Answer) -> Option<&LimitAnswer> {
    let limits = answer.limits.iter();
    let candidates = limits.filter(|limit| limit.verdict.is_allowed() == answer.allowed);
    candidates.reduce(|kept, one| {
        let before = if answer.allowed {
            is_tighter(one, kept)
        } else {
            is_longer(one, kept)
        };
        if before { one } else { kept }
    })
}

fn is_tighter(one: &LimitAnswer, kept: &LimitAnswer) -> bool {
    let (one, kept) = (&one.verdict, &kept.verdict);
    one.remaining < kept.remaining
        || (one.remaining == kept.remaining && one.reset_after > kept.reset_after)
}

fn is_longer(one: &LimitAnswer, kept: &LimitAnswer) -> bool {
    let wait = |limit| Refusal::of(limit).and_then(|refusal| refusal.wait);
    match (wait(one), wait(kept)) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(one), Some(kept)) => one > kept,
    }
}
