//! Carries out a client's *actions* on its earlier charges, and resets counters.
//!
//! The client presents a check's receipt with an action: refund the charges, settle them at their actual cost, release
//! a concurrency permit, or report how its request ended.
//!
//! Say that a check has charged two counters, and the client asks for a refund. [`updates_for`] plans one
//! [`CounterUpdate`] for each counter. The refund must not happen twice, even if the client asks twice. It must also
//! survive an unreachable owner. That takes three steps:
//!
//! 1. Reserve two places (`room`) in the *backlog*, the bounded queue of changes to retry. If the backlog is full or
//!    a counter is out of reach (`missing_counters`), the action fails and the receipt stays valid.
//! 2. *Claim* the receipt, which marks it as used (`claims`).
//! 3. Send each owner an [`Adjustment`], the message that changes its counter. Read the counter for the response.
//!
//! The client gets its response within the deadline of a check. An adjustment that is undelivered by then is retried
//! until it expires. A release, a refund without a receipt and a reset need no claim.

use std::sync::{Arc, OnceLock};

use futures_util::future::join_all;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Action, ActionError, AdjustedCounter, Algorithm, Call, Change, CheckError, CheckRequest, Cost,
    CounterRequest, Decision, KeyHash, Nanos, Receipt, Rule, SpecError,
};

use super::{
    Adjuster, CounterReading, CounterUnreachable,
    backlog::{BacklogRoom, Stop},
    claims::{Claims, UnclaimedAction},
    corrections::{CorrectionObserver, Corrections},
    counter_update::{CounterUpdate, Updates, updates_for, updates_without_receipt},
};
use crate::{
    check::EntryNode,
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
};

/// Turns clients' refunds, resets and similar requests into changes of counters at their owners.
#[derive(Debug)]
pub struct Actions {
    pub(super) entry_node: Arc<EntryNode>,
    pub(super) adjuster: Arc<Adjuster>,
    pub(super) claims: Claims,
    pub(super) clock: TokioClock,
    pub(crate) observer: OnceLock<Arc<dyn CorrectionObserver>>,
}

/// When an action was requested, and when its response is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timing {
    pub(super) now: Nanos,
    pub(super) deadline: Nanos,
    /// A lower bound on the age of the charge.
    pub(super) min_charge_age: Nanos,
}

impl Actions {
    pub(crate) fn new(
        config: &NodeConfig,
        entry_node: &Arc<EntryNode>,
        adjuster: &Arc<Adjuster>,
    ) -> Result<Self, SpecError> {
        Ok(Self {
            entry_node: Arc::clone(entry_node),
            adjuster: Arc::clone(adjuster),
            claims: Claims::new(
                Arc::clone(entry_node),
                Arc::clone(adjuster),
                &config.hash_key,
            )?,
            clock: adjuster.local.clock.clone(),
            observer: OnceLock::new(),
        })
    }

    /// Acts on a receipt, which lists the charges of an earlier check: refunds them, corrects their cost (settle),
    /// frees concurrency permits (release) or records the request's outcome (report). Completes even if the caller is
    /// cancelled.
    ///
    /// # Errors
    /// [`ActionError`]: nothing was changed.
    pub async fn act(
        self: &Arc<Self>,
        now: Nanos,
        mut receipt: Receipt,

        action: Action,
    ) -> Result<Vec<AdjustedCounter>, ActionError> {
        if matches!(action, Action::Settle(_)) {
            receipt.find_limits(&self.entry_node.policies.load());
        }
        if action == Action::Release && !self.adjuster.has_leases() {
            // An older member has joined since the check, and reads only the plain rule.
            for item in &mut receipt.items {
                item.charge.rule.lease = None;
            }
        }
        let corrections = self.corrections(&receipt, &action)?;
        let updates = match updates_for(&receipt, &action, self.adjuster.local.boot) {
            // A check under the kill switch has charged nothing, which is no mistake of its caller.
            Err(_) if self.entry_node.switches.is_killed() => Updates::new(),
            Err(ActionError::Nothing { .. }) if !corrections.is_empty() => Updates::new(),
            updates => updates?,
        };
        if updates.is_empty() && corrections.is_empty() {
            return Ok(Vec::new());
        }
        let room = match updates.is_empty() {
            // A pending claim needs a place too.
            true => self
                .adjuster
                .backlog
                .reserve(1)
                .ok_or(ActionError::Unreachable)?,
            false => self.reserve_room(&updates)?,
        };
        let timing = Timing {
            deadline: self
                .entry_node
                .deadline_for(now, receipt.terms.caller_timeout),
            ..self.receipt_timing(now, &receipt)
        };
        let lifetime = receipt.lifetime();
        // An expired receipt gets the same error as one that is not recognised. This age is in whole seconds, and a
        // receipt is still accepted in the second in which it equals the lifetime. The call may have arrived in time, and
        // then waited through a stall of this node.
        let stall = self.adjuster.local.stalls.recent_stall(now);
        let max_age = lifetime
            .saturating_add(stall)
            .min(self.claims.max_age(lifetime));
        if action != Action::Release && timing.min_charge_age > max_age {
            return Err(ActionError::Unknown);
        }
        if self.adjuster.may_lack_charge(now, &updates) {
            return Err(ActionError::Unreachable);
        }
        // Releasing is idempotent, so it needs no claim.
        if action == Action::Release {
            return Ok(self.apply_all(timing, updates, room).await);
        }
        let unclaimed = UnclaimedAction {
            timing,
            receipt,
            lifetime,
            updates,
            corrections,
            room,
        };
        // A client that disconnects drops this future. Use a task, so that a claimed receipt always gets its updates.
        let task = tokio::spawn(unclaimed.claim_and_apply(Arc::clone(self)));
        // The task fails only when the runtime shuts down.
        task.await.unwrap_or(Err(ActionError::Unreachable))
    }

