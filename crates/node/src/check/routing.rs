//! Finds the node that decides each limit of a check. Nothing here charges a counter or sends a request.
//!
//! Keys are partitioned into *slots*. Each slot has an owner, and a *standby* that keeps a replica of its counters.
//! [`CheckPlan`] groups a check's limits by owner. If an owner is unreachable, [`FailoverPlan`] regroups its limits by
//! standby. Both refer to a limit by its index in the check.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_cluster::{Indices, Place, Plan, SlotState};
use tollgate_limit::AppliedLimit;
use tollgate_wire::peer::Route;

use super::{
    local::lacks_majority,
    state::{Purpose, RunningCheck},
};
use crate::{
    link::Link,
    owner::LocalNode,
    routes::{Routes, Target},
};

/// The route to a standby carries the id (link number and request number) of the failed request to the owner. Zeros
/// mean that no such request was sent.
const STRAIGHT_TO_STANDBY: Route = Route::Standby { link: 0, number: 0 };

/// The limits of one check, grouped by owner.
pub(super) struct CheckPlan<'a> {
    groups: Plan,
    /// The peers that `groups` refers to by index; `None` for one that has left the cluster.
    peers: SmallVec<[Option<&'a Arc<Link>>; 2]>,
}

/// The limits that one peer owns.
pub(super) struct RemoteGroup<'a, 'p> {
    /// `None` if the peer has left the cluster.
    pub(super) owner: Option<&'a Arc<Link>>,
    pub(super) limits: &'p [usize],
}

impl<'a> CheckPlan<'a> {
    /// Returns `None` if the check should first wait for counters that are being handed off to this node.
    pub(super) fn new(local: &LocalNode, routes: &'a Routes, check: &RunningCheck) -> Option<Self> {
        let mut plan = Self {
            groups: Plan::empty(check.params.mode),
            peers: SmallVec::new(),
        };
        for (limit, applied) in check.applied.iter().enumerate() {
            let place = match locate(local, routes, applied) {
                Location::Arriving if check.params.may_await_handoff => return None,
                Location::Here | Location::Arriving => Place::Here,
                Location::Peer(link) => Place::At(plan.add_peer(link)),
                Location::NoOwner => Place::Nobody,
            };
            plan.groups.add(limit, place);
        }
        Some(plan)
    }

    /// Returns the peer's index, and adds the peer if it is new.
    fn add_peer(&mut self, link: Option<&'a Arc<Link>>) -> usize {
        let is_same = |peer: &Option<&Arc<Link>>| peer.map(Arc::as_ptr) == link.map(Arc::as_ptr);
        if let Some(index) = self.peers.iter().position(is_same) {
            return index;
        }
        self.peers.push(link);
        self.peers.len() - 1
    }

    /// The limits that this node owns.
    pub(super) fn local(&self) -> &[usize] {
        self.groups.local()
    }

    /// The limits that no owner may decide.
    pub(super) fn ownerless(&self) -> &[usize] {
        self.groups.ownerless()
    }

    pub(super) fn remote(&self) -> impl Iterator<Item = RemoteGroup<'a, '_>> {
        self.groups.remote().iter().map(|group| RemoteGroup {
            owner: self.peers[group.owner],
            limits: &group.limits,
        })
    }

    pub(super) fn has_remote(&self) -> bool {
        !self.groups.remote().is_empty()
    }
}

/// Where one limit's counter is.
enum Location<'a> {
    Here,
    /// Its previous owner is handing it off to this node.
    Arriving,
    /// On this peer; `None` if the peer has left the cluster.
    Peer(Option<&'a Arc<Link>>),
    NoOwner,
}

fn locate<'a>(local: &LocalNode, routes: &'a Routes, applied: &AppliedLimit) -> Location<'a> {
    if lacks_majority(local, applied) {
        return Location::NoOwner;
    }
    let slot = applied.key.slot();
    match local.slot_states.state(slot) {
        // If the handoff is overdue, this node has stopped waiting for it and decides on its replica.
        SlotState::Held | SlotState::Overdue => Location::Here,
        SlotState::Awaiting => Location::Arriving,
        SlotState::HandedOff(to) => Location::Peer(routes.link_after_handoff(slot, &to)),
        SlotState::NotHeld => match routes.owner(slot) {
            Some(owner) if routes.view.own != Some(owner) => Location::Peer(routes.link(owner)),
            // There is no owner, or this node is named as the owner but has not taken the slot over.
            Some(_) | None => Location::NoOwner,
        },
    }
}

/// Limits to send to one peer, which `route` addresses as their owner or as their standby.
pub(super) struct RoutedGroup<'a> {
    pub(super) link: &'a Arc<Link>,
    pub(super) route: Route,
    pub(super) limits: Indices,
}

pub(super) type RoutedGroups<'a> = SmallVec<[RoutedGroup<'a>; 2]>;

/// The limits of an unreachable owner, grouped by standby.
#[derive(Default)]
pub(super) struct FailoverPlan<'a> {
    /// The limits whose standby is this node.
    pub(super) local: Indices,
    pub(super) remote: RoutedGroups<'a>,
    /// The limits that cannot fail over.
    pub(super) without_standby: Indices,
}

impl<'a> FailoverPlan<'a> {
    pub(super) fn new(
        routes: &'a Routes,
        check: &RunningCheck,
        group: &RemoteGroup<'_, '_>,
    ) -> Self {
        let mut plan = Self::default();
        // A *claim* is an internal check that lets a client use a refund token only once. It must not fail over,
        // because a slow owner and its standby would each admit one use.
        if check.params.purpose == Purpose::Claim {
            plan.without_standby.extend_from_slice(group.limits);
            return plan;
        }
        let failed = group.owner.map(|link| link.peer());
        for &limit in group.limits {
            match routes.failover(check.applied[limit].key.slot(), failed) {
                Target::Local => plan.local.push(limit),
                Target::Peer(standby) => plan.add_remote(standby, limit),
                Target::Unavailable => plan.without_standby.push(limit),
            }
        }
        plan
    }

    fn add_remote(&mut self, standby: &'a Arc<Link>, limit: usize) {
        let mut groups = self.remote.iter_mut();
        match groups.find(|group| Arc::ptr_eq(group.link, standby)) {
            Some(group) => group.limits.push(limit),
            None => self.remote.push(RoutedGroup {
                link: standby,
                route: STRAIGHT_TO_STANDBY,
                limits: Indices::from_slice(&[limit]),
            }),
        }
    }
}
