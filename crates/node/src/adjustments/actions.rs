//! Carries out a client's actions on earlier charges: refund, settle (correct the cost), report, release and reset.
//!
//! A check returns a *receipt* that lists its charges, so any node can act on it. [`updates_for`] turns the action into
//! one update per counter. These must take effect only once, even if a counter's owner is unreachable just then:
//!
//! 1. Reserve room for each update in the *backlog*, the queue of retries. If there is no room, the action fails as
//!    unreachable and the receipt stays valid.
//! 2. *Claim* the receipt: mark it as used, in a counter of its own. If that counter's owner does not respond, tell the
//!    client that the action is pending, and retry in the background.
//! 3. Send each update, and read its counter on the same stream, so that the response reflects the update.
//!
//! After the claim, an update is lost only if this node fails. The backlog resends it until it is acknowledged or its
//! window has passed. The client gets its response within the check deadline in any case.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Action, ActionError, AmendedLimit, AppliedLimits, Ask, Change, CheckError, Cost, KeyHash,
    Nanos, Question, Receipt, Rule, SpecError,
};
use tracing::debug;

use super::{
    Adjuster, CounterReading, CounterUnreachable,
    single_use_receipts::{Claim, Claims},
    updates::{ChargeHolder, CounterUpdate, Updates, updates_for},
};
use crate::{
    adjustment_backlog::{BacklogRoom, FALLBACK_BOOT},
    check::{Checker, Intent},
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
};

/// The interval between attempts to claim a pending action's receipt. It lets a timed-out attempt roll back first.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Actions {
    checker: Arc<Checker>,
    adjuster: Arc<Adjuster>,
    claims: Claims,
    clock: TokioClock,
    longest_wait: Nanos,
}

/// When an action was requested, and when its response is due.
#[derive(Clone, Copy, Debug)]
struct Timing {
    now: Nanos,
    deadline: Nanos,
    /// A lower bound on the age of the charge.
    min_charge_age: Nanos,
}

/// An action whose receipt has not been claimed yet. Its room in the backlog bounds the number of such actions.
struct UnclaimedAction {
    /// The timing of the client's request.
    timing: Timing,
    receipt: Receipt,
    updates: Updates,
    room: BacklogRoom,
}

impl Actions {
    pub(crate) fn new(
        config: &NodeConfig,
        checker: &Arc<Checker>,
        adjuster: &Arc<Adjuster>,
    ) -> Result<Self, SpecError> {
        Ok(Self {
            checker: Arc::clone(checker),
            adjuster: Arc::clone(adjuster),
            claims: Claims::new(Arc::clone(checker), Arc::clone(adjuster), &config.hash_key)?,
            clock: adjuster.local.clock.clone(),
            longest_wait: config.timeouts.longest_wait(),
        })
    }

    /// Refunds, settles, reports on or releases a receipt.
    pub(crate) async fn act(
        self: &Arc<Self>,
        now: Nanos,
        receipt: Receipt,
        action: Action,
    ) -> Result<Vec<AmendedLimit>, ActionError> {
        // The operator's kill switch disables all counting.
        if self.checker.switches.is_killed() {
            return Ok(Vec::new());
        }
        let updates = updates_for(&receipt, &action, self.adjuster.local.boot)?;
        if updates.is_empty() {
            return Ok(Vec::new());
        }
        let room = self.reserve_room(&updates)?;
        let timing = self.receipt_timing(now, &receipt);
        // Releasing is idempotent, so it needs no claim.
        if action == Action::Release {
            return Ok(self.apply_all(timing, updates, room).await);
        }
        if timing.min_charge_age > receipt.lifetime() {
            return Err(ActionError::Unknown);
        }
        let unclaimed = UnclaimedAction {
            timing,
            receipt,
            updates,
            room,
        };
        // In a task, so that a client that disconnects after the claim cannot cancel the updates.
        let task = tokio::spawn(unclaimed.claim_and_apply(Arc::clone(self)));
        // The task fails only when the runtime shuts down.
        task.await.unwrap_or(Err(ActionError::Unreachable))
    }

