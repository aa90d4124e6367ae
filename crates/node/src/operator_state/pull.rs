//! Replicates the operator state by pulling it from a peer whose copy differs.
//!
//! Nodes compare *digests*: hashes of the whole map, and of each *bucket* (range of entry ids).
//!
//! 1. Node A *announces* its digest to node B when it connects, with every ping, and at once after a change of its own.
//! 2. If B's digest differs, B *pulls*: it opens a stream and sends the digests of its buckets.
//! 3. A sends the entries that B lacks, and B merges them.
//! 4. B sends its new digest. A thus learns which of its changes have a second copy, and records that in
//!    `replicated_up_to`. A waits for this copy before it acknowledges an operator's change.
//!
//! A lost announcement is repaired by a later ping from any node that has the change. A node pulls from one peer at a
//! time, so a joining node copies the state once rather than from every member.
//! [`PullScheduler`] tracks which pulls are still to be made.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use quinn::SendStream;
use tokio::time::{sleep, timeout};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    frame,
    identity::Phase,
    peer::{Hello, Request, StateEntry, StateMessage, put_request},
};
use tracing::debug;

use super::OperatorState;
use crate::{
    clock::Clock as _,
    transport::frames::{Filled, FrameReader, FramesError, StreamError},
    watch,
};

/// A pull fails if the peer is silent for this long. The entries that have arrived are kept.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The digest of a state without entries.
const EMPTY_DIGEST: u64 = 0;
/// How long failed pulls are retried. The peer's next announcement starts them again.
const RETRY_FOR: Nanos = Nanos::from_millis(5_000);
/// The digest that was pulled last is not pulled again for this long. Digests keep differing while the peer lacks
/// entries, or while the two clocks disagree about an expiry.
const REPULL_AFTER: Nanos = Nanos::from_millis(10_000);

/// The pending pulls, which announcements add to and one task works through.
#[derive(Debug, Default)]
pub(super) struct PullQueue {
    scheduler: Mutex<PullScheduler>,
    /// Wakes that task.
    wake: watch::Sender<()>,
}

impl OperatorState {
    /// Handles a peer's announcement (step 1).
    pub(crate) fn handle_digest(&self, now: Nanos, peer: &NodeId, digest: u64) {
        let mut scheduler = self.pulls.scheduler.lock();
        // The time matters because a digest that was just pulled is not pulled again at once.
        if scheduler.needs_pull(now, digest, self.own_digest()) {
            scheduler.mark_pending(now, peer, digest);
            self.pulls.wake.send_replace(());
        } else {
            scheduler.mark_in_sync(peer);
        }
    }

    /// Re-evaluates and returns whether this node has joined and has the cluster's state. Once true, it stays true.
    pub fn update_caught_up(&self) -> bool {
        let mut scheduler = self.pulls.scheduler.lock();
        if scheduler.is_caught_up {
            return true;
        }
        let view = &self.context.routes.load().view;
        if view.phase() == Phase::Joining {
            return false;
        }
        let announcements = match view.members.is_empty() {
            true => Announcements::NotExpected,
            false => Announcements::Expected,
        };
        scheduler.try_finish_catch_up(announcements);
        scheduler.is_caught_up
    }

    /// Pulls from the peers whose digests differ, until the state is dropped.
    pub(crate) async fn run_pulls(state: Weak<Self>, hello: Hello) {
        let Some(mut wake) = state.upgrade().map(|it| it.pulls.wake.subscribe()) else {
            return;
        };
        while let Some(state) = state.upgrade() {
            let peers = Vec::from_iter(state.pulls.scheduler.lock().pending.keys().cloned());
            for peer in &peers {
                if let Some(digest) = state.begin_pull(peer) {
                    let result = state.pull(peer, &hello).await;
                    state.finish_pull(peer, digest, result);
                }
            }
            let must_retry = !state.pulls.scheduler.lock().pending.is_empty();
            drop(state);
            tokio::select! {
                biased;
                _woken = wake.changed() => {}
                () = sleep(RETRY_INTERVAL), if must_retry => {}
            }
        }
    }

