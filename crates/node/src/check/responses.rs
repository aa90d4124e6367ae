//! Charges a reported response to the limits that count it (`statuses`).

use std::sync::Arc;

use futures_util::future::join_all;
use tollgate_limit::{Checking, DecidedCheck, LimitCheck, Mode, Nanos, Question};

use super::{Checker, Observers, Purpose};
use crate::telemetry::hot_keys::Sample;

impl Checker {
    /// Charges a response to each of these limits, and passes each result through `finish`.
    ///
    /// Each is a check of its own, so that a ban by one limit does not keep the others from counting.
    pub(crate) fn charge_response<F: Future<Output = LimitCheck> + Send>(
        self: &Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
        status: u16,
        applied: Vec<LimitCheck>,
        finish: impl Fn(LimitCheck) -> F + Send + Sync + 'static,
    ) -> Checking {
        let observers = Observers {
            sample: Some(Sample::only_for_bans(question, &applied)),
            span: None,
        };
        let charges = Vec::from_iter(
            applied
                .into_iter()
                .map(|limit| self.charge_alone(now, status, limit).decision()),
        );
        let checker = Arc::clone(self);
        let id = self.next_id();
        // A task, so that a caller who disconnects cannot separate the last charge from its ban.
        let task = tokio::spawn(async move {
            let limits = Vec::from_iter(
                join_all(charges)
                    .await
                    .into_iter()
                    .flat_map(|charge| charge.limits),
            );
            let decision = DecidedCheck::new(id, join_all(limits.into_iter().map(finish)).await);
            checker.notify(observers, &decision);
            decision
        });
        Checking::Later(Box::pin(async move {
            task.await
                .unwrap_or_else(|_shutdown| DecidedCheck::new(id, Vec::new()))
        }))
    }

    fn charge_alone(&self, now: Nanos, status: u16, limit: LimitCheck) -> Checking {
        let params = self.new_params(
            now,
            self.deadline(now),
            Mode::Consume,
            Purpose::Report(status),
        );
        self.run(params, vec![limit])
    }
}
