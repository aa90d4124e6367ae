//! Membership: which nodes are in the cluster, and which of them own *slots* (partitions of the keys).
//!
//! The inputs are gossip notifications, packets received directly from peers, and time. Gossip alone
//! never moves slots. A member reported down keeps them for [`GRACE`], because a false report is
//! refuted within a round trip. It also keeps them while packets still arrive from it ([`VETO`]),
//! because one node that cannot receive would report every other node down.
//!
//! An identity has a *boot* (one run of the process), a *phase* (joining, active, leaving) and a rising *generation*.
//!
//! INV-ONE-SELF: each node has one identity, its newest, and each address belongs to one node. The *placement*, which
//! maps slots to owners, is computed from the active members, including this node.

pub(crate) mod joining;
pub(crate) mod quorum;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity, Phase};

use crate::placement::{MAX_MEMBERS, Member, Placement, ZONES_VERSION};

/// The least time that a member keeps its slots after gossip reports it down.
pub const GRACE: Nanos = Nanos::from_millis(300);

/// A member keeps its slots for this long after its last packet, even if gossip reports it down.
pub const VETO: Nanos = Nanos::from_millis(1_000);

/// A member's liveness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberState {
    /// It is considered alive.
    Up,
    /// Gossip reports it down, but the grace period or the veto has not ended.
    DownPending,
}

/// A member and its liveness.
#[derive(Clone, Copy, Debug)]
pub struct MemberView<'a> {
    /// Its identity.
    pub identity: &'a Identity,
    /// Its liveness.
    pub state: MemberState,
}

/// A membership event, which the caller logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A new member was added.
    MemberUp(Identity),
    /// A member has a new boot, phase, weight or address. This cancels a pending removal.
    MemberChanged {
        /// Its previous identity.
        was: Identity,
        /// Its new identity.
        is: Identity,
    },
    /// Gossip reports a member down that was not leaving. It keeps its slots for the grace period.
    MemberDoubted(NodeId),
    /// The grace period has ended, but packets still arrive from the member, so it keeps its slots. Not
    /// emitted for a leaving member.
    MemberVetoed(NodeId),
    /// A member that was reported down is up again with the same identity.
    MemberBack(NodeId),
    /// A member was removed.
    MemberGone {
        /// Its previous identity.
        was: Identity,
        /// The reason.
        why: RemovalReason,
    },
    /// A member was ignored because there are already [`MAX_MEMBERS`]. Emitted once until there is room again.
    MembersFull(NodeId),
    /// The active members, their weights or their zones changed, so there is a new placement.
    PlacementChanged {
        /// Its fingerprint.
        fingerprint: u64,
    },
}

/// Why a member was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalReason {
    /// Gossip reported it down, and no packets arrived from it.
    Down,
    /// It was leaving when gossip reported it down: a planned shutdown.
    Left,
    /// Another node took its address, and was newer or the only one of the two that was up.
    AddressTaken,
}

/// The members of the cluster as one node sees them.
///
/// Events: [`handle_up`](Self::handle_up), [`handle_down`](Self::handle_down), [`handle_heard`](Self::handle_heard),
/// [`handle_own`](Self::handle_own), [`handle_timeout`](Self::handle_timeout). After each event but `handle_heard`,
/// call [`poll_change`](Self::poll_change) until `None`, then look at [`poll_timeout`](Self::poll_timeout).
#[derive(Debug)]
pub struct Membership {
    own: Identity,
    peers: BTreeMap<NodeId, Peer>,
    placement: Arc<Placement>,
    is_placement_stale: bool,
    full_reported: bool,
    changes: VecDeque<Change>,
}

#[derive(Debug)]
struct Peer {
    identity: Identity,
    last_heard: Option<Nanos>,
    pending_down: Option<PendingDown>,
}

/// A report from gossip that a peer is down, which has not been acted on yet.
#[derive(Clone, Copy, Debug)]
struct PendingDown {
    /// When to remove the peer, unless it is vetoed.
    decide_at: Nanos,
    /// Whether the removal has been vetoed before; only the first veto is reported.
    vetoed: bool,
}

impl Membership {
    /// A membership of only this node, with its placement already built.
    #[must_use]
    pub fn new(own: Identity) -> Self {
        let mut membership = Self {
            own,
            peers: BTreeMap::new(),
            placement: Arc::new(Placement::new(&[])),
            is_placement_stale: true,
            full_reported: false,
            changes: VecDeque::new(),
        };
        membership.rebuild();
        membership
    }

