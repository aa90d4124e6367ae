//! Adds each refusal under a policy to the node's history.

use std::sync::Arc;

use tollgate_limit::{Attributes, CheckRequest, Decision, Mode, Nanos, NowOrLater, Subject};
use tollgate_telemetry::Sample;

use super::EntryNode;
use crate::clock::Clock as _;

impl EntryNode {
    /// Records the check once it is decided, if it is refused.
    #[inline]
    pub(super) fn record_refusals(
        self: &Arc<Self>,
        now: Nanos,
        request: &CheckRequest<'_>,
        checked: NowOrLater<Decision>,
    ) -> NowOrLater<Decision> {
        let Subject::Policy { attributes, .. } = &request.subject else {
            return checked;
        };
        match checked {
            NowOrLater::Now(ref decision) if decision.is_allowed() => checked,
            _ if request.mode == Mode::Peek
                || !request.call.asks_admission()
                || !self.traffic.history.is_on() =>
            {
                checked
            }
            NowOrLater::Now(ref decision) => {
                self.record_refused(now, attributes, decision);
                checked
            }
            NowOrLater::Later(decision) => {
                let entry_node = Arc::clone(self);
                let attributes = attributes.pack();
                NowOrLater::Later(Box::pin(async move {
                    let decision = decision.await;
                    if !decision.is_allowed() {
                        entry_node.record_refused(now, &attributes.unpack(), &decision);
                    }
                    decision
                }))
            }
        }
    }

    #[inline(never)]
    fn record_refused(&self, now: Nanos, attributes: &Attributes<'_>, decision: &Decision) {
        if decision.will_be_retried() {
            return;
        }
        let unix_ms = self.context.local.clock.unix_millis(now);
        let (history, policies) = (&self.traffic.history, self.policies.load());
        for check in decision.limits.iter().filter(|check| check.refuses()) {
            // A reload may have just removed the policy.
            let Some(policy) = policies.policy(check.policy()) else {
                return;
            };
            let is_first = history.add_refusal(unix_ms, check, policy.key_attributes(), attributes);
            // A busy node would rarely sample a banned customer.
            if is_first && check.is_banned() {
                Sample::only_for_bans(attributes, &decision.limits)
                    .list_bans(unix_ms, decision, history);
            }
        }
    }
}
