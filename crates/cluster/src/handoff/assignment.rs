//! When the membership changes, this node must find out which *slots* (partitions of the keys) it gains, and which
//! member has their counters. It computes an [`Assignment`] for each *view* of the cluster and compares it to the last.
//!
//! A member *survives* the change if it keeps its *boot* (the run of its process). This node requests a gained slot
//! from the first survivor among the slot's previous owner, *standby* (the member with its replica) and *successor*
//! (the member that would own it without the owner). Only active members own slots; joining and leaving ones do not.

use std::{collections::BTreeMap, sync::Arc};

use tollgate_limit::{NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::by_member::SlotsByMember;
use crate::{
    placement::{MemberIndex, Placement},
    sabotage::{self, Sabotage},
};

/// The cluster as this node sees it.
#[derive(Clone, Debug)]
pub struct HandoffView {
    /// The placement of slots on the active members.
    pub placement: Arc<Placement>,
    /// This node's index in `placement`, if it is active.
    pub own: Option<MemberIndex>,
    /// Whether this node is joining, active or leaving.
    pub phase: Phase,
    /// While this node is joining: the placement that will include it.
    pub prospective: Option<Arc<Placement>>,
    /// The other members in any phase, sorted by id.
    pub members: Vec<(NodeId, BootId, Phase)>,
}

/// The slots that one view assigns to this node, whether or not it holds them.
#[derive(Debug)]
pub(super) struct Assignment {
    placement: Arc<Placement>,
    members: BTreeMap<NodeId, (BootId, Phase)>,
    pub(super) phase: Phase,
    index: Option<MemberIndex>,
    /// Whether a joining node knows which slots it will own and who holds them, so that it can finish joining.
    pub(super) knows_future_slots: bool,
    pub(super) owned: SlotSet,
    /// The slots to replicate, by owner. A joining node replicates those that it will own.
    pub(super) replicated: SlotsByMember,
    pub(super) owned_or_replicated: SlotSet,
    /// Hashes of the current and the prospective placement. While they and `index` stay equal, the sets are reused.
    fingerprints: (u64, Option<u64>),
}

impl Assignment {
    pub(super) fn new(view: &HandoffView, before: Option<&Self>) -> Self {
        let placement = &*view.placement;
        let prospective = view
            .prospective
            .as_deref()
            .filter(|_| view.phase == Phase::Joining);
        let members = view.members.iter().cloned();
        let members = members.map(|(node, boot, phase)| (node, (boot, phase)));
        let mut assignment = Self {
            placement: Arc::clone(&view.placement),
            members: members.collect(),
            phase: view.phase,
            index: view.own,
            knows_future_slots: if view.placement.members().is_empty() {
                // A leaving member may be handing off to a member that this node has not met yet.
                view.members.iter().all(|member| member.2 != Phase::Leaving)
            } else {
                view.prospective.is_some()
            },
            owned: SlotSet::new(),
            replicated: SlotsByMember::default(),
            owned_or_replicated: SlotSet::new(),
            fingerprints: (
                placement.fingerprint(),
                prospective.map(Placement::fingerprint),
            ),
        };
        if let Some(before) = before.filter(|before| {
            (before.fingerprints, before.index) == (assignment.fingerprints, view.own)
        }) {
            assignment.owned.clone_from(&before.owned);
            assignment.replicated.clone_from(&before.replicated);
            assignment
                .owned_or_replicated
                .clone_from(&before.owned_or_replicated);
            return assignment;
        }
        let future = prospective.and_then(|prospective| assignment.future_slots(prospective));
        let mut copied = SlotSet::new();
        if let Some(own) = view.own {
            assignment.owned = SlotSet::which(|slot| placement.owner(slot) == view.own);
            copied = SlotSet::which(|slot| placement.is_replica(slot, own));
        }
        assignment.replicated = assignment.by_owner(
            &future
                .as_ref()
                .unwrap_or(&copied)
                .without(&assignment.owned),
        );
        if let Some(future) = future.filter(|_| sabotage::is(Sabotage::JoiningNodeOwns)) {
            assignment.owned = future;
        }
        assignment.owned_or_replicated = assignment.replicated.all();
        assignment.owned_or_replicated.extend(&assignment.owned);
        assignment
    }

    /// The slots that this node will own once it has joined. It is the one member that `members` does not list.
    fn future_slots(&self, prospective: &Placement) -> Option<SlotSet> {
        let mut members = prospective.members().iter();
        let own = members.find(|member| !self.members.contains_key(&member.node))?;
        let own = prospective.index_of(&own.node);
        Some(SlotSet::which(|slot| prospective.owner(slot) == own))
    }

    pub(super) fn by_owner(&self, slots: &SlotSet) -> SlotsByMember {
        SlotsByMember::group(&self.placement, slots, |slot| self.placement.owner(slot))
    }

    pub(super) fn reassigned(&self, after: &Self, slots: &SlotSet) -> SlotSet {
        slots
            .iter()
            .filter(|slot| self.owner(*slot) != after.owner(*slot))
            .collect()
    }

    fn owner(&self, slot: SlotId) -> Option<&NodeId> {
        self.placement.member(self.placement.owner(slot)?)
    }

    /// The subset of `slots` that `member` owns, or that has no owner.
    pub(super) fn owned_by(&self, member: &NodeId, slots: &SlotSet) -> SlotSet {
        let member = self.placement.index_of(member);
        let owned = |slot: &SlotId| {
            let owner = self.placement.owner(*slot);
            owner.is_none() || owner == member
        };
        slots.iter().filter(owned).collect()
    }

    /// Picks the member to ask for each of the `slots` that this node has gained since the view `before`.
    /// - It asks the member with the [`Self::newest_copy`] in `before`, unless this node has that copy.
    /// - If no copy survives, a newly active node asks the slot's current successor. Other nodes send no request.
    ///
    /// If `before` had no active member, the search uses `last_active`, the last view in which this node was active.
    pub(super) fn sources(
        &self,
        before: Option<&Self>,
        last_active: Option<&Self>,
        slots: &SlotSet,
    ) -> SlotsByMember {
        let was_active = before.is_some_and(Self::is_active);
        let was_vacant = before.is_some_and(Self::is_vacant);
        let before = if was_vacant {
            last_active.or(before)
        } else {
            before
        };
        let Some(before) = before else {
            return self.successors(slots);
        };
        let survivors = before.survivors(self);
        let newest_copy = |slot| before.newest_copy(slot, &survivors);
        let mut sources = SlotsByMember::group(&before.placement, slots, |slot| {
            newest_copy(slot).filter(|member| before.index != Some(*member))
        });
        if !was_active {
            let orphans = slots
                .iter()
                .filter(|slot| newest_copy(*slot).is_none())
                .collect();
            for (successor, slots) in self.successors(&orphans).iter() {
                sources.add(successor, slots);
            }
        }
        sources
    }

    pub(super) const fn is_active(&self) -> bool {
        self.index.is_some()
    }

    /// The member with the newest counters of a slot: the first of its owner, standby and successor that is this node
    /// or is marked in `survivors`. Standby and successor count only if this node is active in this view.
    fn newest_copy(&self, slot: SlotId, survivors: &[bool]) -> Option<MemberIndex> {
        let replicas = [self.placement.standby(slot), self.placement.successor(slot)];
        let replicas = replicas.into_iter().filter(|_| self.is_active());
        let mut candidates = std::iter::once(self.placement.owner(slot))
            .chain(replicas)
            .flatten();
        candidates.find(|at| self.index == Some(*at) || survivors.get(at.index()) == Some(&true))
    }

    /// Groups slots of this node by the member that would own them without it.
    pub(super) fn successors(&self, slots: &SlotSet) -> SlotsByMember {
        SlotsByMember::group(&self.placement, slots, |slot| {
            self.placement.successor(slot)
        })
    }

    pub(super) fn is_vacant(&self) -> bool {
        self.placement.members().is_empty()
    }

    pub(super) fn has_recipients(&self) -> bool {
        !self.is_vacant() || self.members.values().any(|m| m.1 == Phase::Joining)
    }

    pub(super) fn boot(&self, member: &NodeId) -> Option<BootId> {
        self.members.get(member).map(|(boot, _)| *boot)
    }

    /// Whether a member is joining, for the first time or after being declared down.
    pub(super) fn is_joining(&self, member: &NodeId) -> bool {
        let member = self.members.get(member);
        member.is_some_and(|(_, phase)| *phase == Phase::Joining)
    }

    pub(super) fn is_leaving(&self, member: &NodeId) -> bool {
        let member = self.members.get(member);
        member.is_some_and(|(_, phase)| *phase == Phase::Leaving)
    }

    /// The boots of this view that are missing from the later view `after`, because the member left or restarted.
    pub(super) fn gone_in(&self, after: &Self) -> Vec<(NodeId, BootId)> {
        let members = self.members.iter();
        let lost = members.filter(|(node, (boot, _))| after.boot(node) != Some(*boot));
        lost.map(|(node, (boot, _))| (node.clone(), *boot))
            .collect()
    }

    /// The members that are joining again in a later view. They hold no slots, but still have their counters.
    pub(super) fn rejoining_in(&self, after: &Self) -> Vec<NodeId> {
        let members = self.members.iter();
        let rejoining = members.filter(|(node, (boot, phase))| {
            let is_joining = after.is_joining(node) && *phase != Phase::Joining;
            is_joining && after.boot(node) == Some(*boot)
        });
        rejoining.map(|(node, _)| node.clone()).collect()
    }

    /// The slots that peers must hand off: their owner survives in the later view `after`, but no longer owns them.
    pub(super) fn moving_from_peers(&self, after: &Self) -> SlotSet {
        if self.placement.fingerprint() == after.placement.fingerprint() {
            return SlotSet::new();
        }
        let survivors = self.survivors(after);
        let members = self.placement.members().iter();
        let index_after: Vec<_> = members
            .map(|member| after.placement.index_of(&member.node))
            .collect();
        let is_moving = |slot: SlotId| {
            let owner = self.placement.owner(slot).map(|owner| owner.index());
            owner.is_some_and(|owner| {
                let survives = survivors.get(owner) == Some(&true);
                survives && index_after.get(owner).copied().flatten() != after.placement.owner(slot)
            })
        };
        SlotSet::which(is_moving)
    }

    /// For each member index of this placement, whether `after` has the same boot. False for this node.
    fn survivors(&self, after: &Self) -> Vec<bool> {
        let members = self.placement.members().iter();
        let survives = |node: &NodeId| {
            let known = self.boot(node);
            known.is_some() && known == after.boot(node)
        };
        members.map(|member| survives(&member.node)).collect()
    }
}
