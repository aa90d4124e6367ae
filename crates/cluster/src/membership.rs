//! Decides which nodes are in the cluster, and which of them own slots.
//!
//! The inputs are gossip notifications, packets received directly from peers, and time. A report that a member is down
//! does not move its slots at once. The member keeps them for [`GRACE`], because a false report is refuted within a
//! round trip. It also keeps them while packets still arrive from it ([`VETO`]), because one node that cannot receive
//! would report every other node down.
//!
//! The generation of an [`Identity`] rises with every change. The placement is computed from the active members,
//! including this node.
//!
//! INV-ONE-SELF: each node has one identity, its newest, and each address belongs to one node.

pub(crate) mod joining;
pub(crate) mod quorum;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity, Phase};

use crate::placement::{MAX_MEMBERS, Placement};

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
    /// Another node took its address. That node was newer, or was up while this member was not.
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
    offered_placement: Option<Arc<Placement>>,
    /// Whether [`Change::MembersFull`] has been emitted since there was last room.
    is_full_reported: bool,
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
    /// Only the first veto is reported.
    was_vetoed: bool,
}

/// What to do with a peer that may have been reported down.
enum Resolution {
    Keep,
    KeepAndReportVeto,
    Remove(RemovalReason),
}

impl Membership {
    /// A membership of only this node, with its placement already built.
    #[must_use]
    pub fn new(own: Identity) -> Self {
        let mut membership = Self {
            own,
            peers: BTreeMap::new(),
            placement: Arc::new(Placement::new(&[])),
            offered_placement: None,
            is_placement_stale: true,
            is_full_reported: false,
            changes: VecDeque::new(),
        };
        membership.rebuild_placement();
        membership
    }

    /// Gossip reports a member up. Of two identities of a node, the newer by generation, boot and phase wins.
    ///
    /// Only gossip may call this. A member list copied from a peer goes through gossip first, which
    /// remembers the members that are down.
    pub fn handle_up(&mut self, _now: Nanos, identity: Identity) {
        if identity.node == self.own.node || identity.address() == self.own.address() {
            return;
        }
        if let Some(known) = self.peers.get(&identity.node)
            && recency(&identity) < recency(&known.identity)
        {
            return;
        }
        if let Some(incumbent) = self.other_peer_at_address_of(&identity) {
            if !incumbent.gives_way_to(&identity) {
                return;
            }
            let node = incumbent.identity.node.clone();
            self.remove(&node, RemovalReason::AddressTaken);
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
        if is_older_in_any_phase(identity, &peer.identity) || peer.pending_down.is_some() {
            return;
        }
        peer.pending_down = Some(PendingDown {
            decide_at: now.saturating_add(GRACE),
            was_vetoed: false,
        });
        if !peer.is_leaving() {
            self.emit(Change::MemberDoubted(identity.node.clone()));
        }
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
            match peer.resolve_pending_down(now) {
                Resolution::Keep => {}
                Resolution::KeepAndReportVeto => vetoed.push(node.clone()),
                Resolution::Remove(why) => gone.push((node.clone(), why)),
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
        self.rebuild_placement();
        let fingerprint = self.placement.fingerprint();
        (fingerprint != before).then_some(Change::PlacementChanged { fingerprint })
    }

    /// The computation that [`poll_change`](Self::poll_change) would do next, for a caller that runs it on another
    /// thread. It returns `None` if the placement stays the same.
    #[must_use]
    pub fn placement_job(&self) -> Option<impl FnOnce() -> Option<Placement> + Send + use<>> {
        self.is_placement_stale.then(|| {
            let current = self.placement();
            let members: Vec<_> = self.members().map(|it| it.identity.clone()).collect();
            move || current.updated_for(&Vec::from_iter(&members))
        })
    }

    /// Takes the result of that job. If the members have changed again, the next placement is derived from it.
    pub fn offer_placement(&mut self, placement: Placement) {
        self.offered_placement = Some(Arc::new(placement));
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
        match self.own.node == *node {
            true => self.members().next(),
            false => self.peers.get(node).map(Peer::view),
        }
    }

    fn add(&mut self, identity: Identity) {
        if self.peers.len() >= MAX_PEERS {
            if !self.is_full_reported {
                self.is_full_reported = true;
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
            self.is_full_reported = false;
            self.emit(Change::MemberGone { was, why });
        }
    }

    fn other_peer_at_address_of(&self, newcomer: &Identity) -> Option<&Peer> {
        let address = newcomer.address();
        self.peers
            .values()
            .find(|it| it.identity.address() == address && it.identity.node != newcomer.node)
    }

    fn emit(&mut self, change: Change) {
        if self.changes.len() >= MAX_CHANGES {
            self.changes.pop_front();
        }
        self.changes.push_back(change);
    }

    fn rebuild_placement(&mut self) {
        self.is_placement_stale = false;
        if let Some(offered) = self.offered_placement.take() {
            self.placement = offered;
        }
        let members: Vec<_> = self.members().map(|it| it.identity).collect();
        if let Some(placement) = self.placement.updated_for(&members) {
            self.placement = Arc::new(placement);
        }
    }
}

impl Peer {
    fn is_leaving(&self) -> bool {
        self.identity.phase == Phase::Leaving
    }

    /// Whether another node may take this peer's address: it may if this peer is older or reported down.
    /// Generations follow the wall clock, so those of different nodes can be compared.
    fn gives_way_to(&self, newcomer: &Identity) -> bool {
        let incumbent = &self.identity;
        let is_older =
            (incumbent.generation, &incumbent.node) < (newcomer.generation, &newcomer.node);
        is_older || self.pending_down.is_some()
    }

    /// Decides on a down report whose time has come. A recent packet vetoes the removal, and postpones the decision.
    fn resolve_pending_down(&mut self, now: Nanos) -> Resolution {
        let Some(pending) = self.pending_down else {
            return Resolution::Keep;
        };
        if now < pending.decide_at {
            return Resolution::Keep;
        }
        if let Some(heard_at) = self.last_heard
            && now < heard_at.saturating_add(VETO)
        {
            self.pending_down = Some(PendingDown {
                decide_at: heard_at.saturating_add(VETO),
                was_vetoed: true,
            });
            if pending.was_vetoed || self.is_leaving() {
                Resolution::Keep
            } else {
                Resolution::KeepAndReportVeto
            }
        } else if self.is_leaving() {
            Resolution::Remove(RemovalReason::Left)
        } else {
            Resolution::Remove(RemovalReason::Down)
        }
    }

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

/// Orders the identities of one node: the greater is the newer.
const fn recency(identity: &Identity) -> (u64, BootId, Phase) {
    (identity.generation, identity.boot, identity.phase)
}

/// Like [`recency`], but ignores the phase, because a down report applies to a boot in any phase.
fn is_older_in_any_phase(one: &Identity, other: &Identity) -> bool {
    (one.generation, one.boot) < (other.generation, other.boot)
}

/// This node is one of the members.
const MAX_PEERS: usize = MAX_MEMBERS - 1;

/// The most events that wait to be polled. Beyond that, the oldest are dropped.
const MAX_CHANGES: usize = 4 * MAX_MEMBERS;

#[cfg(test)]
mod tests;
