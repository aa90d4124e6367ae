//! Detects which *slots* (groups of keys) lost every copy of their counters when a member disappeared.
//!
//! A slot is lost if this node should have its counters and does not. Say that A disappears. This node is the *standby*
//! (keeps the replica) for A's slots 1 and 2, but has finished copying only slot 1. It then reports slot 2 as lost.
//!
//! The detector also remembers the slots that were rescued. Say that A's slot 1 goes to B, and B fails before this node
//! has copied the slot from B. The slot is still not lost, because this node has A's copy.

use tollgate_cluster::{SlotState, SlotStates};
use tollgate_limit::{NodeId, SlotId, SlotSet};
use tollgate_wire::{
    identity::Identity,
    peer::{Loss, MemberStatus},
};

use crate::view::View;

#[derive(Debug, Default)]
pub(super) struct LossDetector {
    /// Slots whose owner disappeared while this node had their counters, for as long as this node keeps those.
    rescued: SlotSet,
}

/// Two consecutive views (snapshots of the membership).
pub(super) struct ViewChange<'a> {
    pub(super) before: &'a View,
    pub(super) after: &'a View,
    /// What this node does with each slot's checks. It does not reflect `after` yet.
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
            let owned = change.slots_owned_before(member);
            let awaited = awaited_from(&member.node);
            let copied = copied_from(member);
            for slot in owned.iter().chain(awaited.iter()) {
                if copied.contains(slot) || change.has_taken_over(slot) {
                    self.rescued.insert(slot);
                }
            }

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
        let still_kept = self
            .rescued
            .iter()
            .filter(|slot| change.keeps_replica(*slot));
        self.rescued = still_kept.collect();
        fit_into_status_message(&mut losses);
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

    /// Whether this node decides the slot, or has since handed it off to another member.
    fn has_taken_over(&self, slot: SlotId) -> bool {
        matches!(
            self.states.state(slot),
            SlotState::Held | SlotState::HandedOff(_)
        )
    }

    /// Whether this node must detect the loss of a slot whose owner has disappeared: it was the standby, or the standby
    /// has disappeared too and this node is the new owner.
    fn is_responsible_for(&self, slot: SlotId) -> bool {
        let index = self.before.placement.standby(slot);
        if index.is_some() && index == self.before.own {
            return true;
        }
        let standby = index.and_then(|it| self.before.peer(self.before.placement.member(it)?));
        let is_standby_running = standby.is_some_and(|it| self.is_still_running(it));
        !is_standby_running && self.is_new_owner(slot)
    }

    /// Whether this node replicates the slot in the new view, or owns it there and does not decide it yet.
    fn keeps_replica(&self, slot: SlotId) -> bool {
        let is_taking_over = self.is_new_owner(slot) && !self.states.holds(slot);
        let is_replica = self
            .after
            .own
            .is_some_and(|own| self.after.placement.is_replica(slot, own));
        is_replica || is_taking_over
    }

    fn is_new_owner(&self, slot: SlotId) -> bool {
        self.after.own.is_some() && self.after.placement.owner(slot) == self.after.own
    }
}

/// A status message has limited room, so the first loss takes over the slots of any excess ones. The price is that
/// those slots stop being degraded when the first loss's member returns, instead of their own.
fn fit_into_status_message(losses: &mut Vec<Loss>) {
    while losses.len() > MemberStatus::MAX_ENTRIES
        && let Some(excess) = losses.pop()
    {
        losses[0].slots.extend(&excess.slots);
    }
}
