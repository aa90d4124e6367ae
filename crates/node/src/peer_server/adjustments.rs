//! Applies each *adjustment* from a peer, such as a refund or a rollback of a charge, at most once.
//!
//! The sender numbers its adjustments, and resends each until it gets a reply. `Done` tells it to stop. Any other reply
//! promises that this node never applies that number, so that the sender can safely reroute the adjustment.

use parking_lot::Mutex;
use tollgate_cluster::{Acceptance, Adjustment, AdjustmentWindow, SlotState};
use tollgate_wire::peer::Reply;

use super::{PeerServer, dedup::Arrival};
use crate::owner::LocalNode;

/// The outcomes of one sender's recent adjustments.
#[derive(Debug, Default)]
pub(super) struct AdjustmentHistory {
    pub(super) window: Mutex<AdjustmentWindow>,
}

impl AdjustmentHistory {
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
        let mut window = self.window.lock();
        let can_apply = destination != Destination::OtherNode && !is_late;
        // Both calls record a new number, and return the earlier outcome of a known one.
        let acceptance = match can_apply {
            true => window.accept(number),
            false => window.refuse(number),
        };
        match acceptance {
            // Only `accept` returns this.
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
            window.mark_refused(number);
            return server.not_owner();
        }
        local.activity.mark_counter_changed();
        if adjustment.is_rollback() {
            local.metrics.given_back.increment();
        }
        Reply::Done
    }
}

/// Where the charge is that an adjustment changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// In the counters that this node decides as owner.
    Store,
    /// In the counts that this node added to its replica while the owner was unreachable. Only this node can change
    /// them, and it reports the result to the owner.
    Replica,
    OtherNode,
}

impl Destination {
    fn of(local: &LocalNode, adjustment: &Adjustment) -> Self {
        let ask = &adjustment.ask;
        // Most rollbacks say "undo the charge in time slice 12 of your clock", and so are sent only to the node that
        // made the charge. The arrival of such a rollback shows that the charge was made here.
        let is_for_charge_made_here = !adjustment.suits_any_owner();
        let is_for_replica_charge =
            || adjustment.is_rollback() && local.unreported.has_replica_charges(ask.key.slot());
        match local.slot_state(std::slice::from_ref(ask)) {
            SlotState::Held => Self::Store,
            // The previous owner's counts have not arrived, so this node is only sure to have its own charges.
            SlotState::Overdue if is_for_charge_made_here => Self::Store,
            SlotState::NotHeld | SlotState::HandedOff(_) if is_for_replica_charge() => {
                Self::Replica
            }
            // The charge is on another node, although it may yet arrive from the previous owner.
            SlotState::Awaiting
            | SlotState::Overdue
            | SlotState::NotHeld
            | SlotState::HandedOff(_) => Self::OtherNode,
        }
    }
}
