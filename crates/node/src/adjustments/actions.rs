//! What is done with a check after it was answered: refund, settle, report, release; and resets.
//!
//! A receipt tells all that is needed, so any node can do it. That it is done once is decided where all
//! else is decided once: by a limit of one for the receipt's id, at that key's owner. Then the counters'
//! owners are told, and asked for the state behind the change on the same stream, so that what is told
//! is in force when this is answered.
//!
//! Before an id is claimed, room is reserved for all that its owners will have to be told (see
//! `adjustments`): where there is none the action is refused as unreachable, its id is good still. So after
//! the claim nothing is lost but with this node: what an owner could not be told in time keeps its room and
//! is sent again, to whoever owns the slot by then, until it is acknowledged or its window has passed.
//! Give-backs name a slice of the boot that charged, which the receipt names; to another that has its counts
//! by now they are refunds of as much. Permits are given back by number everywhere. Charges, failures and
//! refunds by question go to whoever owns the key now.
//!
//! Invariant: an action is answered within the check deadline.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use smallvec::SmallVec;
use tollgate_cluster::{Amendment, Returned};
use tollgate_limit::{
    Action, ActionError, AmendedLimit, Ask, Change, ChargedAt, CheckError, Cost, Counted, Ending,
    KeyHash, Nanos, Question, Receipt, ReceiptItem, Rule, Settling, SpecError,
};
use tollgate_wire::identity::BootId;

use tracing::debug;

use super::claims::{Claim, Claims};
use crate::{
    adjustment_queue::{OF_A_SHARE, Reservation, rollback_of},
    adjustments::{Adjuster, CounterUnreachable},
    check::Checker,
    clock::{Clock as _, TokioClock},
    config::NodeConfig,
};

/// How long it waits until it asks again: by then what an owner counted too late has gone back.
const CLAIM_AGAIN: Duration = Duration::from_secs(1);

/// Turns actions on receipts and keys into adjustments of counters.
#[derive(Debug)]
pub(crate) struct Actions {
    checker: Arc<Checker>,
    adjuster: Arc<Adjuster>,
    claims: Claims,
    clock: TokioClock,
    longest_wait: Nanos,
}

/// When an action was asked for, and when it must be answered.
#[derive(Clone, Copy, Debug)]
struct Timing {
    now: Nanos,
    deadline: Nanos,
    /// How old the charge is at least that is given back.
    age: Nanos,
}

/// What one counter is told.
type Updates = SmallVec<[Update; 2]>;

/// A change of one counter, and the name of its limit.
#[derive(Clone, Debug)]
struct Update {
    limit: Arc<str>,
    at: ChargedAt,
    amendment: Option<Amendment>,
    ask: Ask,
    /// The boot that charged: what is given back means nothing to another.
    boot: Option<BootId>,
    /// The boot that gave the permit which is released.
    given_by: Option<BootId>,
}

