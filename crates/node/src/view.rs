//! The immutable snapshot of the members and the placement, which the control task publishes and checks read.

use std::sync::Arc;

use tollgate_cluster::{MemberIndex, Membership, Placement};
use tollgate_limit::NodeId;
use tollgate_wire::identity::{BootId, Identity, Phase};

/// The minimum increase of a generation on a rejoin. It exceeds any number of phase changes, which each add one.
pub(crate) const GENERATION_STEP: u64 = 1 << 20;

/// The cluster as this node sees it.
#[derive(Clone, Debug)]
pub struct View {
    /// The assignment of slots to the active members.
    pub placement: Arc<Placement>,
    /// This node's index in the placement; `None` while it is not active.
    pub own: Option<MemberIndex>,
    /// This node's identity as it is gossiped now, with its phase: joining, active or leaving.
    pub identity: Identity,
    /// This node's *peers*: all other members in any phase, sorted by id.
    pub members: Arc<[Identity]>,
}

impl View {
    /// The boot of an active member; `None` for this node or an unknown member.
    pub(crate) fn boot_of(&self, member: MemberIndex) -> Option<BootId> {
        Some(self.peer(self.placement.member(member)?)?.boot)
    }

    /// Another member, by id.
    pub(crate) fn peer(&self, node: &NodeId) -> Option<&Identity> {
        let index = self.members.binary_search_by(|peer| peer.node.cmp(node));
        self.members.get(index.ok()?)
    }

    /// A peer or this node, by id.
    pub(crate) fn member(&self, node: &NodeId) -> Option<&Identity> {
        let own = (self.identity.node == *node).then_some(&self.identity);
        self.peer(node).or(own)
    }

    /// The ids of the active members, including this node.
    pub(crate) fn active_ids(&self) -> Vec<&NodeId> {
        let members = self.members.iter().chain([&self.identity]);
        let active = members.filter(|it| it.phase == Phase::Active);
        active.map(|it| &it.node).collect()
    }

    /// Whether a peer is active or joining, and so could take this node's slots.
    pub(crate) fn has_handoff_target(&self) -> bool {
        self.members.iter().any(|peer| peer.phase != Phase::Leaving)
    }

    /// The newest peer protocol version that all members support, including those joining or leaving.
    ///
    /// A feature of version `n` may be used while this is at least `n`. It falls again if a node is downgraded.
    #[must_use]
    pub fn cluster_version(&self) -> u8 {
        let peer_versions = self.members.iter().map(|peer| peer.newest_version);
        peer_versions.fold(self.identity.newest_version, u8::min)
    }

    /// This node's phase.
    #[must_use]
    pub const fn phase(&self) -> Phase {
        self.identity.phase
    }
}

/// A cheap summary of a view, to tell whether a result still applies.
///
/// For example, a joining node receives the counters of its future slots, and keeps the stamp of the view that it used.
/// If another node has become active meanwhile, the stamps differ, and it may need other counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ViewStamp {
    /// The version of this node's identity, which increases at each start, phase change and rejoin.
    generation: u64,
    placement_fingerprint: u64,
    /// The fingerprint covers only active members. This count catches other changes, such as a leaving member that
    /// appears with slots to hand off.
    relevant_peers: usize,
}

impl ViewStamp {
    pub(crate) fn of(view: &View) -> Self {
        Self::new(&view.identity, &view.placement, view.members.iter())
    }

    /// The stamp of the view that `membership` would yield now.
    pub(crate) fn of_membership(membership: &Membership) -> Self {
        let peers = membership.peers().map(|peer| peer.identity);
        Self::new(membership.own(), &membership.placement(), peers)
    }

    fn new<'a>(
        own: &Identity,
        placement: &Placement,
        peers: impl Iterator<Item = &'a Identity>,
    ) -> Self {
        let has_active_member = !placement.members().is_empty();
        let relevant_peers = if has_active_member {
            peers.count()
        } else {
            // No member is active, so only leaving peers have counters. The arrival of a joining peer outdates nothing.
            peers.filter(|peer| peer.phase == Phase::Leaving).count()
        };
        Self {
            generation: own.generation,
            placement_fingerprint: placement.fingerprint(),
            relevant_peers,
        }
    }
}
