//! Watches the links to all peers, and reacts to silence sooner than gossip can declare a member down.
//!
//! The maintenance task calls [`Monitor::check_links`] a few times a second. It acts on how late each peer's reply is:
//! - After [`OVERDUE_AFTER`] the peer is *overdue*. Perhaps only the direct path is broken, so its packets also take a
//!   detour.
//! - After [`UNREACHABLE_AFTER`] it no longer counts towards this node's majority of the cluster.
//!
//! An overloaded node reads replies late, and would blame healthy peers. So it allows them extra time, its *slack*.
//! Only a peer that was asked something can be late; [`Pinger`] chooses whom to ask.
//!
//! The monitor also logs peers whose secret or CA differs, and notices when the cluster refuses this node.
//! [`LinkEvidence`] tells gossip what the links have heard from a peer.

use std::sync::{Arc, atomic::Ordering};

use rand::{
    SeedableRng as _,
    rngs::StdRng,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use tollgate_cluster::{Cause, PING_INTERVAL, TimeoutSlack};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};
use tracing::warn;

use super::{
    Node,
    voters::{Reachability, Voters},
};
use crate::{
    activity::Activity,
    clock::{Clock as _, TokioClock},
    congestion::Congestion,
    gossip::LastHeard,
    link::{Fingerprints, Health, Link},
    routes::{RouteTable, Routes},
    transport::DetourSocket,
    view::View,
};

const OVERDUE_AFTER: Nanos = Nanos::from_millis(250);
const UNREACHABLE_AFTER: Nanos = Nanos::from_millis(750);
/// How long a round-trip sample reflects the current load.
const SAMPLE_LIFETIME: Nanos = Nanos::from_millis(1_500);

#[derive(Debug)]
pub(super) struct Monitor {
    /// A typical recent round trip. It rises when packets queue in this node's sockets, a sign of overload.
    typical_round_trip: Nanos,
    /// Determines whether this node can reach a majority of the cluster.
    voters: Voters,
    pinger: Pinger,
    /// The peers whose secret or CA differed at the last check, so that only a change is logged.
    ca_mismatches: Vec<NodeId>,
    random: StdRng,
    detours: DetourStarter,
}

/// One peer, as a call of [`Monitor::check_links`] finds it.
struct Peer<'a> {
    member: &'a Identity,
    link: &'a Link,
    health: Health,
    /// How long a reply has been awaited, beyond the time that distance and this node's slack explain.
    lateness: Nanos,
    has_detour: bool,
}

impl<'a> Peer<'a> {
    fn new(
        member: &'a Identity,
        link: &'a Link,
        socket: &DetourSocket,
        now: Nanos,
        slack: Nanos,
    ) -> Self {
        let health = link.health();
        let expected_delay = link.round_trip().min(OVERDUE_AFTER).saturating_add(slack);
        Self {
            member,
            link,
            health,
            lateness: health.silence(now).saturating_sub(expected_delay),
            has_detour: socket.detour_via(member.address()).is_some(),
        }
    }

    fn is_overdue(&self) -> bool {
        self.lateness >= OVERDUE_AFTER
    }

    fn is_reachable(&self) -> bool {
        self.health.last_heard.is_some() && self.lateness < UNREACHABLE_AFTER
    }
}

impl Monitor {
    pub(super) fn new(rng_seed: u64) -> Self {
        Self {
            typical_round_trip: Nanos::ZERO,
            voters: Voters::default(),
            pinger: Pinger::default(),
            ca_mismatches: Vec::new(),
            random: StdRng::seed_from_u64(rng_seed),
            detours: DetourStarter::default(),
        }
    }

    /// Updates and publishes the slack, and examines all links once. Returns whether a link needs another check soon.
    pub(super) fn check_links(
        &mut self,
        node: &Node,
        now: Nanos,
        slack: &mut TimeoutSlack,
    ) -> bool {
        slack.handle_delay(now, self.typical_round_trip);
        let slack = slack.slack(now);
        node.local.activity.set_slack(slack);
        let (routes, socket) = (node.routes.load(), &node.transport.socket);
        socket.expire(now);
        let congestion = measure_congestion(&routes, now);
        node.local.activity.set_congestion(now, congestion);
        let round_trips = routes.links().map(|link| link.round_trip());
        node.local.activity.distance.handle_round_trips(round_trips);
        let mut has_link_work = false;
        let mut peers = Vec::with_capacity(routes.view.members.len());
        for (member, link) in routes.peers() {
            // A tick would take this node's stall for the peer's silence, and close a connection with unread replies.
            has_link_work |= node.local.stalls.may_be_replaced(now) || link.tick(now, slack);
            peers.push(Peer::new(member, link, socket, now, slack));
        }
        // Least recently pinged first. Ties are random, since neighbouring names often share a side of a partition.
        peers.shuffle(&mut self.random);
        peers.sort_by_key(|peer| peer.health.last_ping);
        self.typical_round_trip = typical_round_trip(now, &peers);
        if !congestion.is_severe() {
            self.detours
                .start(socket, now, slack, &peers, &mut self.random);
        }
        let reachability = peers.iter().map(|peer| Reachability {
            member: peer.member,
            is_reachable: peer.is_reachable(),
        });
        self.voters.update(node, now, &routes, reachability);
        self.log_ca_mismatches(node, &routes.view);
        // The cluster that refuses this node counts the same keys.
        if node.control.discovery().is_alone_and_refused {
            node.mark_degraded_for(Cause::RefusedBySeed, DEGRADED_AFTER_REFUSAL.into());
        }
        let has_pings_left = self.pinger.run(node, now, slack, &routes.view, &peers);
        // In severe congestion, messages are so far apart that the ticks of an idle node suffice.
        (has_link_work || has_pings_left) && !congestion.is_severe()
    }