    /// Refunds the cost of a request without a receipt.
    pub(crate) fn refund(
        self: Arc<Self>,
        now: Nanos,
        question: &Question<'_>,
    ) -> Result<
        impl Future<Output = Result<Vec<AmendedLimit>, ActionError>> + Send + use<>,
        CheckError,
    > {
        let mut applied = AppliedLimits::new();
        (self.checker).select(now, question, Intent::Refund, &mut applied)?;
        let updates: Updates = applied
            .iter()
            .filter(|applied| !applied.limit.is_concurrency())
            .map(CounterUpdate::refund_without_receipt)
            .collect();
        Ok(async move {
            let room = self.reserve_room(&updates)?;
            Ok(self.apply_all(self.timing(now), updates, room).await)
        })
    }

    /// Empties a counter at its owner. A reset that cannot be delivered is not retried.
    pub(crate) async fn reset(&self, key: KeyHash, rule: Rule) -> Result<(), CounterUnreachable> {
        self.checker.fallback_counters().reset(key);
        self.checker.negative_cache().forget(key);
        let Timing { now, deadline, .. } = self.timing(self.clock.now());
        let cost = Cost::ZERO;
        let reset = Adjustment {
            ask: Ask { key, rule, cost },
            change: Change::Reset,
        };
        let envelope = AdjustmentEnvelope::for_any_owner(reset, deadline);
        let delivery = self
            .adjuster
            .deliver_and_read(now, deadline, envelope, None, rule);
        let reading = delivery.await;
        // A refusal that was in flight may have been cached meanwhile.
        self.checker.negative_cache().forget(key);
        reading.map(drop)
    }

    fn reserve_room(&self, updates: &Updates) -> Result<BacklogRoom, ActionError> {
        let room = self.adjuster.backlog.reserve(updates.len());
        room.ok_or(ActionError::Unreachable)
    }

    /// Sends all updates concurrently. `room` must cover all of them.
    async fn apply_all(
        &self,
        timing: Timing,
        updates: Updates,
        mut room: BacklogRoom,
    ) -> Vec<AmendedLimit> {
        let applying = updates
            .into_iter()
            .map(|update| self.apply_one(timing, update, room.split()));
        join_all(applying.collect::<Vec<_>>()).await
    }

    async fn apply_one(
        &self,
        timing: Timing,
        update: CounterUpdate,
        room: Option<BacklogRoom>,
    ) -> AmendedLimit {
        let reading = match update.adjustment {
            Some(adjustment) => self.adjust(timing, &update, adjustment, room).await,
            None if update.holder == ChargeHolder::Fallback => None,
            None => self.read(timing.deadline, update.charge).await,
        };
        update.response(reading)
    }

    /// Sends an adjustment to the counter that has its charge. Returns the counter's new state if the owner gave it.
    async fn adjust(
        &self,
        timing: Timing,
        update: &CounterUpdate,
        adjustment: Adjustment,
        mut room: Option<BacklogRoom>,
    ) -> Option<CounterReading> {
        let (adjuster, Timing { now, deadline, .. }) = (&self.adjuster, timing);
        self.checker.negative_cache().forget(adjustment.ask.key);
        let time_left = adjustment.life_left(timing.min_charge_age);
        let mut envelope = AdjustmentEnvelope {
            amendment: adjustment,
            // By then the charge has left the window: a later rollback would remove another one.
            expires: now.saturating_add(time_left),
            boot: update.charged_by,
        };
        match update.holder {
            ChargeHolder::Owner => {}
            ChargeHolder::Standby => {
                // The backlog's task delivers it to that standby, unless the standby is gone or has become the owner.
                if adjuster.has_standby_charge(&envelope)
                    && let Some(room) = room.take()
                {
                    adjuster.backlog.put(now, room, envelope);
                    return None;
                }
            }
            ChargeHolder::Fallback => {
                let counters = self.checker.fallback_counters();
                let is_done_here = time_left == Nanos::ZERO || counters.adjust(now, &adjustment);
                // The owner imposes bans, so it needs a failure in any case.
                if is_done_here && adjustment.change != Change::Failure {
                    return None;
                }
                // The counter has been moved to the owner. `FALLBACK_BOOT` makes the owner just subtract the cost.
                if !is_done_here {
                    envelope.boot = Some(FALLBACK_BOOT);
                }
            }
            // Any owner can release a permit by its number, so the owner's release need not wait for this one.
            ChargeHolder::Permit { granted_by } => {
                adjuster.release_at_standby(now, granted_by, adjustment);
            }
        }
        let reading = adjuster.deliver_and_read(now, deadline, envelope, room, update.charge.rule);
        reading.await.ok()
    }

