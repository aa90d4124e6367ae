//! Combines the verdicts of a check's limits into one result, and lists the charges to roll back.
//!
//! A *group* is the limits that one node decides atomically. If an enforced limit refuses, the group charges nothing.
//! If a shadow limit refuses, only it goes uncharged.
//!
//! INV-REFUSAL-KEEPS-NOTHING (P4 in `docs/reference/guarantees.md`): if an enforced limit refuses, exactly the charges that the
//! check's other groups made are listed for rollback.

use smallvec::SmallVec;
use tollgate_limit::{
    AppliedLimits, Charge, Cost, DecidedBy, LimitDecision, Mode, NodeId, Verdict,
};

/// One limit's verdict, and the node that decided it.
#[derive(Clone, Debug, PartialEq)]
pub struct LimitVerdict {
    /// The verdict.
    pub verdict: Verdict,
    /// The role in which the node decided, such as owner or standby.
    pub decided_by: DecidedBy,
    /// The node that decided.
    pub node: NodeId,
    /// The boot of the node that decided.
    pub boot: u64,
    /// Whether counts may have been missing from the decision.
    pub degraded: bool,
}

/// What a group's cost was charged to.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChargeSource {
    /// This node's store, as owner or as standby.
    Store,
    /// This node's fallback counters.
    Fallback,
    /// The counters of the peer that the verdicts name.
    Peer,
    /// This node's credit for a limit with a `tolerance`. The cost is only held until the check ends.
    Credit,
    /// Nothing: the verdict is fixed, or repeats a refusal from the negative cache.
    Nowhere,
}

/// Collects the verdicts of one check. For up to two limits, only the final list allocates.
#[derive(Clone, Debug)]
pub struct Combiner {
    limits: SmallVec<[LimitState; 2]>,
    refused: bool,
}

#[derive(Clone, Debug)]
struct LimitState {
    enforced: bool,
    answer: Option<LimitVerdict>,
    source: ChargeSource,
    /// Whether both this limit and its group admitted the check.
    charged: bool,
}

impl Combiner {
    /// Starts with no verdict for any limit.
    #[must_use]
    pub fn new(applied: &AppliedLimits) -> Self {
        let states = applied.iter().map(|applied| LimitState {
            enforced: applied.rule.is_enforced(),
            answer: None,
            source: ChargeSource::Nowhere,
            charged: false,
        });
        Self {
            limits: states.collect(),
            refused: false,
        }
    }

    /// Records the verdicts of one group. `answers` are in the order of `limits`.
    #[doc(hidden)]
    pub fn record_group(
        &mut self,
        source: ChargeSource,
        limits: &[usize],
        answers: impl IntoIterator<Item = LimitVerdict>,
    ) {
        let mut admitted = true;
        for (limit, answer) in limits.iter().zip(answers) {
            let allowed = answer.verdict.is_allowed();
            let Some(state) = self.limits.get_mut(*limit) else {
                continue;
            };
            debug_assert!(state.answer.is_none(), "a limit is decided once");
            admitted &= allowed || !state.enforced;
            state.charged = allowed;
            state.source = source;
            state.answer = Some(answer);
        }
        if !admitted {
            self.refused = true;
            for limit in limits {
                if let Some(state) = self.limits.get_mut(*limit) {
                    state.charged = false;
                }
            }
        }
    }

    /// Whether an enforced limit has refused. If so, the remaining limits must not be evaluated.
    #[must_use]
    pub const fn is_refused(&self) -> bool {
        self.refused
    }

    /// Returns the decisions, and passes each charge to `on_charge`, with the node that decided it. If the check
    /// [is refused](Self::is_refused), the caller must roll them all back. `mode` and `applied` are those of the check.
    #[doc(hidden)]
    #[inline]
    pub fn into_decisions(
        self,
        mode: Mode,
        applied: &AppliedLimits,
        mut on_charge: impl FnMut(ChargeSource, &NodeId, Charge),
    ) -> Vec<LimitDecision> {
        let mut limits = Vec::with_capacity(self.limits.len());
        for (applied, state) in applied.iter().zip(self.limits) {
            let Some(answer) = state.answer else { continue };
            let consumed = state.charged && mode == Mode::Consume && applied.cost > Cost::ZERO;
            if consumed {
                let charge = Charge {
                    key: applied.key,
                    rule: applied.rule,
                    cost: applied.cost,
                    slice: answer.verdict.charged_slice,
                    boot: answer.boot,
                };
                on_charge(state.source, &answer.node, charge);
            }
            let is_kept = consumed && !self.refused && state.source != ChargeSource::Nowhere;
            limits.push(LimitDecision {
                limit: applied.limit.clone(),
                key: applied.key,
                rule: applied.rule,
                charged: if is_kept { applied.cost } else { Cost::ZERO },
                // An *overdraft* rule counts costs beyond its limit, so the store admits them. The caller must see a
                // refusal. Unlike other refusals, this one rolls nothing back.
                verdict: applied.rule.enforce_overdraft(applied.cost, answer.verdict),
                decided_by: answer.decided_by,
                node: answer.node,
                boot: answer.boot,
                degraded: answer.degraded,
            });
        }
        limits
    }
}

#[cfg(test)]
mod tests;
