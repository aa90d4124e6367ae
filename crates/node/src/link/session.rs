//! Runs the three tasks of one connection to a peer.
//!
//! The writer sends the link's queued frames, the reader handles the replies, and the replication task copies the
//! peer's counters over a stream of its own.
//!
//! Starting a session directs the link's new requests to its connection. Ending one opens the link's circuit breaker
//! and fails all requests in flight. The next session pings the peer at once, and the pong closes the breaker.
//!
//! A reply echoes the [`FrameId`] of the frame that it answers. The id's range shows what the frame was:
//!
//! | Id | Frame | Expected replies |
//! | --- | --- | --- |
//! | 0 | One that gets no reply | |
//! | The request number, from 1 | A check, or the read of a counter | `Verdicts`, `Counter`, or a failure |
//! | 2^62 + the send time | A ping | `Pong` |
//! | 2^63 - 4 | An announcement that this node is throttled | None |
//! | 2^63 - 3 | An announcement of this node's status | |
//! | 2^63 - 2 | An announcement of the operator state (overrides and switches) | |
//! | 2^63 + the sequence number | An adjustment of a counter, such as a refund | `Done`, `NotOwner`, `TooLate` |

use std::{sync::Arc, time::Duration};

use quinn::{Connection, RecvStream, SendStream};
use smallvec::SmallVec;
use tokio::task::{AbortHandle, JoinSet};
use tollgate_cluster::Failure;
use tollgate_limit::{Nanos, Verdict};
use tollgate_wire::{
    CodecError, frame,
    identity::Identity,
    peer::{Reply, Request, Verdicts, is_pending, put_request, read_reply, read_verdict},
};
use tracing::{debug, info, warn};

use super::{Dialler, Fingerprints, Link, Response, requests, send_queue::StreamHandle};
use crate::{
    clock::Clock as _,
    gossip::ConnectionKind,
    transport::{
        close::CloseCode,
        frames::{Filled, FrameReader},
        peer_protocol,
    },
    watch,
};

/// A new connection with its stream for requests and replies.
#[derive(Debug)]
pub(super) struct Connected {
    pub(super) connection: Connection,
    pub(super) send: SendStream,
    pub(super) receive: RecvStream,
}

/// Opens a stream, and sends `requests` without ids. Returns `None` if the connection has ended.
pub(crate) async fn open_stream(
    connection: &Connection,
    requests: &[Request],
) -> Option<(SendStream, RecvStream)> {
    let (mut bytes, id) = (Vec::new(), FrameId::NO_REPLY.to_wire());
    for request in requests {
        frame::put_versioned(&mut bytes, request.version(), id, |body| {
            put_request(body, request)
        })
        .ok()?;
    }
    let (mut send, receive) = connection.open_bi().await.ok()?;
    send.write_all(&bytes).await.ok()?;
    Some((send, receive))
}

/// Why a link lost its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disconnect {
    /// The peer is no longer a member.
    Removed,
    NewAddress,
    Lost,
    /// The peer is shutting down, or this node closed the connection.
    Planned,
}

/// Dropping a session aborts its tasks and closes its connection, to which gossip also has a handle.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) connection: Connection,
    /// If any of them ends by itself, the connection is of no further use.
    pub(super) tasks: JoinSet<()>,
    replication: AbortHandle,
}

impl Session {
    pub(super) fn start(
        link: &Arc<Link>,
        dialler: &Dialler,
        connected: Connected,
        identity_updates: &watch::Receiver<Identity>,
    ) -> Self {
        let connection = connected.connection;
        let stream = attach(link, &connection);
        dialler.gossip.share(
            link.peer.clone(),
            connection.clone(),
            ConnectionKind::DialledLink,
        );
        let mut tasks = JoinSet::new();
        let workers = &dialler.transport.workers;
        tasks.spawn_on(
            write_frames(Arc::clone(link), stream, connected.send),
            workers,
        );
        tasks.spawn_on(read_replies(Arc::clone(link), connected.receive), workers);
        let replication = tasks.spawn(Arc::clone(&dialler.follower).follow(
            connection.clone(),
            dialler.hello.clone(),
            identity_updates.clone(),
        ));
        Self {
            connection,
            tasks,
            replication,
        }
    }

    /// Call this before starting a replacement: two replication streams would each get only part of the updates.
    pub(super) fn stop_replicating(&self) {
        self.replication.abort();
    }

