//! The pool of gossip connections: dials on demand, buffers packets during a dial and replaces stale connections.
//!
//! Both sides dial, so two nodes may have several connections. All are read, and packets go to the most
//! recently active one. A connection to a dead process drops datagrams silently until its idle timeout, so a
//! packet whose reply is overdue is resent on a new connection. A node also dials when all its connections to
//! a peer have reached their maximum age, and closes those once the new one has delivered a packet.
//!
//! Dials and readers run as tasks. They send [`Event`]s to the *driver*, the gossip event loop that owns the pool.
//!
//! Invariants: each peer has a bounded number of connections and at most one dial; the buffer of a dial is
//! bounded and drops its oldest packets, since gossip is redundant.

mod peer;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::mpsc;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity};

use self::peer::Peer;
use super::{
    events::{ConnectionId, ConnectionRef, Event, MemberListRequest},
    member_list,
};
use crate::transport::{
    DialError, NodeConnection, Transport,
    close::CloseCode,
    may_heal,
    pacer::{CONCURRENT_DIALS, DIAL_COUNTS_FOR},
};

/// The most concurrent dials. A packet that would need another one is dropped.
const MAX_DIALS: usize = 64;
/// A *request* is a packet that expects a reply, such as a probe; any other is an *update*. Once
/// this many peers are connected, an update no longer dials a further peer.
const ENOUGH_FOR_UPDATES: usize = 12;
/// The pause after a dial that was refused or failed.
const REDIAL_PAUSE: Nanos = Nanos::from_millis(500);
/// How long a node without a connection is remembered.
const FORGET_AFTER: Nanos = Nanos::from_millis(60_000);

#[derive(Debug)]
pub(super) struct Pool {
    transport: Arc<Transport>,
    events: mpsc::Sender<Event>,
    peers: BTreeMap<NodeId, Peer>,
    next_id: u64,
    /// While this node is leaving, refused connections are expected and not logged as warnings.
    leaving: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) bytes: Bytes,
    pub(super) expects_reply: bool,
}

impl Pool {
    pub(super) const fn new(transport: Arc<Transport>, events: mpsc::Sender<Event>) -> Self {
        Self {
            transport,
            events,
            peers: BTreeMap::new(),
            next_id: 0,
            leaving: false,
        }
    }

    pub(super) const fn leave(&mut self) {
        self.leaving = true;
    }

    /// Adds a connection, starts its reader and sends the buffered packets.
    pub(super) fn add(&mut self, now: Nanos, accepted: NodeConnection) {
        let NodeConnection { connection, node } = accepted;
        let peer = self.peers.entry(node.clone()).or_default();
        if peer.has(&connection) {
            return;
        }
        self.next_id = self.next_id.wrapping_add(1);
        let id = ConnectionId(self.next_id);
        peer.add(now, id, connection.clone());
        tokio::spawn(read(
            connection,
            ConnectionRef { id, node },
            self.events.clone(),
        ));
    }

    /// Sends a packet, and dials if the peer has no connection or only old ones. An update dials
    /// only within the bounds of `may_dial` and `ENOUGH_FOR_UPDATES`.
    pub(super) fn send(&mut self, now: Nanos, to: &Identity, packet: Packet) {
        let peer = self.peers.entry(to.node.clone()).or_default();
        if packet.expects_reply {
            peer.track_request(now, to, &packet);
        }
        let is_sent = peer.send(now, &packet);
        // Replacing old connections only when sending spreads the dials over time.
        let is_replacement =
            is_sent && peer.needs_replacement(now, self.transport.connection_age().into());
        if is_sent && !is_replacement {
            return;
        }
        // An update can reach the peer through others, but an unsent probe would make it a suspect.
        let is_worth_a_dial = || is_replacement || self.connected() < ENOUGH_FOR_UPDATES;
        if packet.expects_reply || (is_worth_a_dial() && self.may_dial(now, to)) {
            // A replacement sends the packet a second time, which gossip tolerates.
            self.dial(now, to, packet);
        }
    }

    pub(super) fn handle_dialled(
        &mut self,
        now: Nanos,
        node: &NodeId,
        result: Result<NodeConnection, DialError>,
    ) {
        match result {
            Ok(connected) => {
                self.add(now, connected);
                if let Some(peer) = self.peers.get_mut(node) {
                    peer.stop_dialling();
                }
            }
            Err(error) => {
                if let Some(peer) = self.peers.get_mut(node) {
                    peer.stop_dialling();
                    peer.no_dial_before = now.saturating_add(REDIAL_PAUSE);
                    peer.log_failure(node, self.leaving || error.may_heal(), &error);
                }
            }
        }
    }

    /// Records a packet on this connection. `boot` identifies the run of the peer's process that sent it.
    pub(super) fn handle_heard(&mut self, now: Nanos, source: &ConnectionRef, boot: BootId) {
        if let Some(peer) = self.peers.get_mut(&source.node) {
            peer.handle_heard(now, source.id, boot);
        }
    }

    /// Removes a closed connection. If the peer closed it because it is leaving, returns the peer's boot.
    pub(super) fn handle_closed(
        &mut self,
        now: Nanos,
        source: &ConnectionRef,
        error: &ConnectionError,
    ) -> Option<BootId> {
        let peer = self.peers.get_mut(&source.node)?;
        let boot = peer.remove(source.id);
        tracing::debug!(node_id = %source.node, %error, "a gossip connection has ended");
        match CloseCode::of(error) {
            Some(CloseCode::Leaving) => return boot,
            Some(CloseCode::Refused | CloseCode::Malformed | CloseCode::Busy) => {
                peer.no_dial_before = now.saturating_add(REDIAL_PAUSE);
                peer.log_failure(&source.node, self.leaving || may_heal(error), error);
            }
            Some(CloseCode::Replaced) | None => {}
        }
        // The last request may have been lost with the connection, for example in a restart.
        if let Some((to, packet)) = peer.take_request(now) {
            self.send(now, &to, packet);
        }
        None
    }

