//! Applies the operator's overrides and blocks to a check, on its entry node.
//!
//! An override changes a limit's rule before the check is planned. Requests to owners carry the
//! rule, and a cached denial applies only to the rule that was refused, so nothing else needs to
//! know of the change. A block, or a limit overridden to `unlimited`, is *uncounted*: it comes last
//! among the check's limits, has a fixed verdict, and bypasses the pipeline.
//!
//! The switches win over blocks: the kill switch admits a blocked check, and the shadow switch only reports the block.

use std::sync::Arc;

use tollgate_limit::{
    Applied, AppliedLimits, Attributes, CheckError, Cost, DecidedBy, Decision, LimitDecision, Mode,
    Nanos, OverrideIndex, Policy, Question, Subject,
};

use super::{Checked, Checker, Purpose, Request};
use crate::{
    clock::Clock as _,
    telemetry::{hot_keys::Sample, spans::OpenSpan},
};

impl Checker {
    /// The limits of a check under the overrides. `select` returns those that the policy alone
    /// gives it. Without a known policy, they are `enforced`, where `false` means no reservation.
    pub(super) fn overridden(
        &self,
        index: &OverrideIndex,
        now: Nanos,
        (question, cost): (&Question<'_>, Cost),
        may_block: bool,
        select: impl FnOnce(&Policy, &Attributes<'_>) -> Result<AppliedLimits, CheckError>,
    ) -> Result<AppliedLimits, CheckError> {
        let (policies, unix_ms) = (self.policies.load(), self.clock.unix_millis(now));
        let Subject::Policy { name, attributes } = &question.subject else {
            return self.enforced(question, cost, false);
        };
        let Some(policy) = policies.policy(name) else {
            return self.enforced(question, cost, false);
        };
        let mut block = None;
        if may_block && !self.switches.is_killed() {
            block = index.block((name, policy), attributes, unix_ms);
        }
        let mut applied = AppliedLimits::new();
        if block.is_none() || self.switches.is_shadow() {
            applied = select(policy, attributes)?;
            let call = (cost, question.call);
            let lifted = index.apply((name, policy), attributes, call, unix_ms, &mut applied)?;
            // `lifted` has the limits overridden to `unlimited`. They follow the counted ones.
            applied.extend(lifted.into_iter().map(|it| it.applied));
        }
        applied.extend(block.map(|it| it.applied));
        Ok(applied)
    }

    /// The limits whose counters a refund without a receipt changes. A block does not prevent the refund.
    pub(crate) fn counted(
        &self,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<AppliedLimits, CheckError> {
        let Some(index) = self.state.overrides() else {
            return self.applied(question, question.cost);
        };
        let cost = question.cost;
        let mut applied = self.overridden(&index, now, (question, cost), false, |policy, it| {
            policy.select(it, cost, question.call)
        })?;
        applied.retain(|it| !is_uncounted(it));
        self.switched(applied)
    }

    /// Decides the counted limits, and appends the uncounted ones to their decision.
    #[cold]
    pub(super) fn run_with_uncounted(
        self: &Arc<Self>,
        mut request: Request,
        applied: AppliedLimits,
        sample: Option<Sample>,
        span: Option<OpenSpan>,
    ) -> Checked {
        let (uncounted, counted): (AppliedLimits, _) = applied.into_iter().partition(is_uncounted);
        if uncounted
            .iter()
            .any(|it| it.limit.is_block() && it.rule.is_enforced())
        {
            request.purpose = Purpose::Blocked;
        }
        let checker = Arc::clone(self);
        let finish = move |mut decision: Decision| {
            let decided = uncounted.into_iter();
            let decided = decided.filter_map(|it| checker.decide_uncounted(it, request.mode));
            decision.limits.extend(decided);
            checker.observe(decision, sample, span)
        };
        match self.run(request, counted, None, None) {
            Checked::Now(decision) => Checked::Now(finish(decision)),
            Checked::Later(decision) => {
                Checked::Later(Box::pin(async move { finish(decision.await) }))
            }
        }
    }

    fn decide_uncounted(&self, applied: Applied, mode: Mode) -> Option<LimitDecision> {
        let verdict = *applied.limit.uncounted_verdict()?;
        if mode == Mode::Consume {
            applied.limit.tally().count(&verdict, DecidedBy::Switch);
        }
        Some(LimitDecision {
            limit: applied.limit,
            key: applied.key,
            rule: applied.rule,
            charged: Cost::ZERO,
            verdict,
            decided_by: DecidedBy::Switch,
            node: self.pipeline.forwarder.local.node.clone(),
            boot: self.boot.0,
            degraded: false,
        })
    }
}

pub(super) fn is_uncounted(applied: &Applied) -> bool {
    applied.limit.uncounted_verdict().is_some()
}
