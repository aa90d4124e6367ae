//! Client actions on earlier charges: refund, settle (correct the cost), report (an outcome), release and reset.
//!
//! A check returns a *receipt* that lists its charges, so any node can act on it. The action must take effect only once,
//! even if a counter's *owner* (the node that decides its key) is unreachable just then. So the node takes three steps:
//!
//! 1. Reserve room in the *backlog*, the queue of retries, for one *adjustment* (change) per counter. If there is no
//!    room, the action fails as unreachable and the receipt stays valid.
//! 2. *Claim* the receipt: mark it as used, in a counter of its own. If that counter's owner does not respond, tell the
//!    client that the action is pending, and retry in the background.
//! 3. Send each adjustment, and read its counter on the same stream, so that the response reflects the adjustment.
//!
//! After the claim, an adjustment is lost only if this node fails. The backlog resends it until it is acknowledged or
//! its window has passed. The client gets its response within the check deadline in any case.
//!
//! A refund of a receipt becomes a *rollback* (`Change::GiveBack`), which undoes one particular charge. Only the *boot*
//! (process run) that made the charge can identify it; any other just subtracts the cost. A refund without a receipt
//! (`Change::Refund`) always just subtracts.
//!
//! Adjustments go to the key's current owner, unless another node made the charge in the owner's place:
//!
//! - The key's *standby* made it, on its replica. A rollback goes to that standby, through the backlog. The release of a
//!   concurrency *permit* goes to both the owner and the standby.
//! - This node made it on a *fallback counter*, because neither of those responded. The adjustment is applied to that
//!   counter, unless this node has since sent the counter's counts to the owner.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Action, ActionError, AmendedLimit, AppliedLimits, Ask, Change, ChargedAt, CheckError, Cost,
    Counted, Ending, KeyHash, Nanos, Question, Receipt, ReceiptItem, Rule, SpecError,
};
use tollgate_wire::identity::BootId;
use tracing::debug;

use super::{
    Adjuster, CounterReading, CounterUnreachable,
    single_use_receipts::{Claim, Claims},
};
use crate::{
    adjustment_backlog::{BacklogRoom, FALLBACK_BOOT, UNKNOWN_AGE, rollback_of},
    check::{Checker, Intent},
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
};

/// The interval between attempts to claim a pending action's receipt. It lets a timed-out attempt roll back first.
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Turns actions on receipts and keys into adjustments of counters.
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
    age: Nanos,
}

type Updates = SmallVec<[CounterUpdate; 2]>;

/// What an action does to one counter. Without an `adjustment`, the counter is only read.
#[derive(Clone, Debug)]
struct CounterUpdate {
    limit: Arc<str>,
    /// Which node made the charge. `Local` stands for a fallback counter.
    charged_by: ChargedAt,
    adjustment: Option<Adjustment>,
    ask: Ask,
    /// For a rollback: the boot that made the charge.
    boot: Option<BootId>,
    /// For a release: the boot that granted the permit.
    granted_by: Option<BootId>,
}

impl CounterUpdate {
    /// Whether the client reports a failed request, such as a wrong password, which counts towards a ban.
    fn reports_failure(&self) -> bool {
        let change = self.adjustment.map(|adjustment| adjustment.change);
        change == Some(Change::Failure)
    }

    /// The client's response for this counter. Without a `reading`, it shows the update as pending.
    fn result(&self, reading: Option<CounterReading>) -> AmendedLimit {
        AmendedLimit {
            limit: Arc::clone(&self.limit),
            rule: self.ask.rule,
            now: reading.as_ref().map(|reading| reading.verdict),
            node: reading.map(|reading| reading.owner),
        }
    }
}

