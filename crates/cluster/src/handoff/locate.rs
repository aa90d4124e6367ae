//! Works out which member has the counters of each *slot* (partition of the keys) after the membership has changed.
//!
//! A node that becomes a slot's owner must fetch the slot's counters, or its keys would start again from zero. No
//! directory says where the counters are. So the node compares the *views* (member list and placement) from before and
//! after the change. A peer *survives* the change if the same *boot* (run of its process) is in both views.
//!
//! A placement names three members for each slot: the owner, and two that keep replicas. These are the *standby*, and
//! the *successor*, which would own the slot if the owner left. Only *active* members are in a placement; those that
//! are joining or leaving are not. Where this node looks depends on its own past:
//!
//! - This node was active. Say that the old placement names A, B and C. This node asks the owner A if A survives, else
//!   the standby B, else the successor C. If it comes to itself in that list, it uses its own copy and asks nobody.
//! - This node was joining. It asks A if A survives. Otherwise another member may have taken the slot over from A in
//!   the meantime, and would have newer counters than B or C. That member is the one that would own the slot without
//!   this node. Since this node is the owner in the new placement, that member is the successor there.
//! - This node has no earlier view. It asks the successor in the new placement, for the same reason.
//!
//! If no member at all was active in the previous view, its placement is empty and tells nothing. This node then goes
//! by the last view in which it was active, if there is one.
//!
//! [`moving_from_peers`] makes the same comparison to find the slots that other members have to hand off.

use tollgate_limit::{NodeId, SlotId, SlotSet};

use super::{by_member::SlotsByMember, view::View};
use crate::placement::MemberIndex;

/// Picks the member to ask for each of the `newly_owned` slots. A slot is left out if there is nobody to ask: either
/// this node has the newest copy, or no copy survives.
///
/// `last_active` is the latest view older than `before` in which this node was active.
pub(super) fn sources_of(
    newly_owned: &SlotSet,
    before: Option<&View>,
    after: &View,
    last_active: Option<&View>,
) -> SlotsByMember {
    let Some(before) = before else {
        return after.successors(newly_owned);
    };
    // A vacant view has no active member. No slot moved during it, so an older view still tells where each slot is.
    let old_view = match last_active {
        Some(last_active) if before.is_vacant() => last_active,
        Some(_) | None => before,
    };
    let locator = Locator::new(old_view, after);
    let mut sources = locator.group_by_peer(newly_owned);
    // This tests `before` even if `old_view` is an older view. Whenever this node has just been out of the placement,
    // the new successor may have taken over a slot for which `old_view` leads to no copy.
    if !before.is_this_node_active() {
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
    /// None of the members that were considered survives.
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
        let newest_first = if self.old_view.is_this_node_active() {
            [owner, placement.standby(slot), placement.successor(slot)]
        } else {
            // This node was joining. If the owner is gone, `sources_of` asks the new successor instead of a replica.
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

/// For each member of an old placement, whether it is a peer that survives.
struct Survivors {
    by_old_index: Vec<bool>,
}

impl Survivors {
    fn between(old_view: &View, new_view: &View) -> Self {
        // `View::boot` knows only peers, so this is false for this node.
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
