//! The gossip connections, by node.
//!
//! Dials on demand, keeps packets while it dials, replaces what has gone stale. Both sides dial, so two
//! nodes may have several connections; all are read, the liveliest is written to. A connection to a
//! dead process swallows datagrams until its idle timeout: so a packet that wants an answer and has none
//! after a probe's round trip goes out on a fresh connection as well. So does one for which there are only connections
//! that have reached their age; they are closed when something was heard on another one.
//!
//! Invariants: a bounded number of connections and one dial for each node; packets that wait are bounded
//! and the oldest go first, as gossip repeats itself.

mod peer;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tokio::sync::mpsc;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity};

use self::peer::Peer;
use super::{
    events::{Event, Line, LineId, StateAsked},
    member_list,
};
use crate::transport::{
    DialError, NodeConnection, Transport,
    close::CloseCode,
    may_heal,
    pacer::{CONCURRENT_DIALS, DIAL_COUNTS_FOR},
};

/// Dials at a time; above it packets are dropped.
const MAX_DIALS: usize = 64;
/// With connections to this many peers, news is not worth another handshake.
const ENOUGH_FOR_NEWS: usize = 12;
/// The pause after a dial that was refused or failed.
const REDIAL_PAUSE: Nanos = Nanos::from_millis(500);
/// How long a node without a connection is remembered.
const FORGET_AFTER: Nanos = Nanos::from_millis(60_000);

/// The gossip connections of this node.
#[derive(Debug)]
pub(super) struct Pool {
    transport: Arc<Transport>,
    events: mpsc::Sender<Event>,
    peers: BTreeMap<NodeId, Peer>,
    lines_made: u64,
    /// Whether this node is leaving: what others then close is no fault.
    leaving: bool,
}

/// A packet to be sent.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    pub(super) bytes: Bytes,
    /// Whether it wants an answer.
    pub(super) asks: bool,
}

impl Pool {
    pub(super) const fn new(transport: Arc<Transport>, events: mpsc::Sender<Event>) -> Self {
        Self {
            transport,
            events,
            peers: BTreeMap::new(),
            lines_made: 0,
            leaving: false,
        }
    }

    /// From now on nobody is missed who takes nothing from this node.
    pub(super) const fn leave(&mut self) {
        self.leaving = true;
    }

    /// Takes in a connection, and sends what waited for one.
    pub(super) fn add(&mut self, now: Nanos, accepted: NodeConnection) {
        let NodeConnection { connection, node } = accepted;
        let peer = self.peers.entry(node.clone()).or_default();
        if peer.has(&connection) {
            return;
        }
        self.lines_made = self.lines_made.wrapping_add(1);
        let id = LineId(self.lines_made);
        peer.add(now, id, connection.clone());
        tokio::spawn(read(connection, Line { id, node }, self.events.clone()));
    }

    /// Sends a packet, dialling if need be.
    pub(super) fn send(&mut self, now: Nanos, to: &Identity, packet: Packet) {
        let peer = self.peers.entry(to.node.clone()).or_default();
        if packet.asks {
            peer.note_ask(now, to, &packet);
        }
        let is_sent = peer.send(now, &packet);
        // Each node speaks to the others at moments of its own: that spreads the dials.
        if !is_sent || peer.wants_another(now, self.transport.connection_age().into()) {
            // News can take another way; a probe that is not sent makes its target a suspect.
            if packet.asks
                || (is_sent || self.connected() < ENOUGH_FOR_NEWS) && self.may_dial(now, to)
            {
                self.dial(now, to, packet);
            }
        }
    }