    /// Refunds the cost of `request`, oldest charges first, on every matching limit except concurrency
    /// limits. Bans stay. The future returns [`ActionError::Unreachable`] if nothing was changed.
    ///
    /// # Errors
    /// [`CheckError`] if the request is invalid; nothing was changed.
    pub fn refund(
        self: Arc<Self>,
        now: Nanos,
        request: &CheckRequest<'_>,
    ) -> Result<
        impl Future<Output = Result<Vec<AdjustedCounter>, ActionError>> + Send + use<>,
        CheckError,
    > {
        debug_assert_eq!(request.call, Call::Refund);
        let mut selected = self.entry_node.select(now, request)?;
        self.entry_node
            .set_terms(request.subject.attributes(), None, &mut selected);
        let updates = updates_without_receipt(&selected);
        let unix = self.clock.unix_origin().saturating_add(now);
        let policies = self.entry_node.policies.load();
        let corrections = Corrections::of_refund(
            self.observer.get().cloned(),
            &policies,
            request,
            &selected,
            unix,
        );
        Ok(async move {
            let room = self.reserve_room(&updates)?;
            // Without a claim, nothing is gained by waiting for a throttled owner.
            let timing = Timing {
                deadline: self.entry_node.least_deadline(now),
                ..self.timing(now)
            };
            if self
                .adjuster
                .may_lack_units(now, timing.deadline, &updates)
                .await
            {
                return Err(ActionError::Unreachable);
            }
            corrections.record();
            Ok(self.apply_all(timing, updates, room).await)
        })
    }

    /// Returns the charges and permits of a check that was decided at `decided_at`, and whose request will not run.
    /// Its caller never got the receipt, so this needs no claim.
    pub async fn withdraw(&self, decided_at: Nanos, decision: &Decision) {
        let receipt = Receipt::of(decision, self.clock.unix_seconds(decided_at));

        let updates = [Action::Release, Action::Refund].map(|action| {
            updates_for(&receipt, &action, self.adjuster.local.boot).unwrap_or_default()
        });
        // A leaky bucket keeps the charge. The queued checks keep their turns, so a refund would give one out twice.
        let is_turn = |update: &CounterUpdate| {
            matches!(update.charge.rule.algorithm, Algorithm::LeakyBucket(_))
        };
        let others = Updates::from_iter(
            updates
                .into_iter()
                .flatten()
                .filter(|update| !is_turn(update)),
        );
        if let Ok(corrections) = self.corrections(&receipt, &Action::Refund) {
            corrections.record();
        }
        let room = self.adjuster.backlog.reserve(others.len());
        let timing = self.receipt_timing(self.clock.now(), &receipt);
        self.apply_all(timing, others, room).await;
    }

    /// Clears a key's counter, ban and pause at its owner. Retries stop at the check deadline, because a late reset
    /// would also clear later charges.
    ///
    /// # Errors
    /// [`CounterUnreachable`] within the check deadline. The reset may or may not have been applied, so retry it.
    /// A reset also fails while a node is restoring saved counters, which would undo it.
    pub async fn reset(&self, key: KeyHash, rule: Rule) -> Result<(), CounterUnreachable> {
        // This node may have its own count for the key, and a cached refusal.
        self.entry_node.context.handle_reset(key);
        self.entry_node.readings().forget_refusal(key);
        let deadline = self.timing(self.clock.now()).deadline;
        let cost = Cost::ZERO;
        let reset = Adjustment {
            request: CounterRequest { key, rule, cost },
            change: Change::Reset,
        };
        let envelope = AdjustmentEnvelope::for_any_owner(reset, deadline);
        let delivery = self
            .adjuster
            .deliver_and_read(deadline, Stop::Owner, envelope, None, rule);
        let reading = self.after_credit(reset.request, delivery).await;
        // A refusal that was in flight may have been cached meanwhile.
        self.entry_node.readings().forget_refusal(key);
        // Otherwise a peer that is cut off later would hold the key to the usage that it remembers.
        for link in self.adjuster.routes.load().links() {
            link.notify_reset(key);
        }
        reading.map(drop)
    }

