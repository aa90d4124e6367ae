//! Carries out a client's *actions* on its earlier charges, and resets counters.
//!
//! A check returns a *receipt* that lists its charges. The client can later present the receipt with an action: refund
//! the charges, settle them at their actual cost, release a concurrency permit, or report how its request ended.
//!
//! Say that a check has charged two counters, and the client asks for a refund. [`updates_for`] plans one
//! [`CounterUpdate`] for each counter. The refund must not happen twice, even if the client asks twice. It must also
//! survive an unreachable *owner*, the node that has a counter. That takes three steps:
//!
//! 1. Reserve two places (`room`) in the *backlog*, the bounded queue of changes to retry. If the backlog is full, the
//!    action fails and the receipt stays valid.
//! 2. *Claim* the receipt, which marks it as used. The mark is itself a counter with an owner. If that owner does not
//!    respond, tell the client that the action is pending, and keep trying in the background.
//! 3. Send each owner an [`Adjustment`], the message that changes its counter. Read the counter for the response.
//!
//! The client gets its response within the deadline of a check. An adjustment that is undelivered by then is retried
//! until it expires. A release, a refund without a receipt and a reset need no claim.
//!
//! A receipt names the *boot* (one run of a node's process) that made each charge, which may still have that charge.

use std::{
    iter,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Action, ActionError, AmendedLimit, AppliedLimits, Ask, Change, CheckError, Cost, KeyHash,
    Nanos, Question, Receipt, Rule, SpecError,
};
use tollgate_wire::identity::BootId;
use tracing::debug;

use super::{
    Adjuster, CounterReading, CounterUnreachable, Standby,
    refund_settle_report::{ChargeHolder, CounterUpdate, Updates, updates_for},
    single_use_receipts::{Claim, Claims},
};
use crate::{
    adjustment_backlog::BacklogRoom,
    check::{Checker, Intent},
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
    fallback_counters::FALLBACK_BOOT,
};

