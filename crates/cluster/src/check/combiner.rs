//! Combines the verdicts of a check's limits into one result, and lists the charges to roll back.
//!
//! A *group* is the limits that one node decides atomically. If an enforced limit refuses, the group charges nothing.
//! If a shadow limit refuses, only it goes uncharged.
//!
//! INV-REFUSAL-KEEPS-NOTHING (P4 in `docs/guide/guarantees.md`): if an enforced limit refuses, exactly the charges that the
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

/// The place where a group was decided, and so where its charges are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChargeSite {
    /// In this node's store, as owner or as standby.
    Owner,
    /// In this node's fallback counters, which it uses while owner and standby are unreachable.
    Fallback,
    /// In the counters of the peer that the verdicts name.
    Peer,
    /// In no counter: the verdict is fixed, or repeats a refusal from the negative cache.
    Nowhere,
}

/// A charge to roll back (*give back*), and where it was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// In this node's store.
    Owner(Charge),
    /// In this node's fallback counters.
    Fallback(Charge),
    /// On this peer.
    Peer(NodeId, Charge),
}

/// The combined result of a check, which a [`Combiner`] produces once it has all verdicts.
#[derive(Debug)]
pub struct Combined {
    /// The decision of each limit that was evaluated, in the order of the limits.
    pub limits: Vec<LimitDecision>,
    /// The charges to roll back; empty unless a limit refused.
    pub give_back: SmallVec<[Rollback; 1]>,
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
    site: ChargeSite,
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
            site: ChargeSite::Nowhere,
            charged: false,
        });
        Self {
            limits: states.collect(),
            refused: false,
        }
    }

    /// Records the verdicts of one group. `answers` are in the order of `limits`.
    pub fn record(
        &mut self,
        site: ChargeSite,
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
            state.site = site;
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

    /// Returns the decisions and the rollbacks. `mode` and `applied` are those of the check.
    #[must_use]
    pub fn finish(self, mode: Mode, applied: &AppliedLimits) -> Combined {
        let mut combined = Combined {
            limits: Vec::with_capacity(self.limits.len()),
            give_back: SmallVec::new(),
        };
        for (applied, state) in applied.iter().zip(self.limits) {
            let Some(answer) = state.answer else { continue };
            let consumed = state.charged && mode == Mode::Consume && applied.cost > Cost::ZERO;
            if consumed && self.refused {
                let charge = Charge {
                    key: applied.key,
                    rule: applied.rule,
                    cost: applied.cost,
                    slice: answer.verdict.charged_slice,
                    boot: answer.boot,
                };
                match state.site {
                    ChargeSite::Owner => combined.give_back.push(Rollback::Owner(charge)),
                    ChargeSite::Fallback => combined.give_back.push(Rollback::Fallback(charge)),
                    ChargeSite::Peer => {
                        let peer = answer.node.clone();
                        combined.give_back.push(Rollback::Peer(peer, charge));
                    }
                    ChargeSite::Nowhere => {}
                }
            }
            let is_kept = consumed && !self.refused && state.site != ChargeSite::Nowhere;
            combined.limits.push(LimitDecision {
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
        combined
    }
}

#[cfg(test)]
mod tests;
