//! Applies SWIM's reports that peers are up or down, and makes every change to this node's own [`Identity`].
//!
//! Each change raises the identity's generation. Of two identities of one node, peers keep the higher generation.
//!
//! Say node A is paused for a minute. Its peers declare it down and take over its keys. In SWIM, an identity that was
//! declared down stays down. So A must *rejoin*: it takes a new identity and goes through joining again. A node also
//! rejoins when its address changes, when it finds a *duplicate* (another running process with its id), and when it
//! finds that it was *isolated* (cut off from the network, so that it marked running peers down).
//!
//! Invariant: a node that rejoins forgets which peers SWIM held to be down, because the fault may have been its own.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rand::rngs::StdRng;
use tollgate_cluster::{MemberState, Membership, TimeoutSlack};
use tollgate_limit::{Nanos, NodeId};
use tollgate_telemetry::LogThrottle;
use tollgate_wire::identity::{Identity, Phase};

use super::swim::{Notification, Swim};
use crate::{
    activity::Activity,
    clock::{Clock as _, TokioClock},
    congestion::Congestion,
    gossip::{
        LastHeard,
        discovery::{Discovery, duplicate_id::is_duplicate},
        identity::generation_after,
        pool::Pool,
    },
};

pub(super) struct LocalMember {
    /// Reports members as up or down.
    pub(super) swim: Swim,
    /// Applies those reports and assigns the keys to the active members. It also holds this node's identity.
    pub(super) membership: Membership,
    /// Searches for the cluster, and decides when this node has finished joining.
    pub(super) discovery: Discovery,
    /// The gossip connections to other nodes.
    pub(super) pool: Pool,
    /// The *data plane* is the code that serves checks. Its connections give further evidence of a peer's liveness.
    pub(super) data_plane: Arc<dyn LastHeard>,
    activity: Arc<Activity>,
    shutdown: Shutdown,
    /// How late the event loop that owns this value has recently woken up.
    lateness: TimeoutSlack,
    has_identity_changed: bool,
    clock: TokioClock,
    random: StdRng,
    duplicate_log: LogThrottle,
    pub(super) old_node_log: LogThrottle,
}

/// How far a graceful shutdown has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shutdown {
    NotStarted,
    /// The node is handing its counters to their next owners, and still detects failures.
    HandingOff,
    /// The handoff is over, and the node has announced its departure.
    Departed,
}

impl LocalMember {
    /// A node without seeds has no cluster to join, and so starts in the active phase.
    pub(super) fn new(
        mut own: Identity,
        discovery: Discovery,
        pool: Pool,
        data_plane: Arc<dyn LastHeard>,
        clock: TokioClock,
        mut random: StdRng,
    ) -> Self {
        if discovery.join.is_done() {
            own.phase = Phase::Active;
        }
        Self {
            swim: Swim::new(clock.now(), own.clone(), data_plane.clone(), &mut random),
            membership: Membership::new(own),
            discovery,
            activity: pool.activity(),
            pool,
            data_plane,
            shutdown: Shutdown::NotStarted,
            lateness: TimeoutSlack::default(),
            has_identity_changed: false,
            clock,
            random,
            duplicate_log: LogThrottle::default(),
            old_node_log: LogThrottle::default(),
        }
    }

    pub(super) const fn identity(&self) -> &Identity {
        self.membership.own()
    }

