//! Decides the *uncounted* limits of a check: those whose verdict an operator's override has fixed.
//!
//! A limit that is overridden to `unlimited` always admits. A *block*, which the operator sets on
//! certain attributes, appears as an extra limit that always refuses. Neither has a counter, so both
//! skip the pipeline, and their verdicts are appended to its decision.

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
        // In shadow mode a block is only reported, not enforced. An enforced block comes without counted limits.
        if uncounted
            .iter()
            .any(|it| it.limit.is_block() && it.rule.is_enforced())
        {
            // The pipeline sees no refusal, but its traffic statistics must count one.
            params.purpose = Purpose::Blocked;
        }
        let checker = Arc::clone(self);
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