/// The result of adjusting a charge on a fallback counter.
enum FallbackResult {
    /// The charge was adjusted, or needs no adjustment.
    Done,
    /// This node has already sent its fallback counts to the owner, so the charge is there now.
    MovedToOwner,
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
        // The kill switch disables all counting.
        if self.checker.switches.is_killed() {
            return Ok(Vec::new());
        }
        let mut updates = updates_for(&receipt, &action)?;
        if updates.is_empty() {
            return Ok(Vec::new());
        }
        if receipt.id.boot != self.adjuster.local.boot.0 {
            reject_remote_fallback_charges(&mut updates)?;
        }
        let reservation = self.adjuster.backlog.reserve(updates.len());
        let reservation = reservation.ok_or(ActionError::Unreachable)?;
        let timing = self.receipt_timing(now, &receipt);
        // Releasing is idempotent, so it needs no claim.
        if action == Action::Release {
            return Ok(self.apply_all(timing, updates, reservation).await);
        }
        if timing.age > receipt.lifetime() {
            return Err(ActionError::Unknown);
        }
        let actions = Arc::clone(self);
        // In a task, so that a client that disconnects after the claim cannot cancel the adjustments.
        let acting = tokio::spawn(async move {
            if actions.claims.claim(now, &receipt).await? == Claim::First {
                return Ok(actions.apply_all(timing, updates, reservation).await);
            }
            // The claim is `Undecided`: respond that the action is pending, and keep trying.
            let limits = updates.iter().map(|update| update.result(None)).collect();
            let pending = PendingAction {
                requested: timing,
                receipt,
                updates,
                reservation,
            };
            tokio::spawn(pending.retry(Arc::downgrade(&actions)));
            Ok(limits)
        });
        // The task fails only when the runtime shuts down.
        acting.await.unwrap_or(Err(ActionError::Unreachable))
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
            .map(|applied| {
                let ask = applied.ask();
                let change = Change::Refund;
                CounterUpdate {
                    limit: applied.limit.name().into(),
                    charged_by: ChargedAt::Owner,
                    adjustment: (ask.cost > Cost::ZERO).then_some(Adjustment { ask, change }),
                    ask,
                    boot: None,
                    granted_by: None,
                }
            })
            .collect();
        Ok(async move {
            let reservation = self.adjuster.backlog.reserve(updates.len());
            let reservation = reservation.ok_or(ActionError::Unreachable)?;
            Ok(self.apply_all(self.timing(now), updates, reservation).await)
        })
    }

    pub(crate) async fn reset(&self, key: KeyHash, rule: Rule) -> Result<(), CounterUnreachable> {
        let ask = Ask {
            key,
            rule,
            cost: Cost::ZERO,
        };
        // Clear this node's fallback counter and cached refusal for the key too.
        self.checker.pipeline.shares.reset(key);
        self.checker.pipeline.cache.forget(key);
        let Timing { now, deadline, .. } = self.timing(self.clock.now());
        let change = Change::Reset;
        let reset = Some(AdjustmentEnvelope {
            amendment: Adjustment { ask, change },
            expires: deadline,
            boot: None,
        });
        let reading = self
            .adjuster
            .deliver_and_read(now, deadline, ask, reset, None)
            .await;
        // A refusal that was in flight may have been cached meanwhile.
        self.checker.pipeline.cache.forget(key);
        reading.map(drop)
    }

    /// Sends all updates concurrently. `reservation` must cover all of them.
    async fn apply_all(
        &self,
        timing: Timing,
        updates: Updates,
        mut reservation: BacklogRoom,
    ) -> Vec<AmendedLimit> {
        let applying = updates
            .into_iter()
            .map(|update| self.apply_one(timing, update, reservation.split()));
        join_all(applying.collect::<Vec<_>>()).await
    }

    /// Sends one update to the counter that holds its charge, and returns that counter's state if the owner gave it.
    async fn apply_one(
        &self,
        timing: Timing,
        mut update: CounterUpdate,
        reservation: Option<BacklogRoom>,
    ) -> AmendedLimit {
        if update.adjustment.is_some() {
            self.checker.pipeline.cache.forget(update.ask.key);
        }
        if update.charged_by == ChargedAt::Local {
            match self.apply_to_fallback(timing, &update) {
                // The owner imposes bans, so it needs the failure too.
                FallbackResult::Done if update.reports_failure() => {}
                FallbackResult::Done => return update.result(None),
                // `FALLBACK_BOOT` matches no process, so the owner just subtracts the cost.
                FallbackResult::MovedToOwner => update.boot = Some(FALLBACK_BOOT),
            }
        } else if let (Some(granted_by), Some(release)) = (update.granted_by, update.adjustment) {
            self.adjuster
                .release_at_standby(timing.now, granted_by, release);
        }
        update.result(self.send(timing, &update, reservation).await)
    }

    /// Adjusts a charge that this node made on its fallback counter.
    fn apply_to_fallback(&self, timing: Timing, update: &CounterUpdate) -> FallbackResult {
        let Some(adjustment) = update.adjustment else {
            return FallbackResult::Done;
        };
        let has_expired = adjustment.life_left(timing.age) == Nanos::ZERO;
        if has_expired || self.checker.pipeline.shares.adjust(timing.now, &adjustment) {
            FallbackResult::Done
        } else {
            FallbackResult::MovedToOwner
        }
    }

    /// Sends an update to the owner, or queues it for the standby that made the charge.
    async fn send(
        &self,
        Timing { now, deadline, age }: Timing,
        update: &CounterUpdate,
        reservation: Option<BacklogRoom>,
    ) -> Option<CounterReading> {
        // `AdjustmentEnvelope` is the envelope in which an adjustment travels, with its expiry and the boot that it is meant for.
        let envelope = update.adjustment.map(|adjustment| AdjustmentEnvelope {
            amendment: adjustment,
            // By then the charge has left the window: a later rollback would remove another one.
            expires: now.saturating_add(adjustment.life_left(age)),
            boot: update.boot,
        });
        let adjuster = &self.adjuster;
        // Any owner can release a permit by its number, so a release need not wait for the standby.
        let is_release = update.granted_by.is_some();
        let is_for_standby = update.charged_by == ChargedAt::Standby
            && !is_release
            && envelope.is_some_and(|it| adjuster.has_standby_charge(&it));
        match (envelope, reservation) {
            (Some(envelope), Some(reservation)) if is_for_standby => {
                adjuster.backlog.put(now, reservation, envelope);
                None
            }
            (_, reservation) => {
                let applied =
                    adjuster.deliver_and_read(now, deadline, update.ask, envelope, reservation);
                applied.await.ok()
            }
        }
    }

    fn timing(&self, now: Nanos) -> Timing {
        let deadline = now.saturating_add(self.longest_wait);
        Timing {
            now,
            deadline,
            age: Nanos::ZERO,
        }
    }

    /// As [`timing`](Self::timing), with the receipt's age. Receipts record whole seconds, so the difference may be up
    /// to a second too high; subtracting one makes it a lower bound.
    fn receipt_timing(&self, now: Nanos, receipt: &Receipt) -> Timing {
        let seconds = self.clock.unix_seconds(now).saturating_sub(receipt.made);
        Timing {
            age: Nanos::from_millis(seconds.saturating_sub(1).saturating_mul(1000)),
            ..self.timing(now)
        }
    }
}

