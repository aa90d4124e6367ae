//! Applies an *adjustment*, which is any change to a counter outside a check, and reads the result.
//!
//! Say that a client takes back a charge that node A made. The adjustment goes to the key's *owner*, the node that
//! decides the key. If that is still the same *boot* (process run) of A, it does a *rollback*: it undoes exactly that
//! charge. Any other owner cannot identify the charge, so it does a *refund*: it subtracts the cost, going by the
//! charge's age. An adjustment therefore travels in an *envelope*, of type [`AdjustmentEnvelope`], with its expiry and the boot
//! that made the charge.
//!
//! Other adjustments add a charge, release a permit, reset a counter, or count a failure towards a ban.
//!
//! - `actions` creates the adjustments that clients request.
//! - `refusals` creates those that lead to a ban.
//! - This file makes the first attempt at delivery, while the client waits.
//! - `redelivery` retries from a queue, the *backlog*. It also delivers the adjustments for charges that a key's
//!   *standby* made on its replica while the owner was unreachable.

mod actions;
mod redelivery;
mod refusals;
mod single_use_receipts;

use std::sync::Arc;

use thiserror::Error;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope, SlotState};
use tollgate_limit::{Ask, Change, Cost, Nanos, NodeId, Rule, Verdict};

pub(crate) use self::{actions::Actions, refusals::count_refusals};
use crate::{
    adjustment_backlog::{AdjustmentBacklog, BacklogRoom},
    check::empty_verdict,
    clock::Clock as _,
    gossip::Control,
    link::{AdjustmentRejected, Response},
    owner::LocalNode,
    routes::{RouteTable, Routes, Target},
};

/// The state of one counter.
#[derive(Clone, Debug, PartialEq)]
pub struct CounterReading {
    /// The result of a peek for one unit.
    pub verdict: Verdict,
    /// The node that provided the reading: the key's owner.
    pub owner: NodeId,
    /// The key's standby; `None` if there is no second active member.
    pub standby: Option<NodeId>,
}

/// The counter's owner did not respond, or a reset came while saved counters were being restored. Retry the operation.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the counter's owner did not answer in time")]
pub struct CounterUnreachable;

#[derive(Debug)]
pub(crate) struct Adjuster {
    pub(crate) backlog: Arc<AdjustmentBacklog>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) control: Control,
}

impl Adjuster {
    /// Sends the adjustment in `envelope`, if any, to the owner, and then reads the key and rule of `counter`.
    ///
    /// An undeliverable adjustment is queued if it has a `reservation` (room in the backlog), and dropped otherwise.
    /// So an error does not mean that the adjustment will never be applied, and sending it again may apply it twice.
    pub(crate) async fn deliver_and_read(
        &self,
        now: Nanos,
        deadline: Nanos,
        counter: Ask,
        envelope: Option<AdjustmentEnvelope>,
        reservation: Option<BacklogRoom>,
    ) -> Result<CounterReading, CounterUnreachable> {
        // If this node has just become the owner, wait for the previous owner to hand off its counters.
        if self.local.slot_state(&[counter]) == SlotState::Awaiting {
            self.local.await_handoff(&[counter], deadline).await;
        }
        let (routes, slot) = (self.routes.load_full(), counter.key.slot());
        let Some(envelope) = envelope.filter(|it| !is_stale(it, now, &routes)) else {
            return self.read_counter(&routes, deadline, counter).await;
        };
        let undelivered = match self.local.target(&routes, slot) {
            Target::Local | Target::Peer(_) if self.must_await_restore(&envelope) => reservation,
            Target::Local if self.apply_locally(now, envelope) => {
                return self.read_counter(&routes, deadline, counter).await;
            }
            Target::Local | Target::Unavailable => reservation,
            Target::Peer(link) => match link.adjust(now, envelope, reservation) {
                Ok(sequence) => {
                    // The read follows the adjustment on one stream, but can overtake it if the stream is reopened. The
                    // adjustment is then still in the link's queue, unacknowledged, and the reading is out of date.
                    let reading = self.read_counter(&routes, deadline, counter).await?;
                    let is_current = link.has_left_queue(sequence);
                    return is_current.then_some(reading).ok_or(CounterUnreachable);
                }
                Err(AdjustmentRejected(reservation)) => reservation,
            },
        };
        if let Some(reservation) = undelivered {
            self.backlog.put(now, reservation, envelope);
        }
        Err(CounterUnreachable)
    }

