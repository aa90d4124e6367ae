//! Applies an *adjustment* to a counter, and reads the result. An adjustment is any change outside a check: a rollback,
//! refund, extra charge, release or reset, or a failure that counts towards a ban.
//!
//! The counter is at its key's *owner*, which is often another node. An adjustment travels in an *envelope* (the type
//! [`Returned`]), which adds its expiry and the *boot* (run of a node process) that made the original charge.
//! When the owner changes, the new one waits for the old one's counters. They are *overdue* once that wait times out.
//!
//! - `actions` creates the adjustments that clients request.
//! - `refusals` creates those that lead to a ban.
//! - This file makes the first attempt, while the client waits.
//! - `redelivery` retries the others. It also delivers those for a charge that a standby made in place of the owner.

mod actions;
mod redelivery;
mod refusals;
mod single_use_receipts;

use std::sync::Arc;

use thiserror::Error;
use tollgate_cluster::{Adjustment, Hold, Returned};
use tollgate_limit::{Ask, Cost, Nanos, NodeId, Rule, Verdict};

pub(crate) use self::{actions::Actions, refusals::count_refusals};
use crate::{
    adjustment_backlog::{AdjustmentBacklog, Reservation},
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

/// The counter's owner did not respond. The operation can be retried.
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
    /// One whose charge has expired has nothing left to undo, and the call succeeds without it.
    pub(crate) async fn apply(
        &self,
        now: Nanos,
        deadline: Nanos,
        counter: Ask,
        envelope: Option<Returned>,
        reservation: Option<Reservation>,
    ) -> Result<CounterReading, CounterUnreachable> {
        if self.local.hold(&[counter]) == Hold::Awaiting {
            self.local.await_handoff(&[counter], deadline).await;
        }
        let (routes, slot) = (self.routes.load_full(), counter.key.slot());
        // Say that a refund comes 5 s after a charge in a 1 s window. The boot that made the charge knows that it has
        // expired. Any other owner would refund a newer charge instead, so it must not get the adjustment.
        let owner_boot = routes.owner_boot(slot);
        let is_stale =
            |it: &Returned| it.expires <= now && it.boot.is_some() && it.boot != owner_boot;
        let Some(envelope) = envelope.filter(|it| !is_stale(it)) else {
            return self.read_counter(&routes, deadline, counter).await;
        };
        let undelivered = match self.local.target(&routes, slot) {
            Target::Local if self.apply_locally(now, envelope) => {
                return self.read_counter(&routes, deadline, counter).await;
            }
            Target::Local | Target::Unavailable => reservation,
            Target::Peer(link) => match link.adjust(now, envelope, reservation) {
                Ok(sequence) => {
                    // The read follows the adjustment on one stream. It can overtake it only if the stream is reopened.
                    let reading = self.read_counter(&routes, deadline, counter).await?;
                    let is_applied = link.has_left_queue(sequence);
                    return is_applied.then_some(reading).ok_or(CounterUnreachable);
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
        // A reading shows whether one more unit fits the limit itself. So ignore an *overdraft*, by which a rule
        // charges beyond its limit.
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

    /// Applies an adjustment to this node's store. Returns false if it must be retried.
    fn apply_locally(&self, now: Nanos, envelope: Returned) -> bool {
        let local = &self.local;
        // This turns the rollback of another boot's charge into a refund, and updates the charge's age.
        let envelope = envelope.for_owner(now, local.boot);
        let is_own_charge = envelope.boot == Some(local.boot);
        let adjustment = envelope.amendment;
        let Adjustment { ask, change } = adjustment;
        // While the previous owner's counters are overdue, another node's charge may still arrive with them.
        let may_lack_charge = !is_own_charge && local.states.hold(ask.key.slot()) == Hold::Overdue;
        // The store accepts the change only while this node decides the key.
        if !may_lack_charge && local.store.try_amend(now, &ask, change) {
            local.activity.touch();
            return true;
        }
        // Otherwise this node can adjust only a charge that it made itself as standby, on its replica.
        let is_on_replica = is_own_charge && local.unreported.has_replica_charges(ask.key.slot());
        if is_on_replica {
            local.adjust_replica(now, &adjustment);
        }
        is_on_replica
    }
}