    /// Resends overdue requests on new connections, and closes the connections that were replaced. `slack` is the extra
    /// time that a reply gets while this node runs late.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        let age = self.transport.connection_age().into();
        for peer in self.peers.values() {
            peer.close_replaced(now, age);
        }
        let late = self
            .peers
            .values_mut()
            .filter_map(|peer| peer.take_overdue_request(now.saturating_sub(slack)));
        let late: Vec<_> = late.collect();
        for (to, packet) in late {
            if self.may_dial(now, &to) {
                self.dial(now, &to, packet);
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(super) fn poll_timeout(&self, slack: Nanos) -> Option<Nanos> {
        let first = self.peers.values().filter_map(Peer::request_deadline).min();
        first.map(|at| at.saturating_add(slack))
    }

    pub(super) fn last_heard(&self, node: &NodeId) -> Option<Nanos> {
        self.peers.get(node)?.last_heard
    }

    /// The most recently active connection to a node.
    pub(super) fn connection(&self, node: &NodeId) -> Option<Connection> {
        self.peers.get(node)?.connection()
    }

    /// The connection on which an event occurred, unless it has been removed.
    pub(super) fn find(&self, source: &ConnectionRef) -> Option<&Connection> {
        self.peers.get(&source.node)?.find(source.id)
    }

    pub(super) fn close(&self, source: &ConnectionRef, code: CloseCode) {
        if let Some(connection) = self.find(source) {
            code.close(connection);
        }
    }

    pub(super) fn close_all(&mut self, code: CloseCode) {
        for peer in self.peers.values() {
            peer.close_all(code);
        }
        self.peers.clear();
    }

    /// Removes peers that have no connection and have been unused for [`FORGET_AFTER`].
    pub(super) fn forget_unused(&mut self, now: Nanos) {
        self.peers.retain(|_node, peer| {
            peer.is_in_use() || now.saturating_sub(peer.last_used) < FORGET_AFTER
        });
    }

    fn connected(&self) -> usize {
        self.peers.values().filter(|peer| peer.is_in_use()).count()
    }

    /// Whether a dial for an update or a resend may start: fewer than [`CONCURRENT_DIALS`] recent dials to other peers
    /// are running. Under overload, no other recent dial may be running. Older dials do not count,
    /// since their peers are probably dead.
    fn may_dial(&self, now: Nanos, to: &Identity) -> bool {
        let slack = self.transport.activity.slack();
        let since = now.saturating_sub(DIAL_COUNTS_FOR.saturating_add(slack));
        let max_dials = if slack > DIAL_COUNTS_FOR {
            1
        } else {
            CONCURRENT_DIALS
        };
        let others = self.peers.iter().filter(|(node, _)| **node != to.node);
        others
            .filter(|(_, peer)| peer.is_dialling() && peer.dialled_at > since)
            .count()
            < max_dials
    }

    /// Buffers the packet, and starts a dial unless one is in progress.
    fn dial(&mut self, now: Nanos, to: &Identity, packet: Packet) {
        let dials = self.peers.values().filter(|it| it.is_dialling()).count();
        let peer = self.peers.entry(to.node.clone()).or_default();
        if !peer.is_dialling() && (now < peer.no_dial_before || dials >= MAX_DIALS) {
            return;
        }
        if peer.wait_for_dial(packet) {
            peer.dialled_at = now;
            let dialling = dial(self.transport.clone(), to.clone(), self.events.clone());
            tokio::spawn(dialling);
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.close_all(CloseCode::Busy);
    }
}

async fn dial(transport: Arc<Transport>, to: Identity, events: mpsc::Sender<Event>) {
    let result = transport.connect_gossip(to.peer, Some(&to.node)).await;
    let node = to.node;
    Event::Dialled { node, result }.send(&events).await;
}

/// Turns a connection's datagrams and streams into events, until it or the driver ends. A full event queue
/// slows the reading, and QUIC then drops the oldest datagrams.
pub(super) async fn read(
    connection: Connection,
    source: ConnectionRef,
    events: mpsc::Sender<Event>,
) {
    if let Err(error) = read_all(&connection, &source, &events).await {
        Event::Closed { source, error }.send(&events).await;
    }
}

/// Returns `Ok` when the driver has stopped.
async fn read_all(
    connection: &Connection,
    source: &ConnectionRef,
    events: &mpsc::Sender<Event>,
) -> Result<(), ConnectionError> {
    loop {
        tokio::select! {
            biased;
            packet = connection.read_datagram() => {
                let event = Event::Packet { source: source.clone(), packet: packet? };
                if events.send(event).await.is_err() {
                    return Ok(());
                }
            }
            stream = connection.accept_bi() => {
                // The connection's stream limit bounds the number of these tasks.
                let (response, request_stream) = stream?;
                tokio::spawn(read_member_list_request(source.clone(), response, request_stream, events.clone()));
            }
        }
    }
}

/// Reads a peer's query for the member list from its stream, and passes it to the driver.
async fn read_member_list_request(
    source: ConnectionRef,
    response: SendStream,
    mut request_stream: RecvStream,
    events: mpsc::Sender<Event>,
) {
    match member_list::read_request(&mut request_stream).await {
        Ok(fingerprint) => {
            let request = MemberListRequest {
                source,
                fingerprint,
                response,
            };
            Event::MemberListRequest(request).send(&events).await;
        }
        Err(error) => {
            tracing::debug!(node_id = %source.node, %error, "cannot read a member list request");
        }
    }
}
