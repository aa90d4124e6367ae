//! The pool of gossip connections: dials on demand, buffers packets during a dial and replaces stale connections.
//!
//! Members normally gossip on the connections of their links, which are always open. Dedicated connections serve
//! discovery, and peers without a link.
//!
//! Both sides dial, so two nodes may have several connections. All are read, and packets go to the most recently active
//! one. A packet is either a *probe*, which expects a reply, or an *update*. The pool dials a peer in three cases:
//!
//! - There is a packet for the peer, and no connection.
//! - All connections to the peer have reached their maximum age. They are closed once a packet has arrived on the
//!   new one.
//! - The reply to a probe is overdue. A connection to a dead process drops datagrams silently until its idle timeout,
//!   so the probe is resent on a new one.
//!
//! Dials and readers run as tasks, which send [`Event`]s to the gossip event loop that owns the pool.
//!
//! Invariants: each peer has a bounded number of connections and at most one dial; the buffer of a dial is bounded and
//! drops its oldest packets, since gossip is redundant.

mod peer;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::mpsc;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity};

use self::peer::{Peer, SendOutcome};
use super::{ConnectionId, ConnectionKind, ConnectionRef, Event, MemberListRequest, list_transfer};
use crate::{
    activity::Activity,
    transport::{
        DialError, NodeConnection, Transport,
        close::CloseCode,
        dial_pacing::{CONCURRENT_DIALS, DIAL_COUNTS_FOR},
        may_heal,
    },
};

/// The hard limit on running dials. A packet that would need another one is dropped. A dial for an update or for an
/// overdue probe is *optional*, and has the lower limit of [`Pool::has_dial_budget`].
const MAX_DIALS: usize = 64;
/// Once this many peers are connected or being dialled, an update does not dial a further one.
const ENOUGH_PEERS_FOR_UPDATES: usize = 12;
/// How often replaced connections are closed and unused peers forgotten.
const SWEEP_INTERVAL: Nanos = Nanos::from_millis(1_000);