    /// Ends a session that has been replaced. The connection stays open for `drain_timeout`, unless the peer closes it
    /// first, so that outstanding replies can arrive.
    pub(super) async fn drain(self, drain_timeout: Duration) {
        drop(tokio::time::timeout(drain_timeout, self.connection.closed()).await);
        CloseCode::Replaced.close(&self.connection);
    }

    /// Ends a session that has no replacement, which leaves the link disconnected.
    pub(super) fn end(self, link: &Link, disconnect: Disconnect) {
        detach(link, disconnect);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.connection.close_reason().is_none() {
            CloseCode::NORMAL.close(&self.connection);
        }
    }
}

/// Moves the link to a new connection, and queues a ping and this node's announcements for it.
fn attach(link: &Link, connection: &Connection) -> Arc<StreamHandle> {
    let version = peer_protocol(connection).map(|protocol| protocol.newest());
    let stream = link.send_queue.start_stream();
    let now = link.clock.now();
    link.counters.connects.increment();
    let mut state = link.state.lock();
    state.connection = Some(connection.clone());
    state.connected_at = now;
    // The tunnel, a stream that carries packets for third nodes, belonged to the old connection.
    state.tunnel = None;
    state.logged_unsupported = false;
    let handshake_round_trip = Nanos::from(connection.rtt());
    link.set_round_trip(
        state
            .health
            .round_trips
            .shortest()
            .unwrap_or(handshake_round_trip),
    );
    link.update_usable(&state);
    drop(state);
    if link.is_usable() {
        info!(peer = %link.peer, version, "peer connected");
    }
    link.ping(now);
    link.send_announcements(now);
    stream
}

/// Takes the connection from the link, opens its breaker and fails its requests.
fn detach(link: &Link, disconnect: Disconnect) {
    let mut state = link.state.lock();
    state.connection = None;
    state.tunnel = None;
    state.health.expect_response(link.clock.now());
    link.activity.wake();
    let transition = state.breaker.handle_lost();
    link.update_usable(&state);
    state.requests.fail_all(Failure::ConnectionLost);
    // Only an unplanned opening of the breaker is counted and warned about.
    match transition {
        Some(opened) if disconnect == Disconnect::Lost => {
            link.handle_breaker_change(&state, opened);
        }
        Some(_) | None => {
            debug!(peer = %link.peer, end = ?disconnect, "peer connection ended as planned");
        }
    }
}

async fn write_frames(link: Arc<Link>, stream: Arc<StreamHandle>, mut send: SendStream) {
    let mut bytes = Vec::new();
    loop {
        link.send_queue
            .take(&stream, || link.clock.now(), &mut bytes)
            .await;
        if send.write_all(&bytes).await.is_err() {
            return;
        }
    }
}

/// Handles replies until the stream ends or one is malformed. The caller then closes the connection.
async fn read_replies(link: Arc<Link>, receive: RecvStream) {
    let mut frames = FrameReader::new(receive);
    while let Ok(Filled::More) = frames.fill().await {
        let now = link.clock.now();
        link.state.lock().health.handle_response(now);
        loop {
            let frame = match frames.next() {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(error) => {
                    warn!(
                        peer = %link.peer,
                        %error,
                        "closing peer connection: malformed frame; compare the two nodes' \
                         versions and cluster.toml"
                    );
                    return;
                }
            };
            let id = FrameId::from_wire(frame.id);
            if let Err(error) = handle_reply(&link, now, id, frame.body) {
                warn!(
                    peer = %link.peer,
                    %error,
                    "closing peer connection: malformed reply; compare the two nodes' versions \
                     and cluster.toml"
                );
                return;
            }
        }
    }
}

