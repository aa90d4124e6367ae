//! The gossip connections to one peer. Packets go to the most recently active one, or are buffered during a dial. The
//! last packet that expects a reply is kept, so that the pool can resend it on a new connection.
//!
//! Invariants: there are at most [`MAX_CONNECTIONS`] connections and [`MAX_WAITING`] buffered packets.

use std::collections::VecDeque;

use quinn::{Connection, SendDatagramError};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{BootId, Identity};

use super::Packet;
use crate::{
    gossip::{
        events::ConnectionId,
        timing::{PROBE_PERIOD, PROBE_RTT},
    },
    transport::close::CloseCode,
};

/// The most connections to one peer. A further one evicts the least recently active.
const MAX_CONNECTIONS: usize = 3;
const MAX_WAITING: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Peer {
    connections: Vec<OpenConnection>,
    /// The buffered packets; `Some` while a dial is in progress.
    waiting: Option<VecDeque<Packet>>,
    request: Option<PendingRequest>,
    pub(super) dialled_at: Nanos,
    pub(super) no_dial_before: Nanos,
    pub(super) last_heard: Option<Nanos>,
    pub(super) last_used: Nanos,
    /// Whether a failure has been logged as a warning since the last successful connection.
    has_warned: bool,
}

#[derive(Debug)]
struct OpenConnection {
    id: ConnectionId,
    connection: Connection,
    opened_at: Nanos,
    /// When it was opened or last delivered a packet.
    active_at: Nanos,
    /// The boot (run of the peer's process) that sent its last packet; `None` until it has delivered one.
    boot: Option<BootId>,
}

/// The last packet that expects a reply and has not had one.
#[derive(Debug)]
struct PendingRequest {
    at: Nanos,
    to: Identity,
    packet: Packet,
    is_resent: bool,
}

impl Peer {
    pub(super) fn has(&self, connection: &Connection) -> bool {
        let id = connection.stable_id();
        self.connections
            .iter()
            .any(|open| open.connection.stable_id() == id)
    }

    /// Adds a connection and sends the buffered packets on it.
    pub(super) fn add(&mut self, now: Nanos, id: ConnectionId, connection: Connection) {
        self.last_used = now;
        self.has_warned = false;
        let open = OpenConnection {
            id,
            connection,
            opened_at: now,
            active_at: now,
            boot: None,
        };
        for packet in self.waiting.iter_mut().flat_map(std::mem::take) {
            open.send(&packet);
        }
        self.connections.push(open);
        if self.connections.len() > MAX_CONNECTIONS {
            let connections = self.connections.iter().enumerate();
            let least = connections.min_by_key(|(_, open)| (open.active_at, open.id));
            if let Some((index, _)) = least {
                CloseCode::Replaced.close(&self.connections.remove(index).connection);
            }
        }
    }

    /// Sends a packet on the most recently active connection. Returns `false` if there is none.
    pub(super) fn send(&mut self, now: Nanos, packet: &Packet) -> bool {
        self.last_used = now;
        while let Some(open) = self.most_active() {
            if open.send(packet) {
                return true;
            }
            let id = open.id;
            self.connections.retain(|open| open.id != id);
        }
        false
    }

    /// Buffers a packet. Returns whether the caller must start a dial.
    pub(super) fn wait_for_dial(&mut self, packet: Packet) -> bool {
        let start = self.waiting.is_none();
        let waiting = self.waiting.get_or_insert_default();
        if waiting.len() == MAX_WAITING {
            waiting.pop_front();
        }
        waiting.push_back(packet);
        start
    }

    pub(super) const fn is_dialling(&self) -> bool {
        self.waiting.is_some()
    }

    pub(super) fn needs_replacement(&self, now: Nanos, age: Nanos) -> bool {
        !self.is_dialling() && self.connections.iter().all(|open| open.is_older(now, age))
    }

