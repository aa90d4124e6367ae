//! Holds this node's [`MemberStatus`] and the latest one from each peer.
//!
//! Gossip carries only a node's identity, so nodes send each other a status directly. A status includes:
//! - the sender's release, its zone and the CAs that it trusts;
//! - *losses*: slots whose counters have lost every copy;
//! - *absences*: former members that may still be running;
//! - if the sender is in a minority, the voters that it cannot reach;
//! - *forgotten* voters: those that an operator has told the cluster to stop counting;
//! - the members that are joining, so that newcomers learn of each other.
//!
//! A status is valid only for the boot that sent it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use tollgate_cluster::Zone;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    identity::{Identity, Phase},
    peer::MemberStatus,
};

use crate::{
    absences::Absences,
    credentials::Credentials,
    down_members::DownMembers,
    lost_slots::LostSlots,
    view::{GENERATION_STEP, View},
};

/// The most statuses that are kept of nodes outside the current view.
const MAX_NON_MEMBERS: usize = 64;

#[derive(Debug)]
pub(crate) struct StatusBoard {
    own: Mutex<MemberStatus>,
    peers: Mutex<BTreeMap<NodeId, MemberStatus>>,
    /// Newly forgotten voters wait here until this node next checks whether it has a majority. The queue is bounded, and
    /// drops the excess.
    voters_to_forget: Mutex<Vec<NodeId>>,
    losses: Arc<LostSlots>,
    pub(crate) absences: Absences,
    down: Mutex<DownMembers>,
    /// A hash of the operators' run-time changes that this node holds: overrides, blocks and switches. It is sent to
    /// the peers along with the status.
    state_digest: AtomicU64,
}

impl StatusBoard {
    pub(crate) fn new(identity: Identity, zone: Option<&Zone>, losses: Arc<LostSlots>) -> Self {
        let mut own = MemberStatus::new(identity);
        env!("CARGO_PKG_VERSION").clone_into(&mut own.release);
        own.zone = zone.map(Zone::to_string);
        Self {
            own: Mutex::new(own),
            peers: Mutex::default(),
            voters_to_forget: Mutex::default(),
            losses,
            absences: Absences::default(),
            down: Mutex::default(),
            state_digest: AtomicU64::new(0),
        }
    }

    pub(crate) fn state_digest(&self) -> u64 {
        self.state_digest.load(Ordering::Acquire)
    }

    /// Whether this node has any overrides, blocks or switches. The digest of none is zero.
    pub(crate) fn has_operator_state(&self) -> bool {
        self.state_digest() != 0
    }

    pub(crate) fn set_state_digest(&self, digest: u64) {
        self.state_digest.store(digest, Ordering::Release);
    }

    /// This node's status with `forgotten`, `losses` and `absences` left empty. A caller that has news for one of those
    /// lists fills it in before it sends the status.
    pub(crate) fn base_status(&self) -> MemberStatus {
        self.own.lock().clone()
    }

    /// This node's status with every known loss and absence, for a peer that may have missed earlier statuses.
    pub(crate) fn full_status(&self, now: Nanos) -> MemberStatus {
        let mut status = self.base_status();
        status.losses = self.losses.all(now);
        status.absences = self.absences.all(now);
        status
    }

    /// Updates this node's status from a new view. Returns whether its identity has changed.
    pub(crate) fn handle_view(&self, view: &View) -> bool {
        let mut own = self.own.lock();
        let joining = view.members.iter().filter(|it| it.phase == Phase::Joining);
        own.joining = joining.take(MemberStatus::MAX_ENTRIES).cloned().collect();
        let has_changed = own.identity != view.identity;
        own.identity = view.identity.clone();
        has_changed
    }

    /// Updates the members that are down from a change of the view. Returns whether one has just gone down.
    pub(crate) fn track_down_members(&self, now: Nanos, before: &View, after: &View) -> bool {
        let lost = before.members.iter().filter(|it| {
            // Views are coalesced, so a quick departure may show only in the member's last status.
            it.phase == Phase::Active
                && after.peer(&it.node).is_none()
                && self.read(it, |status| status.identity.phase) != Some(Phase::Leaving)
        });
        let lost: Vec<_> = lost.map(|it| (it.node.clone(), it.address())).collect();
        // A member that is back at once never disappears from the view.
        let has_rejoined = |member: &Identity| {
            let renewed = after
                .peer(&member.node)
                .filter(|_| member.phase == Phase::Active);
            renewed.is_some_and(|renewed| {
                renewed.generation >= member.generation.saturating_add(GENERATION_STEP)
            })
        };
        let has_lost = !lost.is_empty() || before.members.iter().any(has_rejoined);
        let mut down = self.down.lock();
        // A joining node can hear of members that have already left.
        if before.phase() == Phase::Active {
            down.record(now, lost, before.active_ids().len());
        }
        down.update(now, &after.active_ids());
        has_lost
    }