    /// The digest to pull from a peer; `None` if a pull from another peer has brought that state meanwhile.
    fn begin_pull(&self, peer: &NodeId) -> Option<u64> {
        let mut scheduler = self.pulls.scheduler.lock();
        let digest = scheduler.pending_digest(peer)?;
        if !scheduler.needs_pull(self.context.clock.now(), digest, self.own_digest()) {
            scheduler.mark_in_sync(peer);
            return None;
        }
        Some(digest)
    }

    fn finish_pull(&self, peer: &NodeId, digest: u64, result: Result<(), StreamError>) {
        let now = self.context.clock.now();
        let mut scheduler = self.pulls.scheduler.lock();
        let Err(error) = result else {
            scheduler.handle_success(now, peer, digest);
            return;
        };
        let status = match self.context.routes.load().view.peer(peer) {
            Some(_) => PeerStatus::Member,
            None => PeerStatus::Gone,
        };
        if scheduler.handle_failure(now, peer, status) == AfterFailure::GiveUp {
            debug!(%peer, ?error, "cannot pull the operator state");
        }
    }

    /// Node B's side of steps 2 to 4.
    async fn pull(&self, peer: &NodeId, hello: &Hello) -> Result<(), StreamError> {
        let link = self.context.routes.load().link_to(peer).cloned();
        let link = link.filter(|it| it.is_usable()).ok_or(StreamError::Ended)?;
        let connection = link.connection().ok_or(StreamError::Ended)?;
        let (mut send, receive) = within_timeout(connection.open_bi()).await?;
        let hello = Request::Hello(Hello {
            link: link.id(),
            ..hello.clone()
        });
        let digests = self.map.lock().bucket_digests().to_vec();
        let request = StateMessage::Pull(digests);
        let mut bytes = Vec::new();
        frame::put(&mut bytes, 0, |body| put_request(body, &hello))?;
        frame::put_versioned(&mut bytes, StateMessage::VERSION, 0, |it| request.put(it))?;
        within_timeout(send.write_all(&bytes)).await?;
        let mut frames = FrameReader::new(receive);
        while let StateMessage::Entries(entries) = read(&mut frames).await? {
            self.merge(entries);
            // Checks share this thread.
            tokio::task::yield_now().await;
        }
        let digest = StateMessage::Digest(self.own_digest());
        write(&mut send, &digest).await
    }

    /// Node A's side of steps 3 and 4, given the digests of B's buckets.
    pub(crate) async fn serve_pull(
        &self,
        digests: Vec<u64>,
        mut send: SendStream,
        mut frames: FrameReader,
    ) -> Result<(), StreamError> {
        let sequence_at_start = self.current_sequence();
        let mut batch: Vec<Arc<StateEntry>> = Vec::new();
        for (bucket, digest) in (0..=u8::MAX).zip(digests) {
            batch.extend(self.map.lock().missing_from(bucket, digest));
            while batch.len() >= StateEntry::MAX_BATCH {
                let full = batch.drain(..StateEntry::MAX_BATCH).collect();
                write(&mut send, &StateMessage::Entries(full)).await?;
                tokio::task::yield_now().await;
            }
        }
        write(&mut send, &StateMessage::Entries(batch)).await?;
        write(&mut send, &StateMessage::End).await?;
        // The peer has everything up to the start of its pull, or up to now if its digest matches.
        let response = read(&mut frames).await?;
        let map = self.map.lock();
        let is_equal = response == StateMessage::Digest(map.digest());
        let replicated = if is_equal {
            map.sequence()
        } else {
            sequence_at_start
        };
        self.replicated_up_to
            .send_modify(|it| *it = replicated.max(*it));
        Ok(())
    }

    /// The map's digest, without taking the map's lock.
    fn own_digest(&self) -> u64 {
        self.context.statuses.state_digest()
    }
}

async fn write(send: &mut SendStream, message: &StateMessage) -> Result<(), StreamError> {
    let mut bytes = Vec::new();
    frame::put_versioned(&mut bytes, StateMessage::VERSION, 0, |it| message.put(it))?;
    within_timeout(send.write_all(&bytes)).await
}