    /// Closes the connections that have reached `age`, once a younger one has delivered a packet.
    pub(super) fn close_replaced(&self, now: Nanos, age: Nanos) {
        let is_proven = |open: &OpenConnection| !open.is_older(now, age) && open.boot.is_some();
        if self.connections.iter().any(is_proven) {
            let old = self
                .connections
                .iter()
                .filter(|open| open.is_older(now, age));
            old.for_each(|open| CloseCode::Replaced.close(&open.connection));
        }
    }

    pub(super) fn stop_dialling(&mut self) {
        self.waiting = None;
    }

    pub(super) const fn is_in_use(&self) -> bool {
        !self.connections.is_empty() || self.is_dialling()
    }

    pub(super) fn handle_heard(&mut self, now: Nanos, id: ConnectionId, boot: BootId) {
        self.last_heard = Some(now);
        self.request = None;
        if let Some(open) = self.connections.iter_mut().find(|open| open.id == id) {
            open.active_at = now;
            open.boot = Some(boot);
        }
    }

    /// Removes a connection, and returns the boot that last sent on it.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<BootId> {
        let index = self.connections.iter().position(|open| open.id == id)?;
        self.connections.remove(index).boot
    }

    /// Remembers a packet that expects a reply, in place of any earlier one.
    pub(super) fn track_request(&mut self, at: Nanos, to: &Identity, packet: &Packet) {
        let (to, packet) = (to.clone(), packet.clone());
        self.request = Some(PendingRequest {
            at,
            to,
            packet,
            is_resent: false,
        });
    }

    /// Takes the unanswered request after a lost connection, unless it is older than [`PROBE_PERIOD`] and so obsolete.
    pub(super) fn take_request(&mut self, now: Nanos) -> Option<(Identity, Packet)> {
        let request = self.request.take()?;
        let is_fresh = now.saturating_sub(request.at) < PROBE_PERIOD.into();
        is_fresh.then_some((request.to, request.packet))
    }

    /// Returns the request for resending, once, if it has had no reply within [`PROBE_RTT`].
    pub(super) fn take_overdue_request(&mut self, now: Nanos) -> Option<(Identity, Packet)> {
        if self.request_deadline()? > now {
            return None;
        }
        let request = self.request.as_mut()?;
        request.is_resent = true;
        Some((request.to.clone(), request.packet.clone()))
    }

    pub(super) fn request_deadline(&self) -> Option<Nanos> {
        let request = self.request.as_ref().filter(|request| !request.is_resent)?;
        Some(request.at.saturating_add(PROBE_RTT.into()))
    }

    pub(super) fn connection(&self) -> Option<Connection> {
        self.most_active().map(|open| open.connection.clone())
    }

    pub(super) fn find(&self, id: ConnectionId) -> Option<&Connection> {
        let open = self.connections.iter().find(|open| open.id == id)?;
        Some(&open.connection)
    }

    pub(super) fn close_all(&self, code: CloseCode) {
        for open in &self.connections {
            code.close(&open.connection);
        }
    }

    /// Warns once per outage. Failures that are `expected` (transient, or while leaving) are logged at debug level.
    pub(super) fn log_failure(
        &mut self,
        node: &NodeId,
        expected: bool,
        error: &impl std::fmt::Display,
    ) {
        if expected || self.has_warned {
            tracing::debug!(node_id = %node, %error, "cannot reach a member");
        } else {
            self.has_warned = true;
            tracing::warn!(node_id = %node, %error, "a member takes no gossip from this node");
        }
    }

    fn most_active(&self) -> Option<&OpenConnection> {
        self.connections
            .iter()
            .max_by_key(|open| (open.active_at, open.id))
    }
}

impl OpenConnection {
    fn is_older(&self, now: Nanos, age: Nanos) -> bool {
        now.saturating_sub(self.opened_at) >= age
    }

    /// Sends a packet. Returns `false` if the connection is lost.
    fn send(&self, packet: &Packet) -> bool {
        match self.connection.send_datagram(packet.bytes.clone()) {
            Ok(()) => true,
            Err(SendDatagramError::ConnectionLost(_)) => false,
            Err(error) => {
                tracing::debug!(%error, "cannot send a gossip packet");
                true
            }
        }
    }
}