impl Update {
    fn is_failure(&self) -> bool {
        let change = self.amendment.map(|amendment| amendment.change);
        change == Some(Change::Failure)
    }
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
            clock: adjuster.owner.clock.clone(),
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
        // Nothing was counted, or is to be.
        if self.checker.switches.is_killed() {
            return Ok(Vec::new());
        }
        let mut updates = changes_of(&receipt, &action)?;
        if updates.is_empty() {
            return Ok(Vec::new());
        }
        if receipt.id.boot != self.adjuster.owner.boot.0 {
            leave_out_its_shares(&mut updates)?;
        }
        let room = self.adjuster.queue.reserve(updates.len());
        let room = room.ok_or(ActionError::Unreachable)?;
        let when = self.when_made(now, &receipt);
        // A permit is gone when it is released: there is nothing to do twice.
        if action == Action::Release {
            return Ok(self.apply_all(when, updates, room).await);
        }
        if when.age > receipt.life() {
            return Err(ActionError::Unknown);
        }
        let actions = Arc::clone(self);
        // Between the claim and the telling nothing may be lost.
        let acting = tokio::spawn(async move {
            if actions.claims.claim(now, &receipt).await? == Claim::First {
                return Ok(actions.apply_all(when, updates, room).await);
            }
            let pending = Pending {
                asked: when,
                receipt,
                updates,
                room,
            };
            let limits = pending.limits();
            tokio::spawn(pending.act(Arc::downgrade(&actions)));
            Ok(limits)
        });
        // It ends without an answer only when the runtime does.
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
        let applied = self.checker.applied(question, question.cost)?;
        let updates: Updates = applied
            .iter()
            .filter(|applied| !applied.limit.is_concurrency())
            .map(|applied| {
                let ask = applied.ask();
                let change = Change::Refund;
                Update {
                    limit: applied.limit.name().into(),
                    at: ChargedAt::Owner,
                    amendment: (ask.cost > Cost::ZERO).then_some(Amendment { ask, change }),
                    ask,
                    boot: None,
                    given_by: None,
                }
            })
            .collect();
        Ok(async move {
            let room = self.adjuster.queue.reserve(updates.len());
            let room = room.ok_or(ActionError::Unreachable)?;
            Ok(self.apply_all(self.when(now), updates, room).await)
        })
    }

    /// Resets a counter at its owner.
    pub(crate) async fn reset(&self, key: KeyHash, rule: Rule) -> Result<(), CounterUnreachable> {
        let ask = Ask {
            key,
            rule,
            cost: Cost::ZERO,
        };
        let amendment = Amendment {
            ask,
            change: Change::Reset,
        };
        self.checker.pipeline.shares.reset(key);
        self.checker.pipeline.cache.forget(key);
        let when = self.when(self.clock.now());
        let change = Some(Returned {
            amendment,
            expires: when.deadline,
            boot: None,
        });
        let reset = self
            .adjuster
            .apply(when.now, when.deadline, ask, change, None)
            .await;
        // A refusal that was in flight may have been cached meanwhile.
        self.checker.pipeline.cache.forget(key);
        reset.map(drop)
    }

    /// Tells all owners at once. `room` has place for all of it.
    async fn apply_all(
        &self,
        when: Timing,
        updates: Updates,
        mut room: Reservation,
    ) -> Vec<AmendedLimit> {
        let applying = updates
            .into_iter()
            .map(|update| self.apply_one(when, update, room.split()));
        join_all(applying.collect::<Vec<_>>()).await
    }

    async fn apply_one(
        &self,
        when: Timing,
        update: Update,
        room: Option<Reservation>,
    ) -> AmendedLimit {
        // A failure counts wherever the check was decided: the owner bans.
        let mut is_for_owner = update.at != ChargedAt::Local || update.is_failure();
        let Update {
            limit,
            at,
            amendment,
            ask,
            mut boot,
            given_by,
        } = update;
        if amendment.is_some() {
            self.checker.pipeline.cache.forget(ask.key);
        }
        if at == ChargedAt::Local
            && let Some(amendment) = &amendment
            && amendment.life_left(when.age) > Nanos::ZERO
            && !self.checker.pipeline.shares.amend(when.now, amendment)
        {
            // It was reported to the owner since.
            (is_for_owner, boot) = (true, Some(OF_A_SHARE));
        }
        if let (true, Some(given_by), Some(release)) = (at != ChargedAt::Local, given_by, amendment)
        {
            self.adjuster
                .release_at_standby(when.now, given_by, release);
        }
        let reading = if is_for_owner {
            let change = amendment.map(|amendment| Returned {
                amendment,
                // By then the charge has left the window: a later rollback would remove another one.
                expires: when.now.saturating_add(amendment.life_left(when.age)),
                boot,
            });
            let is_permit = given_by.is_some();
            match (change, room) {
                // The standby tells the owner, later.
                (Some(change), Some(room))
                    if at == ChargedAt::Standby
                        && !is_permit
                        && self.adjuster.has_charger(&change) =>
                {
                    self.adjuster.queue.put(when.now, room, change);
                    None
                }
                (_, room) => self
                    .adjuster
                    .apply(when.now, when.deadline, ask, change, room)
                    .await
                    .ok(),
            }
        } else {
            None
        };
        AmendedLimit {
            limit,
            rule: ask.rule,
            now: reading.as_ref().map(|reading| reading.verdict),
            node: reading.map(|reading| reading.owner),
        }
    }

    fn when(&self, now: Nanos) -> Timing {
        let deadline = now.saturating_add(self.longest_wait);
        Timing {
            now,
            deadline,
            age: Nanos::ZERO,
        }
    }

    /// The same for what a receipt was made for. It is so old at least: it tells whole seconds only.
    fn when_made(&self, now: Nanos, receipt: &Receipt) -> Timing {
        let seconds = self.clock.unix_seconds(now).saturating_sub(receipt.made);
        Timing {
            age: Nanos::from_millis(seconds.saturating_sub(1).saturating_mul(1000)),
            ..self.when(now)
        }
    }
}

/// What is to be done once the id is claimed.
struct Pending {
    /// When it was asked for, and how old the receipt was then at least.
    asked: Timing,
    receipt: Receipt,
    updates: Updates,
    room: Reservation,
}

impl Pending {
    /// What the asker is told meanwhile.
    fn limits(&self) -> Vec<AmendedLimit> {
        let pending = |update: &Update| AmendedLimit {
            limit: Arc::clone(&update.limit),
            rule: update.ask.rule,
            now: None,
            node: None,
        };
        self.updates.iter().map(pending).collect()
    }

