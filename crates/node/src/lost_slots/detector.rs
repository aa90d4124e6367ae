//! Detects which *slots* (groups of keys) lost their counters when a member disappeared.
//!
//! No node knows where all copies of a slot are. So each node judges only the slots whose counters it is *expected* to
//! have, and reports such a slot as lost if it does not have them. When member A disappears, this node is expected to
//! have:
//!
//! - the slots that A owned and of which this node was the *standby*, the member that keeps the replica;
//! - the slots that A owned and this node now owns, if their standby has disappeared too;
//! - the slots that A was about to hand off to this node.
//!
//! Say that this node is the standby for A's slots 1 and 2, but has finished copying only slot 1. It then reports slot
//! 2 as lost. Slot 1 is *rescued*: this node has its counters.
//!
//! The detector remembers the rescued slots. Say that slot 1 goes to B, and B fails before this node has copied the
//! slot from B. The slot is still not lost, because this node has the copy from A.

use tollgate_cluster::{SlotState, SlotStates};
use tollgate_limit::{NodeId, SlotId, SlotSet};
use tollgate_wire::{identity::Identity, peer::Loss};

use crate::view::View;

#[derive(Debug, Default)]
pub(super) struct LossDetector {
    /// The rescued slots that a further failure could affect: see [`ViewChange::is_still_at_risk`].
    rescued: SlotSet,
}

/// Two consecutive views (snapshots of the membership).
pub(super) struct ViewChange<'a> {
    pub(super) before: &'a View,
    pub(super) after: &'a View,
    /// Which slots this node *decided*, that is, answered the checks of, just before the change.
    pub(super) states: &'a SlotStates,
}

impl LossDetector {
    /// Returns the slots that were lost with each member that has disappeared.
    ///
    /// `awaited_from` gives the slots that a member has yet to hand off to this node, and `copied_from` those of which
    /// this node has a complete replica from that member.
    pub(super) fn detect(
        &mut self,
        change: &ViewChange<'_>,
        awaited_from: impl Fn(&NodeId) -> SlotSet,
        copied_from: impl Fn(&Identity) -> SlotSet,
    ) -> Vec<Loss> {
        let mut losses = Vec::new();
        for member in change.before.members.iter() {
            if change.is_still_running(member) {
                continue;
            }
            // Of the slots that the member had, note those whose counters are here.
            let owned = change.slots_owned_before(member);
            let awaited = awaited_from(&member.node);
            let copied = copied_from(member);
            for slot in owned.iter().chain(awaited.iter()) {
                if copied.contains(slot) || change.has_decided_here(slot) {
                    self.rescued.insert(slot);
                }
            }

            // A slot is lost if it is expected here, and neither this change nor an earlier one has rescued it.
            let mut expected_here: SlotSet = owned
                .iter()
                .filter(|slot| change.is_responsible_for(*slot))
                .collect();
            expected_here.extend(&awaited);
            let lost = expected_here.without(&self.rescued);
            if !lost.is_empty() {
                losses.push(Loss::new(member, lost));
            }
        }
        let still_at_risk = self
            .rescued
            .iter()
            .filter(|slot| change.is_still_at_risk(*slot));
        self.rescued = still_at_risk.collect();
        losses
    }
}

impl ViewChange<'_> {
    /// Whether the same process of `member` is in the new view.
    fn is_still_running(&self, member: &Identity) -> bool {
        self.after
            .peer(&member.node)
            .is_some_and(|it| it.boot == member.boot)
    }

    fn slots_owned_before(&self, member: &Identity) -> SlotSet {
        let placement = &self.before.placement;
        match placement.index_of(&member.node) {
            Some(index) => SlotSet::from_fn(|slot| placement.owner(slot) == Some(index)),
            None => SlotSet::new(),
        }
    }

    /// Whether this node has the slot's counters because it has been deciding the slot itself.
    ///
    /// That can be so although another member owned the slot. This node may not have handed the slot to that owner yet,
    /// or may have done so a moment ago and still have the counters.
    fn has_decided_here(&self, slot: SlotId) -> bool {
        matches!(
            self.states.state(slot),
            SlotState::Held | SlotState::HandedOff(_)
        )
    }

    /// Whether this node must detect the loss of a slot whose owner has disappeared: it was the standby, or the standby
    /// has disappeared too and this node is the new owner.
    fn is_responsible_for(&self, slot: SlotId) -> bool {
        let placement = &self.before.placement;
        let standby = placement.standby(slot).and_then(|it| placement.member(it));
        if standby == Some(&self.before.identity.node) {
            return true;
        }
        let standby = standby.and_then(|node| self.before.peer(node));
        let is_standby_running = standby.is_some_and(|it| self.is_still_running(it));
        !is_standby_running && self.is_new_owner(slot)
    }

    /// Whether this node replicates the slot in the new view, or owns it there and does not decide it yet. Only then is
    /// its rescue worth remembering. Otherwise this node either decides the slot itself, or will drop its copy.
    fn is_still_at_risk(&self, slot: SlotId) -> bool {
        let is_taking_over = self.is_new_owner(slot) && !self.states.holds(slot);
        let is_replica = self
            .after
            .own
            .is_some_and(|own| self.after.placement.is_replica(slot, own));
        is_replica || is_taking_over
    }

    /// `own` is this node's index in the placement, if it has one.
    fn is_new_owner(&self, slot: SlotId) -> bool {
        self.after.own.is_some() && self.after.placement.owner(slot) == self.after.own
    }
}
