//! Replicates the *operator state*, the cluster's map of overrides (such as a higher limit for one key) and switches
//! (such as the kill switch). Nodes compare *digests*: hashes of the whole map, and of each *bucket* (range of entry ids).
//!
//! 1. Node A *announces* its digest to node B when it connects, with every ping, and at once after a change of its own.
//! 2. If B's digest differs, B *pulls*: it opens a stream and sends the digests of its buckets.
//! 3. A sends the entries that B lacks, and B merges them.
//! 4. B sends its new digest. A thus learns which of its changes have a second copy, and records that in
//!    `replicated_up_to`. A waits for this copy before it acknowledges an operator's change.
//!
//! A lost announcement is repaired by a later ping from any node that has the change. A node pulls from one peer at a
//! time, so a joining node copies the state once rather than from every member.
//!
//! A node is not ready until it has *caught up*: it is active, it has received the state of at least one peer, and of
//! every member that has announced a state. Once for each member is enough, so that a stream of changes cannot keep a
//! node unready.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use quinn::SendStream;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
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
};

/// A pull fails if the peer is silent for this long. The entries that have arrived are kept.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a node that has caught up retries a failed pull. The peer's next announcement starts them again.
const RETRY_FOR: Nanos = Nanos::from_millis(5_000);
/// A digest that was pulled is not pulled again for this long. Digests keep differing while the peer lacks entries, or
/// while the two clocks disagree about an expiry.
const PULLED_FOR: Nanos = Nanos::from_millis(10_000);

/// What this node knows of its peers' state.
#[derive(Debug, Default)]
pub(super) struct Peers {
    pulls: Mutex<Pulls>,
    /// Wakes the task that pulls.
    wake: watch::Sender<()>,
}

/// Decides which peers to pull from, and whether this node has caught up.
#[derive(Debug, Default)]
struct Pulls {
    wanted: BTreeMap<NodeId, Wanted>,
    last: LastPull,
    /// The peers whose announced state this node has merged, or already had.
    received_from: BTreeSet<NodeId>,
    is_caught_up: bool,
}

/// A peer's state that this node lacks.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    /// The digest that the peer announced last.
    digest: u64,
    /// When this node began to lack the peer's state.
    since: Nanos,
}

#[derive(Debug, Default)]
struct LastPull {
    digest: u64,
    /// When that digest may be pulled again.
    until: Nanos,
}

impl Pulls {
    /// Whether a peer's state is not empty (digest 0), differs from this node's, and was not just pulled.
    fn needs_pull(&self, now: Nanos, digest: u64, own_digest: u64) -> bool {
        let was_just_pulled = digest == self.last.digest && now < self.last.until;
        digest != 0 && digest != own_digest && !was_just_pulled
    }

    fn want(&mut self, now: Nanos, peer: &NodeId, digest: u64) {
        let since = self.wanted.get(peer).map_or(now, |it| it.since);
        self.wanted.insert(peer.clone(), Wanted { digest, since });
    }

    /// Records that this node has the state that a peer announced last.
    fn handle_received(&mut self, peer: &NodeId) {
        self.wanted.remove(peer);
        if !self.is_caught_up {
            self.received_from.insert(peer.clone());
        }
    }

    /// Records a successful pull of the state with this digest.
    fn handle_pulled(&mut self, now: Nanos, peer: &NodeId, digest: u64) {
        let until = now.saturating_add(PULLED_FOR);
        self.last = LastPull { digest, until };
        let latest = self.wanted.get(peer).map(|it| it.digest);
        self.handle_received(peer);
        // The peer may have announced another change during the pull.
        if let Some(latest) = latest.filter(|it| *it != digest) {
            self.want(now, peer, latest);
        }
    }

