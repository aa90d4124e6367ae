//! Keeps a client from using a receipt twice.
//!
//! Each use makes a *claim*: a check against a limit of one, keyed by the receipt's id. The first claim wins.
//!
//! The claim's window is the receipt's lifetime, rounded up, plus [`RECEIPT_CLOCK_SKEW`], so it outlives the receipt.
//! The store keeps claims within a budget of their own. If it has had to forget old ones, its verdict says how far back
//! it remembers, and an older receipt is rejected.
//!
//! Only the key's owner decides a claim. A claim never fails over, because a slow owner and its replica would each
//! accept one use. Without the owner it stays undecided: the client is told that its action is *pending*, and this node
//! retries the claim every second. It gives up, and reports the loss, only when an earlier claim could have expired.
//!
//! A pending action is dropped if its claim turns out to be taken, or if the receipt is older than the store remembers.
//! Say that this node's first try takes the claim, and the response is lost. The retry then finds it taken, just as if
//! the client had repeated the call elsewhere. Applying the action might apply it twice, so the node drops it, and
//! raises `lost_adjustments` because the earlier use may have been its own.
//!
//! A receipt can still be used twice if a crash, stall, partition or restart hides its first claim.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tollgate_cluster::sabotage::NodeMutant;
use tollgate_limit::{
    ActionError, AdjustedCounter, AlgorithmSpec, Amount, Attributes, Call, CheckRequest, Cost,
    Decider, Decision, Fallback, HashKey, Limit, LimitCheck, LimitSpec, Mode, Nanos, Receipt,
    SpecError, Subject,
};
use tollgate_store::{RECEIPT_CLOCK_SKEW, RECEIPT_LIFETIMES};
use tracing::warn;

use super::{
    Adjuster,
    actions::{Actions, Timing},
    backlog::BacklogRoom,
    corrections::Corrections,
    counter_update::Updates,
};
use crate::{check::EntryNode, clock::Clock as _};

/// A receipt records whole seconds, so its age can exceed the lower bound by this much.
const AGE_ERROR: Nanos = Nanos::from_millis(2_000);
/// The interval between attempts to claim a receipt. An attempt that timed out may still have marked the receipt as
/// used, and the interval leaves time for the link to undo that mark when the owner's late reply arrives.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A retry that finds the receipt used may have found the mark of its own earlier attempt, because a handoff or a
/// restore can delay the rollback. It gives up only after this many such results in a row.
const MAX_FOUND_USED: u32 = 8;
const ID: &str = "id";

/// The result of a claim that was not refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// This is the receipt's first use.
    First,
    /// The owner did not respond, or may be missing counts. The receipt is not marked, and the caller may retry.
    Undecided,
    /// Undecided, but the owner may have counted it, and only its response was lost.
    Unanswered,
}

/// A claim that falls back sooner than this was never sent.
const SHORTEST_TIMEOUT: Nanos = Nanos::from_millis(10);

/// The limits that record used receipts, one for each of [`RECEIPT_LIFETIMES`].
#[derive(Debug)]
pub(super) struct Claims {
    entry_node: Arc<EntryNode>,
    adjuster: Arc<Adjuster>,
    limits: [Arc<Limit>; RECEIPT_LIFETIMES.len()],
}

impl Claims {
    pub(super) fn new(
        entry_node: Arc<EntryNode>,
        adjuster: Arc<Adjuster>,
        hash_key: &HashKey,
    ) -> Result<Self, SpecError> {
        let [short, middle, long] = RECEIPT_LIFETIMES;
        let limits = [
            limit(short, hash_key)?,
            limit(middle, hash_key)?,
            limit(long, hash_key)?,
        ];
        let rules = limits
            .iter()
            .filter_map(|limit| limit.representative_rule().copied());
        let degradation = &adjuster.local.degradation;
        degradation.receipt_rules.get_or_init(|| rules.collect());
        Ok(Self {
            entry_node,
            adjuster,
            limits,
        })
    }

    fn limit_for(&self, lifetime: Nanos) -> &Arc<Limit> {
        let index = RECEIPT_LIFETIMES.partition_point(|it| *it < lifetime);
        &self.limits[index.min(RECEIPT_LIFETIMES.len() - 1)]
    }

