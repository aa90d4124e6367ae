//! Applies an *adjustment* (a rollback, refund or release of an earlier charge) to a counter, and reads the result.
//!
//! The counter is at its key's *owner*, which is often another node. An adjustment travels as a [`Returned`], which
//! adds its expiry and the *boot* (run of a node process) that made the charge.
//!
//! - `actions` creates the adjustments that clients request.
//! - `refusals` creates those that lead to a ban.
//! - This file makes the first attempt, while the client waits.
//! - `redelivery` retries those that could not be delivered, and sends a charge made in a failover back to its node.

mod actions;
mod redelivery;
mod refusals;
mod single_use_receipts;

use std::sync::Arc;

use thiserror::Error;
use tollgate_cluster::{Hold, Returned};
use tollgate_limit::{Ask, Cost, Nanos, NodeId, Rule, Verdict};

pub(crate) use self::{actions::Actions, refusals::count_refusals};
use crate::{
    adjustment_backlog::{AdjustmentBacklog, Reservation},
    check::empty_verdict,
    clock::Clock as _,
    gossip::Control,
    link::{AdjustmentRejected, Response},
    owner::Owner,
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

/// The counter's owner did not respond. The operation can be retried.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("the counter's owner did not answer in time")]
pub struct CounterUnreachable;

#[derive(Debug)]
pub(crate) struct Adjuster {
    pub(crate) backlog: Arc<AdjustmentBacklog>,
    /// This node's own counters.
    pub(crate) owner: Arc<Owner>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) control: Control,
}

impl Adjuster {
    /// Sends `change`, if any, to the counter's owner and returns the counter's state after it. An undeliverable change
    /// is queued if it has a `reservation` (room in the backlog), and dropped otherwise.
    pub(crate) async fn apply(
        &self,
        now: Nanos,
        deadline: Nanos,
        ask: Ask,
        change: Option<Returned>,
        reservation: Option<Reservation>,
    ) -> Result<CounterReading, CounterUnreachable> {
        if self.owner.hold(&[ask]) == Hold::Awaiting {
            self.owner.await_handoff(&[ask], deadline).await;
        }
        let (routes, slot) = (self.routes.load_full(), ask.key.slot());
        // Say that a refund comes 5 s after a charge in a 1 s window. The boot that made the charge knows that it has
        // expired. Any other owner would refund a newer charge instead, so it must not get the adjustment.
        let owner_boot = routes.owner_boot(slot);
        let is_stale =
            |it: &Returned| it.expires <= now && it.boot.is_some() && it.boot != owner_boot;
        let Some(change) = change.filter(|it| !is_stale(it)) else {
            return self.read_counter(&routes, deadline, ask).await;
        };
        let undelivered = match self.owner.target(&routes, slot) {
            Target::Local if self.apply_locally(now, change) => {
                return self.read_counter(&routes, deadline, ask).await;
            }
            Target::Local | Target::Nobody => reservation,
            Target::Peer(link) => match link.adjust(now, change, reservation) {
                Ok(sequence) => {
                    // The read follows the adjustment on one stream. It can overtake it only if the stream is reopened.
                    let reading = self.read_counter(&routes, deadline, ask).await?;
                    let is_applied = link.has_left_queue(sequence);
                    return is_applied.then_some(reading).ok_or(CounterUnreachable);
                }
                Err(AdjustmentRejected(reservation)) => reservation,
            },
        };
        if let Some(reservation) = undelivered {
            self.backlog.put(now, reservation, change);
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
        // A reading shows whether one more unit fits the limit, ignoring any overdraft.
        let rule = match rule.has_overdraft() {
            true => Rule::new(rule.algorithm),
            false => rule,
        };
        let now = self.owner.clock.now();
        let ask = Ask {
            key,
            rule,
            cost: Cost::ONE,
        };
        let (owner, counter) = match self.owner.target(routes, key.slot()) {
            Target::Local => (&self.owner.node, self.owner.store.read(now, key, &rule)),
            Target::Nobody => return Err(CounterUnreachable),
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
            owner: owner.clone(),
            standby: standby.and_then(|it| placement.member(it)).cloned(),
        })
    }

    /// Applies an adjustment to a counter that this node owns, or to a charge that it made on its replica of one.
    /// Returns false if the adjustment must be retried.
    fn apply_locally(&self, now: Nanos, change: Returned) -> bool {
        let owner = &self.owner;
        let change = change.for_owner(now, owner.boot);
        let is_own_charge = change.boot == Some(owner.boot);
        let (adjustment, ask) = (change.amendment, change.amendment.ask);
        // While the previous owner's counters are overdue, another node's charge may still arrive with them.
        let may_lack_charge = !is_own_charge && owner.states.hold(ask.key.slot()) == Hold::Overdue;
        if !may_lack_charge && owner.store.try_amend(now, &ask, adjustment.change) {
            owner.activity.touch();
            return true;
        }
        let is_on_replica = is_own_charge && owner.unreported.has_replica_charges(ask.key.slot());
        if is_on_replica {
            owner.adjust_replica(now, &adjustment);
        }
        is_on_replica
    }
}
