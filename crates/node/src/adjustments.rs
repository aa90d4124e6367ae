//! Delivers an *adjustment* to the node that has the counter, and reads the counter's new state.
//!
//! An adjustment is any change to a counter outside a check. A *rollback* undoes one particular charge. A *plain
//! refund* subtracts a cost without naming a charge. Others add a charge, reset a counter or count a failed request.
//!
//! Say that node B is the *owner* of a key: B has the key's counter and decides its checks. A client asks node A to
//! undo a charge. A sends B a rollback, reads the counter from B, and responds to the client. If A cannot send the
//! rollback, A puts it into the *backlog*, a bounded queue that the `redelivery` task retries.
//!
//! The backlog may be full by then. So a caller that must not lose its adjustment reserves a place beforehand. That
//! reservation is a [`BacklogRoom`], called `room` below. It travels with the adjustment, and is freed when dropped.
//!
//! An adjustment travels in an [`AdjustmentEnvelope`], which says when it expires. The envelope of a rollback also
//! names the *boot* (one run of a node's process) that made the charge. Only that boot can find the exact charge.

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
    /// The verdict that a check with a cost of one would get.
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
    /// Nothing was applied or sent. The caller gets back the reservation that it passed in, if any.
    Undelivered(Option<BacklogRoom>),
}

impl Adjuster {
    /// Sends an adjustment to its key's owner, and then reads the key's counter under `rule_to_read`. If the adjustment
    /// [`is_stale`], this only reads the counter.
    ///
    /// An adjustment that cannot be delivered goes to the backlog if the caller has reserved `room`, and is dropped
    /// otherwise. So the adjustment may still be applied after an error, and the caller must not send it again.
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
        let delivery = if self.must_await_restore(&envelope) {
            Delivery::Undelivered(room)
        } else {
            let owner = self.local.target(&routes, envelope.slot());
            self.try_deliver(now, owner, envelope, room)
        };
        match delivery {
            Delivery::Applied => self.read_counter(&routes, deadline, counter).await,
            Delivery::Sent { link, sequence } => {
                // The read normally follows the adjustment on the same stream. If the stream is reopened, the read can
                // arrive first, and its result is out of date. The sign of this is that the adjustment is still in the
                // link's queue, unacknowledged.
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

    /// Returns the current routes. If this node has just become the owner, it first waits for the *handoff*, in which
    /// the previous owner sends it the counter.
    async fn routes_after_handoff(&self, deadline: Nanos, counter: Ask) -> Arc<Routes> {
        if self.local.slot_state(&[counter]) == SlotState::Awaiting {
            self.local.await_handoff(&[counter], deadline).await;
        }
        self.routes.load_full()
    }

    /// Applies the adjustment if `to` is this node, and otherwise queues it on the link to that peer.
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

    /// Applies an adjustment to this node's counter. Returns false if the adjustment must be tried again later.
    fn try_apply_locally(&self, now: Nanos, envelope: AdjustmentEnvelope) -> bool {
        let (local, slot) = (&self.local, envelope.slot());
        let is_own_charge = envelope.boot == Some(local.boot);
        // This process cannot find another boot's charge, so `for_owner` turns a rollback of one into a refund.
        let adjustment = envelope.for_owner(now, local.boot).adjustment();
        // `Overdue` means that the handoff is late, and this node has begun to decide without the previous owner's
        // counts. This node can undo its own charges. Any other adjustment must wait for the missing counts.
        if !is_own_charge && local.slot_states.state(slot) == SlotState::Overdue {
            return false;
        }
        // The store is open for a key only while this node decides that key as its owner.
        let is_applied_as_owner =
            local
                .store
                .adjust_if_open(now, &adjustment.ask, adjustment.change);
        if is_applied_as_owner {
            local.activity.mark_counter_changed();
            return true;
        }
        // Either the key has just begun to move away, or `redelivery` chose this node as the key's *standby*. A standby
        // keeps a replica of the counter, and charges that replica while the owner is unreachable.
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
        // A rule with an *overdraft* lets the count exceed the limit. A reading must show whether one more unit fits
        // the limit itself, so read without the overdraft.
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

    /// Whether the adjustment must wait until saved counts have been restored from disk.
    ///
    /// A reset that ran first would empty the counter, and the saved counts would then fill it again. A plain refund
    /// that ran first would find nothing to subtract.
    fn must_await_restore(&self, envelope: &AdjustmentEnvelope) -> bool {
        let Adjustment { ask, change } = envelope.adjustment();
        matches!(change, Change::Refund | Change::Reset)
            && self.local.degradation.awaits_saved_counts(&ask.rule)
    }
}

/// Whether an adjustment must be skipped because its charge has expired and the owner could not tell.
///
/// Say that a charge in a 1 s window is rolled back after 5 s. The boot that made the charge knows that it has expired,
/// so sending the rollback there is harmless. Any other owner would subtract the cost from a newer charge. An envelope
/// without a boot names no charge, so it is never stale.
fn is_stale(envelope: &AdjustmentEnvelope, now: Nanos, routes: &Routes) -> bool {
    let owner_boot = routes.owner_boot(envelope.slot());
    envelope.expires <= now && envelope.boot.is_some() && envelope.boot != owner_boot
}
