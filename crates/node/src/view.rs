//! The immutable snapshot of the cluster that the control task publishes and checks read: the members, and the
//! *placement*, which assigns each slot (a fixed part of the key space) to an active member.

use std::sync::Arc;

use tollgate_cluster::{MemberIndex, Placement};
use tollgate_limit::NodeId;
use tollgate_wire::identity::{BootId, Identity, Phase};

/// The cluster as this node sees it.
#[derive(Clone, Debug)]
pub struct View {
    /// The assignment of slots to the active members.
    pub placement: Arc<Placement>,
    /// This node in the placement; `None` while it is not active.
    pub own: Option<MemberIndex>,
    /// This node's identity as it is gossiped now, with its phase: joining, active or leaving.
    pub identity: Identity,
    /// All other members in any phase, sorted by id.
    pub members: Arc<[Identity]>,
}

impl View {
    /// The boot (one run of a node process) of an active member; `None` for this node or an unknown member.
    pub(crate) fn boot_of(&self, member: MemberIndex) -> Option<BootId> {
        Some(self.peer(self.placement.member(member)?)?.boot)
    }

    pub(crate) fn peer(&self, node: &NodeId) -> Option<&Identity> {
        let at = self.members.binary_search_by(|known| known.node.cmp(node));
        self.members.get(at.ok()?)
    }

    /// Like [`peer`](Self::peer), but also finds this node.
    pub(crate) fn member(&self, node: &NodeId) -> Option<&Identity> {
        self.peer(node)
            .or_else(|| Some(&self.identity).filter(|own| own.node == *node))
    }

    /// Whether another member is active or joining, and so could take this node's slots.
    pub(crate) fn has_handoff_target(&self) -> bool {
        self.members
            .iter()
            .any(|member| member.phase != Phase::Leaving)
    }

    /// The newest peer protocol version that all members support, including those joining or leaving.
    ///
    /// A feature of version `n` may be used while this is at least `n`. It falls again if a node is downgraded.
    #[must_use]
    pub fn cluster_version(&self) -> u8 {
        let others = self.members.iter().map(|member| member.newest_version);
        others.fold(self.identity.newest_version, u8::min)
    }

    /// This node's phase.
    #[must_use]
    pub const fn phase(&self) -> Phase {
        self.identity.phase
    }
}

/// A cheap summary of a view. A joining or leaving node compares stamps to tell whether "my slots are copied" or "my
/// slots are handed off" was established for the current view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ViewStamp {
    /// The version of this node's identity, which increases at each start, phase change and rejoin.
    generation: u64,
    placement_fingerprint: u64,
    /// The number of other members. The fingerprint covers only the active ones, so this catches other changes, such
    /// as a leaving member that appears with slots to hand off. While no member is active, only the leaving ones count:
    /// joining ones have no counters, so their arrival does not outdate a copy.
    members: usize,
}

impl ViewStamp {
    pub(crate) fn new<'a>(
        own: &Identity,
        placement: &Placement,
        members: impl Iterator<Item = &'a Identity>,
    ) -> Self {
        let is_vacant = placement.members().is_empty();
        Self {
            generation: own.generation,
            placement_fingerprint: placement.fingerprint(),
            members: members
                .filter(|it| !is_vacant || it.phase == Phase::Leaving)
                .count(),
        }
    }

    pub(crate) fn of(view: &View) -> Self {
        Self::new(&view.identity, &view.placement, view.members.iter())
    }
}
