//! Chooses the gossip connection for a packet to one peer: the most recently active one.
//!
//! Packets are buffered during a dial. The last probe is kept, so that the pool can resend it on a new connection.
//!
//! Invariants: there are at most [`MAX_CONNECTIONS`] connections of each kind, and [`MAX_BUFFERED`] buffered packets.

use std::collections::VecDeque;

use quinn::{Connection, SendDatagramError};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::BootId;

use super::Packet;
use crate::{
    gossip::{
        ConnectionId, ConnectionKind,
        swim_intervals::{PROBE_PERIOD, PROBE_RTT},
    },
    transport::close::CloseCode,
};

/// The most connections of one kind to one peer. A further one evicts the least recently active.
const MAX_CONNECTIONS: usize = 3;
const MAX_BUFFERED: usize = 32;
/// The pause after a dial that was refused or failed.
const REDIAL_PAUSE: Nanos = Nanos::from_millis(500);
/// How long a node without a connection is remembered.
const FORGET_AFTER: Nanos = Nanos::from_millis(60_000);

#[derive(Debug, Default)]
pub(super) struct Peer {
    connections: Vec<OpenConnection>,
    dial: Option<Dial>,
    unanswered_probe: Option<SentProbe>,
    no_dial_before: Nanos,
    pub(super) last_heard: Option<Nanos>,
    last_used: Nanos,
    /// Whether a failure has been logged as a warning since the last successful connection.
    has_warned: bool,
}

#[derive(Debug)]
struct OpenConnection {
    id: ConnectionId,
    connection: Connection,
    kind: ConnectionKind,
    opened_at: Nanos,
    /// When it was opened, or when a packet last arrived on it.
    active_at: Nanos,
    /// The boot that sent its last packet; `None` until a packet has arrived.
    last_sender: Option<BootId>,
}

#[derive(Debug)]
struct Dial {
    started_at: Nanos,
    /// The packets to send once there is a connection.
    buffered: VecDeque<Packet>,
}

#[derive(Debug)]
struct SentProbe {
    sent_at: Nanos,
    packet: Packet,
    is_resent: bool,
}

pub(super) enum SendOutcome {
    Sent,
    /// Every connection has reached the maximum age, and no dial is replacing them.
    SentOnOldConnection,
    NoConnection,
}

impl Peer {
    pub(super) fn has(&self, connection: &Connection) -> bool {
        let id = connection.stable_id();
        self.connections
            .iter()
            .any(|open| open.connection.stable_id() == id)
    }

    /// Adds a connection and sends the buffered packets on it.
    pub(super) fn add(
        &mut self,
        now: Nanos,
        id: ConnectionId,
        connection: Connection,
        kind: ConnectionKind,
    ) {
        self.last_used = now;
        self.has_warned = false;
        let open = OpenConnection {
            id,
            connection,
            kind,
            opened_at: now,
            active_at: now,
            last_sender: None,
        };
        if open.can_send()
            && let Some(dial) = &mut self.dial
        {
            for packet in std::mem::take(&mut dial.buffered) {
                open.send(&packet);
            }
        }
        self.connections.push(open);
        let same_kind = || self.connections.iter().filter(|open| open.kind == kind);
        if same_kind().count() > MAX_CONNECTIONS
            && let Some(least_active) = same_kind().min_by_key(|open| open.recency())
        {
            least_active.close(CloseCode::Replaced);
            self.remove(least_active.id);
        }
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        self.connections.retain(|open| open.id != id);
    }

    /// Sends a packet on the most recently active connection, and removes those that turn out to be lost.
    pub(super) fn send(&mut self, now: Nanos, packet: &Packet, max_age: Nanos) -> SendOutcome {
        self.last_used = now;
        let are_all_old = loop {
            let usable = self.connections.iter().filter(|open| open.can_send());
            let Some(open) = usable.max_by_key(|it| (!it.is_old(now, max_age), it.recency()))
            else {
                return SendOutcome::NoConnection;
            };
            if open.send(packet) {
                break open.is_old(now, max_age);
            }
            self.remove(open.id);
        };
        if are_all_old && !self.is_dialling() {
            SendOutcome::SentOnOldConnection
        } else {
            SendOutcome::Sent
        }
    }

    /// Closes the connections that have reached `max_age`, once a packet has arrived on a younger one.
    /// Connections have a maximum age so that replaced certificates go out of use.
    pub(super) fn close_replaced(&self, now: Nanos, max_age: Nanos) {
        let is_replacement = |it: &OpenConnection| !it.is_old(now, max_age) && it.has_received();
        if !self.connections.iter().any(is_replacement) {
            return;
        }
        for open in &self.connections {
            if open.is_old(now, max_age) {
                CloseCode::Replaced.close(&open.connection);
            }
        }
    }

    /// Whether the pool can forget this peer.
    pub(super) fn is_obsolete(&self, now: Nanos) -> bool {
        let is_in_use = !self.connections.is_empty() || self.is_dialling();
        !is_in_use && now.saturating_sub(self.last_used) >= FORGET_AFTER
    }

