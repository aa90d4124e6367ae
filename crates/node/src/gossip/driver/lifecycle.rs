//! Changes this node's own gossiped identity: its phase (joining, active, leaving), rejoining, and departure. Each
//! change raises the identity's *generation* (version), so that peers prefer it. A node rejoins after a long
//! pause, an isolation, being declared down, an address change, or finding another process with its id.
//!
//! Invariant: a node that rejoins forgets which members were down, because its verdicts from a pause or an isolation
//! are less reliable than those of any member.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use tokio::sync::oneshot;
use tollgate_cluster::Membership;
use tollgate_limit::Nanos;
use tollgate_wire::identity::{Identity, Phase};

use super::{Driver, new_foca, swim::Spread};
use crate::{
    gossip::{
        identity::{Gossiped, generation_after},
        isolation::IsolationDetector,
        timing::{self, DEPARTURE_ANNOUNCEMENTS, DEPARTURE_INTERVAL, Timers},
    },
    transport::close::CloseCode,
};

/// The driver's progress towards shutdown.
#[derive(Debug)]
pub(super) enum Lifecycle {
    /// The node is joining or active.
    Member,
    /// The node is handing its counters to their next owners, and still detects failures.
    Leaving,
    /// The handoff is over, and the node is announcing its departure.
    Departing {
        /// The remaining announcements.
        remaining: u32,
        /// When the next one is due.
        next: Nanos,
        /// Signalled after the last one.
        done: Option<oneshot::Sender<()>>,
    },
    /// The driver stops.
    Gone,
}

impl Lifecycle {
    pub(super) const fn is_over(&self) -> bool {
        matches!(self, Self::Gone)
    }

    pub(super) const fn next_announcement(&self) -> Option<Nanos> {
        match self {
            Self::Departing { next, .. } => Some(*next),
            Self::Member | Self::Leaving | Self::Gone => None,
        }
    }
}

impl Driver {
    /// Records how late the driver woke up, and rejoins if that exceeds the suspicion timeout.
    pub(super) fn detect_pause(&mut self, now: Nanos, deadline: Nanos) {
        let late = now.saturating_sub(deadline);
        self.isolation.handle_late(late);
        self.lateness.handle_delay(now, late);
        if late > timing::suspicion(self.cluster_size) {
            tracing::warn!(
                late_ms = late.ceil_millis(),
                "control did not run for a while"
            );
            self.rejoin(now, "paused");
            self.publish_and_activate(now);
        }
    }

    /// Rejoins under a new identity with a new foca instance. The members' addresses are kept for discovery.
    pub(super) fn rejoin(&mut self, now: Nanos, why: &'static str) {
        let phase = match self.lifecycle {
            Lifecycle::Member => Phase::Joining,
            Lifecycle::Leaving => Phase::Leaving,
            Lifecycle::Departing { .. } | Lifecycle::Gone => return,
        };
        let own = self.membership.own();
        let generation = generation_after(own.generation, &self.clock);
        let renewed = Identity {
            generation,
            phase,
            ..own.clone()
        };
        tracing::warn!(node_id = %renewed.node, generation, why, "this node comes back under a new identity");
        let knew_others = !self.known_addresses().is_empty();
        let up = self.foca.iter_members().map(|member| member.id().0.peer);
        let up = up.collect();
        self.foca = new_foca(renewed.clone(), &mut self.random);
        self.outbox = foca::AccumulatingRuntime::new();
        self.timers = Timers::default();
        self.idle_gossip = None;
        self.cluster_size = 1;
        self.joiner.restart(now, knew_others, up);
        self.isolation = IsolationDetector::new(now);
        self.set_identity(renewed);
    }

    /// Takes a generation above `newest`, which peers remember from an earlier run of this node whose clock was ahead.
    pub(super) fn raise_generation(&mut self, newest: u64) {
        let own = self.membership.own();
        let generation = generation_after(newest, &self.clock);
        let raised = Identity {
            generation,
            ..own.clone()
        };
        tracing::warn!(node_id = %raised.node, generation, "peers remember a higher generation of this node");
        self.gossip_identity(raised);
    }

    /// Stays out of the cluster for as long as the process at `address`, which has this node's id, is running.
    pub(super) fn yield_to_duplicate(&mut self, now: Nanos, address: SocketAddr) {
        if matches!(self.lifecycle, Lifecycle::Member) && !self.joiner.has_duplicate() {
            self.rejoin(now, "another process has its id");
            self.membership = Membership::new(self.membership.own().clone());
            self.joiner.suspect_duplicate(address);
        }
    }