async fn read(frames: &mut FrameReader) -> Result<StateMessage, StreamError> {
    loop {
        if let Some(frame) = frames.next().map_err(FramesError::from)? {
            let unexpected = || StreamError::Malformed("not operator state".to_owned());
            return StateMessage::read(frame.body)?.ok_or_else(unexpected);
        }
        if within_timeout(frames.fill()).await? == Filled::Finished {
            return Err(StreamError::Ended);
        }
    }
}

async fn within_timeout<T, E>(io: impl Future<Output = Result<T, E>>) -> Result<T, StreamError> {
    let result = timeout(SILENCE_TIMEOUT, io).await;
    result.ok().and_then(Result::ok).ok_or(StreamError::Ended)
}

/// Decides from which peers this node must *pull* the cluster's overrides and switches, and when it has *caught up*.
///
/// Peers announce a *digest*, a hash of their state. A peer whose digest differs from this node's is *pending* until a
/// pull from it succeeds or is given up. It does no I/O.
///
/// A starting node has caught up once it has received the state of at least one peer, and of every peer that has
/// announced one. Once for each peer is enough, so that a stream of changes cannot keep the node unready. A node that
/// expects no announcement need not wait for a first one.
#[derive(Debug, Default)]
struct PullScheduler {
    pending: BTreeMap<NodeId, PendingPull>,
    last_pull: LastPull,
    /// Until this node has caught up: the peers whose announced state it has merged, or already had.
    received_from: BTreeSet<NodeId>,
    is_caught_up: bool,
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

/// Whether the peer of a failed pull still belongs to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerStatus {
    Member,
    Gone,
}

/// What follows a failed pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AfterFailure {
    Retry,
    GiveUp,
}

/// Whether any member announces a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Announcements {
    Expected,
    NotExpected,
}

impl PullScheduler {
    /// Whether a peer's state is not empty, differs from this node's, and was not just pulled.
    fn needs_pull(&self, now: Nanos, digest: u64, own_digest: u64) -> bool {
        let was_just_pulled = digest == self.last_pull.digest && now < self.last_pull.repull_at;
        digest != EMPTY_DIGEST && digest != own_digest && !was_just_pulled
    }

    /// The digest to pull from a peer; `None` if the peer is not pending.
    fn pending_digest(&self, peer: &NodeId) -> Option<u64> {
        self.pending.get(peer).map(|pull| pull.digest)
    }

    /// Records that this node lacks the state that a peer has announced.
    fn mark_pending(&mut self, now: Nanos, peer: &NodeId, digest: u64) {
        let since = self.pending.get(peer).map_or(now, |pull| pull.since);
        self.pending
            .insert(peer.clone(), PendingPull { digest, since });
    }

    /// Records that this node has the state that a peer announced last.
    fn mark_in_sync(&mut self, peer: &NodeId) {
        self.pending.remove(peer);
        if !self.is_caught_up {
            self.received_from.insert(peer.clone());
        }
    }

    /// Records a successful pull of the state with this digest.
    fn handle_success(&mut self, now: Nanos, peer: &NodeId, digest: u64) {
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

    fn handle_failure(&mut self, now: Nanos, peer: &NodeId, status: PeerStatus) -> AfterFailure {
        let pull = self.pending.get(peer);
        let is_overdue = pull.is_some_and(|pull| now >= pull.since.saturating_add(RETRY_FOR));
        // If a starting node gave up on a member, it would become ready without that member's state.
        let must_wait = status == PeerStatus::Member && !self.is_caught_up;
        if !is_overdue || must_wait {
            return AfterFailure::Retry;
        }
        self.pending.remove(peer);
        AfterFailure::GiveUp
    }

    /// Marks the node as caught up, for good, if it waits for no peer.
    fn try_finish_catch_up(&mut self, announcements: Announcements) {
        let awaits_announcement =
            announcements == Announcements::Expected && self.received_from.is_empty();
        let awaits_pull = self
            .pending
            .keys()
            .any(|peer| !self.received_from.contains(peer));
        if !awaits_announcement && !awaits_pull {
            self.is_caught_up = true;
            self.received_from.clear();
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
        pulls.is_caught_up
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