    /// A copy of the members that went down without leaving.
    pub(crate) fn down_members(&self) -> DownMembers {
        self.down.lock().clone()
    }

    /// Takes over a peer's list if it is longer, so that the list outlasts a rolling restart.
    pub(crate) fn adopt_down_members(&self, now: Nanos, mut theirs: DownMembers, view: &View) {
        let mut own = self.down.lock();
        theirs.update(now, &view.active_ids());
        if theirs.ages(now).count() > own.ages(now).count() {
            *own = theirs;
        }
    }

    /// Stops listing these nodes as down, and queues them for [`take_forgotten`](Self::take_forgotten).
    pub(crate) fn forget(&self, voters: Vec<NodeId>) {
        self.down.lock().forget(&voters);
        let mut queue = self.voters_to_forget.lock();
        queue.extend(voters);
        queue.truncate(MemberStatus::MAX_VOTERS);
    }

    pub(crate) fn take_forgotten(&self) -> Vec<NodeId> {
        std::mem::take(&mut *self.voters_to_forget.lock())
    }

    /// Whether a change of the view brings back a process that was absent.
    pub(crate) fn has_member_returned(&self, now: Nanos, before: &View, after: &View) -> bool {
        let mut added = after
            .members
            .iter()
            .filter(|it| before.peer(&it.node).is_none());
        added.any(|it| self.absences.age_of(now, it.boot).is_some())
    }

    pub(crate) fn set_credentials(&self, credentials: &Credentials) {
        let (issuer, trusted) = credentials.ca_fingerprints();
        let mut own = self.own.lock();
        (own.issuer, own.trusted) = (issuer, trusted);
    }

    /// Returns whether the list has changed.
    pub(crate) fn set_missing_voters(&self, mut voters: Vec<NodeId>) -> bool {
        voters.truncate(MemberStatus::MAX_VOTERS);
        let mut own = self.own.lock();
        let is_new = own.missing != voters;
        own.missing = voters;
        is_new
    }

    /// Stores a peer's status, and adopts the losses, the absences and the forgotten voters that it lists.
    pub(crate) fn handle_peer_status(&self, now: Nanos, mut status: MemberStatus, view: &View) {
        self.losses
            .merge(now, std::mem::take(&mut status.losses), view);
        self.absences
            .record(now, std::mem::take(&mut status.absences));
        self.forget(std::mem::take(&mut status.forgotten));
        // The caller has passed the joining members to gossip. Storing them for every peer would only take memory.
        status.joining = Vec::new();
        let mut peers = self.peers.lock();
        if peers.len() >= view.members.len() + MAX_NON_MEMBERS {
            peers.retain(|node, _| view.peer(node).is_some());
        }
        peers.insert(status.identity.node.clone(), status);
    }

    /// Reads a member's status, if its current boot has sent one.
    pub(crate) fn read<T>(
        &self,
        member: &Identity,
        read: impl FnOnce(&MemberStatus) -> T,
    ) -> Option<T> {
        let peers = self.peers.lock();
        let status = peers.get(&member.node)?;
        (status.identity.boot == member.boot).then(|| read(status))
    }

    /// Whether every member has sent a status, and so reaches this node. Leaving members are exempt.
    pub(crate) fn has_heard_from_all(&self, view: &View) -> bool {
        view.members
            .iter()
            .all(|member| member.phase == Phase::Leaving || self.read(member, |_| ()).is_some())
    }

    /// The members that could not open a new connection to this node, because one side does not trust the other's CA.
    pub(crate) fn ca_mismatches(&self, view: &View) -> Vec<NodeId> {
        let own = self.base_status();
        let is_mismatch = |peer: &MemberStatus| {
            !own.trusted.contains(&peer.issuer) || !peer.trusted.contains(&own.issuer)
        };
        let members = view.members.iter();
        members
            .filter(|member| self.read(member, is_mismatch) == Some(true))
            .map(|member| member.node.clone())
            .collect()
    }
}