    /// The age up to which an accepted receipt may be claimed. It leaves half of [`RECEIPT_CLOCK_SKEW`] for the clocks.
    pub(super) fn max_age(&self, lifetime: Nanos) -> Nanos {
        let rule = self.limit_for(lifetime).representative_rule();
        let window = rule.map_or(Nanos::ZERO, |rule| rule.window().span());
        window.saturating_sub(Nanos::new(RECEIPT_CLOCK_SKEW.as_nanos() / 2))
    }

    /// Marks a receipt as used. Fails with [`ActionError::Used`] if it already was, and with
    /// [`ActionError::Unknown`] if the owner may have forgotten that.
    async fn claim(
        &self,
        timing: Timing,
        receipt: &Receipt,
        lifetime: Nanos,
    ) -> Result<Claim, ActionError> {
        let now = timing.now;
        let mut key = Attributes::new();
        key.insert(ID, receipt.id.to_string())
            .map_err(|_never| ActionError::Unknown)?;
        let limit = Arc::clone(self.limit_for(lifetime));
        let subject = Subject::Inline { limit, key };
        let request = CheckRequest::new(subject, Call::Claim, Cost::ONE, Mode::Consume);
        let checked = self
            .entry_node
            .claim(now, timing.deadline, &request)
            .map_err(|_never| ActionError::Unknown)?;
        let decision = checked.resolve().await;
        let is_fallback = |limit: &LimitCheck| limit.decider == Decider::Fallback;
        let waited = self.adjuster.local.clock.now().saturating_sub(now);
        let max_age = timing
            .min_charge_age
            .saturating_add(AGE_ERROR)
            .saturating_add(waited);
        let is_too_old = |limit: &LimitCheck| limit.verdict.reset_after <= max_age;
        // The simulator injects the bug `ReceiptReusable` to test its checker.
        let is_used = !decision.is_allowed() && !NodeMutant::ReceiptReusable.is_active();
        if decision.limits.iter().any(is_fallback) {
            Ok(match waited < SHORTEST_TIMEOUT {
                true => Claim::Undecided,
                false => Claim::Unanswered,
            })
        } else if is_used {
            Err(ActionError::Used)
        } else if decision.is_degraded() {
            // Degraded: the owner may have missed an earlier use. Roll this one back, so that a retry can succeed.
            self.roll_back(now, &decision);
            Ok(Claim::Undecided)
        } else if decision.limits.iter().any(is_too_old) {
            self.roll_back(now, &decision);
            Err(ActionError::Unknown)
        } else {
            Ok(Claim::First)
        }
    }

    /// Undoes a claim that was just made.
    fn roll_back(&self, now: Nanos, decision: &Decision) {
        // `Receipt::of` only serves to list the decision's charges here, so its time does not matter.
        let (charges, age) = (Receipt::of(decision, 0).items, Nanos::ZERO);
        let (router, routes) = (&self.adjuster.router, self.adjuster.routes.load());
        for item in &charges {
            router.roll_back(now, &routes, &item.charge, age);
        }
    }
}

/// An action whose receipt has not been claimed yet. Its room in the retry queue bounds the number of such actions.
pub(super) struct UnclaimedAction {
    /// The timing of the client's request.
    pub(super) timing: Timing,
    pub(super) receipt: Receipt,
    /// How long the receipt is valid.
    pub(super) lifetime: Nanos,
    pub(super) updates: Updates,
    pub(super) corrections: Corrections,
    pub(super) room: BacklogRoom,
}

