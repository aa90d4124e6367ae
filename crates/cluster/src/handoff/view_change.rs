//! Compares two *views* (member list and placement), to find where the counters of each *slot* (key partition) are.
//!
//! The placement gives each slot an *owner*, a *standby* (which decides if the owner is
//! unreachable) and a *successor* (which would own it without the owner). The last two keep
//! replicas, and may be the same member. All are *active*: not joining or leaving. A peer
//! *survives* a change if it is in both views with the same *boot* (run of its process).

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
    /// Slots that this node has offered to their owner, and whose owner has since changed.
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

fn moving_from_peers(before: &Assignment, after: &Assignment) -> SlotSet {
    if before.placement.fingerprint() == after.placement.fingerprint() {
        return SlotSet::new();
    }
    let survivors = survivors(before, after);
    let members = before.placement.members().iter();
    let new_indices: Vec<_> = members
        .map(|it| after.placement.index_of(&it.node))
        .collect();
    SlotSet::which(|slot| {
        before.placement.owner(slot).is_some_and(|owner| {
            let new_index = new_indices.get(owner.index()).copied().flatten();
            survivors.get(owner.index()) == Some(&true) && new_index != after.placement.owner(slot)
        })
    })
}

/// Picks, for each slot that this node has `gained`, the member that it must ask to hand the slot off. A slot that is
/// missing from the result needs no handoff, and this node starts deciding it at once.
///
/// | Case | Member to ask | Why |
/// | --- | --- | --- |
/// | a peer has the [`newest_copy`] | that peer | it has the counters, and may still decide |
/// | this node has the newest copy | none | the counters are here |
/// | no copy, and this node was active in `before` | none | the owner and both replicas have gone |
/// | no copy, and this node was not active | the successor in `after` | it may have taken the slot over |
/// | this node has no earlier view | the successor in `after` | it owned the slot until this node came |
///
/// For example, this node gains a slot whose owner A has crashed. It asks the standby B.
///
/// `last_active` is the latest view in which this node was active. It locates the copies if `before` cannot, because
/// `before` is *vacant*: it has no active member.
pub(super) fn sources_of(
    gained: &SlotSet,
    before: Option<&Assignment>,
    after: &Assignment,
    last_active: Option<&Assignment>,
) -> SlotsByMember {
    let Some(before) = before else {
        return after.successors(gained);
    };
    let locating_view = last_active.filter(|_| before.is_vacant()).unwrap_or(before);
    let survivors = survivors(locating_view, after);
    let newest = |slot| newest_copy(locating_view, slot, &survivors);
    let newest_on_peer = |slot| newest(slot).filter(|member| locating_view.index != Some(*member));
    let mut sources = SlotsByMember::group(&locating_view.placement, gained, newest_on_peer);
    // Not `locating_view`: this node may have been active there, but has been inactive since.
    if !before.is_active() {
        let without_copy = gained.iter().filter(|slot| newest(*slot).is_none());
        for (successor, slots) in after.successors(&without_copy.collect()).iter() {
            sources.add(successor, slots);
        }
    }
    sources
}

/// The member with the newest counters of a slot: the first of its owner, standby and successor that survives or is
/// this node. A node that was not active in `view` considers only the owner. If that owner has gone, another member
/// may have taken the slot over before this node became active, and then has newer counters than the replicas.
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