    /// Fails if the backlog could never deliver the updates, or is full because owners are unreachable.
    fn reserve_room(&self, updates: &Updates) -> Result<BacklogRoom, ActionError> {
        if self.adjuster.lacks_owner(updates) {
            return Err(ActionError::Unreachable);
        }
        let backlog = &self.adjuster.backlog;
        backlog.reserve(updates.len()).ok_or_else(|| {
            backlog.record_loss(
                self.clock.now(),
                "refused an adjustment: too many are pending; the caller got 503 and should \
                 repeat it; check the network between the nodes",
            );
            ActionError::Unreachable
        })
    }

    /// Sends all updates concurrently. `room`, if any, has one place for each.
    pub(super) async fn apply_all(
        &self,
        timing: Timing,
        updates: Updates,
        room: impl Into<Option<BacklogRoom>>,
    ) -> Vec<AdjustedCounter> {
        let mut room = room.into();
        let mut place = || room.as_mut()?.split();
        let applying = updates
            .into_iter()
            .map(|update| self.apply_one(timing, update, place()));
        join_all(applying.collect::<Vec<_>>()).await
    }

    fn corrections(&self, receipt: &Receipt, action: &Action) -> Result<Corrections, ActionError> {
        let observer = self.observer.get().cloned();
        Corrections::of_action(observer, receipt, action)
    }

    /// Changes one counter, or only reads it if it is settled at the charged cost. Returns the client's response.
    async fn apply_one(
        &self,
        timing: Timing,
        update: CounterUpdate,
        room: Option<BacklogRoom>,
    ) -> AdjustedCounter {
        let reading = match update.adjustment {
            Some(adjustment) => self.adjust(timing, &update, adjustment, room).await,
            // The check was decided without the owner, so there is no owner's count to show.
            None if update.first_stop == Stop::Fallback(self.adjuster.local.boot) => None,
            None => self.read(timing.deadline, update.charge).await,
        };
        if let Some((tenant, reading)) = update.tenant.zip(reading.as_ref())
            && let Some(Adjustment {
                request,
                change: Change::Charge,
            }) = &update.adjustment
        {
            let closed_keys = &self.entry_node.traffic.closed_keys;
            closed_keys.record_settlement(timing.now, request, tenant, &reading.verdict);
        }
        update.response(reading)
    }

    /// Sends an adjustment to the counter that has its charge. Returns the counter's new state if the owner gave it.
    async fn adjust(
        &self,
        timing: Timing,
        update: &CounterUpdate,
        adjustment: Adjustment,
        room: Option<BacklogRoom>,
    ) -> Option<CounterReading> {
        let (adjuster, Timing { now, deadline, .. }) = (&self.adjuster, timing);
        self.entry_node
            .readings()
            .handle_adjustment(now, &adjustment);
        let expires = now.saturating_add(adjustment.life_left(timing.min_charge_age));
        if let Some(tenant) = update.tenant.filter(|_| expires > now) {
            self.entry_node
                .readings()
                .forget_refusal(tenant.part_of(adjustment.request.key));
            adjuster
                .local
                .correct_use(now, &adjuster.routes.load(), tenant, &adjustment);
        }
        let envelope = AdjustmentEnvelope::new(adjustment, expires, update.charged_by);
        // This fills in the age of the charge.
        let envelope = update
            .charged_by
            .map_or(envelope, |boot| envelope.for_owner(now, boot));
        let reading = adjuster.deliver_and_read(
            deadline,
            update.first_stop,
            envelope,
            room,
            update.charge.rule,
        );
        let reading = self.after_credit(update.charge, reading).await.ok()?;
        // A later fallback must not start from the count before this change.
        let readings = self.entry_node.readings();
        if readings.last_usage(now, adjustment.request.key).is_some() {
            readings.handle_reading(self.clock.now(), &update.charge, &reading.verdict);
        }
        Some(reading)
    }

    fn after_credit(
        &self,
        counter: CounterRequest,
        delivery: impl Future<Output = Result<CounterReading, CounterUnreachable>>,
    ) -> impl Future<Output = Result<CounterReading, CounterUnreachable>> {
        let credit = self.entry_node.credit();
        credit.around_adjustment(counter, delivery, |it| Some(it.as_ref().ok()?.verdict))
    }

    async fn read(&self, deadline: Nanos, counter: CounterRequest) -> Option<CounterReading> {
        let routes = self.adjuster.routes_after_handoff(deadline, counter).await;
        let reading = self.adjuster.read_counter(&routes, deadline, counter);
        reading.await.ok()
    }

    fn timing(&self, now: Nanos) -> Timing {
        let deadline = self.entry_node.deadline(now);
        Timing {
            now,
            deadline,
            min_charge_age: Nanos::ZERO,
        }
    }

    /// As [`timing`](Self::timing), with the age of the receipt. A receipt records its time in whole seconds, so the
    /// computed age may be up to a second too high. Subtracting a second makes it a lower bound.
    pub(super) fn receipt_timing(&self, now: Nanos, receipt: &Receipt) -> Timing {
        let seconds = self.clock.unix_seconds(now).saturating_sub(receipt.made);
        Timing {
            min_charge_age: Nanos::from_millis(seconds.saturating_sub(1).saturating_mul(1000)),
            ..self.timing(now)
        }
    }
}
