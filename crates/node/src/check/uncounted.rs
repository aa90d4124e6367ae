//! Decides a check that has *uncounted* limits: limits without a counter, whose verdict an operator has fixed.
//!
//! There are two kinds. A limit that is overridden to `unlimited` always admits. A *block*, which the operator sets on
//! certain attributes, appears as an extra limit that always refuses.
//!
//! Say that a check has the limits `per-ip` and `per-user`, and `per-user` is unlimited. [`Checker::run`] decides
//! `per-ip` as usual, and the fixed verdict of `per-user` is then appended to the decision.

use std::sync::Arc;

use tollgate_limit::{AppliedLimit, AppliedLimits, Cost, DecidedBy, Decision, LimitDecision, Mode};

use super::{
    Checked, Checker, Observers,
    state::{CheckParams, Purpose},
};

/// `DecidedBy` has no variant for an override. The closest is `Switch`, for an operator's cluster-wide switches.
const DECIDED_BY: DecidedBy = DecidedBy::Switch;

impl Checker {
    /// Decides the counted limits, and appends the uncounted ones to their decision.
    #[cold]
    pub(super) fn run_with_uncounted(
        self: &Arc<Self>,
        mut params: CheckParams,
        applied: &mut AppliedLimits,
        observers: Observers,
    ) -> Checked {
        let (uncounted, mut counted): (AppliedLimits, _) =
            applied.drain(..).partition(is_uncounted);
        // A block that is not enforced is a dry run: the response shows it, but the check is not refused.
        let is_enforced_block = |it: &AppliedLimit| it.limit.is_block() && it.rule.is_enforced();
        if uncounted.iter().any(is_enforced_block) {
            // A blocked check must charge nothing, so `select` has left `counted` empty. `run` still records the check
            // in the traffic statistics, and must be told to record it as blocked.
            params.purpose = Purpose::Blocked;
        }
        let checker = Arc::clone(self);
        // The observers must see the whole decision, so `run` gets none. They are notified below.
        let checked = self.run(params, &mut counted, Observers::default());
        checked.on_decision(move |decision: &mut Decision| {
            let decide = |applied| checker.decide_uncounted(applied, params.mode);
            decision
                .limits
                .extend(uncounted.into_iter().filter_map(decide));
            checker.notify(observers, decision);
        })
    }

    fn decide_uncounted(&self, applied: AppliedLimit, mode: Mode) -> Option<LimitDecision> {
        let verdict = *applied.limit.fixed_verdict()?;
        if mode == Mode::Consume {
            // Update the limit's metrics, unless the check only reads.
            applied.limit.tally().count(&verdict, DECIDED_BY);
        }
        Some(LimitDecision {
            limit: applied.limit,
            key: applied.key,
            rule: applied.rule,
            charged: Cost::ZERO,
            verdict,
            decided_by: DECIDED_BY,
            node: self.pipeline.local.node.clone(),
            boot: self.boot.0,
            degraded: false,
        })
    }
}

pub(super) fn is_uncounted(applied: &AppliedLimit) -> bool {
    applied.limit.fixed_verdict().is_some()
}