#[derive(Debug)]
pub(super) struct Pool {
    transport: Arc<Transport>,
    events: mpsc::Sender<Event>,
    peers: BTreeMap<NodeId, Peer>,
    next_id: u64,
    next_sweep: Nanos,
    /// Whether refused connections are logged at debug level, instead of as warnings.
    expects_refusals: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) to: Identity,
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
            next_sweep: Nanos::ZERO,
            expects_refusals: false,
        }
    }

    /// Refused connections are normal while this node shuts down.
    pub(super) const fn stop_warning_of_refused_connections(&mut self) {
        self.expects_refusals = true;
    }

    pub(super) fn activity(&self) -> Arc<Activity> {
        Arc::clone(&self.transport.activity)
    }

    pub(super) fn add(&mut self, now: Nanos, dedicated: NodeConnection) {
        self.add_as(now, dedicated, ConnectionKind::Dedicated);
    }

    /// Adds a connection, starts its reader and sends the buffered packets.
    pub(super) fn add_as(&mut self, now: Nanos, accepted: NodeConnection, kind: ConnectionKind) {
        let NodeConnection { connection, node } = accepted;
        let peer = self.peers.entry(node.clone()).or_default();
        if peer.has(&connection) {
            return;
        }
        self.next_id = self.next_id.wrapping_add(1);
        let id = ConnectionId(self.next_id);
        peer.add(now, id, connection.clone(), kind);
        tokio::spawn(read(
            connection,
            kind,
            ConnectionRef { id, node },
            self.events.clone(),
        ));
    }

    /// Sends a packet, and dials if the peer has no connection or only old ones.
    pub(super) fn send(&mut self, now: Nanos, packet: Packet) {
        let max_age = self.max_connection_age();
        let peer = self.peers.entry(packet.to.node.clone()).or_default();
        if packet.expects_reply {
            peer.track_probe(now, packet.clone());
        }
        let should_dial = match peer.send(now, &packet, max_age) {
            SendOutcome::Sent => false,
            // Replacing old connections only when sending spreads the dials over time. The packet is sent again on the
            // new connection, which gossip tolerates.
            SendOutcome::SentOnOldConnection => {
                packet.expects_reply || self.has_dial_budget(now, &packet.to)
            }
            // An unsent probe would make the peer a suspect, but an update can reach it through others.
            SendOutcome::NoConnection if packet.expects_reply => true,
            SendOutcome::NoConnection => {
                self.peers_in_use() < ENOUGH_PEERS_FOR_UPDATES
                    && self.has_dial_budget(now, &packet.to)
            }
        };
        if should_dial {
            self.send_after_dial(now, packet);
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
                    peer.end_dial();
                }
            }
            Err(error) => {
                if let Some(peer) = self.peers.get_mut(node) {
                    peer.end_dial();
                    peer.pause_dials(now);
                    // A node without a data directory restarts on its old address under a new id.
                    let is_replaced =
                        matches!(error, DialError::OtherNode { .. } | DialError::Itself);
                    let is_expected = self.expects_refusals || is_replaced || error.may_heal();
                    peer.log_failure(node, is_expected, &error);
                }
            }
        }
    }

    /// Records a packet on this connection. `boot` is that of its sender.
    pub(super) fn handle_heard(&mut self, now: Nanos, source: &ConnectionRef, boot: BootId) {
        if let Some(peer) = self.peers.get_mut(&source.node) {
            peer.handle_heard(now, source.id, boot);
        }
    }

    /// Removes a closed connection. If the peer closed it to shut down, returns the peer's boot.
    pub(super) fn handle_closed(
        &mut self,
        now: Nanos,
        source: &ConnectionRef,
        error: &ConnectionError,
    ) -> Option<BootId> {
        let peer = self.peers.get_mut(&source.node)?;
        let last_sender = peer.last_sender_on(source.id);
        peer.remove(source.id);
        tracing::debug!(node_id = %source.node, %error, "a gossip connection has ended");
        match CloseCode::of(error) {
            Some(CloseCode::Leaving) => return last_sender,
            Some(CloseCode::Refused | CloseCode::Malformed | CloseCode::Busy) => {
                peer.pause_dials(now);
                let is_expected = self.expects_refusals || may_heal(error);
                peer.log_failure(&source.node, is_expected, error);
            }
            Some(CloseCode::Replaced) | None => {}
        }
        // The last probe may have been lost with the connection, for example in a restart.
        if let Some(probe) = peer.take_unanswered_probe(now) {
            self.send(now, probe);
        }
        None
    }

    /// Closes replaced connections, resends overdue probes and forgets unused peers. `slack` is the extra time that a
    /// reply gets while this node runs late.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        self.resend_overdue_probes(now, slack);
        if now < self.next_sweep {
            return;
        }
        self.next_sweep = now.saturating_add(SWEEP_INTERVAL);
        let max_age = self.max_connection_age();
        for peer in self.peers.values() {
            peer.close_replaced(now, max_age);
        }
        self.peers.retain(|_node, peer| !peer.is_obsolete(now));
    }

    fn resend_overdue_probes(&mut self, now: Nanos, slack: Nanos) {
        let cutoff = now.saturating_sub(slack);
        let mut overdue = Vec::new();
        for peer in self.peers.values_mut() {
            if peer.resend_at().is_some_and(|at| at <= cutoff) {
                overdue.extend(peer.mark_for_resend());
            }
        }
        // Each of these probes has already been sent once, so another dial for it is optional.
        let is_congested = self.transport.activity.congestion().is_congested();
        for probe in overdue {
            if !is_congested && self.has_dial_budget(now, &probe.to) {
                self.send_after_dial(now, probe);
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(super) fn poll_timeout(&self, slack: Nanos) -> Option<Nanos> {
        let first = self.peers.values().filter_map(Peer::resend_at).min();
        first.map(|at| at.saturating_add(slack))
    }

    pub(super) fn last_heard(&self, node: &NodeId) -> Option<Nanos> {
        self.peers.get(node)?.last_heard
    }

    /// A connection on which to request a node's member list.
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

    fn max_connection_age(&self) -> Nanos {
        self.transport.connection_age().into()
    }

    fn peers_in_use(&self) -> usize {
        self.peers
            .values()
            .filter(|peer| peer.can_send() || peer.is_dialling())
            .count()
    }

    /// Whether an optional dial may start. At most [`CONCURRENT_DIALS`] recent dials may run at once, and only one
    /// while this node is overloaded.
    ///
    /// A dial is recent for the duration [`DIAL_COUNTS_FOR`]. An older dial does not count, since its peer is probably
    /// dead. This node counts as overloaded when it is congested, or runs late by more than that same duration.
    fn has_dial_budget(&self, now: Nanos, to: &Identity) -> bool {
        let activity = &self.transport.activity;
        let slack = activity.retry_delay();
        let is_overloaded =
            activity.slack() > DIAL_COUNTS_FOR || activity.congestion().is_congested();
        let budget = if is_overloaded { 1 } else { CONCURRENT_DIALS };
        let cutoff = now.saturating_sub(DIAL_COUNTS_FOR.saturating_add(slack));
        let others = self.peers.iter().filter(|(node, _)| **node != to.node);
        let dial_starts = others.filter_map(|(_, peer)| peer.dial_started_at());
        dial_starts
            .filter(|started_at| *started_at > cutoff)
            .count()
            < budget
    }

    /// Buffers the packet for a running dial, or starts one. Drops the packet during the peer's pause between dials, and
    /// beyond [`MAX_DIALS`].
    fn send_after_dial(&mut self, now: Nanos, packet: Packet) {
        let dials = self.peers.values().filter(|it| it.is_dialling()).count();
        let peer = self.peers.entry(packet.to.node.clone()).or_default();
        if !peer.is_dialling() {
            if !peer.may_dial(now) || dials >= MAX_DIALS {
                return;
            }
            peer.begin_dial(now);
            let (transport, events) = (self.transport.clone(), self.events.clone());
            tokio::spawn(dial(transport, packet.to.clone(), events));
        }
        peer.buffer(packet);
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.close_all(CloseCode::Busy);
    }
}

/// Dials a peer, and reports the result.
async fn dial(transport: Arc<Transport>, to: Identity, events: mpsc::Sender<Event>) {
    let result = transport.connect_gossip(to.address(), Some(&to.node)).await;
    let node = to.node;
    Event::Dialled { node, result }.send(&events).await;
}

/// Turns a connection's datagrams and streams into events, until it or the event loop ends. A full event queue
/// slows the reading, and QUIC then drops the oldest datagrams.
async fn read(
    connection: Connection,
    kind: ConnectionKind,
    source: ConnectionRef,
    events: mpsc::Sender<Event>,
) {
    let error = loop {
        tokio::select! {
            biased;
            packet = connection.read_datagram() => match packet {
                Ok(packet) => {
                    let event = Event::Packet { source: source.clone(), packet };
                    if events.send(event).await.is_err() {
                        return;
                    }
                }
                Err(error) => break error,
            },
            stream = connection.accept_bi(), if kind != ConnectionKind::AcceptedLink => match stream {
                Ok((response, request)) => {
                    // The connection's stream limit bounds the number of these tasks.
                    tokio::spawn(read_member_list_request(source.clone(), response, request, events.clone()));
                }
                Err(error) => break error,
            },
        }
    };
    Event::Closed { source, error }.send(&events).await;
}

/// Reads a peer's request for the member list from its stream, and passes it to the event loop. The request holds a
/// *fingerprint*: the hash of the peer's cluster settings.
async fn read_member_list_request(
    source: ConnectionRef,
    response: SendStream,
    mut request_stream: RecvStream,
    events: mpsc::Sender<Event>,
) {
    match list_transfer::read_request(&mut request_stream).await {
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
