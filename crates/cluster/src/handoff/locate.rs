//! Works out which member has the counters of each *slot* (partition of the keys) after the membership has changed.
//!
//! A node that becomes a slot's owner must fetch the slot's counters, or its keys would start again from zero. No
//! directory says where they are. So the node compares the *views* (member list and placement) from before and after.
//!
//! A placement names three members for each slot: the owner, and two that keep replicas. These are the *standby*, and
//! the *successor*, which would own the slot without the owner. Say they were A, B and C, and this node is the new
//! owner. It asks A if A *survives*: the same process of A is in both views. If A has crashed, it asks B, and if B has
//! crashed too, C.

use tollgate_limit::{NodeId, SlotId, SlotSet};

use super::{by_member::SlotsByMember, view::View};
use crate::placement::MemberIndex;

/// Picks the member to ask for each of the `newly_owned` slots. A slot that is missing from the result needs no
/// handoff, because no peer has newer counters than this node.
///
/// `last_active` is the latest view older than `before` in which this node was active, that is, in the placement.
pub(super) fn sources_of(
    newly_owned: &SlotSet,
    before: Option<&View>,
    after: &View,
    last_active: Option<&View>,
) -> SlotsByMember {
    let Some(before) = before else {
        // This node has just arrived, so the slots are with the members that would own them without it.
        return after.successors(newly_owned);
    };
    // If no member was active in `before`, no slot moved during it, and an older view still tells where each one is.
    let old_view = match last_active {
        Some(last_active) if before.is_vacant() => last_active,
        Some(_) | None => before,
    };
    let locator = Locator::new(old_view, after);
    let mut sources = locator.group_by_peer(newly_owned);
    if !before.is_active() {
        // Say owner A crashes while this node is joining. The member that would own the slot without this node may take
        // it over before this node becomes active, and then has newer counters than any replica of A.
        let orphans = locator.without_known_copy(newly_owned);
        sources.add_all(&after.successors(&orphans));
    }
    sources
}

/// The slots that peers must hand off: their owner in `before` survives, but does not own them in `after`.
pub(super) fn moving_from_peers(before: &View, after: &View) -> SlotSet {
    if before.placement.fingerprint() == after.placement.fingerprint() {
        return SlotSet::new();
    }
    let survivors = Survivors::between(before, after);
    // A member has a different index in each placement, so translate the old indices before comparing owners.
    let old_members = before.placement.members().iter();
    let new_indices: Vec<_> = old_members
        .map(|it| after.placement.index_of(&it.node))
        .collect();
    SlotSet::from_fn(|slot| {
        let Some(old_owner) = before.placement.owner(slot) else {
            return false;
        };
        let new_index = new_indices.get(old_owner.index()).copied().flatten();
        survivors.contains(old_owner) && new_index != after.placement.owner(slot)
    })
}

/// Finds the newest surviving copy of a slot's counters, by the placement of an old view.
struct Locator<'a> {
    old_view: &'a View,
    survivors: Survivors,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    ThisNode,
    /// The member with this index in the old placement.
    Peer(MemberIndex),
    Unknown,
}

impl<'a> Locator<'a> {
    fn new(old_view: &'a View, new_view: &View) -> Self {
        let survivors = Survivors::between(old_view, new_view);
        Self {
            old_view,
            survivors,
        }
    }

    /// Groups `slots` by the peer that has their newest copy, and leaves out the others.
    fn group_by_peer(&self, slots: &SlotSet) -> SlotsByMember {
        SlotsByMember::group(&self.old_view.placement, slots, |slot| {
            match self.newest_copy(slot) {
                Location::Peer(peer) => Some(peer),
                Location::ThisNode | Location::Unknown => None,
            }
        })
    }

    fn without_known_copy(&self, slots: &SlotSet) -> SlotSet {
        let is_unknown = |slot: &SlotId| self.newest_copy(*slot) == Location::Unknown;
        slots.iter().filter(is_unknown).collect()
    }

    fn newest_copy(&self, slot: SlotId) -> Location {
        let placement = &self.old_view.placement;
        let owner = placement.owner(slot);
        let newest_first = if self.old_view.is_active() {
            [owner, placement.standby(slot), placement.successor(slot)]
        } else {
            // The replicas may be outdated, because another member may have taken the slot over while this node joined.
            [owner, None, None]
        };
        for member in newest_first.into_iter().flatten() {
            if self.old_view.is_this_node(member) {
                return Location::ThisNode;
            }
            if self.survivors.contains(member) {
                return Location::Peer(member);
            }
        }
        Location::Unknown
    }
}

/// The peers in an old placement that survive. This node is not among them.
struct Survivors {
    by_old_index: Vec<bool>,
}

impl Survivors {
    fn between(old_view: &View, new_view: &View) -> Self {
        let survives = |node: &NodeId| {
            old_view
                .boot(node)
                .is_some_and(|boot| new_view.boot(node) == Some(boot))
        };
        let members = old_view.placement.members().iter();
        Self {
            by_old_index: members.map(|member| survives(&member.node)).collect(),
        }
    }

    fn contains(&self, member: MemberIndex) -> bool {
        self.by_old_index.get(member.index()) == Some(&true)
    }
}
