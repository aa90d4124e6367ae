//! Finds the node that decides each *slot* (partition of the keys) while the cluster is *vacant*: all members are
//! joining or leaving, so the placement is empty and no slot has an owner.
//!
//! Say the last active member, A, begins to leave while this node is joining. A remains the slots' *holder*: it keeps
//! deciding their checks. It offers its slots to all members, so that they know where to send checks. When this node
//! becomes active, the vacancy ends, and this node takes the slots from A.

use tollgate_limit::{NodeId, SlotSet};

use super::{action::Output, by_member::SlotsByMember, slot_states::NewState, view::View};

/// The member that last offered each slot that this node does not own.
///
/// Offers are recorded at all times, because one may arrive before this node learns that the cluster is vacant.
#[derive(Debug, Default)]
pub(super) struct Vacancy {
    holders: SlotsByMember,
}

impl Vacancy {
    pub(super) fn record_offer(&mut self, holder: &NodeId, slots: &SlotSet) {
        self.holders.remove_slots(slots);
        self.holders.add(holder, slots);
    }

    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.holders.remove_slots(slots);
    }

    pub(super) fn remove_holder(&mut self, holder: &NodeId) {
        self.holders.remove(holder);
    }

    /// Whether an offer is on record for every slot. A joining node, which holds none, then knows all the holders.
    pub(super) fn is_every_slot_offered(&self) -> bool {
        self.holders.all() == SlotSet::all()
    }

    /// Relays each slot's checks to its holder, if that is a member in `view`. Skips the slots `held_here`.
    pub(super) fn route_checks(&self, view: &View, held_here: &SlotSet, output: &mut Output) {
        for (holder, slots) in self.holders.iter() {
            if let Some(boot) = view.boot(holder) {
                output.publish(
                    &slots.without(held_here),
                    NewState::RelayTo(holder.clone(), boot),
                );
            }
        }
    }

    /// Forgets the holders, and returns them.
    pub(super) fn end(&mut self) -> SlotsByMember {
        std::mem::take(&mut self.holders)
    }
}
