//! Charges a reported response to the limits that count it (`statuses`).

use std::sync::Arc;

use futures_util::future::join_all;
use tollgate_limit::{
    Call, CheckRequest, CounterRequest, Decision, LimitCheck, LimitRole, Mode, Nanos, NowOrLater,
    Outcome, Reason,
};
use tollgate_telemetry::Sample;

use super::{EntryNode, Observers};
use crate::clock::Clock as _;

impl EntryNode {
    /// Charges a response to each of these limits, and passes each result through `finish`.
    ///
    /// Each is a check of its own, so that a ban by one limit does not keep the others from counting.
    pub(crate) fn charge_response<F: Future<Output = LimitCheck> + Send>(
        self: &Arc<Self>,
        now: Nanos,
        request: &CheckRequest<'_>,
        status: u16,
        selected: Vec<LimitCheck>,
        finish: impl Fn(LimitCheck) -> F + Send + Sync + 'static,
    ) -> NowOrLater<Decision> {
        let observers = Observers {
            sample: Some(Sample::only_for_bans(
                request.subject.attributes(),
                &selected,
            )),
            span: None,
        };
        let attributes = request.subject.attributes();
        let charges = Vec::from_iter(selected.into_iter().map(|limit| {
            let charged = match limit
                .limit
                .distinct_marker(&limit.request(), status, attributes)
            {
                None => self.charge_alone(now, status, limit),
                Some(marker) => self.charge_unless_repeated(now, status, limit, marker),
            };
            charged.resolve()
        }));
        let entry_node = Arc::clone(self);
        let id = self.next_id();
        // A task, so that a caller who disconnects cannot separate the last charge from its ban.
        let task = tokio::spawn(async move {
            let limits = Vec::from_iter(
                join_all(charges)
                    .await
                    .into_iter()
                    .flat_map(|charge| charge.limits),
            );
            let decision = Decision::new(id, join_all(limits.into_iter().map(finish)).await);
            entry_node.notify(observers, &decision);
            decision
        });
        NowOrLater::Later(Box::pin(async move {
            task.await
                .unwrap_or_else(|_shutdown| Decision::new(id, Vec::new()))
        }))
    }

    /// Only reads the limit if its marker shows that the value has counted already.
    fn charge_unless_repeated(
        self: &Arc<Self>,
        now: Nanos,
        status: u16,
        mut limit: LimitCheck,
        CounterRequest { key, rule, cost }: CounterRequest,
    ) -> NowOrLater<Decision> {
        let marker = LimitCheck::new(
            &limit.limit,
            CounterRequest { key, rule, cost },
            &limit.node,
        );
        let marked = self.charge_alone(now, status, marker);
        let entry_node = Arc::clone(self);
        NowOrLater::Later(Box::pin(async move {
            // A marker that no node could decide has another outcome, so its response counts.
            let is_repeat =
                |it: &LimitCheck| it.verdict.outcome == Outcome::Refuse(Reason::LimitExceeded);
            if marked.resolve().await.limits.iter().any(is_repeat) {
                limit.role = LimitRole::NeedsRoom;
            }
            let charged =
                entry_node.charge_alone(entry_node.context.local.clock.now(), status, limit);
            charged.resolve().await
        }))
    }

    fn charge_alone(&self, now: Nanos, status: u16, limit: LimitCheck) -> NowOrLater<Decision> {
        let params = self.new_params(now, self.deadline(now), Mode::Consume, Call::Report(status));
        self.run(params, vec![limit])
    }
}
