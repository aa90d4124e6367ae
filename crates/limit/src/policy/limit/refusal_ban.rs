//! Bans a key that a limit has refused too often, as with `ban = { after = 10, within = "10m", for = "1h" }`.
//!
//! A second counter, here a sliding log of 10, counts the key's refusals. When the log is full, the key is banned, and
//! the limit refuses all its checks.

use super::Limit;
use crate::{
    counter_request::CounterRequest,
    key::KeyHash,
    policy::{
        spec::{BanSpec, LimitSpec, SpecError},
        tiers::Tiers,
        validation::compile_window,
    },
    rule::{Algorithm, MAX_LOG_LIMIT, Rule, SlidingLog},
    units::{Cost, Nanos, Window},
    verdict::{Outcome, Reason, Verdict},
};

impl Limit {
    /// The charge that counts a refusal towards a ban of `key`. The caller applies it to the store as a
    /// [`Change::Failure`](crate::Change::Failure).
    ///
    /// `None` if the limit does not ban for refusals, or the check was admitted. A refusal also does not count if the
    /// key is banned already, or if no node could decide the check.
    #[must_use]
    pub fn refusal_to_count(&self, key: KeyHash, verdict: &Verdict) -> Option<CounterRequest> {
        let rule = self.refusal_ban_rule?;
        if matches!(
            verdict.outcome,
            Outcome::Allow | Outcome::Refuse(Reason::Banned | Reason::Undecided)
        ) {
            return None;
        }
        Some(CounterRequest {
            key,
            rule,
            cost: Cost::ONE,
        })
    }
}

/// The rule of the counter that bans a key for its refusals; `None` if the limit has no such ban.
pub(super) fn compile_refusal_ban(
    tiers: &Tiers,
    spec: &LimitSpec,
) -> Result<Option<Rule>, SpecError> {
    let Some(BanSpec {
        after: Some(after),
        within,
        ..
    }) = spec.ban
    else {
        return Ok(None);
    };
    // Any tier will do, because only the window and the ban are used.
    let Some(tier) = tiers.representative() else {
        return Ok(None);
    };
    let rule = tier.full;
    if !(1..=MAX_LOG_LIMIT).contains(&after) {
        let problem = format!("{after} is out of range");
        return Err(SpecError::new("ban.after", problem, "from 1 to 10000"));
    }
    let within = compile_window("ban.within", within.unwrap_or_else(|| rule.window().span()))?;
    // Starting a ban deletes the counters with this rule's algorithm and window. If the limit is a
    // sliding log of the same window, that would include its charges. One more nanosecond avoids that.
    let window = Window::new(within.span().saturating_add(Nanos::new(1))).unwrap_or(within);
    let log = SlidingLog {
        limit: after,
        window,
    };
    Ok(Some(Rule {
        ban: rule.ban,
        enforcement: rule.enforcement,
        ..Rule::new(Algorithm::SlidingLog(log))
    }))
}