    pub(super) const fn shutdown(&self) -> Shutdown {
        self.shutdown
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = &Identity> {
        self.membership.peers().map(|peer| peer.identity)
    }

    /// The addresses of current and former peers.
    pub(super) fn known_addresses(&self) -> BTreeSet<SocketAddr> {
        let known = self.swim.known_peers().chain(self.peers());
        let others = known.filter(|it| it.node != self.identity().node);
        others.map(|identity| identity.address()).collect()
    }

    /// The *slack* is the time that is added to timeouts while the event loop or the data plane runs late. Without it,
    /// an overloaded node would blame its peers for its own delays, and remove them.
    pub(super) fn slack(&self, now: Nanos) -> Nanos {
        self.lateness.slack(now).max(self.data_plane.slack())
    }

    pub(super) fn has_leaving_peer(&self) -> bool {
        self.peers().any(|peer| peer.phase == Phase::Leaving)
    }

    pub(super) fn congestion(&self) -> Congestion {
        self.activity.congestion()
    }

    /// The time that is added to the timeouts of joining, and to the grace period of a peer that is reported down.
    pub(super) fn extra_wait(&self, now: Nanos) -> Nanos {
        self.slack(now)
            .saturating_add(self.congestion().peer_backoff())
    }

    /// Records that the event loop has woken up `late` after its deadline.
    pub(super) fn record_lateness(&mut self, now: Nanos, late: Nanos) {
        self.swim.record_lateness(late);
        self.activity.detect_stall(now, late);
        self.lateness.handle_delay(now, late);
    }

    /// The earliest timer of SWIM, the membership and the pool.
    pub(super) fn next_deadline(&self, now: Nanos) -> Option<Nanos> {
        let slack = self.slack(now);
        let next_removal = self.membership.poll_timeout();
        let deadlines = [
            self.swim.next_deadline(),
            next_removal.map(|at| at.saturating_add(self.extra_wait(now))),
            self.pool.poll_timeout(slack),
        ];
        deadlines.into_iter().flatten().min()
    }

    // Applying SWIM's reports on peers.

    pub(super) fn run_swim_timers(&mut self, now: Nanos) {
        let congestion = self.congestion().with_peers(self.swim.cluster_size() - 1);
        let patience = self.slack(now).saturating_add(congestion.patience());
        while let Some(timer) = self.swim.pop_due_timer(now, patience, &self.membership) {
            self.swim.fire(timer);
            self.flush_swim(now);
        }
    }

    /// Sets SWIM's timers, sends its packets and applies its reports. Call this before the event loop waits again.
    pub(super) fn flush_swim(&mut self, now: Nanos) {
        while self.swim.has_output() {
            self.swim
                .set_requested_timers(now, self.slack(now), self.congestion().task_backoff());
            while let Some(packet) = self.swim.poll_packet(now, self.membership.own()) {
                self.pool.send(now, packet);
            }
            while let Some(notification) = self.swim.poll_notification(now) {
                match notification {
                    Notification::PeerUp(identity) => self.handle_peer_up(now, identity),
                    Notification::PeerDown(identity) => self.membership.handle_down(now, &identity),
                    Notification::ThisNodeDown => self.rejoin(now, "declared down by a peer"),
                }
            }
        }
        self.swim.resume_gossip(now);
    }

    fn handle_peer_up(&mut self, now: Nanos, identity: Identity) {
        if is_duplicate(self.identity(), &identity) {
            self.log_duplicate(now, &identity);
            self.yield_to_duplicate(now, identity.address());
            return;
        }
        let known = self.membership.member(&identity.node);
        if known.is_none_or(|known| known.identity.address() != identity.address()) {
            self.discovery.handle_new_address(now, identity.address());
        }
        if identity.phase == Phase::Active {
            self.discovery.handle_active_member(now);
        }
        self.membership.handle_up(now, identity);
    }

    /// Applies SWIM's pending reports, and removes the peers that are down.
    ///
    /// A peer that SWIM reports down stays a member for a grace period, and then for as long as its packets still
    /// arrive, through the data plane or gossip.
    pub(super) fn update_membership(&mut self, now: Nanos) {
        self.flush_swim(now);
        self.swim.adapt_to_cluster_size();
        for node in self.peers_reported_down() {
            // Ping the peer. If it is running, a later call sees its response.
            self.data_plane.probe(&node);
            let by_gossip = self.pool.last_heard(&node);
            let by_data_plane = self.data_plane.last_heard(&node);
            if let Some(heard_at) = by_data_plane.max(by_gossip) {
                self.membership.handle_heard(heard_at, &node);
            }
        }
        // Setting the time back extends every grace period.
        let delayed_now = now.saturating_sub(self.extra_wait(now));
        self.membership.handle_timeout(delayed_now);
    }

    fn peers_reported_down(&self) -> Vec<NodeId> {
        let peers = self.membership.peers();
        let reported = peers.filter(|peer| peer.state == MemberState::DownPending);
        reported.map(|peer| peer.identity.node.clone()).collect()
    }

    // This node's phase.

    /// Enters the active phase, at the end of a join or a rejoin.
    pub(super) fn activate(&mut self, now: Nanos) {
        self.mark_vanished_peers_down(now);
        self.enter_phase(Phase::Active);
    }

    /// A rejoin keeps the membership, but starts SWIM without peers. The new SWIM may never learn of a peer that has
    /// stopped meanwhile, and would then never report it down. So every peer that SWIM does not list as up counts as
    /// reported down.
    ///
    /// If that is most peers, the search has probably failed, as on a starved host. They then get the patience that SWIM
    /// would have had with them.
    fn mark_vanished_peers_down(&mut self, now: Nanos) {
        let up: BTreeSet<_> = self.swim.up_peers().map(|it| &it.node).collect();
        let vanished: Vec<_> = self
            .peers()
            .filter(|it| !up.contains(&it.node))
            .cloned()
            .collect();
        let reported_at = match 2 * vanished.len() > self.peers().count() {
            true => now.saturating_add(self.congestion().patience()),
            false => now,
        };
        for identity in vanished {
            self.membership.handle_down(reported_at, &identity);
        }
    }

    /// The first step of a shutdown: enters the leaving phase, in which this node hands off its counters.
    pub(super) fn start_leaving(&mut self) {
        if self.shutdown == Shutdown::NotStarted {
            self.shutdown = Shutdown::HandingOff;
            self.pool.stop_warning_of_refused_connections();
            self.enter_phase(Phase::Leaving);
        }
    }

    /// The last step of a shutdown: tells the peers that this node is down.
    pub(super) fn depart(&mut self) {
        self.swim.announce_departure();
        self.pool.stop_warning_of_refused_connections();
        self.shutdown = Shutdown::Departed;
    }

    fn enter_phase(&mut self, phase: Phase) {
        if self.identity().phase == phase {
            return;
        }
        let mut own = self.identity().clone();
        own.generation = own.generation.saturating_add(1);
        own.phase = phase;
        tracing::info!(node_id = %own.node, phase = phase.as_str(), "this node enters a phase");
        self.swim.change_identity(own.clone());
        self.set_identity(own);
    }

    // Rejoining.

    /// Takes a new identity, and restarts SWIM and the search for the cluster. `why` is for the log.
    ///
    /// The membership is kept, so that this node still knows which peers own the keys while it rejoins.
    pub(super) fn rejoin(&mut self, now: Nanos, why: &'static str) {
        let phase = match self.shutdown {
            Shutdown::NotStarted => Phase::Joining,
            Shutdown::HandingOff => Phase::Leaving,
            Shutdown::Departed => return,
        };
        let mut own = self.identity().clone();
        own.generation = generation_after(own.generation, &self.clock);
        own.phase = phase;
        tracing::warn!(
            node_id = %own.node,
            generation = own.generation,
            why,
            "this node comes back under a new identity; peers may have declared it down, so check \
             its CPU and network"
        );
        let known_addresses = self.known_addresses();
        let up_addresses = self.swim.up_peers().map(|it| it.address()).collect();
        self.discovery.rejoin(now, &known_addresses, up_addresses);
        // The new SWIM knows no peers, so this forgets which of them were down.
        self.swim = Swim::new(now, own.clone(), self.data_plane.clone(), &mut self.random);
        self.set_identity(own);
    }

    /// Records that `sender` was heard. Rejoins if that shows that this node was isolated.
    pub(super) fn rejoin_if_isolated(&mut self, now: Nanos, sender: &Identity) {
        // A leaving peer declares itself down and then repeats that announcement. Its packets therefore do not show
        // that this node marked it down wrongly.
        let was_isolated = sender.phase != Phase::Leaving && self.swim.proves_isolation(sender);
        // This call ends the period of silence that `proves_isolation` examines, so it must come second.
        self.swim.record_heard(now);
        if was_isolated {
            self.rejoin(now, "isolated");
        }
    }

    /// Rejoins at another IP address. The API address moves too if it had the same IP as the peer address.
    pub(super) fn change_address(&mut self, now: Nanos, ip: IpAddr) {
        let mut own = self.identity().clone();
        if own.api.ip() == own.address().ip() {
            own.api.set_ip(ip);
        }
        own.peer.set_ip(ip);
        self.membership.handle_own(own);
        self.rejoin(now, "its address changed");
    }

    /// Takes a generation above `remembered`, so that peers accept this node's identity.
    ///
    /// Generations follow the wall clock. If the clock was ahead during an earlier boot, peers remember a generation
    /// that is higher than the current one.
    pub(super) fn raise_generation_above(&mut self, remembered: u64) {
        let mut own = self.identity().clone();
        own.generation = generation_after(remembered, &self.clock);
        tracing::warn!(
            node_id = %own.node,
            generation = own.generation,
            "peers remember a higher generation of this node"
        );
        self.swim.change_identity(own.clone());
        self.set_identity(own);
    }

    fn set_identity(&mut self, own: Identity) {
        self.membership.handle_own(own);
        self.has_identity_changed = true;
    }

    /// Whether this node has taken a new identity since the last call.
    pub(super) fn take_identity_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_identity_changed)
    }

    // Duplicates.

    pub(super) fn log_duplicate(&mut self, now: Nanos, other: &Identity) {
        if self.duplicate_log.try_acquire(now) {
            let own = self.identity();
            tracing::warn!(
                node_id = %own.node,
                own = %own.address(),
                own_boot = format_args!("{:016x}", own.boot.0),
                other = %other.address(),
                other_boot = format_args!("{:016x}", other.boot.0),
                "another process uses this node's id; stop one of them or give it another id, and \
                 delete node_id in a copied data directory"
            );
        }
    }

    /// Goes back to joining, and stays out of the cluster for as long as the duplicate at `address` is running.
    pub(super) fn yield_to_duplicate(&mut self, now: Nanos, address: SocketAddr) {
        if self.shutdown == Shutdown::NotStarted && !self.discovery.join.has_duplicate() {
            self.rejoin(now, "another process has its id");
            // Unlike after other rejoins, this node now ignores gossip. Its member list would go stale, so it is reset.
            self.membership = Membership::new(self.identity().clone());
            self.discovery.join.handle_duplicate(address);
        }
    }
}
