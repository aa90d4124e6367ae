//! Works out which member has the counters of each slot after the membership has changed.
//!
//! A node that becomes a slot's owner must fetch the slot's counters, or its keys would start again from zero. No
//! directory says where the counters are. So the node compares the views from before and after the change. A peer
//! *survives* the change if the same boot is in both views.
//!
//! A placement covers only the active members. This node searches in two steps:
//!
//! 1. It tries the old owner, the old standby and the old successor, in that order, and picks the first that survives.
//!    If it comes to itself first, it uses its own copy. A node that was not active tries only the old owner.
//! 2. A node that was not active has a second guess. Say that the owner A crashed while this node was joining. The slot
//!    then went to B, the member that owns it in a placement without this node. B has been counting since, so B's copy
//!    is newer than any replica of A's. The new placement names B as the successor, so this node asks that member.

use tollgate_limit::{NodeId, SlotId, SlotSet};

use super::{slots_by_member::SlotsByMember, view::View};
use crate::placement::MemberIndex;

/// Picks the member to ask for each of the `newly_owned` slots. A slot is left out if there is no member to ask: either
/// this node has the newest copy, or no copy survives.
///
/// `before` and `after` are the views on either side of the change. `last_active` is the latest view older than
/// `before` in which this node was active.
pub(super) fn sources_of(
    newly_owned: &SlotSet,
    before: Option<&View>,
    after: &View,
    last_active: Option<&View>,
) -> SlotsByMember {
    let Some(before) = before else {
        // This is the first view, so only step 2 is possible.
        return after.group_by_successor(newly_owned);
    };
    // Step 1. A view is *vacant* if all its members are joining or leaving. Its placement is empty and tells nothing.
    // But no slot moves during a vacancy, so an older placement still applies.
    let old_view = match last_active {
        Some(last_active) if before.is_vacant() => last_active,
        Some(_) | None => before,
    };
    let locator = Locator {
        old_view,
        survivors: Survivors::between(old_view, after),
    };
    let mut sources = locator.group_by_peer(newly_owned);
    // Step 2.
    if !before.is_this_node_active() {
        let orphans = locator.without_known_copy(newly_owned);
        sources.add_all(&after.group_by_successor(&orphans));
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
        let still_owns = new_index.is_some() && new_index == after.placement.owner(slot);
        survivors.contains(old_owner) && !still_owns
    })
}

/// Step 1: finds the newest surviving copy of a slot's counters, by the placement of an old view.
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

impl Locator<'_> {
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
            // Step 2 finds a newer copy than the replicas.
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