    /// Does it as soon as the id can be claimed.
    async fn act(self, actions: Weak<Actions>) {
        loop {
            tokio::time::sleep(CLAIM_AGAIN).await;
            let Some(actions) = actions.upgrade() else {
                return;
            };
            let now = actions.clock.now();
            let mut when = actions.when_made(now, &self.receipt);
            // A receipt tells whole seconds: of a short window nothing is left by then, and what went back would be
            // another's.
            let waited = now.saturating_sub(self.asked.now);
            when.age = when.age.max(self.asked.age.saturating_add(waited));
            if when.age >= self.receipt.life() {
                debug!("an id has expired before it could be claimed");
                return;
            }
            match actions.claims.claim(now, &self.receipt).await {
                Ok(Claim::First) => {
                    drop(actions.apply_all(when, self.updates, self.room).await);
                    return;
                }
                Ok(Claim::Undecided) => {}
                Err(ActionError::Used) => {
                    debug!("an id was used elsewhere while it was pending here");
                    return;
                }
                Err(_never) => return,
            }
        }
    }
}

/// The receipt is another node's, or of another boot: what was charged to the local shares there can be
/// changed there only. But failures are for the owner, too.
fn leave_out_its_shares(updates: &mut Updates) -> Result<(), ActionError> {
    for update in updates
        .iter_mut()
        .filter(|update| update.at == ChargedAt::Local)
    {
        if !update.is_failure() {
            return Err(ActionError::Unknown);
        }
        update.at = ChargedAt::Owner;
    }
    Ok(())
}

/// What the counters are told.
fn changes_of(receipt: &Receipt, action: &Action) -> Result<Updates, ActionError> {
    let mut updates = Updates::new();
    for item in &receipt.items {
        let change = match action {
            Action::Refund if item.is_permit() => continue,
            Action::Refund => Some(rollback_of(&item.charge, Nanos::MAX)),
            Action::Release if item.is_permit() => Some(rollback_of(&item.charge, Nanos::MAX)),
            Action::Release => continue,
            Action::Settle(_) if item.is_permit() => continue,
            Action::Settle(settling) => match settled(item, settling) {
                None => continue,
                Some(cost) => difference(item, cost),
            },
            Action::Report(_) if item.counted == Counted::Requests => continue,
            Action::Report(Ending::Success) => Some(rollback_of(&item.charge, Nanos::MAX)),
            Action::Report(Ending::Failure) => Some(Amendment {
                ask: ask_of(item, item.charge.cost),
                change: Change::Failure,
            }),
        };
        updates.push(Update {
            limit: item.limit.as_str().into(),
            at: item.at,
            amendment: change,
            ask: ask_of(item, item.charge.cost),
            boot: change
                .filter(|change| matches!(change.change, Change::GiveBack { .. }))
                .map(|_| BootId(item.charge.boot)),
            given_by: item.is_permit().then_some(BootId(item.charge.boot)),
        });
    }
    let name = match action {
        // A check that was refused has nothing to give back, which is no fault.
        Action::Refund => return Ok(updates),
        Action::Settle(_) => "settle",
        Action::Report(_) => "report on",
        Action::Release => "release",
    };
    // A check that met no limit has nothing either, and whoever settles it need not know.
    if updates.is_empty() && !receipt.items.is_empty() {
        return Err(ActionError::Nothing { action: name });
    }
    Ok(updates)
}

/// The real cost of a charge; `None` if it is not told.
fn settled(item: &ReceiptItem, settling: &Settling) -> Option<Cost> {
    match &item.cost_source {
        tollgate_limit::CostSource::Request => settling.cost,
        tollgate_limit::CostSource::Attribute(name) => {
            let mut costs = settling.attributes.iter();
            costs
                .find(|(known, _)| known == name)
                .map(|(_, cost)| *cost)
        }
    }
}

/// What makes the real cost of the charged one: more is charged now, less goes back to where it was.
fn difference(item: &ReceiptItem, real: Cost) -> Option<Amendment> {
    let charged = item.charge.cost;
    let between = |more: Cost, less: Cost| {
        let units = more.units().saturating_sub(less.units());
        Cost::new(units).unwrap_or(Cost::ZERO)
    };
    match real.cmp(&charged) {
        std::cmp::Ordering::Equal => None,
        std::cmp::Ordering::Greater => Some(Amendment {
            ask: ask_of(item, between(real, charged)),
            change: Change::Charge,
        }),
        std::cmp::Ordering::Less => Some(Amendment {
            ask: ask_of(item, between(charged, real)),
            change: Change::GiveBack {
                slice: item.charge.slice,
                age: Nanos::MAX,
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