    /// Records a failed pull, and returns whether this node gives up. Until it has caught up, it never gives up on a
    /// member, because it would then become ready without that member's state.
    fn handle_failure(&mut self, now: Nanos, peer: &NodeId, is_member: bool) -> bool {
        let wanted = self.wanted.get(peer);
        let is_overdue = wanted.is_some_and(|it| now >= it.since.saturating_add(RETRY_FOR));
        let gives_up = is_overdue && (self.is_caught_up || !is_member);
        if gives_up {
            self.wanted.remove(peer);
        }
        gives_up
    }

    /// Updates and returns whether an active node has caught up. Without a peer that replicates operator state, there
    /// is no announcement to wait for.
    fn update_caught_up(&mut self, has_replicating_peer: bool) -> bool {
        let awaits_announcement = has_replicating_peer && self.received_from.is_empty();
        let awaits_pull = self
            .wanted
            .keys()
            .any(|it| !self.received_from.contains(it));
        if !awaits_announcement && !awaits_pull {
            self.is_caught_up = true;
            self.received_from.clear();
        }
        self.is_caught_up
    }
}

impl OperatorState {
    /// Handles a peer's announcement.
    pub(crate) fn handle_digest(&self, now: Nanos, peer: &NodeId, digest: u64) {
        let mut pulls = self.peers.pulls.lock();
        if pulls.needs_pull(now, digest, self.context.statuses.state_digest()) {
            pulls.want(now, peer, digest);
            self.peers.wake.send_replace(());
        } else {
            pulls.handle_received(peer);
        }
    }

    /// Whether this node has received the cluster's state. Once true, it stays true.
    pub(crate) fn update_caught_up(&self) -> bool {
        let mut pulls = self.peers.pulls.lock();
        if pulls.is_caught_up {
            return true;
        }
        let view = &self.context.routes.load().view;
        let mut members = view.members.iter();
        let has_replicating_peer = members.any(|it| it.newest_version >= StateMessage::VERSION);
        view.phase() != Phase::Joining && pulls.update_caught_up(has_replicating_peer)
    }

    /// Pulls from the peers whose digests differ, until the state is dropped.
    pub(crate) async fn run_pulls(state: Weak<Self>, hello: Hello) {
        let Some(mut wake) = state.upgrade().map(|it| it.peers.wake.subscribe()) else {
            return;
        };
        while let Some(state) = state.upgrade() {
            let wanted = state.peers.pulls.lock().wanted.clone();
            for peer in wanted.keys() {
                state.pull_if_wanted(peer, &hello).await;
            }
            let must_retry = !state.peers.pulls.lock().wanted.is_empty();
            drop(state);
            tokio::select! {
                biased;
                _woken = wake.changed() => {}
                () = sleep(RETRY_INTERVAL), if must_retry => {}
            }
        }
    }

    async fn pull_if_wanted(&self, peer: &NodeId, hello: &Hello) {
        let clock = &self.context.clock;
        let digest = {
            let mut pulls = self.peers.pulls.lock();
            let Some(&Wanted { digest, .. }) = pulls.wanted.get(peer) else {
                return;
            };
            // A pull from another peer may have brought this state meanwhile.
            if !pulls.needs_pull(clock.now(), digest, self.context.statuses.state_digest()) {
                return pulls.handle_received(peer);
            }
            digest
        };
        let pulled = self.pull(peer, hello).await;
        let (now, mut pulls) = (clock.now(), self.peers.pulls.lock());
        match pulled {
            Ok(()) => pulls.handle_pulled(now, peer, digest),
            Err(error) => {
                let is_member = self.context.routes.load().view.peer(peer).is_some();
                if pulls.handle_failure(now, peer, is_member) {
                    debug!(%peer, ?error, "cannot pull the operator state");
                }
            }
        }
    }