    /// Reads a counter at its owner.
    pub(crate) async fn read_counter(
        &self,
        routes: &Routes,
        deadline: Nanos,
        Ask { key, rule, .. }: Ask,
    ) -> Result<CounterReading, CounterUnreachable> {
        // A reading shows whether one more unit fits the limit itself. A rule with an *overdraft* charges beyond its
        // limit, so use its bare algorithm instead.
        let rule = match rule.has_overdraft() {
            true => Rule::new(rule.algorithm),
            false => rule,
        };
        let now = self.local.clock.now();
        let ask = Ask {
            key,
            rule,
            cost: Cost::ONE,
        };
        let (read_at, counter) = match self.local.target(routes, key.slot()) {
            Target::Local => (&self.local.node, self.local.store.read(now, key, &rule)),
            Target::Unavailable => return Err(CounterUnreachable),
            Target::Peer(link) => {
                let request = link.read(now, deadline, &ask).ok_or(CounterUnreachable)?;
                match request.response.await {
                    Ok(Response::Counter(counter)) => (link.peer(), counter),
                    Ok(Response::Verdicts(..) | Response::Failed(_)) | Err(_) => {
                        return Err(CounterUnreachable);
                    }
                }
            }
        };
        let placement = &routes.view.placement;
        let standby = placement.standby(key.slot());
        Ok(CounterReading {
            verdict: counter.unwrap_or_else(|| empty_verdict(&rule)),
            owner: read_at.clone(),
            standby: standby.and_then(|it| placement.member(it)).cloned(),
        })
    }

    /// Whether the adjustment would miss counts that are still being restored from a disk. A refund without a receipt
    /// and a reset remove whatever the counter has, so they must not reach it before those counts do.
    fn must_await_restore(&self, envelope: &AdjustmentEnvelope) -> bool {
        let Adjustment { ask, change } = envelope.amendment;
        matches!(change, Change::Refund | Change::Reset)
            && self.local.degradation.awaits_saved_counts(&ask.rule)
    }

    /// Applies an adjustment to this node's store. Returns false if it must be retried.
    ///
    /// This succeeds if the node decides the key, or if the charge is on the node's own replica.
    fn apply_locally(&self, now: Nanos, envelope: AdjustmentEnvelope) -> bool {
        let local = &self.local;
        // This turns the rollback of another boot's charge into a refund, and updates the charge's age.
        let envelope = envelope.for_owner(now, local.boot);
        let is_own_charge = envelope.boot == Some(local.boot);
        let adjustment = envelope.amendment;
        let Adjustment { ask, change } = adjustment;
        // `Overdue` means that this node has given up waiting for the previous owner's counters. Another node's charge
        // may still arrive with them, and cannot be undone before that.
        let may_lack_charge =
            !is_own_charge && local.slot_states.state(ask.key.slot()) == SlotState::Overdue;
        // The store accepts the change only while this node decides the key.
        if !may_lack_charge && local.store.adjust_if_open(now, &ask, change) {
            local.activity.mark_counter_changed();
            return true;
        }
        // Otherwise this node can adjust only a charge that it made itself as standby, and has not yet reported to the
        // owner. Such a charge is on its replica.
        let is_on_replica = is_own_charge && local.unreported.has_replica_charges(ask.key.slot());
        if is_on_replica {
            local.adjust_replica(now, &adjustment);
        }
        is_on_replica
    }
}

/// Whether an adjustment must be skipped because its charge has expired and the owner could not tell.
///
/// Say that a rollback comes 5 s after a charge in a 1 s window. The boot that made the charge knows that it has
/// expired, so sending the rollback there is harmless. Any other owner would refund a newer charge instead.
/// An envelope without a boot suits any owner, and is never skipped.
fn is_stale(envelope: &AdjustmentEnvelope, now: Nanos, routes: &Routes) -> bool {
    let owner_boot = routes.owner_boot(envelope.amendment.ask.key.slot());
    envelope.expires <= now && envelope.boot.is_some() && envelope.boot != owner_boot
}