fn handle_reply(link: &Link, now: Nanos, id: FrameId, mut body: &[u8]) -> Result<(), CodecError> {
    if is_pending(body) {
        // The peer is still working on a check. Its final reply follows.
        if let Some(number) = id.request_number() {
            requests::extend_deadline(link, number);
        }
        return Ok(());
    }
    let complete = |response| match id.request_number() {
        Some(number) => requests::complete(link, now, number, response),
        // The peer has failed a frame for which no caller waits, such as a ping.
        None => link.mark_unreliable(now),
    };
    match read_reply(&mut body)? {
        Reply::Verdicts(Verdicts { count, attribution }) => {
            complete(Response::Verdicts(
                now,
                attribution,
                read_verdicts(count, body)?,
            ));
        }
        Reply::Counter(counter) => complete(Response::Counter(counter)),
        // The peer passed the check on to another node, and timed out itself.
        Reply::NoAnswer => complete(Response::Failed(Failure::Timeout)),
        // The peer does not own the key, and has changed nothing.
        Reply::NotOwner { .. } => match id.adjustment_sequence() {
            Some(sequence) => link.handle_adjustment_not_owner(now, sequence),
            None => complete(Response::Failed(Failure::NotOwner)),
        },
        // The frame waited while the peer's process was paused, and the peer has discarded it.
        Reply::TooLate => match id.adjustment_sequence() {
            Some(sequence) => link.handle_adjustment_too_late(now, sequence),
            None => complete(Response::Failed(Failure::TooLate)),
        },
        // The peer does not support the frame's version, type or algorithm. This is logged once per connection.
        Reply::Fault(problem) => {
            let was_logged = std::mem::replace(&mut link.state.lock().logged_unsupported, true);
            if !was_logged {
                warn!(
                    peer = %link.peer,
                    problem,
                    "peer does not understand; compare the two nodes' versions and cluster.toml"
                );
            }
            // `TooLate` tells the caller that nothing was counted, so that the check fails over at once.
            complete(Response::Failed(Failure::TooLate));
        }
        Reply::Done => {
            if let Some(sequence) = id.adjustment_sequence() {
                link.handle_adjustment_applied(sequence);
            }
        }
        Reply::Pong {
            placement,
            policies,
        } => {
            if let Some(sent_at) = id.ping_sent_at() {
                link.handle_pong(
                    now,
                    sent_at,
                    Fingerprints {
                        placement,
                        policies,
                    },
                );
            }
        }
    }
    Ok(())
}

/// Reads exactly `count` verdicts, which must fill `body`.
fn read_verdicts(count: u8, mut body: &[u8]) -> Result<SmallVec<Verdict, 1>, CodecError> {
    let mut verdicts = SmallVec::new();
    for _ in 0..count {
        verdicts.push(read_verdict(&mut body)?);
    }
    if body.is_empty() {
        Ok(verdicts)
    } else {
        Err(CodecError::TrailingBytes)
    }
}

const PING_BIT: u64 = 1 << 62;
const ADJUSTMENT_BIT: u64 = 1 << 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameId(u64);

impl FrameId {
    pub(super) const NO_REPLY: Self = Self(0);
    pub(super) const THROTTLED: Self = Self(ADJUSTMENT_BIT - 4);
    pub(super) const STATUS: Self = Self(ADJUSTMENT_BIT - 3);
    pub(super) const OPERATOR_STATE: Self = Self(ADJUSTMENT_BIT - 2);

    pub(super) const fn request(number: u64) -> Self {
        Self(number)
    }

    /// The pong echoes the send time, which gives the round trip without a record of the ping.
    pub(super) const fn ping(sent_at: Nanos) -> Self {
        Self(PING_BIT | sent_at.as_nanos())
    }

    pub(super) const fn adjustment(sequence: u64) -> Self {
        Self(ADJUSTMENT_BIT | sequence)
    }

    pub(super) const fn from_wire(id: u64) -> Self {
        Self(id)
    }

    pub(super) const fn to_wire(self) -> u64 {
        self.0
    }

    pub(super) fn request_number(self) -> Option<u64> {
        (self.0 < PING_BIT).then_some(self.0)
    }

    /// Meaningful only for the id of a pong, because the ids of announcements also have the ping bit.
    pub(super) fn ping_sent_at(self) -> Option<Nanos> {
        (self.0 & PING_BIT != 0).then_some(Nanos::new(self.0 & !PING_BIT))
    }

    pub(super) fn adjustment_sequence(self) -> Option<u64> {
        (self.0 & ADJUSTMENT_BIT != 0).then_some(self.0 & !ADJUSTMENT_BIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_decodes_only_as_its_own_kind() {
        let decode = |id: FrameId| {
            (
                id.request_number(),
                id.ping_sent_at(),
                id.adjustment_sequence(),
            )
        };
        let sent_at = Nanos::new(7);
        assert_eq!(decode(FrameId::request(7)), (Some(7), None, None));
        assert_eq!(decode(FrameId::ping(sent_at)), (None, Some(sent_at), None));
        assert_eq!(decode(FrameId::adjustment(7)), (None, None, Some(7)));
    }

    #[test]
    fn an_announcement_is_neither_a_request_nor_an_adjustment() {
        for id in [FrameId::THROTTLED, FrameId::STATUS, FrameId::OPERATOR_STATE] {
            assert_eq!(id.request_number(), None);
            assert_eq!(id.adjustment_sequence(), None);
        }
    }
}
