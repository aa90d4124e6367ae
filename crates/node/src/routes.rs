//! Finds the link to a slot's owner or standby, and broadcasts this node's status to all peers.
//!
//! [`Routes`] is a snapshot of the membership view with a link to each other member. It is replaced as a whole, so a
//! check never sees half of a membership change.

use std::{collections::BTreeMap, sync::Arc};

use arc_swap::{ArcSwap, Guard};
use tokio::sync::{Notify, futures::Notified};
use tollgate_cluster::{MemberIndex, Placement, failover_target};
use tollgate_limit::{CounterRequest, Nanos, NodeId, SlotId};
use tollgate_wire::{
    identity::{BootId, Identity},
    peer::MemberStatus,
};

use crate::{link::Link, view::View};

#[derive(Debug)]
pub(crate) struct RouteTable {
    current: ArcSwap<Routes>,
    changed: Notify,
}

impl RouteTable {
    /// The table of a node that knows no members and owns nothing yet.
    pub(crate) fn new(identity: Identity) -> Self {
        let view = View {
            placement: Arc::new(Placement::new(&[])),
            // This node has no index in the placement yet.
            own: None,
            identity,
            members: Arc::new([]),
        };
        Self {
            current: ArcSwap::from_pointee(Routes::new(Arc::new(view), [])),
            changed: Notify::new(),
        }
    }

    pub(crate) fn load(&self) -> Guard<Arc<Routes>> {
        self.current.load()
    }

    /// A snapshot that may be held across an `await`.
    pub(crate) fn load_full(&self) -> Arc<Routes> {
        self.current.load_full()
    }

    pub(crate) fn publish(&self, now: Nanos, mut routes: Routes) {
        let old = self.load();
        let is_same = old.view.placement.fingerprint() == routes.view.placement.fingerprint();
        routes.placement_since = if is_same { old.placement_since } else { now };
        self.current.store(Arc::new(routes));
        self.changed.notify_waiters();
    }

    /// Completes at the first change after this call.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }
}

/// Where an operation on a slot is sent.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    Local,
    Peer(&'a Arc<Link>),
    /// No node can take it now.
    Unavailable,
}

impl PartialEq for Target<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Peer(one), Self::Peer(other)) => Arc::ptr_eq(one, other),
            (Self::Local, Self::Local) | (Self::Unavailable, Self::Unavailable) => true,
            (Self::Local | Self::Peer(_) | Self::Unavailable, _) => false,
        }
    }
}

/// A view, with the link to each other member.
#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) view: Arc<View>,
    /// When the active members last changed.
    pub(crate) placement_since: Nanos,
    /// Indexed like the placement's members; `None` for this node.
    by_index: Vec<Option<Arc<Link>>>,
    /// All other members, in any phase.
    by_node: BTreeMap<NodeId, Arc<Link>>,
}

impl Routes {
    pub(crate) fn new<'a>(view: Arc<View>, links: impl IntoIterator<Item = &'a Arc<Link>>) -> Self {
        let by_node: BTreeMap<_, _> = links
            .into_iter()
            .map(|link| (link.peer().clone(), Arc::clone(link)))
            .collect();
        let members = view.placement.members().iter();
        let by_index = members
            .map(|member| by_node.get(&member.node).cloned())
            .collect();
        Self {
            view,
            placement_since: Nanos::ZERO,
            by_index,
            by_node,
        }
    }

    pub(crate) fn owner(&self, slot: SlotId) -> Option<MemberIndex> {
        self.view.placement.owner(slot)
    }

    /// The current boot of a slot's owner.
    pub(crate) fn owner_boot(&self, slot: SlotId) -> Option<BootId> {
        self.view.boot_of(self.owner(slot)?)
    }

    #[cfg(test)]
    pub(crate) fn is_own(&self, slot: SlotId) -> bool {
        self.view.own.is_some() && self.owner(slot) == self.view.own
    }

    /// The link for a slot that this node has handed off to `to`, or to the slot's owner if that is now another peer.
    pub(crate) fn link_after_handoff(&self, slot: SlotId, to: &NodeId) -> Option<&Arc<Link>> {
        match self.owner(slot) {
            Some(owner) if self.view.own != Some(owner) => self.link(owner),
            Some(_) | None => self.link_to(to),
        }
    }

    /// The link to an active member, by its index in the placement; `None` for this node.
    pub(crate) fn link(&self, owner: MemberIndex) -> Option<&Arc<Link>> {
        self.by_index.get(owner.index())?.as_ref()
    }

    /// The link to the peer that owns all of these keys, if one does.
    pub(crate) fn common_owner(&self, requests: &[CounterRequest]) -> Option<&Arc<Link>> {
        let mut owners = requests
            .iter()
            .map(|request| self.owner(request.key.slot()));
        let first = owners.next()??;
        self.link(first)
            .filter(|_| owners.all(|owner| owner == Some(first)))
    }

    /// Chooses the first of a slot's owner and standby that is reachable and is not the node that `failed`.
    ///
    /// `failed` is `None` if that node has left the cluster. Once it has left or is no longer active, the placement has
    /// given its slots to a new owner, so only that owner is considered.
    pub(crate) fn failover(&self, slot: SlotId, failed: Option<&NodeId>) -> Target<'_> {
        let placement = &self.view.placement;
        let (owner, standby) = (placement.owner(slot), placement.standby(slot));
        let Some(failed) = failed.and_then(|failed| placement.index_of(failed)) else {
            return self.reachable(owner);
        };
        let first_choice = failover_target(&failed, owner, standby);
        // The first choice may be a new owner. If that is unreachable too, the standby remains.
        match self.reachable(first_choice) {
            Target::Unavailable => self.reachable(standby.filter(|it| *it != failed)),
            target @ (Target::Local | Target::Peer(_)) => target,
        }
    }

    fn reachable(&self, member: Option<MemberIndex>) -> Target<'_> {
        if member.is_some() && member == self.view.own {
            return Target::Local;
        }
        let link = member.and_then(|member| self.link(member));
        link.filter(|link| link.is_usable())
            .map_or(Target::Unavailable, Target::Peer)
    }

    pub(crate) fn announce_status(&self, status: &MemberStatus) {
        for link in self.links() {
            link.send_status(status);
        }
    }

    /// The links to all other active members.
    pub(crate) fn active_links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.by_index.iter().flatten()
    }

    /// The link to a member in any phase, by its node id.
    pub(crate) fn link_to(&self, node: &NodeId) -> Option<&Arc<Link>> {
        self.by_node.get(node)
    }

    /// All links, sorted by node id.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.by_node.values()
    }

    /// All other members with their links, sorted by node id.
    pub(crate) fn peers(&self) -> impl Iterator<Item = (&Identity, &Arc<Link>)> {
        // Both sides list the same members in the same order.
        self.view.members.iter().zip(self.links())
    }
}
