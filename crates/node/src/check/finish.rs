//! The last stage of a check: builds its decision, rolls back the charges of a refused check, and updates the metrics.
//!
//! Say that a check falls under a limit per user, which this node owns, and a limit per address, which a peer owns.
//! This node charges the user's counter, and then the peer refuses. A refused check must cost nothing, so the user's
//! charge is rolled back.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, ChargeSource};
use tollgate_limit::{Call, Charge, Decider, Decision, LimitCheck, Mode, Nanos};
use tollgate_telemetry::Traffic;

use super::{
    credit::Credit,
    known_usage::KnownUsage,
    probe_waiters::SharedNegativeCache,
    running_check::{CheckParams, RunningCheck},
};
use crate::{
    adjustments::{backlog::Stop, router::AdjustmentRouter},
    owner::LocalNode,
    routes::RouteTable,
};

#[derive(Clone, Debug)]
pub(super) struct Finisher {
    pub(super) local: Arc<LocalNode>,
    pub(super) routes: Arc<RouteTable>,
    pub(super) router: Arc<AdjustmentRouter>,
    pub(super) credit: Arc<Credit>,
    pub(super) cache: Arc<SharedNegativeCache>,
    pub(super) known_usage: KnownUsage,
    pub(super) traffic: Arc<Traffic>,
}

impl Finisher {
    pub(super) fn finish(&self, now: Nanos, mut check: RunningCheck) -> Decision {
        if check.combiner.is_degraded() {
            let has_peers = !self.routes.load().view.members.is_empty();
            self.known_usage.reconcile(now, &mut check, has_peers);
        }
        let is_refused = check.is_refused();
        let RunningCheck {
            params,
            applied: mut limits,
            combiner,
        } = check;
        let age = now.saturating_sub(params.now);
        let on_charge = |source, limit: &LimitCheck, charge: Charge| match (source, is_refused) {
            (ChargeSource::Credit, false) => self.credit.commit(now, charge.key, charge.cost),
            (ChargeSource::Credit, true) => self.credit.accounts.release(charge.key, charge.cost),
            (ChargeSource::Store, true) => {
                self.roll_back_in_store(now, age, &charge);
                self.roll_back_use(now, limit, &charge);
            }
            (ChargeSource::Fallback, true) => {
                let stop = Stop::Fallback(self.local.boot);
                self.router
                    .roll_back_from(now, &self.routes.load(), stop, &charge, age);
            }
            (ChargeSource::Peer, true) => {
                // The rollback frees capacity, so a cached refusal of the key may no longer be true.
                self.cache.forget(charge.key);
                if !limit.degraded && params.call != Call::Reserve {
                    let answers = &self.router.fallback_counters.last_answers;
                    answers.refund(now, charge.key, charge.cost);
                }
                self.router
                    .roll_back(now, &self.routes.load(), &charge, age);
                self.roll_back_use(now, limit, &charge);
            }
            (ChargeSource::Nowhere, true) | (_, false) => {}
        };
        combiner.write_verdicts(params.mode, &mut limits, on_charge);
        for limit in limits.iter_mut().filter(|it| it.is_uncounted()) {
            limit.boot = self.local.boot.0;
        }
        self.count_in_metrics(&params, &limits);
        Decision::new(params.id, limits)
    }

    /// Undoes a charge that this node made as the key's owner, or on its replica in the owner's place.
    fn roll_back_in_store(&self, now: Nanos, age: Nanos, charge: &Charge) {
        let (local, slot) = (&self.local, charge.key.slot());
        let Adjustment { request, change } = Adjustment::rollback_of(charge, age);
        local.store.adjust(now, &request, change);
        // A charge on the replica may already have been reported to the owner, which then needs the rollback too.
        if !local.slot_states.holds(slot) {
            local.unreported.record_replica_rollback(slot);
        }
        local.activity.mark_counter_changed();
    }

    /// Takes a charge out of its tenant's use, if its limit has `fair_by`.
    fn roll_back_use(&self, now: Nanos, limit: &LimitCheck, charge: &Charge) {
        if let Some(tenant) = limit.tenant {
            self.cache.forget(tenant.part_of(charge.key));
            let rollback = Adjustment::rollback_of(charge, Nanos::ZERO);
            self.local
                .correct_use(now, &self.routes.load(), tenant, &rollback);
        }
    }

    /// Counts a decision, unless the check only read its counters or will be retried.
    pub(super) fn count_in_metrics(&self, params: &CheckParams, limits: &[LimitCheck]) {
        if params.mode != Mode::Consume || LimitCheck::will_be_retried(limits) {
            return;
        }
        // A block that is not enforced is a dry run: the response shows it, but the check is not refused.
        let is_blocked = limits
            .last()
            .is_some_and(|it| it.is_block() && it.refuses());
        match params.call {
            Call::Check | Call::Acquire | Call::Reserve if is_blocked => {
                self.traffic.count_refusal_without_counter();
            }
            Call::Check | Call::Acquire | Call::Reserve => self.traffic.count(params.now, limits),
            // An internal check, which is not client traffic.
            Call::Claim => {}
            // The request's own check has been counted.
            Call::Report(_) | Call::Refund => return,
        }
        for limit in limits {
            // Limits that a caller defines in the check itself share one tally.
            let tally = match limit.limit.is_inline() && !limit.is_block() {
                true => &self.traffic.inline_tally,
                false => limit.limit.tally(),
            };
            tally.count_as(
                &limit.verdict,
                limit.decider.reported(),
                limit.rule.is_enforced(),
            );
            if limit.boot != self.local.boot.0 && limit.decider != Decider::Credit {
                tally.count_remote();
            }
            if limit.degraded && limit.verdict.is_allowed() {
                self.local.metrics.degraded_admissions.increment();
            }
        }
    }
}
