//! Computes which slots a view of the cluster tells this node to own and to replicate.
//!
//! Only active members own slots. A joining node replicates the slots that it will own, so that it has their counters
//! when it becomes active.

use std::{collections::BTreeMap, sync::Arc};

use tollgate_limit::{NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::slots_by_member::SlotsByMember;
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

/// A [`HandoffView`] with the slots that it assigns to this node, whether or not their handoffs have finished.
#[derive(Debug)]
pub(super) struct View {
    pub(super) placement: Arc<Placement>,
    pub(super) phase: Phase,
    /// Whether a joining node can tell from this view which slots it will own. It cannot finish joining before that.
    pub(super) knows_future_slots: bool,
    pub(super) owned: SlotSet,
    /// The slots to replicate, by owner.
    pub(super) replicated: SlotsByMember,
    pub(super) owned_or_replicated: SlotSet,
    /// The other members.
    peers: BTreeMap<NodeId, Peer>,
    key: PlacementKey,
}

#[derive(Debug)]
struct Peer {
    boot: BootId,
    phase: Phase,
}

/// What determines the owned and the replicated slots. While it stays the same, the next view reuses those sets.
#[derive(Debug, PartialEq, Eq)]
struct PlacementKey {
    fingerprint: u64,
    prospective_fingerprint: Option<u64>,
    /// This node's index in the placement, if it is active.
    own_index: Option<MemberIndex>,
}

impl View {
    pub(super) fn new(view: &HandoffView, before: Option<&Self>) -> Self {
        let is_joining = view.phase == Phase::Joining;
        let prospective = view.prospective.as_deref().filter(|_| is_joining);
        let key = PlacementKey {
            fingerprint: view.placement.fingerprint(),
            prospective_fingerprint: prospective.map(Placement::fingerprint),
            own_index: view.own,
        };
        let (owned, replicated) = match before.filter(|before| before.key == key) {
            Some(before) => (before.owned.clone(), before.replicated.clone()),
            None => owned_and_replicated(view, prospective),
        };
        let mut owned_or_replicated = replicated.all();
        owned_or_replicated.extend(&owned);
        let members = view.members.iter().cloned();
        let peers = members.map(|(node, boot, phase)| (node, Peer { boot, phase }));
        Self {
            placement: Arc::clone(&view.placement),
            phase: view.phase,
            knows_future_slots: knows_future_slots(view),
            owned,
            replicated,
            owned_or_replicated,
            peers: peers.collect(),
            key,
        }
    }

    pub(super) fn by_owner(&self, slots: &SlotSet) -> SlotsByMember {
        SlotsByMember::group(&self.placement, slots, |slot| self.placement.owner(slot))
    }

    pub(super) fn owner(&self, slot: SlotId) -> Option<&NodeId> {
        self.placement.member(self.placement.owner(slot)?)
    }

    /// Those of `slots` that `member` may receive: the ones that it owns. While no member is active, no slot has an
    /// owner to compare with, so no slot is left out.
    pub(super) fn receivable_by(&self, member: &NodeId, slots: &SlotSet) -> SlotSet {
        let member = self.placement.index_of(member);
        let owned = |slot: &SlotId| {
            let owner = self.placement.owner(*slot);
            owner.is_none() || owner == member
        };
        slots.iter().filter(owned).collect()
    }

    pub(super) const fn is_this_node_active(&self) -> bool {
        self.key.own_index.is_some()
    }

    pub(super) fn is_this_node(&self, member: MemberIndex) -> bool {
        self.key.own_index == Some(member)
    }

    /// Groups this node's slots by the member that would own them if this node left.
    pub(super) fn group_by_successor(&self, slots: &SlotSet) -> SlotsByMember {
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
        !self.is_vacant() || self.peers.values().any(|it| it.phase == Phase::Joining)
    }

    pub(super) fn peer_boots(&self) -> impl Iterator<Item = (&NodeId, BootId)> {
        self.peers.iter().map(|(node, peer)| (node, peer.boot))
    }

    /// `None` for this node, and for a node that is not a member.
    pub(super) fn boot(&self, peer: &NodeId) -> Option<BootId> {
        self.peers.get(peer).map(|it| it.boot)
    }

    pub(super) fn is_joining(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).map(|it| it.phase) == Some(Phase::Joining)
    }

    pub(super) fn is_leaving(&self, peer: &NodeId) -> bool {
        self.peers.get(peer).map(|it| it.phase) == Some(Phase::Leaving)
    }
}

fn knows_future_slots(view: &HandoffView) -> bool {
    let has_active_member = !view.placement.members().is_empty();
    if has_active_member {
        return view.prospective.is_some();
    }
    // This node will own every slot. But a leaving member may be handing off to an active node that this node has not
    // met yet. So wait until no member is leaving.
    view.members
        .iter()
        .all(|(_, _, phase)| *phase != Phase::Leaving)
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
