//! Decides from which peers this node must *pull* the cluster's overrides and switches, and when it has *caught up*.
//!
//! Peers announce a *digest*, a hash of their state. A peer whose digest differs from this node's is *pending* until a
//! pull from it succeeds or is given up. This file does no I/O.
//!
//! A starting node has caught up once it has received the state of at least one peer, and of every peer that has
//! announced one. Once for each peer is enough, so that a stream of changes cannot keep the node unready. A node that
//! expects no announcement need not wait for a first one.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{Nanos, NodeId};

/// The digest of a state without entries.
const EMPTY_DIGEST: u64 = 0;
/// How long failed pulls are retried. The peer's next announcement starts them again.
const RETRY_FOR: Nanos = Nanos::from_millis(5_000);
/// The digest that was pulled last is not pulled again for this long. Digests keep differing while the peer lacks
/// entries, or while the two clocks disagree about an expiry.
const REPULL_AFTER: Nanos = Nanos::from_millis(10_000);

#[derive(Debug, Default)]
pub(super) struct PullScheduler {
    pending: BTreeMap<NodeId, PendingPull>,
    last_pull: LastPull,
    catch_up: CatchUp,
}

#[derive(Clone, Copy, Debug)]
struct PendingPull {
    /// The digest that the peer announced last.
    digest: u64,
    /// When the peer became pending.
    since: Nanos,
}

#[derive(Debug, Default)]
struct LastPull {
    digest: u64,
    repull_at: Nanos,
}

#[derive(Debug)]
enum CatchUp {
    Waiting {
        /// The peers whose announced state this node has merged, or already had.
        received_from: BTreeSet<NodeId>,
    },
    Done,
}

impl Default for CatchUp {
    fn default() -> Self {
        Self::Waiting {
            received_from: BTreeSet::new(),
        }
    }
}

/// Whether the peer of a failed pull still belongs to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerStatus {
    Member,
    Gone,
}

/// What follows a failed pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AfterFailure {
    Retry,
    GiveUp,
}

/// Whether any member announces a digest. Older releases do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Announcements {
    Expected,
    NotExpected,
}

impl PullScheduler {
    /// Whether a peer's state is not empty, differs from this node's, and was not just pulled.
    pub(super) fn needs_pull(&self, now: Nanos, digest: u64, own_digest: u64) -> bool {
        let was_just_pulled = digest == self.last_pull.digest && now < self.last_pull.repull_at;
        digest != EMPTY_DIGEST && digest != own_digest && !was_just_pulled
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn pending_peers(&self) -> Vec<NodeId> {
        self.pending.keys().cloned().collect()
    }

    /// The digest to pull from a peer; `None` if the peer is not pending.
    pub(super) fn pending_digest(&self, peer: &NodeId) -> Option<u64> {
        self.pending.get(peer).map(|pull| pull.digest)
    }

    pub(super) const fn is_caught_up(&self) -> bool {
        matches!(self.catch_up, CatchUp::Done)
    }

    /// Records that this node lacks the state that a peer has announced.
    pub(super) fn mark_pending(&mut self, now: Nanos, peer: &NodeId, digest: u64) {
        let since = self.pending.get(peer).map_or(now, |pull| pull.since);
        self.pending
            .insert(peer.clone(), PendingPull { digest, since });
    }

    /// Records that this node has the state that a peer announced last.
    pub(super) fn mark_in_sync(&mut self, peer: &NodeId) {
        self.pending.remove(peer);
        if let CatchUp::Waiting { received_from } = &mut self.catch_up {
            received_from.insert(peer.clone());
        }
    }

    /// Records a successful pull of the state with this digest.
    pub(super) fn handle_success(&mut self, now: Nanos, peer: &NodeId, digest: u64) {
        let repull_at = now.saturating_add(REPULL_AFTER);
        self.last_pull = LastPull { digest, repull_at };
        let announced = self.pending_digest(peer);
        self.mark_in_sync(peer);
        // The peer may have announced another change during the pull.
        if let Some(announced) = announced
            && announced != digest
        {
            self.mark_pending(now, peer, announced);
        }
    }

    /// Records a failed pull.
    pub(super) fn handle_failure(
        &mut self,
        now: Nanos,
        peer: &NodeId,
        status: PeerStatus,
    ) -> AfterFailure {
        let pull = self.pending.get(peer);
        let is_overdue = pull.is_some_and(|pull| now >= pull.since.saturating_add(RETRY_FOR));
        // If a starting node gave up on a member, it would become ready without that member's state.
        let must_wait = status == PeerStatus::Member && !self.is_caught_up();
        if !is_overdue || must_wait {
            return AfterFailure::Retry;
        }
        self.pending.remove(peer);
        AfterFailure::GiveUp
    }

    /// Marks the node as caught up, for good, if it waits for no peer.
    pub(super) fn try_finish_catch_up(&mut self, announcements: Announcements) {
        let CatchUp::Waiting { received_from } = &self.catch_up else {
            return;
        };
        let awaits_announcement =
            announcements == Announcements::Expected && received_from.is_empty();
        let awaits_pull = self
            .pending
            .keys()
            .any(|peer| !received_from.contains(peer));
        if !awaits_announcement && !awaits_pull {
            self.catch_up = CatchUp::Done;
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, NodeId};

    use super::{
        AfterFailure::{GiveUp, Retry},
        Announcements,
        PeerStatus::{Gone, Member},
        PullScheduler, RETRY_FOR,
    };

    /// A joining node. Another joiner has announced an empty state, and the returned member has announced a full one.
    fn joining() -> (PullScheduler, NodeId) {
        let [joiner, member] = ["joiner", "member"].map(|it| NodeId::new(it).unwrap());
        let mut pulls = PullScheduler::default();
        pulls.mark_in_sync(&joiner);
        pulls.mark_pending(Nanos::ZERO, &member, 7);
        (pulls, member)
    }

    fn catches_up(pulls: &mut PullScheduler) -> bool {
        pulls.try_finish_catch_up(Announcements::Expected);
        pulls.is_caught_up()
    }

    #[test]
    fn a_joining_node_waits_for_a_members_state_however_long_pulls_fail() {
        let (mut pulls, member) = joining();
        assert_eq!(pulls.handle_failure(RETRY_FOR, &member, Member), Retry);
        assert!(!catches_up(&mut pulls));
        // A change during the pull does not keep it waiting, and is not retried for ever.
        pulls.mark_pending(RETRY_FOR, &member, 8);
        pulls.handle_success(RETRY_FOR, &member, 7);
        assert!(catches_up(&mut pulls));
        assert_eq!(pulls.handle_failure(RETRY_FOR, &member, Member), Retry);
        let later = RETRY_FOR.saturating_add(RETRY_FOR);
        assert_eq!(pulls.handle_failure(later, &member, Member), GiveUp);
    }

    #[test]
    fn a_joining_node_stops_waiting_for_a_node_that_has_left() {
        let (mut pulls, former) = joining();
        assert_eq!(pulls.handle_failure(Nanos::ZERO, &former, Gone), Retry);
        assert!(!catches_up(&mut pulls));
        assert_eq!(pulls.handle_failure(RETRY_FOR, &former, Gone), GiveUp);
        assert!(catches_up(&mut pulls));
    }
}