/// An action whose receipt could not be claimed yet. The claim is retried until it is decided; if the
/// receipt turns out to be used, the action is dropped.
///
/// It keeps its reservation, which bounds the number of pending actions, and outlives neither the receipt nor the node.
struct PendingAction {
    /// The timing of the original request.
    requested: Timing,
    receipt: Receipt,
    updates: Updates,
    reservation: BacklogRoom,
}

impl PendingAction {
    /// Applies the action as soon as the receipt can be claimed.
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
            let waited = now.saturating_sub(self.requested.now);
            timing.age = timing.age.max(self.requested.age.saturating_add(waited));
            if timing.age >= self.receipt.lifetime() {
                debug!("a receipt expired before it could be claimed");
                return;
            }
            match actions.claims.claim(now, &self.receipt).await {
                Ok(Claim::First) => {
                    let applied = actions.apply_all(timing, self.updates, self.reservation);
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

/// Checks the updates of a receipt that another boot issued.
///
/// Only that boot holds its fallback counters, so adjusting a charge on one is an error. A client's report of a failed
/// request needs no such counter, and goes to the owner instead.
fn reject_remote_fallback_charges(updates: &mut Updates) -> Result<(), ActionError> {
    let is_on_fallback = |update: &&mut CounterUpdate| update.charged_by == ChargedAt::Local;
    for update in updates.iter_mut().filter(is_on_fallback) {
        if !update.reports_failure() {
            return Err(ActionError::Unknown);
        }
        update.charged_by = ChargedAt::Owner;
    }
    Ok(())
}

/// The updates that an action requires. A refund rolls back every charge except permits, and a release only permits.
/// Settling adjusts by actual minus charged cost. A report affects only limits that count failures: a success rolls
/// back the charge, and a failure is counted.
fn updates_for(receipt: &Receipt, action: &Action) -> Result<Updates, ActionError> {
    let mut updates = Updates::new();
    for item in &receipt.items {
        // The age of the charge is filled in on delivery, because it grows while the adjustment is queued.
        let rollback = rollback_of(&item.charge, UNKNOWN_AGE);
        let adjustment = match action {
            Action::Refund | Action::Settle(_) if item.is_permit() => continue,
            Action::Refund | Action::Report(_) if item.charge.cost == Cost::ZERO => continue,
            Action::Release if !item.is_permit() => continue,
            Action::Report(_) if item.counted == Counted::Requests => continue,
            Action::Refund | Action::Release | Action::Report(Ending::Success) => Some(rollback),
            Action::Settle(settling) => match settling.cost_of(&item.cost_source)? {
                None => continue,
                Some(cost) => difference(item, cost),
            },
            Action::Report(Ending::Failure) => Some(Adjustment {
                ask: ask_of(item, item.charge.cost),
                change: Change::Failure,
            }),
        };
        let is_rollback = adjustment.is_some_and(|it| matches!(it.change, Change::GiveBack { .. }));
        updates.push(CounterUpdate {
            limit: item.limit.as_str().into(),
            charged_by: item.at,
            adjustment,
            ask: ask_of(item, item.charge.cost),
            boot: is_rollback.then_some(BootId(item.charge.boot)),
            granted_by: item.is_permit().then_some(BootId(item.charge.boot)),
        });
    }
    let name = match action {
        // A refused check has nothing to refund, which is not an error.
        Action::Refund => return Ok(updates),
        Action::Settle(_) => "settle",
        Action::Report(_) => "report on",
        Action::Release => "release",
    };
    // Other actions fail if the receipt has charges and the action applies to none of them. A receipt without charges
    // is no error, because a client cannot know that its check charged nothing. A cost of zero counts as a charge only
    // for settling, which can raise it.
    let is_settle = matches!(action, Action::Settle(_));
    let mut items = receipt.items.iter();
    let has_charges = items.any(|item| is_settle || item.charge.cost > Cost::ZERO);
    if has_charges && updates.is_empty() {
        return Err(ActionError::Nothing { action: name });
    }
    Ok(updates)
}

/// The adjustment from the charged to the actual cost: a new charge, or a partial rollback.
fn difference(item: &ReceiptItem, actual: Cost) -> Option<Adjustment> {
    let charged = item.charge.cost;
    let between = |more: Cost, less: Cost| {
        let units = more.units().saturating_sub(less.units());
        Cost::new(units).unwrap_or(Cost::ZERO)
    };
    match actual.cmp(&charged) {
        std::cmp::Ordering::Equal => None,
        std::cmp::Ordering::Greater => Some(Adjustment {
            ask: ask_of(item, between(actual, charged)),
            change: Change::Charge,
        }),
        std::cmp::Ordering::Less => Some(Adjustment {
            ask: ask_of(item, between(charged, actual)),
            change: Change::GiveBack {
                slice: item.charge.slice,
                age: UNKNOWN_AGE,
            },
        }),
    }
}

const fn ask_of(item: &ReceiptItem, cost: Cost) -> Ask {
    Ask {
        key: item.charge.key,
        rule: item.charge.rule,
        cost,
    }
}