    fn log_ca_mismatches(&mut self, node: &Node, view: &View) {
        let mismatches = node.statuses.ca_mismatches(view);
        if !mismatches.is_empty() && mismatches != self.ca_mismatches {
            let peers: Vec<_> = mismatches.iter().map(NodeId::as_str).collect();
            warn!(
                ?peers,
                "secrets or CAs differ between members: new connections will fail; return to the \
                 last rotation step that all nodes had"
            );
        }
        self.ca_mismatches = mismatches;
    }
}

/// With this much slack, overload is the likely cause of silence. Detours would add load, so none is started.
const OVERLOADED_SLACK: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
struct DetourStarter {
    next_at: Nanos,
}

impl DetourStarter {
    /// Gives each peer whose reply is overdue a detour through a random healthy peer, at most once per
    /// [`OVERDUE_AFTER`]. `slack` is the time by which overload has extended this node's timeouts.
    fn start(
        &mut self,
        socket: &DetourSocket,
        now: Nanos,
        slack: Nanos,
        peers: &[Peer<'_>],
        random: &mut StdRng,
    ) {
        if slack >= OVERLOADED_SLACK || now < self.next_at {
            return;
        }
        for peer in peers.iter().filter(|peer| peer.is_overdue()) {
            let relays = peers
                .iter()
                .filter(|it| it.link.is_usable() && !it.is_overdue() && !it.has_detour);
            if let Some(tunnel) = relays.choose(random).and_then(|relay| relay.link.tunnel()) {
                socket.start_detour(now, peer.member.address(), tunnel);
                self.next_at = now.saturating_add(OVERDUE_AFTER);
            }
        }
    }
}

fn measure_congestion(routes: &Routes, now: Nanos) -> Congestion {
    let mut congestion = Congestion {
        peers: Some(routes.view.members.len()),
        ..Congestion::default()
    };
    for (_, link) in routes.peers().filter(|(it, _)| it.phase != Phase::Leaving) {
        link.health().add_to(&mut congestion, now);
    }
    congestion
}

/// The slowest of the faster half of the samples, or zero with fewer than two. This is below the median on purpose,
/// because a few slow peers say nothing about this node.
fn typical_round_trip(now: Nanos, peers: &[Peer<'_>]) -> Nanos {
    let since = now.saturating_sub(SAMPLE_LIFETIME);
    let mut samples: Vec<_> = peers
        .iter()
        .filter_map(|it| it.health.round_trips.sample_since(since))
        .collect();
    samples.sort_unstable();
    let faster_half = &samples[..samples.len() / 2];
    faster_half.last().copied().unwrap_or(Nanos::ZERO)
}

/// Lets gossip consult the links before it declares a member down.
pub(super) struct LinkEvidence {
    routes: Arc<RouteTable>,
    activity: Arc<Activity>,
    clock: TokioClock,
}

impl LinkEvidence {
    pub(super) fn new(
        routes: &Arc<RouteTable>,
        activity: &Arc<Activity>,
        clock: &TokioClock,
    ) -> Self {
        Self {
            routes: Arc::clone(routes),
            activity: Arc::clone(activity),
            clock: clock.clone(),
        }
    }
}

impl LastHeard for LinkEvidence {
    fn last_heard(&self, node: &NodeId) -> Option<Nanos> {
        self.routes.load().link_to(node)?.health().last_heard
    }

    fn probe(&self, node: &NodeId) {
        if let Some(link) = self.routes.load().link_to(node) {
            link.ping_if_due(self.clock.now());
        }
    }

    fn handle_missed_probe(&self, node: &NodeId) {
        let now = self.clock.now();
        let routes = self.routes.load();
        if let Some(link) = routes.link_to(node)
            && link.health().silent_since.is_none()
            && !self.activity.congestion().is_congested()
        {
            link.ping_if_due(now);
        }
    }

    fn silence(&self, node: &NodeId) -> Option<Nanos> {
        let health = self.routes.load().link_to(node)?.health();
        Some(health.silence(self.clock.now()))
    }

    fn has_silent_peer(&self) -> bool {
        let (now, routes) = (self.clock.now(), self.routes.load());
        let is_silent = |link: &Link| {
            link.health().silence(now) > link.round_trip().saturating_add(PING_INTERVAL)
        };
        routes.links().any(|link| is_silent(link))
    }

    fn slack(&self) -> Nanos {
        self.activity.slack()
    }
}

/// How long responses stay marked after the cluster was last found to refuse this node.
const DEGRADED_AFTER_REFUSAL: Nanos = Nanos::from_millis(1_500);
/// How many other peers are pinged when a single one has stopped replying.
const WITNESSES: usize = 4;
/// The minimum time between routine pings while a peer is late or its distance is unknown. Overload lengthens it, up to
/// [`PER_PEER_INTERVAL`], which is also the time between them in a healthy cluster.
const ROUTINE_INTERVAL: Nanos = Nanos::from_millis(200);
/// A peer that was pinged within this time gets no routine ping, and none out of turn either.
const PER_PEER_INTERVAL: Nanos = Nanos::from_millis(900);
/// The same for routine pings of a nearby peer that responds. Gossip's probes watch the path to it meanwhile.
const HEALTHY_PEER_INTERVAL: Nanos = Nanos::from_millis(4_900);
/// With so few peers, a node in a minority has lost them all, so its next probe fails. With more, probes alone would
/// reveal a partition later than pings do.
pub(super) const MAX_PEERS_WATCHED_BY_PROBES: usize = 2;
/// After a change of placement, this many peers are asked for theirs out of turn. If every member asked all others, the
/// cost of a change would grow with the square of the cluster's size.
const PLACEMENT_SAMPLE: usize = 4;
/// The most diverged peers that are pinged at once. A large cluster waits longer, and adds one per [`PING_INTERVAL`].
const MAX_DIVERGED_PINGS: usize = 2;
/// After this node's fingerprints change, peers get this long to follow before a difference counts.
const CONVERGENCE_TIME: Nanos = Nanos::from_millis(400);
/// The minimum time between two fetches of a member list.
const FETCH_INTERVAL: Nanos = Nanos::from_millis(1_500);

/// Chooses which peers to ping. Pinging them all would be too costly in a large cluster, so there are four rules:
///
/// - When a peer stops replying, others are pinged at once, to learn whether this node is the one that is cut off.
/// - *Routine* pings go to one peer after another, and keep the measured round trips current. In a small cluster they
///   are rare while the peers reply to gossip's probes. A peer that misses a probe is pinged at once.
/// - A peer on a detour is pinged out of turn, since that path is in doubt.
/// - A pong carries *fingerprints*: hashes of the peer's policies and of its placement. A peer whose last pong differed
///   from this node has *diverged*, and is asked again out of turn. For the placement, a sample suffices.
///
/// If a new pong still shows another placement, this node may have missed gossip. It fetches that peer's member list.
#[derive(Debug, Default)]
struct Pinger {
    own_fingerprints: Option<Fingerprints>,
    /// When peers should have caught up with `own_fingerprints`.
    converged_at: Nanos,
    next_routine: Nanos,
    next_fetch: Nanos,
    next_diverged: Nanos,
    /// How many more peers may be pinged out of turn because their placement differs.
    placement_pings_left: usize,
}

impl Pinger {
    /// Sends the due pings, and returns whether diverged peers still await one. `peers` is sorted by last ping, oldest
    /// first. `slack` is the extra time that this node allows while it is overloaded.
    fn run(
        &mut self,
        node: &Node,
        now: Nanos,
        slack: Nanos,
        view: &View,
        peers: &[Peer<'_>],
    ) -> bool {
        let own = Fingerprints {
            placement: view.placement.fingerprint(),
            policies: node.server.policies_fingerprint.load(Ordering::Relaxed),
        };
        if self.own_fingerprints != Some(own) {
            self.own_fingerprints = Some(own);
            self.placement_pings_left = PLACEMENT_SAMPLE;
            self.converged_at = now.saturating_add(CONVERGENCE_TIME).saturating_add(slack);
        }
        if node.wants_placements.swap(false, Ordering::Relaxed) {
            self.placement_pings_left = peers.len();
        }
        let congestion = node.local.activity.congestion();
        ping_witnesses(now, peers, congestion.peer_backoff());
        self.fetch_if_placement_differs(node, now, own.placement, peers);

        let (mut diverged, mut routine) = (Vec::new(), Vec::new());
        for peer in peers {
            // A peer whose reply is this late is already pinged by its own link, every `PING_INTERVAL`.
            let is_silent = peer.health.silence(now) > PING_INTERVAL;
            let was_pinged_recently = now < peer.health.last_ping.saturating_add(PER_PEER_INTERVAL);
            if is_silent || was_pinged_recently {
                continue;
            }
            if peer.has_detour {
                peer.link.ping(now);
            } else if now >= self.converged_at && self.has_diverged(peer, own) {
                diverged.push(peer);
            } else if congestion.late > 0 || !may_skip_routine_ping(&peer.health, peers.len(), now)
            {
                routine.push(peer);
            }
        }
        if now >= self.next_routine {
            let is_measuring = send_routine_pings(node, now, &routine);
            let interval = match is_measuring || congestion.late > 0 {
                true => slack.clamp(ROUTINE_INTERVAL, PER_PEER_INTERVAL),
                false => PER_PEER_INTERVAL,
            };
            self.next_routine = now
                .saturating_add(interval)
                .saturating_add(congestion.task_backoff());
        }
        if now >= self.next_diverged {
            self.next_diverged = now
                .saturating_add(node.local.activity.hop_delay())
                .saturating_add(congestion.task_backoff());
            let skipped_ticks = congestion.spread().as_nanos() / PING_INTERVAL.as_nanos();
            let batch = MAX_DIVERGED_PINGS + usize::try_from(skipped_ticks).unwrap_or(0);
            for peer in diverged.drain(..diverged.len().min(batch)) {
                peer.link.ping(now);
                self.placement_pings_left = self.placement_pings_left.saturating_sub(1);
            }
        }
        !diverged.is_empty()
    }

    fn has_diverged(&self, peer: &Peer<'_>, own: Fingerprints) -> bool {
        peer.link.fingerprints().is_none_or(|it| {
            it.policies != own.policies
                || (it.placement != own.placement && self.placement_pings_left > 0)
        })
    }

    fn fetch_if_placement_differs(
        &mut self,
        node: &Node,
        now: Nanos,
        own_placement: u64,
        peers: &[Peer<'_>],
    ) {
        // Ignoring pongs from before `next_fetch` also limits the rate of fetches.
        let pongs_since = self.converged_at.max(self.next_fetch);
        let differs = |peer: &&Peer<'_>| {
            let has_new_pong = peer.health.round_trips.sample_since(pongs_since).is_some();
            has_new_pong && peer.link.fingerprints().map(|it| it.placement) != Some(own_placement)
        };
        if let Some(peer) = peers.iter().find(differs) {
            node.control.fetch_member_list(&peer.member.node);
            self.next_fetch = now
                .saturating_add(FETCH_INTERVAL)
                .saturating_add(node.local.activity.congestion().peer_backoff());
        }
    }
}

fn may_skip_routine_ping(health: &Health, peers: usize, now: Nanos) -> bool {
    peers <= MAX_PEERS_WATCHED_BY_PROBES
        && health.silent_since.is_none()
        && health.round_trips.is_short()
        && now < health.last_ping.saturating_add(HEALTHY_PEER_INTERVAL)
}

/// Pings the least recently pinged peer, and another whose round trip is unconfirmed or too long. Returns whether
/// either has such a round trip.
fn send_routine_pings(node: &Node, now: Nanos, peers: &[&Peer<'_>]) -> bool {
    let needs_measuring = |peer: &&&Peer<'_>| {
        let is_too_slow = || node.timeout_advice(peer.link.round_trip()).is_some();
        peer.health.round_trips.needs_sample() || is_too_slow()
    };
    let to_measure = peers.iter().skip(1).find(needs_measuring);
    for peer in peers.first().into_iter().chain(to_measure) {
        peer.link.ping(now);
    }
    to_measure.is_some() || peers.first().as_ref().is_some_and(needs_measuring)
}

/// Once an active peer's reply is overdue, pings [`WITNESSES`] others. With two such peers this node may have
/// lost the majority, so it pings all others. Pings sent since the latest silence began count towards the number, and so
/// do those within `backoff`.
fn ping_witnesses(now: Nanos, peers: &[Peer<'_>], backoff: Nanos) {
    let (mut overdue, others): (Vec<_>, Vec<_>) = peers.iter().partition(|peer| peer.is_overdue());
    overdue.retain(|peer| peer.member.phase == Phase::Active);
    let silences = overdue.iter().filter_map(|peer| peer.health.silent_since);
    let Some(since) = silences.max() else {
        return;
    };
    let wanted = match overdue.len() {
        1 => WITNESSES,
        _ => peers.len(),
    };
    let (pinged, unpinged): (Vec<_>, Vec<_>) = others
        .into_iter()
        .partition(|peer| peer.health.last_ping > since.min(now.saturating_sub(backoff)));
    for peer in unpinged.iter().take(wanted.saturating_sub(pinged.len())) {
        peer.link.ping(now);
    }
}
