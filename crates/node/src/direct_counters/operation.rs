//! Runs one charge, read or refund of a counter that an Envoy or Redis client names directly.
//!
//! A charge or read runs as a check of one limit, through the [`Checker`]. A refund goes through the [`Adjuster`]. Each
//! yields the counter's state, which is `degraded` if it may be wrong, for example because the cluster is partitioned.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{Ask, Change, Cost, CounterState, Decision, Nanos, Verdict};

use crate::{
    adjustments::Adjuster,
    check::{Checked, Checker, DirectCheck, empty_verdict},
    clock::Clock as _,
    routes::Target,
};

/// An operation that has not started.
pub(super) struct Operation {
    /// Its position in the batch.
    pub(super) index: usize,
    pub(super) check: DirectCheck,
    pub(super) is_refund: bool,
}

/// The result of the operation at `index` in the batch.
pub(super) struct Finished {
    pub(super) index: usize,
    pub(super) state: CounterState,
}

/// An operation that has started.
pub(super) enum Started {
    Finished(Finished),
    /// A check on its way to a remote owner. Later checks of its key follow on the same stream, and cannot overtake it.
    Ordered(BoxFuture<'static, Finished>),
    /// A refund, or a check that waits on this node. A later operation on its key could overtake it, so the caller must
    /// not start one until this has finished.
    Exclusive(BoxFuture<'static, Finished>),
}

#[derive(Debug)]
pub(super) struct OperationRunner {
    pub(super) checker: Arc<Checker>,
    pub(super) adjuster: Arc<Adjuster>,
    /// The most time that one operation may take.
    pub(super) longest_wait: Nanos,
}

impl OperationRunner {
    pub(super) fn start(
        self: &Arc<Self>,
        now: Nanos,
        batch_deadline: Nanos,
        operation: Operation,
    ) -> Started {
        let Operation {
            index,
            check,
            is_refund,
        } = operation;
        let deadline = batch_deadline.min(now.saturating_add(self.longest_wait));
        if !is_refund {
            return self.start_check(now, deadline, index, check);
        }
        let this = Arc::clone(self);
        Started::Exclusive(Box::pin(async move {
            let state = this.refund(deadline, check).await;
            Finished { index, state }
        }))
    }

    fn start_check(
        self: &Arc<Self>,
        now: Nanos,
        deadline: Nanos,
        index: usize,
        check: DirectCheck,
    ) -> Started {
        let ask = check.applied.ask();
        let is_remote = self.adjuster.local.is_decided_elsewhere(ask);
        if is_remote {
            self.forget_inexact_refusal(&ask);
        }
        let decision = match self.checker.check_direct(now, deadline, check) {
            Checked::Now(decision) => {
                let state = self.state_of(now, &ask, &decision);
                return Started::Finished(Finished { index, state });
            }
            Checked::Later(decision) => decision,
        };
        let this = Arc::clone(self);
        let finished = Box::pin(async move {
            let decision = decision.await;
            // An earlier operation's refusal may have been cached while this one was in flight. This one may have
            // changed the count since, so later operations must not repeat that refusal.
            this.forget_inexact_refusal(&ask);
            let state = this.state_of(this.now(), &ask, &decision);
            Finished { index, state }
        });
        match is_remote {
            true => Started::Ordered(finished),
            false => Started::Exclusive(finished),
        }
    }

    /// Makes the key's next check go to the owner, unless a cached refusal tells exactly how many units remain.
    ///
    /// These protocols must report that number. A refused cost of 1 shows that none remain, whereas a refused cost of 5
    /// leaves anything from 0 to 4.
    fn forget_inexact_refusal(&self, ask: &Ask) {
        self.checker.negative_cache().refusals.forget_inexact(ask);
    }

    async fn refund(&self, deadline: Nanos, check: DirectCheck) -> CounterState {
        let ask = check.applied.ask();
        // The operator's kill switch disables all counting.
        let has_effect = ask.cost > Cost::ZERO && !self.checker.switches.is_killed();
        let mut confirmed = None;
        if has_effect {
            confirmed = self.deliver_refund(deadline, ask).await;
            self.checker.negative_cache().forget(ask.key);
        }
        let mut state = match confirmed {
            Some(verdict) => self.accept_confirmed_state(&ask, &verdict),
            None => {
                let mut state = self.read(deadline, check).await;
                // The reading may not include the refund.
                state.degraded |= has_effect;
                state
            }
        };
        // A refund is never refused, even if the counter remains over its limit.
        state.is_over = false;
        state.retry_after = None;
        state
    }

    /// Returns the counter's new state if the key's owner confirms the refund.
    ///
    /// A refund that cannot be delivered now is queued for later, or dropped if the queue is full.
    async fn deliver_refund(&self, deadline: Nanos, ask: Ask) -> Option<Verdict> {
        let now = self.now();
        let change = Change::Refund;
        let refund = Adjustment { ask, change };
        if self.try_refund_on_fallback_counter(now, &refund) {
            return None;
        }
        // A late refund must not reduce the next window's count.
        let window_left = ask.rule.window_left(self.unix_time(now));
        let expires = now.saturating_add(window_left.unwrap_or_else(|| refund.lifetime()));
        let envelope = AdjustmentEnvelope::for_any_owner(refund, expires);
        // Reserve a place in the queue of retries. If that queue is full, the refund gets only one attempt.
        let room = self.adjuster.backlog.reserve(1);
        if now >= deadline {
            if let Some(room) = room {
                self.adjuster.backlog.put(now, room, envelope);
            }
            return None;
        }
        let reading = self
            .adjuster
            .deliver_and_read(now, deadline, envelope, room, ask.rule);
        reading.await.ok().map(|reading| reading.verdict)
    }

    /// While a key's owner is unreachable, this node charges a *fallback counter* of its own, which then takes the
    /// refund too. Returns whether that happened.
    fn try_refund_on_fallback_counter(&self, now: Nanos, refund: &Adjustment) -> bool {
        let (local, slot) = (&self.adjuster.local, refund.ask.key.slot());
        let is_owner_reachable = match local.target(&self.adjuster.routes.load(), slot) {
            Target::Local => true,
            Target::Peer(link) => link.is_usable(),
            Target::Unavailable => false,
        };
        if is_owner_reachable {
            return false;
        }
        let is_refunded = self.checker.fallback_counters().adjust(now, refund);
        if is_refunded {
            // The changed counter must be reported to the owner later.
            local.unreported.record_fallback_charge(slot);
        }
        is_refunded
    }

    /// Turns the owner's verdict into the counter's state, and remembers its count for a later fallback.
    fn accept_confirmed_state(&self, ask: &Ask, verdict: &Verdict) -> CounterState {
        let now = self.now();
        // If the owner fails later, the fallback counter starts from this count.
        let fallback_counters = self.checker.fallback_counters();
        fallback_counters.record_owner_usage(now, ask, verdict.used);
        let mut state = CounterState::new(ask, verdict, self.unix_time(now));
        state.degraded = self.adjuster.local.degradation.is_degraded(now, ask);
        state
    }

    async fn read(&self, deadline: Nanos, mut check: DirectCheck) -> CounterState {
        let ask = check.applied.ask();
        check.applied.cost = Cost::ZERO;
        let read = self.checker.check_direct(self.now(), deadline, check);
        let decision = read.decision().await;
        self.state_of(self.now(), &ask, &decision)
    }

    /// The counter's state according to a check's decision. A decision that lists no limit reads as an unused counter.
    fn state_of(&self, now: Nanos, ask: &Ask, decision: &Decision) -> CounterState {
        let Some(limit) = decision.limits.first() else {
            return CounterState::new(ask, &empty_verdict(&ask.rule), self.unix_time(now));
        };
        let mut state = CounterState::new(ask, &limit.verdict, self.unix_time(now));
        state.decided_by = limit.decided_by;
        state.degraded = limit.degraded;
        state
    }

    pub(super) fn now(&self) -> Nanos {
        self.adjuster.local.clock.now()
    }

    fn unix_time(&self, now: Nanos) -> Nanos {
        self.adjuster.local.clock.unix_origin().saturating_add(now)
    }
}