impl UnclaimedAction {
    /// Applies the action if the receipt can be claimed now. Otherwise responds that it is pending, and keeps trying.
    pub(super) async fn claim_and_apply(
        self,
        actions: Arc<Actions>,
    ) -> Result<Vec<AdjustedCounter>, ActionError> {
        match actions
            .claims
            .claim(self.timing, &self.receipt, self.lifetime)
            .await?
        {
            Claim::First => {
                self.corrections.record();
                Ok(actions
                    .apply_all(self.timing, self.updates, self.room)
                    .await)
            }
            Claim::Undecided | Claim::Unanswered if Self::may_outlast_node(&actions.adjuster) => {
                Err(ActionError::Unreachable)
            }
            first @ (Claim::Undecided | Claim::Unanswered) => {
                // A response without a reading means "pending".
                let pending = self.updates.iter().map(|it| it.response(None)).collect();
                self.corrections.count_pending(1);
                crate::task::spawn_boxed(self.retry(Arc::downgrade(&actions), first));
                Ok(pending)
            }
        }
    }

    /// Whether this node may well stop before a retry succeeds.
    fn may_outlast_node(adjuster: &Adjuster) -> bool {
        adjuster.is_leaving() || adjuster.local.degradation.is_former_member_down()
    }

    /// Applies the action as soon as the receipt can be claimed. Gives up if the receipt gets too old or turns out
    /// to be used, or if the node stops.
    async fn retry(self, actions: Weak<Actions>, first: Claim) {
        let mut found_used = 0;
        loop {
            tokio::time::sleep(CLAIM_RETRY_INTERVAL).await;
            let Some(actions) = actions.upgrade() else {
                return;
            };
            let now = actions.clock.now();
            let mut timing = actions.receipt_timing(now, &self.receipt);
            // An age in whole seconds is too coarse for a short window: an expired charge could seem live, and undoing
            // it would remove another request's charge. The time waited here is exact, so use it too.
            let waited = now.saturating_sub(self.timing.now);
            timing.min_charge_age = timing
                .min_charge_age
                .max(self.timing.min_charge_age.saturating_add(waited));
            if timing.min_charge_age >= actions.claims.max_age(self.lifetime) {
                let message = "dropped a pending action: its receipt could not be claimed in time; a refund \
                     or settlement is lost, so check the network between the nodes";
                return self.give_up(&actions, now, message);
            }
            match actions
                .claims
                .claim(timing, &self.receipt, self.lifetime)
                .await
            {
                Ok(Claim::First) => {
                    self.corrections.count_pending(-1);
                    self.corrections.record();
                    let applied = actions.apply_all(timing, self.updates, self.room);
                    drop(applied.await);
                    return;
                }
                Ok(Claim::Undecided | Claim::Unanswered) => found_used = 0,
                Err(ActionError::Used) if found_used < MAX_FOUND_USED => found_used += 1,
                Err(ActionError::Used) => {
                    warn!(
                        check = %self.receipt.id,
                        "dropped a pending action: its receipt is marked as used; unless the \
                         caller used one id twice, a refund or settlement is lost, so check that \
                         key's count"
                    );
                    if matches!(first, Claim::Unanswered) {
                        let message = "a pending action may be lost: its own claim got no response; check \
                             that key's count, and the network between the nodes";
                        return self.give_up(&actions, now, message);
                    }
                    // Another call with this receipt has taken effect, as when a client repeats one
                    // at a second node.
                    self.corrections.count_pending(-1);
                    return;
                }
                Err(_too_old) => {
                    let message = "dropped a pending action: memory for used receipts is full; a refund or \
                         settlement is lost, so raise max_memory_mb";
                    return self.give_up(&actions, now, message);
                }
            }
        }
    }

    /// Reports an accepted action that will not take effect: in the metric, the warning and the usage records.
    fn give_up(self, actions: &Actions, now: Nanos, message: &str) {
        actions.adjuster.backlog.record_loss(now, message);
        self.corrections.abandon();
    }
}

fn limit(lifetime: Nanos, hash_key: &HashKey) -> Result<Arc<Limit>, SpecError> {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: lifetime.saturating_add(RECEIPT_CLOCK_SKEW),
        slices: 1,
    };
    let spec = LimitSpec {
        key: vec![ID.to_owned()],
        fallback: Fallback::Deny,
        ..LimitSpec::new("ids", Amount::Fixed(1), algorithm)
    };
    // Names in policies and checks cannot contain a space, so they cannot collide with this one.
    Limit::internal("used once", spec, hash_key).map(Arc::new)
}