    pub(super) const fn pause_dials(&mut self, now: Nanos) {
        self.no_dial_before = now.saturating_add(REDIAL_PAUSE);
    }

    pub(super) fn may_dial(&self, now: Nanos) -> bool {
        now >= self.no_dial_before
    }

    pub(super) fn can_send(&self) -> bool {
        self.connections.iter().any(OpenConnection::can_send)
    }

    pub(super) const fn is_dialling(&self) -> bool {
        self.dial.is_some()
    }

    pub(super) fn dial_started_at(&self) -> Option<Nanos> {
        self.dial.as_ref().map(|dial| dial.started_at)
    }

    pub(super) fn begin_dial(&mut self, now: Nanos) {
        self.dial = Some(Dial {
            started_at: now,
            buffered: VecDeque::new(),
        });
    }

    /// Keeps a packet until the dial in progress has connected. A full buffer drops its oldest packet.
    pub(super) fn buffer(&mut self, packet: Packet) {
        if let Some(dial) = &mut self.dial {
            if dial.buffered.len() == MAX_BUFFERED {
                dial.buffered.pop_front();
            }
            dial.buffered.push_back(packet);
        }
    }

    pub(super) fn end_dial(&mut self) {
        self.dial = None;
    }

    /// Records a packet from the peer. Any packet counts as the reply to a probe.
    pub(super) fn handle_heard(&mut self, now: Nanos, id: ConnectionId, sender: BootId) {
        self.last_heard = Some(now);
        self.unanswered_probe = None;
        if let Some(open) = self.connections.iter_mut().find(|open| open.id == id) {
            open.active_at = now;
            open.last_sender = Some(sender);
        }
    }

    pub(super) fn last_sender_on(&self, id: ConnectionId) -> Option<BootId> {
        let open = self.connections.iter().find(|open| open.id == id)?;
        open.last_sender
    }

    /// Remembers a probe, in place of any earlier one.
    pub(super) fn track_probe(&mut self, now: Nanos, packet: Packet) {
        self.unanswered_probe = Some(SentProbe {
            sent_at: now,
            packet,
            is_resent: false,
        });
    }

    /// Forgets the unanswered probe, and returns it unless it is older than [`PROBE_PERIOD`] and so obsolete.
    pub(super) fn take_unanswered_probe(&mut self, now: Nanos) -> Option<Packet> {
        let probe = self.unanswered_probe.take()?;
        let is_fresh = now.saturating_sub(probe.sent_at) < PROBE_PERIOD.into();
        is_fresh.then_some(probe.packet)
    }

    /// When the reply to the unanswered probe is overdue. `None` if an overdue reply has already caused a resend.
    pub(super) fn resend_at(&self) -> Option<Nanos> {
        let probe = self.unanswered_probe.as_ref()?;
        (!probe.is_resent).then(|| probe.sent_at.saturating_add(PROBE_RTT.into()))
    }

    /// Marks the unanswered probe as resent, and returns a copy to send.
    pub(super) fn mark_for_resend(&mut self) -> Option<Packet> {
        let probe = self.unanswered_probe.as_mut()?;
        probe.is_resent = true;
        Some(probe.packet.clone())
    }

    /// The most recently active connection on which the peer's gossip accepts streams.
    pub(super) fn connection(&self) -> Option<Connection> {
        let usable = self
            .connections
            .iter()
            .filter(|open| open.kind != ConnectionKind::DialledLink);
        Some(usable.max_by_key(|open| open.recency())?.connection.clone())
    }

    pub(super) fn find(&self, id: ConnectionId) -> Option<&Connection> {
        let open = self.connections.iter().find(|open| open.id == id)?;
        Some(&open.connection)
    }

    pub(super) fn close_all(&self, code: CloseCode) {
        for open in &self.connections {
            open.close(code);
        }
    }

    /// Warns once per outage. An expected failure (transient, or while leaving) is logged at debug level.
    pub(super) fn log_failure(
        &mut self,
        node: &NodeId,
        is_expected: bool,
        error: &impl std::fmt::Display,
    ) {
        if is_expected || self.has_warned {
            tracing::debug!(node_id = %node, %error, "cannot reach a member");
        } else {
            self.has_warned = true;
            tracing::warn!(
                node_id = %node,
                %error,
                "a member takes no gossip from this node; that member's log gives the reason"
            );
        }
    }
}

impl OpenConnection {
    /// Orders connections by their last activity. The later opened one wins a tie.
    const fn recency(&self) -> (Nanos, ConnectionId) {
        (self.active_at, self.id)
    }

    fn is_old(&self, now: Nanos, max_age: Nanos) -> bool {
        self.kind == ConnectionKind::Dedicated && now.saturating_sub(self.opened_at) >= max_age
    }

    fn can_send(&self) -> bool {
        self.kind != ConnectionKind::DialledLink || self.has_received()
    }

    /// Closes the connection, unless it belongs to a link.
    fn close(&self, code: CloseCode) {
        if self.kind == ConnectionKind::Dedicated {
            code.close(&self.connection);
        }
    }

    const fn has_received(&self) -> bool {
        self.last_sender.is_some()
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