    /// Rejoins at another IP address. The API address follows if it had the same IP.
    pub(super) fn change_address(&mut self, now: Nanos, ip: IpAddr) {
        let mut own = self.membership.own().clone();
        if own.api.ip() == own.peer.ip() {
            own.api.set_ip(ip);
        }
        own.peer.set_ip(ip);
        self.membership.handle_own(own);
        self.rejoin(now, "its address changed");
    }

    /// Enters `phase` under the next generation, and gossips the change.
    pub(super) fn enter(&mut self, phase: Phase) {
        let own = self.membership.own();
        if own.phase == phase {
            return;
        }
        let generation = own.generation.saturating_add(1);
        let entered = Identity {
            generation,
            phase,
            ..own.clone()
        };
        tracing::info!(node_id = %entered.node, phase = phase.as_str(), "this node enters a phase");
        self.gossip_identity(entered);
    }

    fn gossip_identity(&mut self, own: Identity) {
        let gossiped = Gossiped(own.clone());
        if let Err(error) = self.foca.change_identity(gossiped, &mut self.outbox) {
            tracing::warn!(%error, "cannot announce this node's new identity");
        }
        // foca (the SWIM library) goes idle after a change of identity. An empty update makes it resume.
        self.apply_members(std::iter::empty(), Spread::Gossip);
        self.set_identity(own);
    }

    pub(super) fn start_leaving(&mut self, now: Nanos, done: oneshot::Sender<()>) {
        if matches!(self.lifecycle, Lifecycle::Member) {
            self.lifecycle = Lifecycle::Leaving;
            self.pool.leave();
            self.enter(Phase::Leaving);
        }
        self.publish_and_activate(now);
        if done.send(()).is_err() {
            tracing::debug!("the caller of leave was cancelled");
        }
    }

    pub(super) fn depart_and_stop(&mut self, now: Nanos, done: oneshot::Sender<()>) {
        if let Err(error) = self.foca.leave_cluster(&mut self.outbox) {
            tracing::debug!(%error, "cannot announce the departure");
        }
        self.pool.leave();
        self.lifecycle = Lifecycle::Departing {
            remaining: DEPARTURE_ANNOUNCEMENTS,
            next: now.saturating_add(DEPARTURE_INTERVAL),
            done: Some(done),
        };
    }

    /// Returns whether `other` is another running process with this node's id, and logs it. An earlier boot (run of
    /// this node's process) would have a lower generation or the same address.
    pub(super) fn detect_duplicate(&mut self, now: Nanos, other: &Identity) -> bool {
        let own = self.membership.own();
        let is_duplicate = other.node == own.node
            && other.boot != own.boot
            && other.peer != own.peer
            && other.generation > own.generation;
        if is_duplicate && self.duplicate_log.try_acquire(now) {
            tracing::warn!(
                node_id = %own.node,
                own = %own.peer,
                own_boot = format_args!("{:016x}", own.boot.0),
                other = %other.peer,
                other_boot = format_args!("{:016x}", other.boot.0),
                "another process uses this node's id"
            );
        }
        is_duplicate
    }

    /// Repeats the departure announcement when it is due, and closes the connections after the last one.
    pub(super) fn announce_departure(&mut self, now: Nanos) {
        let Lifecycle::Departing {
            remaining,
            next,
            done,
        } = &mut self.lifecycle
        else {
            return;
        };
        if now < *next {
            return;
        }
        *next = now.saturating_add(DEPARTURE_INTERVAL);
        *remaining = remaining.saturating_sub(1);
        if *remaining > 0 {
            if let Err(error) = self.foca.gossip(&mut self.outbox) {
                tracing::debug!(%error, "cannot repeat the departure announcement");
            }
            self.flush_foca(now);
            return;
        }
        let done = done.take();
        self.pool.close_all(CloseCode::Leaving);
        self.lifecycle = Lifecycle::Gone;
        if done.is_some_and(|done| done.send(()).is_err()) {
            tracing::debug!("the caller of depart was cancelled");
        }
    }

    /// The addresses of current and former members.
    pub(super) fn known_addresses(&self) -> BTreeSet<SocketAddr> {
        let known = self
            .foca
            .iter_membership_state()
            .map(|member| &member.id().0);
        let peers = self.membership.peers().map(|member| member.identity);
        let own = self.membership.own();
        let others = known
            .chain(peers)
            .filter(|identity| identity.node != own.node);
        others.map(|identity| identity.peer).collect()
    }

    /// Adopts the identity. The next view publishes it at once, without waiting for further changes.
    pub(super) fn set_identity(&mut self, own: Identity) {
        self.membership.handle_own(own);
        self.unpublished = true;
        self.coalesce_until = None;
    }
}