/// The interval between attempts to claim a receipt. An attempt that timed out may still have marked the receipt as
/// used, and the interval leaves time for the link to undo that mark when the owner's late reply arrives.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Actions {
    checker: Arc<Checker>,
    adjuster: Arc<Adjuster>,
    claims: Claims,
    clock: TokioClock,
    /// How long a client waits for its response at most.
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
        // An expired receipt gets the same error as one that is not recognised. This age is in whole seconds, and a
        // receipt is still accepted in the second in which it equals the lifetime.
        if timing.min_charge_age > receipt.lifetime() {
            return Err(ActionError::Unknown);
        }
        let unclaimed = UnclaimedAction {
            timing,
            receipt,
            updates,
            room,
        };
        // A client that disconnects drops this future. Use a task, so that a claimed receipt always gets its updates.
        let task = tokio::spawn(unclaimed.claim_and_apply(Arc::clone(self)));
        // The task fails only when the runtime shuts down.
        task.await.unwrap_or(Err(ActionError::Unreachable))
    }

    /// Refunds the cost of a request without a receipt. Concurrency limits are skipped, because only a receipt
    /// identifies a permit.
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
        // This node may have its own count for the key, and a cached refusal.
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

    /// The backlog fills up when owners are unreachable, so that is the error for a full one.
    fn reserve_room(&self, updates: &Updates) -> Result<BacklogRoom, ActionError> {
        let room = self.adjuster.backlog.reserve(updates.len());
        room.ok_or(ActionError::Unreachable)
    }

    /// Sends all updates concurrently. `room` has one place for each.
    async fn apply_all(
        &self,
        timing: Timing,
        updates: Updates,
        mut room: BacklogRoom,
    ) -> Vec<AmendedLimit> {
        let places = iter::from_fn(|| room.split());
        let applying =
            iter::zip(updates, places).map(|(update, place)| self.apply_one(timing, update, place));
        join_all(applying.collect::<Vec<_>>()).await
    }

    /// Changes one counter, or only reads it if it is settled at the charged cost. Returns the client's response.
    async fn apply_one(
        &self,
        timing: Timing,
        update: CounterUpdate,
        room: BacklogRoom,
    ) -> AmendedLimit {
        let reading = match update.adjustment {
            Some(adjustment) => self.adjust(timing, &update, adjustment, room).await,
            // The check was decided without the owner, so there is no owner's count to show.
            None if update.holder == ChargeHolder::Fallback => None,
            None => self.read(timing.deadline, update.charge).await,
        };
        update.response(reading)
    }

    /// Sends an adjustment to the counter that has its charge. Returns the counter's new state if the owner gave it.
    ///
    /// That is normally the owner's counter. If the owner was unreachable during the check, the check charged the
    /// *standby*, the node with a replica of the counter. If that failed too, it charged a *fallback counter* on the
    /// node that received the check. Both report their charges to the owner later. A permit may be on two nodes.
    async fn adjust(
        &self,
        timing: Timing,
        update: &CounterUpdate,
        adjustment: Adjustment,
        room: BacklogRoom,
    ) -> Option<CounterReading> {
        let (adjuster, Timing { now, deadline, .. }) = (&self.adjuster, timing);
        // A refusal that this node has cached may no longer be true.
        self.checker.negative_cache().forget(adjustment.ask.key);
        let expires = now.saturating_add(adjustment.life_left(timing.min_charge_age));
        let envelope = AdjustmentEnvelope::new(adjustment, expires, update.charged_by);
        let for_owner = match update.holder {
            ChargeHolder::Standby if self.is_charge_still_at_standby(&envelope) => {
                // The task that retries the backlog knows how to deliver to a standby.
                adjuster.backlog.put(now, room, envelope);
                return None;
            }
            ChargeHolder::Owner | ChargeHolder::Standby => envelope,
            // This returns early if the owner needs nothing.
            ChargeHolder::Fallback => self.adjust_fallback_counter(now, envelope)?,
            // A permit has the same number on every node, so the standby and the owner can release it independently.
            ChargeHolder::Permit { granted_by } => {
                self.release_at_standby(now, granted_by, adjustment);
                envelope
            }
        };
        let reading =
            adjuster.deliver_and_read(now, deadline, for_owner, Some(room), update.charge.rule);
        reading.await.ok()
    }

    /// Adjusts a fallback counter of this node, and returns what the owner must still get, if anything.
    ///
    /// [`updates_for`] has rejected any action that needs the fallback counter of another node.
    fn adjust_fallback_counter(
        &self,
        now: Nanos,
        envelope: AdjustmentEnvelope,
    ) -> Option<AdjustmentEnvelope> {
        let adjustment = envelope.adjustment();
        if now < envelope.expires {
            let is_applied = self.checker.fallback_counters().adjust(now, &adjustment);
            if !is_applied {
                // The charge has been reported to the owner meanwhile. This boot makes the owner subtract its cost.
                let boot = Some(FALLBACK_BOOT);
                return Some(AdjustmentEnvelope { boot, ..envelope });
            }
        }
        // The adjustment was applied here, or has expired. The owner still gets a `Failure`, which reports a client's
        // failed request, because that can lead to a ban and only the owner imposes bans.
        (adjustment.change == Change::Failure).then_some(envelope)
    }

    /// Whether the node that made the charge is still a standby, rather than gone or the key's new owner.
    fn is_charge_still_at_standby(&self, envelope: &AdjustmentEnvelope) -> bool {
        let (routes, slot) = (self.adjuster.routes.load(), envelope.slot());
        let standby = |boot| self.adjuster.charging_standby(&routes, slot, boot);
        envelope.boot.and_then(standby).is_some()
    }

    /// If a standby granted the permit, releases the permit there. Otherwise the standby's next report of its counts
    /// would restore the permit at the owner.
    fn release_at_standby(&self, now: Nanos, granted_by: BootId, release: Adjustment) {
        let (routes, slot) = (self.adjuster.routes.load(), release.ask.key.slot());
        match self.adjuster.charging_standby(&routes, slot, granted_by) {
            Some(Standby::ThisNode) => self.adjuster.local.adjust_replica(now, &release),
            Some(Standby::Peer(link)) => {
                // The permit's number identifies it, so the peer needs neither its age nor the process that granted it.
                let (age, boot) = (Nanos::ZERO, None);
                link.roll_back(now, age, release, boot);
            }
            None => {}
        }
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

    /// As [`timing`](Self::timing), with the age of the receipt. A receipt records its time in whole seconds, so the
    /// computed age may be up to a second too high. Subtracting a second makes it a lower bound.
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
                // A response without a reading means "pending".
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
            // An age in whole seconds is too coarse for a short window: an expired charge could seem live, and undoing
            // it would remove another request's charge. The time waited here is exact, so use it too, and allow no
            // extra second as `act` does.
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
