//! Replicates the *operator state* (overrides and switches) by comparing *digests*: hashes of the
//! whole state, and of each *bucket* (range of entry ids).
//!
//! A node sends its digest to a peer when it connects, with every ping, and at once after a change of its own. A peer
//! whose digest differs *pulls*: it opens a stream, sends the digests of its buckets, and merges the entries that come
//! back. A lost announcement is thus repaired by a later ping from any node that has the change.
//!
//! A node pulls from one peer at a time, so one that joins copies the state once rather than from every member. It has
//! *caught up* when it is active and has everything that the members announced to it when they first connected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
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
/// How long failed pulls are retried. The peer's next announcement starts them again.
const RETRY_FOR: Nanos = Nanos::from_millis(5_000);
/// A digest that was pulled is not pulled again for this long. Digests keep differing while the peer lacks entries, or
/// while the two clocks disagree about an expiry.
const PULLED_FOR: Nanos = Nanos::from_millis(10_000);

/// What this node knows of its peers' state.
#[derive(Debug, Default)]
pub(super) struct Peers {
    pulls: Mutex<Pulls>,
    wake: watch::Sender<()>,
    is_caught_up: AtomicBool,
}

#[derive(Debug, Default)]
struct Pulls {
    /// The peers to pull from: the latest digest of each, and when it first differed.
    wanted: BTreeMap<NodeId, (u64, Nanos)>,
    /// The digest that was pulled last, and when it may be pulled again.
    last: (u64, Nanos),
    /// The peers whose state this node has had. Only kept until it has caught up.
    matched: BTreeSet<NodeId>,
}

impl OperatorState {
    pub(crate) fn handle_digest(&self, now: Nanos, peer: &NodeId, digest: u64) {
        let mut pulls = self.peers.pulls.lock();
        if self.has_state(&pulls, now, digest) {
            pulls.wanted.remove(peer);
            self.record_match(&mut pulls, peer);
        } else {
            pulls.wanted.entry(peer.clone()).or_insert((digest, now)).0 = digest;
            self.peers.wake.send_replace(());
        }
    }

    /// Whether a pull is needless: the peer's state is empty (0), equals ours, or was just pulled.
    fn has_state(&self, pulls: &Pulls, now: Nanos, digest: u64) -> bool {
        let (last, until) = pulls.last;
        [0, self.context.statuses.state_digest()].contains(&digest)
            || (digest == last && now < until)
    }

    fn record_match(&self, pulls: &mut Pulls, peer: &NodeId) {
        if !self.peers.is_caught_up.load(Ordering::Relaxed) {
            pulls.matched.insert(peer.clone());
        }
    }

    /// Whether this node has received the cluster's state. Once true, it stays true.
    pub(crate) fn is_caught_up(&self) -> bool {
        if self.peers.is_caught_up.load(Ordering::Relaxed) {
            return true;
        }
        let (routes, mut pulls) = (self.context.routes.load(), self.peers.pulls.lock());
        let mut members = routes.view.members.iter();
        let is_alone = members.all(|it| it.newest_version < StateMessage::VERSION);
        let is_caught_up = routes.view.phase() != Phase::Joining
            && (is_alone || !pulls.matched.is_empty())
            && pulls.wanted.keys().all(|it| pulls.matched.contains(it));
        if is_caught_up {
            pulls.matched.clear();
            self.peers.is_caught_up.store(true, Ordering::Relaxed);
        }
        is_caught_up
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
        let (digest, since, is_needed) = {
            let pulls = self.peers.pulls.lock();
            let Some(&(digest, since)) = pulls.wanted.get(peer) else {
                return;
            };
            (digest, since, !self.has_state(&pulls, clock.now(), digest))
        };
        let pulled = match is_needed {
            true => self.pull(peer, hello).await,
            false => Ok(()),
        };
        let (now, mut pulls) = (clock.now(), self.peers.pulls.lock());
        match pulled {
            Ok(()) => {
                if is_needed {
                    pulls.last = (digest, now.saturating_add(PULLED_FOR));
                }
                self.record_match(&mut pulls, peer);
                match pulls.wanted.get_mut(peer) {
                    Some((latest, since)) if *latest != digest => *since = now,
                    Some(_) | None => drop(pulls.wanted.remove(peer)),
                }
            }
            Err(error) if now >= since.saturating_add(RETRY_FOR) => {
                debug!(%peer, ?error, "cannot pull the operator state");
                pulls.wanted.remove(peer);
            }
            Err(_) => {}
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
        self.replicated.send_modify(|it| *it = sequence.max(*it));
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
