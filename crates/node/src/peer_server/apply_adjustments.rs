//! Applies each adjustment from a peer at most once.
//!
//! Say that node A sends this node a refund, and the reply is lost. A sends the refund again, and applying both copies
//! would refund twice. So A numbers its adjustments, and this node remembers what it did with each recent number.
//!
//! The reply `Done` tells A that the adjustment needs no further delivery. Any other reply promises that this node will
//! never apply that number. A can then safely send the adjustment again, under a new number or to another node.
//!
//! - `NotOwner`: the counter to adjust, or the charge to undo, is not on this node.
//! - `TooLate`: this process was paused, so the adjustment may have waited here for a long time. It may have expired
//!   meanwhile. Node A tests for that before it sends the adjustment again.
//!
//! A *rollback*, which undoes one particular charge, can also go to a replica. And a refund whose charge may be in this
//! node's fallback counters or credit is *adopted* even by a non-owner, because it must not
//! overtake that charge on its way to the owner.

use std::sync::Arc;

use parking_lot::Mutex;
use tollgate_cluster::{Acceptance, Adjustment, AdjustmentWindow, SlotState};
use tollgate_limit::Change;
use tollgate_wire::peer::Reply;

use super::{PeerServer, check_dedup::Arrival};
use crate::{adjustments::router::AdjustmentRouter, owner::LocalNode};

/// The outcomes of one sender's recent adjustments.
#[derive(Debug, Default)]
pub(super) struct AdjustmentHistory {
    /// For each recent number, whether it was applied or refused.
    pub(super) outcomes: Mutex<AdjustmentWindow>,
}

impl AdjustmentHistory {
    /// Applies the adjustment unless its number is known or it must be refused. Returns the reply for the sender.
    pub(super) fn apply_once(
        &self,
        server: &PeerServer,
        arrival: Arrival,
        adjustment: &Adjustment,
    ) -> Reply {
        let (now, number, is_late) = (arrival.now, arrival.number, arrival.is_late);
        let local = &server.local;
        let destination = Destination::of(local, adjustment);
        let adopter = adopter_of(server, adjustment);
        let may_adopt = adopter.is_some();
        // Held to the end, so that a duplicate is not acknowledged before the adjustment is applied.
        let mut outcomes = self.outcomes.lock();
        let can_apply = (destination != Destination::OtherNode || may_adopt) && !is_late;
        // Only a new number is accepted or refused here. For a known number, both calls return its first outcome.
        let acceptance = match can_apply {
            true => outcomes.accept(number),
            false => outcomes.refuse(number),
        };
        match acceptance {
            // The number is new and was accepted, so apply the adjustment below.
            Acceptance::Fresh => {}
            // A number that is too old to look up may have been applied, so the sender must not reroute it.
            Acceptance::Repeated | Acceptance::TooOld => return Reply::Done,
            Acceptance::Refused if is_late => return Reply::TooLate,
            Acceptance::Refused => return server.not_owner(),
        }
        let is_applied = match destination {
            Destination::Replica => local.try_adjust_replica(now, adjustment),
            Destination::Store if !may_adopt => {
                local.try_adjust(now, &server.view.load(), adjustment)
            }
            Destination::Store | Destination::OtherNode => false,
        };
        if let Some(router) = adopter.filter(|_| !is_applied) {
            router.adopt(now, &server.routes.load(), *adjustment);
        } else if !is_applied {
            // The key has just begun to move or its charge is missing, so record the number as refused after all.
            outcomes.mark_refused(number);
            return server.not_owner();
        }
        if adjustment.is_rollback() {
            local.metrics.rollbacks.increment();
        }
        Reply::Done
    }
}

/// The router, if the adjustment may undo a charge of this node that has not reached its owner.
/// Credit is sent off first, so that the adjustment follows it.
fn adopter_of(server: &PeerServer, adjustment: &Adjustment) -> Option<Arc<AdjustmentRouter>> {
    let (Change::Rollback { .. } | Change::RefundOf { .. }) = adjustment.change else {
        return None;
    };
    let key = adjustment.request.key;
    let router = server
        .router
        .upgrade()
        .filter(|_| adjustment.suits_any_owner())?;
    let has_credit = server.checks.upgrade()?.credit().flush(key);
    let has_fallback =
        router.fallback_counters.is_in_use() && server.local.owed.includes(key.slot());
    (has_credit || has_fallback).then_some(router)
}

/// The counter to which an adjustment must be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    /// The live counter, because this node is the key's owner.
    Store,
    /// This node's replica of another owner's counter. This node charges the replica while that owner is
    /// unreachable. Only this node can undo such a charge, and it backfills the result to the owner.
    Replica,
    /// Not on this node, so the adjustment is refused.
    OtherNode,
}

impl Destination {
    fn of(local: &LocalNode, adjustment: &Adjustment) -> Self {
        let request = &adjustment.request;
        match local.slot_state(std::slice::from_ref(request)) {
            // This node is the owner, and has the counters.
            SlotState::Held => Self::Store,
            // This node is the new owner, but it decides and changes nothing while it waits for the handoff.
            SlotState::Awaiting => Self::OtherNode,
            // The handoff is taking too long, so this node has begun to decide without the previous owner's counts. An
            // adjustment may depend on those counts, so the sender must keep it until they arrive. The exception is a
            // rollback that only one node can apply, because a sender addresses that to the node that made the charge.
            SlotState::Overdue if !adjustment.suits_any_owner() => Self::Store,
            SlotState::Overdue => Self::OtherNode,
            // Another node is the owner. This node can only undo a charge that it made on its replica, and has not yet
            // backfilled to that owner.
            SlotState::NotHeld | SlotState::HandedOff(_) => {
                let slot = request.key.slot();
                match adjustment.is_rollback() && local.owed.has_replica_charges(slot) {
                    true => Self::Replica,
                    false => Self::OtherNode,
                }
            }
        }
    }
}