    /// Gossip reports a member up. Of two identities of a node, the newer by generation, boot and phase wins.
    ///
    /// Only gossip may call this. A member list copied from a peer goes through gossip first, which
    /// remembers the members that are down.
    pub fn handle_up(&mut self, _now: Nanos, identity: Identity) {
        if identity.node == self.own.node || identity.peer == self.own.peer {
            return;
        }
        if let Some(known) = self.peers.get(&identity.node)
            && recency(&identity) < recency(&known.identity)
        {
            return;
        }
        if !self.claim_address(&identity) {
            return;
        }
        match self.peers.get_mut(&identity.node) {
            Some(known) if recency(&identity) == recency(&known.identity) => {
                if known.pending_down.take().is_some() {
                    self.emit(Change::MemberBack(identity.node));
                }
            }
            Some(known) => {
                let was = std::mem::replace(&mut known.identity, identity.clone());
                known.pending_down = None;
                self.is_placement_stale = true;
                self.emit(Change::MemberChanged { was, is: identity });
            }
            None => self.add(identity),
        }
    }

    /// Gossip reports an identity down. Ignored for this node, and for an older generation or boot.
    pub fn handle_down(&mut self, now: Nanos, identity: &Identity) {
        let Some(peer) = self.peers.get_mut(&identity.node) else {
            return;
        };
        if recency(identity) < recency_of_boot(&peer.identity) || peer.pending_down.is_some() {
            return;
        }
        peer.pending_down = Some(PendingDown {
            decide_at: now.saturating_add(GRACE),
            vetoed: false,
        });
        if peer.identity.phase == Phase::Leaving {
            return;
        }
        self.emit(Change::MemberDoubted(identity.node.clone()));
    }

