//! Computes which *slots* (partitions of the keys) a *view* of the cluster tells this node to own and to replicate.
//!
//! A member is joining, active or leaving, and only active members own slots. A joining node replicates the slots
//! that it will own, so that it has their counters when it becomes active.

use std::{collections::BTreeMap, sync::Arc};

use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::by_member::SlotsByMember;
use crate::{
    placement::{MemberIndex, Placement},
    sabotage::{self, Sabotage},
};

/// How long the view may lag behind a handoff. After that, a node requests back the slots that it handed off but
/// still owns in its view. It also stops waiting for a member that is neither in the view nor connected.
pub(super) const MAX_VIEW_LAG: Nanos = Nanos::from_millis(2_000);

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

/// A view, and the slots that it assigns to this node, whether or not their handoffs have finished.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) placement: Arc<Placement>,
    /// The other members, each with its *boot* (run of its process).
    pub(super) members: BTreeMap<NodeId, (BootId, Phase)>,
    pub(super) phase: Phase,
    /// This node's index in `placement`, if it is active.
    pub(super) index: Option<MemberIndex>,
    /// Whether a joining node knows which slots it will own and who holds them, so that it can finish joining.
    pub(super) knows_future_slots: bool,
    pub(super) owned: SlotSet,
    /// The slots to replicate, by owner.
    pub(super) replicated: SlotsByMember,
    pub(super) owned_or_replicated: SlotSet,
    /// Hashes of the current and the prospective placement, and `index`. While they stay equal, the sets are reused.
    cache_key: (u64, Option<u64>, Option<MemberIndex>),
}

impl Assignment {
    pub(super) fn new(view: &HandoffView, before: Option<&Self>) -> Self {
        let prospective = view.prospective.as_deref();
        let prospective = prospective.filter(|_| view.phase == Phase::Joining);
        let prospective_hash = prospective.map(Placement::fingerprint);
        let cache_key = (view.placement.fingerprint(), prospective_hash, view.own);
        let (owned, replicated) = match before.filter(|it| it.cache_key == cache_key) {
            Some(before) => (before.owned.clone(), before.replicated.clone()),
            None => owned_and_replicated(view, prospective),
        };
        let mut owned_or_replicated = replicated.all();
        owned_or_replicated.extend(&owned);
        let knows_future_slots = if view.placement.members().is_empty() {
            // No member is active, so this node will own every slot. But a leaving member may be
            // handing off to an active node that this node has not met yet. So wait until no member is leaving.
            let mut phases = view.members.iter().map(|(_, _, phase)| *phase);
            phases.all(|phase| phase != Phase::Leaving)
        } else {
            view.prospective.is_some()
        };
        let members = view.members.iter().cloned();
        let members = members.map(|(node, boot, phase)| (node, (boot, phase)));
        Self {
            placement: Arc::clone(&view.placement),
            members: members.collect(),
            phase: view.phase,
            index: view.own,
            knows_future_slots,
            owned,
            replicated,
            owned_or_replicated,
            cache_key,
        }
    }

    pub(super) fn by_owner(&self, slots: &SlotSet) -> SlotsByMember {
        SlotsByMember::group(&self.placement, slots, |slot| self.placement.owner(slot))
    }

    pub(super) fn owner(&self, slot: SlotId) -> Option<&NodeId> {
        self.placement.member(self.placement.owner(slot)?)
    }

    /// Those of `slots` that `member` may receive: the ones that it owns, or all while no member is active.
    pub(super) fn receivable_by(&self, member: &NodeId, slots: &SlotSet) -> SlotSet {
        let member = self.placement.index_of(member);
        let owned = |slot: &SlotId| {
            let owner = self.placement.owner(*slot);
            owner.is_none() || owner == member
        };
        slots.iter().filter(owned).collect()
    }

    pub(super) const fn is_active(&self) -> bool {
        self.index.is_some()
    }

    /// Groups this node's slots by the member that would own them if this node left.
    pub(super) fn successors(&self, slots: &SlotSet) -> SlotsByMember {
        SlotsByMember::group(&self.placement, slots, |slot| {
            self.placement.successor(slot)
        })
    }

    /// Whether no member is active, so that no slot has an owner.
    pub(super) fn is_vacant(&self) -> bool {
        self.placement.members().is_empty()
    }

    /// Whether a member can take slots from this node, now or once it has joined.
    pub(super) fn has_recipients(&self) -> bool {
        let mut members = self.members.values();
        !self.is_vacant() || members.any(|(_, phase)| *phase == Phase::Joining)
    }

    pub(super) fn boot(&self, member: &NodeId) -> Option<BootId> {
        self.members.get(member).map(|(boot, _)| *boot)
    }

    pub(super) fn is_in(&self, member: &NodeId, phase: Phase) -> bool {
        matches!(self.members.get(member), Some((_, actual)) if *actual == phase)
    }
}

fn owned_and_replicated(
    view: &HandoffView,
    prospective: Option<&Placement>,
) -> (SlotSet, SlotsByMember) {
    let placement = &*view.placement;
    let (mut owned, mut replicas) = (SlotSet::new(), SlotSet::new());
    if let Some(own) = view.own {
        owned = SlotSet::from_fn(|slot| placement.owner(slot) == view.own);
        replicas = SlotSet::from_fn(|slot| placement.is_replica(slot, own));
    }
    let future = prospective.and_then(|prospective| future_slots(view, prospective));
    let replicated = future.as_ref().unwrap_or(&replicas).without(&owned);
    let replicated = SlotsByMember::group(placement, &replicated, |slot| placement.owner(slot));
    // A deliberate bug that only tests can switch on.
    if let Some(future) = future.filter(|_| sabotage::is(Sabotage::JoiningNodeOwns)) {
        owned = future;
    }
    (owned, replicated)
}

/// The slots that this node will own once it has joined. This node is the one member of `prospective` that is not a
/// peer.
fn future_slots(view: &HandoffView, prospective: &Placement) -> Option<SlotSet> {
    let is_peer = |node: &NodeId| view.members.iter().any(|(peer, _, _)| peer == node);
    let own = prospective.members().iter().find(|it| !is_peer(&it.node))?;
    let own = prospective.index_of(&own.node);
    Some(SlotSet::from_fn(|slot| prospective.owner(slot) == own))
}