    /// A dial has ended.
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
                    peer.tell(node, self.leaving || error.may_heal(), &error);
                }
            }
        }
    }

    /// Something came on a connection, from that boot.
    pub(super) fn handle_heard(&mut self, now: Nanos, line: &Line, boot: BootId) {
        if let Some(peer) = self.peers.get_mut(&line.node) {
            peer.handle_heard(now, line.id, boot);
        }
    }

    /// A connection has ended. `Some` is the boot that said goodbye on it.
    pub(super) fn handle_closed(
        &mut self,
        now: Nanos,
        line: &Line,
        error: &ConnectionError,
    ) -> Option<BootId> {
        let peer = self.peers.get_mut(&line.node)?;
        let boot = peer.remove(line.id);
        tracing::debug!(node_id = %line.node, %error, "a gossip connection has ended");
        match CloseCode::of(error) {
            Some(CloseCode::Leaving) => return boot,
            Some(CloseCode::Refused | CloseCode::Malformed | CloseCode::Busy) => {
                peer.no_dial_before = now.saturating_add(REDIAL_PAUSE);
                peer.tell(&line.node, self.leaving || may_heal(error), error);
            }
            Some(CloseCode::Replaced) | None => {}
        }
        // Its process is gone or another one: what it was asked last goes out on a fresh connection.
        if let Some((to, packet)) = peer.take_ask(now) {
            self.send(now, &to, packet);
        }
        None
    }

    /// Asks again, on fresh connections, whoever has not answered; closes what was replaced.
    pub(super) fn handle_timeout(&mut self, now: Nanos, slack: Nanos) {
        let age = self.transport.connection_age().into();
        for peer in self.peers.values() {
            peer.close_replaced(now, age);
        }
        let late = self
            .peers
            .values_mut()
            .filter_map(|peer| peer.take_late_ask(now.saturating_sub(slack)));
        let late: Vec<_> = late.collect();
        for (to, packet) in late {
            if self.may_dial(now, &to) {
                self.dial(now, &to, packet);
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(super) fn poll_timeout(&self, slack: Nanos) -> Option<Nanos> {
        let first = self.peers.values().filter_map(Peer::ask_is_late_at).min();
        first.map(|at| at.saturating_add(slack))
    }

    /// When a node was last heard on a gossip connection.
    pub(super) fn last_heard(&self, node: &NodeId) -> Option<Nanos> {
        self.peers.get(node)?.last_heard
    }

    /// The liveliest connection to a node.
    pub(super) fn connection(&self, node: &NodeId) -> Option<Connection> {
        self.peers.get(node)?.connection()
    }

    /// Closes one connection.
    pub(super) fn close(&self, line: &Line, code: CloseCode) {
        if let Some(peer) = self.peers.get(&line.node) {
            peer.close(line.id, code);
        }
    }

    /// Closes one connection, with words for the other side's operator.
    pub(super) fn close_saying(&self, line: &Line, code: CloseCode, words: &'static str) {
        if let Some(peer) = self.peers.get(&line.node) {
            peer.close_saying(line.id, code, words);
        }
    }

    /// Closes all connections.
    pub(super) fn close_all(&mut self, code: CloseCode) {
        for peer in self.peers.values() {
            peer.close_all(code);
        }
        self.peers.clear();
    }

    /// Forgets nodes that nothing was sent to or heard of for long.
    pub(super) fn forget_unused(&mut self, now: Nanos) {
        self.peers.retain(|_node, peer| {
            peer.is_in_use() || now.saturating_sub(peer.last_used) < FORGET_AFTER
        });
    }

    fn connected(&self) -> usize {
        self.peers.values().filter(|peer| peer.is_in_use()).count()
    }

    /// Whether few enough other handshakes are running for an optional one.
    fn may_dial(&self, now: Nanos, to: &Identity) -> bool {
        let slack = self.transport.activity.slack();
        let since = now.saturating_sub(DIAL_COUNTS_FOR.saturating_add(slack));
        let most = if slack > DIAL_COUNTS_FOR {
            1
        } else {
            CONCURRENT_DIALS
        };
        let others = self.peers.iter().filter(|(node, _)| **node != to.node);
        others
            .filter(|(_, peer)| peer.is_dialling() && peer.dialled_at > since)
            .count()
            < most
    }

    /// Dials unless it dials already; the packet waits for it.
    fn dial(&mut self, now: Nanos, to: &Identity, packet: Packet) {
        let dials = self
            .peers
            .values()
            .filter(|peer| peer.is_dialling())
            .count();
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
    if events.send(Event::Dialled { node, result }).await.is_err() {
        tracing::trace!("control has ended");
    }
}

/// Reads until the connection or control ends.
pub(super) async fn read(connection: Connection, line: Line, events: mpsc::Sender<Event>) {
    if let Err(error) = read_all(&connection, &line, &events).await
        && events.send(Event::Closed { line, error }).await.is_err()
    {
        tracing::trace!("control has ended");
    }
}

/// `Ok` when control has ended.
async fn read_all(
    connection: &Connection,
    line: &Line,
    events: &mpsc::Sender<Event>,
) -> Result<(), ConnectionError> {
    loop {
        tokio::select! {
            biased;
            packet = connection.read_datagram() => {
                let event = Event::Packet { line: line.clone(), packet: packet? };
                if events.send(event).await.is_err() {
                    return Ok(());
                }
            }
            stream = connection.accept_bi() => {
                // As many at a time as the connection allows streams.
                let (answer, ask) = stream?;
                tokio::spawn(hand_on(line.clone(), answer, ask, events.clone()));
            }
        }
    }
}

/// Hands on a question for the member state.
async fn hand_on(line: Line, answer: SendStream, mut ask: RecvStream, events: mpsc::Sender<Event>) {
    match member_list::read_ask(&mut ask).await {
        Ok(theirs) => {
            let asked = StateAsked {
                line,
                theirs,
                answer,
            };
            if events.send(Event::StateAsked(asked)).await.is_err() {
                tracing::trace!("control has ended");
            }
        }
        Err(error) => tracing::debug!(node_id = %line.node, %error, "no question came"),
    }
}