    async fn pull(&self, peer: &NodeId, hello: &Hello) -> Result<(), StreamError> {
        let link = self.context.routes.load().link_to(peer).cloned();
        let link = link.filter(|it| it.is_usable()).ok_or(StreamError::Ended)?;
        let connection = link.connection().ok_or(StreamError::Ended)?;
        let (mut send, receive) = within_timeout(connection.open_bi()).await?;
        let hello = Request::Hello(Hello {
            link: link.id(),
            ..hello.clone()
        });
        let mut bytes = Vec::new();
        frame::put(&mut bytes, 0, |body| put_request(body, &hello))?;
        let digests = self.map.lock().bucket_digests().to_vec();
        write(&mut send, bytes, &StateMessage::Pull(digests)).await?;
        let mut frames = FrameReader::new(receive);
        while let StateMessage::Entries(entries) = read(&mut frames).await? {
            self.merge(entries);
            // Checks share this thread.
            tokio::task::yield_now().await;
        }
        let digest = StateMessage::Digest(self.context.statuses.state_digest());
        write(&mut send, Vec::new(), &digest).await
    }

    /// Responds to a peer's pull, given the digests of its buckets.
    pub(crate) async fn serve_pull(
        &self,
        digests: Vec<u64>,
        mut send: SendStream,
        mut frames: FrameReader,
    ) -> Result<(), StreamError> {
        let mut sequence = *self.changed.borrow();
        let mut batch: Vec<Arc<StateEntry>> = Vec::new();
        for (bucket, digest) in (0..=u8::MAX).zip(digests) {
            batch.extend(self.map.lock().missing_from(bucket, digest));
            while batch.len() >= StateEntry::MAX_BATCH {
                let full = batch.drain(..StateEntry::MAX_BATCH).collect();
                write(&mut send, Vec::new(), &StateMessage::Entries(full)).await?;
                tokio::task::yield_now().await;
            }
        }
        write(&mut send, Vec::new(), &StateMessage::Entries(batch)).await?;
        write(&mut send, Vec::new(), &StateMessage::End).await?;
        // The peer has everything up to the start of its pull, or up to now if its digest matches.
        let response = read(&mut frames).await?;
        let map = self.map.lock();
        if response == StateMessage::Digest(map.digest()) {
            sequence = map.sequence();
        }
        self.replicated_up_to
            .send_modify(|it| *it = sequence.max(*it));
        Ok(())
    }
}

async fn write(
    send: &mut SendStream,
    mut bytes: Vec<u8>,
    message: &StateMessage,
) -> Result<(), StreamError> {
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

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, NodeId};

    use super::{Pulls, RETRY_FOR};

    /// A joining node. Another joiner has announced an empty state, and the member that is returned a full one.
    fn joining() -> (Pulls, NodeId) {
        let [joiner, member] = ["joiner", "member"].map(|it| NodeId::new(it).unwrap());
        let mut pulls = Pulls::default();
        pulls.handle_received(&joiner);
        pulls.want(Nanos::ZERO, &member, 7);
        (pulls, member)
    }

    #[test]
    fn a_joining_node_waits_for_a_members_state_however_long_pulls_fail() {
        let (mut pulls, member) = joining();
        assert!(!pulls.handle_failure(RETRY_FOR, &member, true));
        assert!(!pulls.update_caught_up(true));
        // A change during the pull does not keep it waiting, and is not retried for ever.
        pulls.want(RETRY_FOR, &member, 8);
        pulls.handle_pulled(RETRY_FOR, &member, 7);
        assert!(pulls.update_caught_up(true));
        assert!(!pulls.handle_failure(RETRY_FOR, &member, true));
        assert!(pulls.handle_failure(RETRY_FOR.saturating_add(RETRY_FOR), &member, true));
    }

    #[test]
    fn a_joining_node_stops_waiting_for_a_node_that_has_left() {
        let (mut pulls, former) = joining();
        assert!(!pulls.handle_failure(Nanos::ZERO, &former, false));
        assert!(!pulls.update_caught_up(true));
        assert!(pulls.handle_failure(RETRY_FOR, &former, false));
        assert!(pulls.update_caught_up(true));
    }
}
