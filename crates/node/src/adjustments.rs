//! Delivers an *adjustment*, which is any change to a counter outside a check, and reads the result.
//!
//! Adjustments undo or add a charge, release a concurrency permit, reset a counter, or count a failure towards a ban.
//! Each goes to its key's *owner*, the node that decides the key, in an [`AdjustmentEnvelope`]. That says when the
//! adjustment expires, and which *boot* (run of a node's process) made the charge that it changes.
//!
//! This file makes the first attempt, while the client waits. If that fails, the adjustment goes to the *backlog*, a
//! bounded queue that `redelivery` works off. The other submodules create the adjustments.

mod actions;
mod redelivery;
mod refusals;
mod single_use_receipts;
mod updates;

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
    link::{AdjustmentRejected, Link, Response},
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
    /// The node that keeps the key's replica; `None` if there is no second active member.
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

/// The result of one attempt to deliver an adjustment.
enum Delivery<'a> {
    /// This node has applied it.
    Applied,
    /// The link has taken it under this sequence number, and resends it until the peer acknowledges it.
    Sent { link: &'a Link, sequence: u64 },
    /// Nothing was done. The caller gets back its room in the backlog.
    Undelivered(Option<BacklogRoom>),
}

impl Adjuster {
    /// Sends an adjustment to its key's owner, and then reads that key's counter of `rule_to_read`.
    ///
    /// An undeliverable adjustment is queued if it has `room` in the backlog, and dropped otherwise. So an error does
    /// not mean that the adjustment will never be applied, and sending it again may apply it twice.
    pub(crate) async fn deliver_and_read(
        &self,
        now: Nanos,
        deadline: Nanos,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
        rule_to_read: Rule,
    ) -> Result<CounterReading, CounterUnreachable> {
        let counter = Ask {
            rule: rule_to_read,
            ..envelope.adjustment().ask
        };
        let routes = self.routes_after_handoff(deadline, counter).await;
        if is_stale(&envelope, now, &routes) {
            return self.read_counter(&routes, deadline, counter).await;
        }
        let delivery = match self.must_await_restore(&envelope) {
            true => Delivery::Undelivered(room),
            false => self.try_deliver(
                now,
                self.local.target(&routes, envelope.slot()),
                envelope,
                room,
            ),
        };
        match delivery {
            Delivery::Applied => self.read_counter(&routes, deadline, counter).await,
            Delivery::Sent { link, sequence } => {
                // The read follows the adjustment on one stream, but can overtake it if the stream is reopened. The
                // adjustment is then still in the link's queue, unacknowledged, and the reading is out of date.
                let reading = self.read_counter(&routes, deadline, counter).await?;
                let is_current = link.has_left_queue(sequence);
                is_current.then_some(reading).ok_or(CounterUnreachable)
            }
            Delivery::Undelivered(room) => {
                if let Some(room) = room {
                    self.backlog.put(now, room, envelope);
                }
                Err(CounterUnreachable)
            }
        }
    }

    /// Returns the current routes. If this node has just become the counter's owner, first waits for the previous owner
    /// to hand it off.
    async fn routes_after_handoff(&self, deadline: Nanos, counter: Ask) -> Arc<Routes> {
        if self.local.slot_state(&[counter]) == SlotState::Awaiting {
            self.local.await_handoff(&[counter], deadline).await;
        }
        self.routes.load_full()
    }

    fn try_deliver<'a>(
        &self,
        now: Nanos,
        to: Target<'a>,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Delivery<'a> {
        match to {
            Target::Local => match self.try_apply_locally(now, envelope) {
                true => Delivery::Applied,
                false => Delivery::Undelivered(room),
            },
            Target::Peer(link) => match link.queue_adjustment(now, envelope, room) {
                Ok(sequence) => Delivery::Sent { link, sequence },
                Err(AdjustmentRejected(room)) => Delivery::Undelivered(room),
            },
            Target::Unavailable => Delivery::Undelivered(room),
        }
    }

    /// Applies an adjustment if its charge is on this node. Returns whether it did.
    fn try_apply_locally(&self, now: Nanos, envelope: AdjustmentEnvelope) -> bool {
        let (local, slot) = (&self.local, envelope.slot());
        // This process cannot identify another boot's charge, so a rollback of one becomes a plain refund of its cost.
        let envelope = envelope.for_owner(now, local.boot);
        let is_own_charge = envelope.boot == Some(local.boot);
        let adjustment = envelope.adjustment();
        // If the previous owner's counters are overdue, another node's charge may still arrive with them.
        if !is_own_charge && local.slot_states.state(slot) == SlotState::Overdue {
            return false;
        }
        let is_applied_as_owner =
            local
                .store
                .adjust_if_open(now, &adjustment.ask, adjustment.change);
        if is_applied_as_owner {
            local.activity.mark_counter_changed();
            return true;
        }
        // This node is not the owner, but it may have charged its replica while the owner was unreachable.
        let is_on_replica = is_own_charge && local.unreported.has_replica_charges(slot);
        if is_on_replica {
            local.adjust_replica(now, &adjustment);
        }
        is_on_replica
    }

    /// Reads the counter of a key and rule at its owner.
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
        let Adjustment { ask, change } = envelope.adjustment();
        matches!(change, Change::Refund | Change::Reset)
            && self.local.degradation.awaits_saved_counts(&ask.rule)
    }
}

/// Whether an adjustment must be skipped because its charge has expired and the owner could not tell.
///
/// Say that a charge in a 1 s window is undone after 5 s. The boot that made the charge knows that it has expired, so
/// sending the adjustment there is harmless. Any other owner would take the cost off a newer charge instead. An
/// envelope without a boot suits any owner, and is never skipped.
fn is_stale(envelope: &AdjustmentEnvelope, now: Nanos, routes: &Routes) -> bool {
    let owner_boot = routes.owner_boot(envelope.slot());
    envelope.expires <= now && envelope.boot.is_some() && envelope.boot != owner_boot
}