    /// Records a packet from a peer, which is direct evidence that it is alive.
    pub fn handle_heard(&mut self, now: Nanos, node: &NodeId) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.last_heard = peer.last_heard.max(Some(now));
        }
    }

    /// Updates this node's identity after a change of phase or generation.
    pub fn handle_own(&mut self, own: Identity) {
        debug_assert_eq!(own.node, self.own.node, "a node keeps its name");
        self.own = own;
        self.is_placement_stale = true;
    }

    /// Removes the peers whose grace period has ended, unless a recent packet vetoes that.
    pub fn handle_timeout(&mut self, now: Nanos) {
        let mut gone = Vec::new();
        let mut vetoed = Vec::new();
        for (node, peer) in &mut self.peers {
            let Some(pending_down) = peer.pending_down.as_mut().filter(|it| it.decide_at <= now)
            else {
                continue;
            };
            let veto_ends = peer.last_heard.map(|heard| heard.saturating_add(VETO));
            match veto_ends.filter(|veto_ends| now < *veto_ends) {
                None if peer.identity.phase == Phase::Leaving => {
                    gone.push((node.clone(), RemovalReason::Left));
                }
                None => gone.push((node.clone(), RemovalReason::Down)),
                Some(veto_ends) => {
                    pending_down.decide_at = veto_ends;
                    let was_reported = std::mem::replace(&mut pending_down.vetoed, true);
                    if !was_reported && peer.identity.phase != Phase::Leaving {
                        vetoed.push(node.clone());
                    }
                }
            }
        }
        for node in vetoed {
            self.emit(Change::MemberVetoed(node));
        }
        for (node, why) in gone {
            self.remove(&node, why);
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Nanos> {
        let pending = self.peers.values().filter_map(|peer| peer.pending_down);
        pending.map(|pending_down| pending_down.decide_at).min()
    }

    /// The next event. After the last member event, it rebuilds the placement once for all of them.
    pub fn poll_change(&mut self) -> Option<Change> {
        if let Some(change) = self.changes.pop_front() {
            return Some(change);
        }
        if !self.is_placement_stale {
            return None;
        }
        let before = self.placement.fingerprint();
        self.rebuild();
        let fingerprint = self.placement.fingerprint();
        (fingerprint != before).then_some(Change::PlacementChanged { fingerprint })
    }

    /// The current placement. It changes only when [`poll_change`](Self::poll_change) rebuilds it.
    #[must_use]
    pub fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.placement)
    }

    /// This node.
    #[must_use]
    pub const fn own(&self) -> &Identity {
        &self.own
    }

    /// All members: this node first, then its peers.
    pub fn members(&self) -> impl Iterator<Item = MemberView<'_>> {
        let own = MemberView {
            identity: &self.own,
            state: MemberState::Up,
        };
        std::iter::once(own).chain(self.peers())
    }

    /// The other members, in the order of node ids.
    pub fn peers(&self) -> impl Iterator<Item = MemberView<'_>> {
        self.peers.values().map(Peer::view)
    }

    /// The member of this name, this node included.
    #[must_use]
    pub fn member(&self, node: &NodeId) -> Option<MemberView<'_>> {
        self.members().find(|member| member.identity.node == *node)
    }

    fn add(&mut self, identity: Identity) {
        if self.peers.len() >= MAX_PEERS {
            if !std::mem::replace(&mut self.full_reported, true) {
                self.emit(Change::MembersFull(identity.node));
            }
            return;
        }
        let peer = Peer {
            identity: identity.clone(),
            last_heard: None,
            pending_down: None,
        };
        self.peers.insert(identity.node.clone(), peer);
        self.is_placement_stale = true;
        self.emit(Change::MemberUp(identity));
    }

    fn remove(&mut self, node: &NodeId, why: RemovalReason) {
        if let Some(peer) = self.peers.remove(node) {
            let was = peer.identity;
            self.is_placement_stale = true;
            self.full_reported = false;
            self.emit(Change::MemberGone { was, why });
        }
    }

    /// Whether a newcomer may use its address. Removes another node at that address if it is older or reported down.
    fn claim_address(&mut self, newcomer: &Identity) -> bool {
        let holder = self.peers.values().find(|peer| {
            peer.identity.peer == newcomer.peer && peer.identity.node != newcomer.node
        });
        let Some(holder) = holder else { return true };
        let known = &holder.identity;
        let newer = (known.generation, &known.node) < (newcomer.generation, &newcomer.node);
        if !newer && holder.pending_down.is_none() {
            return false;
        }
        let node = known.node.clone();
        self.remove(&node, RemovalReason::AddressTaken);
        true
    }

    fn emit(&mut self, change: Change) {
        if self.changes.len() >= MAX_CHANGES {
            self.changes.pop_front();
        }
        self.changes.push_back(change);
    }

    fn rebuild(&mut self) {
        self.is_placement_stale = false;
        let active = self.members().map(|member| member.identity);
        let active: BTreeMap<NodeId, u8> = active
            .filter(|identity| identity.phase == Phase::Active)
            .map(|identity| (identity.node.clone(), identity.weight.max(1)))
            .collect();
        let active: Vec<_> = active.into_iter().collect();
        let placed: Vec<_> = self.placement.members().iter().map(pair).collect();
        // Members on an older release ignore zones, and all members must place replicas alike.
        let uses_zones = self
            .members()
            .all(|it| it.identity.newest_version >= ZONES_VERSION);
        let zone_of = |node: &NodeId| {
            let peer = self.peers.get(node);
            let identity = peer.map_or(&self.own, |peer| &peer.identity);
            identity.zone().filter(|_| uses_zones)
        };
        if placed != active || !self.placement.has_zones(zone_of) {
            self.placement = Arc::new(self.placement.with_members(&active).with_zones(zone_of));
        }
    }
}

impl Peer {
    const fn view(&self) -> MemberView<'_> {
        MemberView {
            identity: &self.identity,
            state: match self.pending_down {
                None => MemberState::Up,
                Some(_) => MemberState::DownPending,
            },
        }
    }
}

fn pair(member: &Member) -> (NodeId, u8) {
    (member.node.clone(), member.weight)
}

/// Orders the identities of one node: the greater is the newer.
const fn recency(identity: &Identity) -> (u64, BootId, Phase) {
    (identity.generation, identity.boot, identity.phase)
}

/// Like [`recency`] with the lowest phase, because a down report applies to a boot in any phase.
const fn recency_of_boot(identity: &Identity) -> (u64, BootId, Phase) {
    (identity.generation, identity.boot, Phase::Joining)
}

/// This node is one of the members.
const MAX_PEERS: usize = MAX_MEMBERS - 1;

/// The most events that wait to be polled. Beyond that, the oldest are dropped.
const MAX_CHANGES: usize = 4 * MAX_MEMBERS;

#[cfg(test)]
mod tests;
