//! Applies each *adjustment* from a peer at most once. An adjustment is a change to a counter outside a check.
//!
//! Say that node A sends this node a refund, and the reply is lost. A sends the refund again, and applying both copies
//! would refund twice. So A numbers its adjustments, and this node remembers what it did with each recent number.
//!
//! The reply `Done` tells A that the adjustment needs no further delivery. Any other reply promises that this node will
//! never apply that number. A can then safely send the adjustment again, under a new number or to another node.
//!
//! - `NotOwner`: the counter to adjust is not on this node.
//! - `TooLate`: the adjustment is *late*, which means that it may have waited through a pause of this process.

use parking_lot::Mutex;
use tollgate_cluster::{Acceptance, Adjustment, AdjustmentWindow, SlotState};
use tollgate_wire::peer::Reply;

use super::{PeerServer, dedup::Arrival};
use crate::owner::LocalNode;

/// The outcomes of one sender's recent adjustments.
#[derive(Debug, Default)]
pub(super) struct AdjustmentHistory {
    /// For each recent number, whether it was applied or refused.
    pub(super) window: Mutex<AdjustmentWindow>,
}

impl AdjustmentHistory {
    /// Applies the adjustment unless its number is known or it must be refused. Returns the reply for the sender.
    pub(super) fn apply_once(
        &self,
        server: &PeerServer,
        arrival: Arrival,
        adjustment: &Adjustment,
    ) -> Reply {
        let Arrival {
            now,
            number,
            is_late,
        } = arrival;
        let (local, Adjustment { ask, change }) = (&server.local, adjustment);
        let destination = Destination::of(local, adjustment);
        // Held to the end, so that a duplicate is not acknowledged before the adjustment is applied.
        let mut numbers = self.window.lock();
        let can_apply = destination != Destination::OtherNode && !is_late;
        // Both calls record a new number, and return the earlier outcome of a known one.
        let acceptance = match can_apply {
            true => numbers.accept(number),
            false => numbers.refuse(number),
        };
        match acceptance {
            // The number is new and was accepted, so apply the adjustment below.
            Acceptance::Fresh => {}
            // A number that is too old to look up may have been applied, so the sender must not reroute it.
            Acceptance::Repeated | Acceptance::TooOld => return Reply::Done,
            Acceptance::Refused if is_late => return Reply::TooLate,
            Acceptance::Refused => return server.not_owner(),
        }
        if destination == Destination::Replica {
            local.adjust_replica(now, adjustment);
        } else if !local.store.adjust_if_open(now, ask, *change) {
            // The key has just begun to move to another node, so record the number as refused after all.
            numbers.mark_refused(number);
            return server.not_owner();
        }
        local.activity.mark_counter_changed();
        // The metric `given_back` counts rollbacks: the adjustments that undo one particular charge.
        if adjustment.is_rollback() {
            local.metrics.given_back.increment();
        }
        Reply::Done
    }
}

/// Where the charge is that an adjustment changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// In the counters of the keys that this node decides as their *owner*.
    Store,
    /// In this node's replica of another owner's counters. This node charges the replica while that owner is
    /// unreachable. Only this node can undo such a charge, and it reports the result to the owner.
    Replica,
    /// Not on this node, so the adjustment is refused.
    OtherNode,
}

impl Destination {
    fn of(local: &LocalNode, adjustment: &Adjustment) -> Self {
        let ask = &adjustment.ask;
        // Keys move between nodes in partitions called *slots*. In a *handoff*, the previous owner of a slot sends its
        // counters to the new owner.
        match local.slot_state(std::slice::from_ref(ask)) {
            // This node is the owner, and has the counters.
            SlotState::Held => Self::Store,
            // This node is the new owner, but it decides and changes nothing while it waits for the handoff.
            SlotState::Awaiting => Self::OtherNode,
            // The handoff is taking too long, so this node has begun to decide without it. This node has its own
            // charges, but may lack those of the previous owner.
            SlotState::Overdue if is_for_own_charge(adjustment) => Self::Store,
            SlotState::Overdue => Self::OtherNode,
            // Another node is the owner. This node can only undo a charge that it made on its replica.
            SlotState::NotHeld | SlotState::HandedOff(_) => {
                let slot = ask.key.slot();
                match adjustment.is_rollback() && local.unreported.has_replica_charges(slot) {
                    true => Self::Replica,
                    false => Self::OtherNode,
                }
            }
        }
    }
}

/// Whether the adjustment certainly undoes a charge that this node made.
///
/// An adjustment does not say which node made the charge. But some rollbacks locate their charge by the clock of that
/// node, so no other node could apply them. A sender sends such a rollback only to the node that made the charge.
const fn is_for_own_charge(adjustment: &Adjustment) -> bool {
    !adjustment.suits_any_owner()
}
