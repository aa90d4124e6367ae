//! Works out, after the membership has changed, which member has the counters of each *slot* (partition of the keys).
//!
//! A node that becomes a slot's *owner* must fetch the slot's counters, or its keys would start again from zero. No
//! directory says where the counters are. So the node compares the *views* (member list and placement, here an
//! [`Assignment`]) from before and after the change.
//!
//! A placement names three members for each slot: the owner, and two that keep replicas. These are the *standby*, and
//! the *successor*, which would own the slot without the owner. Say they were A, B and C, and this node is the new
//! owner. It asks A if A *survives*: A is in both views with the same *boot* (run of its process). If A has crashed, it
//! asks B, and if B has crashed too, C.
//!
//! A placement includes only *active* members: those that are neither joining nor leaving.

use tollgate_limit::{NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::{assignment::Assignment, by_member::SlotsByMember};
use crate::placement::MemberIndex;

#[derive(Debug, Default)]
pub(super) struct ViewChange {
    /// The members that did not survive, because they left or restarted.
    pub(super) gone: Vec<(NodeId, BootId)>,
    /// Survivors that were declared down and are joining again. They decide no slots, but still have their counters.
    pub(super) rejoining: Vec<NodeId>,
    /// The slots that peers must hand off: their owner survives, but no longer owns them.
    pub(super) moving_from_peers: SlotSet,
    /// Slots that this node has asked their owner to take (`offered`), and whose owner has since changed.
    pub(super) to_offer_again: SlotSet,
}

impl ViewChange {
    pub(super) fn between(before: &Assignment, after: &Assignment, offered: &SlotSet) -> Self {
        let mut change = Self::default();
        for (node, (boot, phase)) in &before.members {
            if after.boot(node) != Some(*boot) {
                change.gone.push((node.clone(), *boot));
            } else if *phase != Phase::Joining && after.is_in(node, Phase::Joining) {
                change.rejoining.push(node.clone());
            }
        }
        let has_new_owner = |slot: &SlotId| before.owner(*slot) != after.owner(*slot);
        change.to_offer_again = offered.iter().filter(has_new_owner).collect();
        change.moving_from_peers = moving_from_peers(before, after);
        change
    }
}

/// The slots whose owner in `before` survives, but does not own them in `after`.
fn moving_from_peers(before: &Assignment, after: &Assignment) -> SlotSet {
    if before.placement.fingerprint() == after.placement.fingerprint() {
        return SlotSet::new();
    }
    let survivors = survivors(before, after);
    // A member has a different index in each placement, so translate the old indices before comparing owners.
    let members = before.placement.members().iter();
    let new_indices: Vec<_> = members
        .map(|it| after.placement.index_of(&it.node))
        .collect();
    SlotSet::from_fn(|slot| {
        before.placement.owner(slot).is_some_and(|owner| {
            let new_index = new_indices.get(owner.index()).copied().flatten();
            survivors.get(owner.index()) == Some(&true) && new_index != after.placement.owner(slot)
        })
    })
}

/// Picks, for each slot that this node has `gained`, the member to ask for it. A slot that is missing from the result
/// needs no handoff, and this node starts deciding it at once.
///
/// If this node was active in `before`, it asks the first of the slot's old owner, standby and successor that survives.
/// It asks no member if it comes first in that order itself, or if all three have gone.
///
/// If this node was not active, it asks the old owner if that survives. Otherwise it asks its own successor in `after`,
/// which would own the slot without this node. Say owner A crashes while this node is joining. C may take the slot over
/// before this node becomes active, and then C has newer counters than A's replicas. For the same reason, a node with
/// no earlier view asks its successor.
///
/// `last_active` is the latest view in which this node was active.
pub(super) fn sources_of(
    gained: &SlotSet,
    before: Option<&Assignment>,
    after: &Assignment,
    last_active: Option<&Assignment>,
) -> SlotsByMember {
    let Some(before) = before else {
        return after.successors(gained);
    };
    // If all members were joining or leaving, `before` is *vacant*: it names no owners. No member gained a slot in it,
    // so an earlier view still tells where the counters are.
    let locating_view = last_active.filter(|_| before.is_vacant()).unwrap_or(before);
    let survivors = survivors(locating_view, after);
    let newest = |slot| newest_copy(locating_view, slot, &survivors);
    // `index` is this node's own index in the placement.
    let newest_on_peer = |slot| newest(slot).filter(|member| locating_view.index != Some(*member));
    let mut sources = SlotsByMember::group(&locating_view.placement, gained, newest_on_peer);
    let this_node_was_active = before.is_active();
    if !this_node_was_active {
        let without_copy = gained.iter().filter(|slot| newest(*slot).is_none());
        for (successor, slots) in after.successors(&without_copy.collect()).iter() {
            sources.add(successor, slots);
        }
    }
    sources
}

/// The first of a slot's owner, standby and successor in `view` that survives or is this node.
///
/// If this node was not active in `view`, only the owner counts, because the replicas may be outdated: see
/// [`sources_of`].
fn newest_copy(view: &Assignment, slot: SlotId, survivors: &[bool]) -> Option<MemberIndex> {
    let this_node_was_active = view.is_active();
    let replicas = [view.placement.standby(slot), view.placement.successor(slot)];
    let replicas = replicas
        .into_iter()
        .flatten()
        .filter(|_| this_node_was_active);
    let mut candidates = view.placement.owner(slot).into_iter().chain(replicas);
    candidates.find(|at| view.index == Some(*at) || survivors.get(at.index()) == Some(&true))
}

/// Whether each member of the placement of `before` survives, by index. False for this node,
/// because `Assignment::boot` knows only peers.
fn survivors(before: &Assignment, after: &Assignment) -> Vec<bool> {
    let members = before.placement.members().iter();
    let survives = |node| before.boot(node).is_some() && before.boot(node) == after.boot(node);
    members.map(|member| survives(&member.node)).collect()
}