    async fn read(&self, deadline: Nanos, counter: Ask) -> Option<CounterReading> {
        let routes = self.adjuster.routes_after_handoff(deadline, counter).await;
        let reading = self.adjuster.read_counter(&routes, deadline, counter);
        reading.await.ok()
    }

    fn timing(&self, now: Nanos) -> Timing {
        let deadline = now.saturating_add(self.longest_wait);
        Timing {
            now,
            deadline,
            min_charge_age: Nanos::ZERO,
        }
    }

    /// As [`timing`](Self::timing), with the receipt's age. Receipts record whole seconds, so the difference may be up
    /// to a second too high; subtracting one makes it a lower bound.
    fn receipt_timing(&self, now: Nanos, receipt: &Receipt) -> Timing {
        let seconds = self.clock.unix_seconds(now).saturating_sub(receipt.made);
        Timing {
            min_charge_age: Nanos::from_millis(seconds.saturating_sub(1).saturating_mul(1000)),
            ..self.timing(now)
        }
    }
}

impl UnclaimedAction {
    /// Applies the action if the receipt can be claimed now. Otherwise responds that it is pending, and keeps trying.
    async fn claim_and_apply(
        self,
        actions: Arc<Actions>,
    ) -> Result<Vec<AmendedLimit>, ActionError> {
        match actions.claims.claim(self.timing.now, &self.receipt).await? {
            Claim::First => Ok(actions
                .apply_all(self.timing, self.updates, self.room)
                .await),
            Claim::Undecided => {
                let pending = self.updates.iter().map(|it| it.response(None)).collect();
                tokio::spawn(self.retry(Arc::downgrade(&actions)));
                Ok(pending)
            }
        }
    }

    /// Applies the action as soon as the receipt can be claimed. Gives up if the receipt expires or turns out to be
    /// used, or if the node stops.
    async fn retry(self, actions: Weak<Actions>) {
        loop {
            tokio::time::sleep(CLAIM_RETRY_INTERVAL).await;
            let Some(actions) = actions.upgrade() else {
                return;
            };
            let now = actions.clock.now();
            let mut timing = actions.receipt_timing(now, &self.receipt);
            // The age from whole seconds is too low, so also count the time waited. Otherwise a charge that has left a
            // short window would seem live, and its rollback would remove another request's charge.
            let waited = now.saturating_sub(self.timing.now);
            timing.min_charge_age = timing
                .min_charge_age
                .max(self.timing.min_charge_age.saturating_add(waited));
            if timing.min_charge_age >= self.receipt.lifetime() {
                debug!("a receipt expired before it could be claimed");
                return;
            }
            match actions.claims.claim(now, &self.receipt).await {
                Ok(Claim::First) => {
                    let applied = actions.apply_all(timing, self.updates, self.room);
                    drop(applied.await);
                    return;
                }
                Ok(Claim::Undecided) => {}
                Err(ActionError::Used) => {
                    debug!("a pending receipt was used on another node");
                    return;
                }
                // The other errors mean that the claim's own request is malformed, which cannot happen.
                Err(_never) => return,
            }
        }
    }
}
