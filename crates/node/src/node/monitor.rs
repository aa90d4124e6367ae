//! Watches the links to all peers. Silence can mean that a peer is down, that one path is broken, or that this node is
//! cut off. On each *turn* of the maintenance task, the monitor acts on how long each peer has been silent:
//!
//! - After [`SUSPECT_AFTER`] a peer is a *suspect*. Its packets also take a *detour* through another member.
//! - After [`UNREACHABLE_AFTER`] it no longer counts towards this node's majority.
//!
//! A healthy node pings one or two peers a turn, whatever the size of the cluster. One suspect makes it ping a few
//! others. Two suspects make it ping all the others, because it may have lost the majority.
//!
//! A pong carries *fingerprints*: hashes of the peer's placement and policies. If the placement differs, this node
//! may have missed some gossip, so it fetches the peer's member list.

use std::sync::{Arc, atomic::Ordering};

use rand::{
    SeedableRng as _,
    rngs::StdRng,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};
use tracing::warn;

use super::{Node, voters::Voters};
use crate::{
    activity::Activity,
    clock::{Clock as _, TokioClock},
    config::timeouts,
    gossip::{LastHeard, SMALL_CLUSTER},
    link::{Fingerprints, Health, Link},
    routes::RouteTable,
    transport::DetourSocket,
    view::View,
};

/// A peer that has been silent for this long is a suspect.
const SUSPECT_AFTER: Nanos = Nanos::from_millis(250);
/// A peer that has been silent for this long does not count towards the quorum.
const UNREACHABLE_AFTER: Nanos = Nanos::from_millis(750);
/// *Slack* is the extra time that this node allows its peers because it runs late itself. With this much slack,
/// overload is the likely cause of silence. Detours would add load, so the monitor starts none.
const OVERLOADED: Nanos = Nanos::from_millis(1_000);
/// The minimum time between routine pings of one peer.
const PING_SPACING: Nanos = Nanos::from_millis(900);
/// Peers' fingerprints are compared only once this node's own have been stable for this long.
const STABLE_AFTER: Nanos = Nanos::from_millis(400);
/// How long a round-trip sample reflects the current load.
const RECENT: Nanos = Nanos::from_millis(1_500);
/// The most pings of one turn that refresh a fingerprint.
const MAX_REFRESHES: usize = 2;
/// How many other peers are pinged when one is a suspect.
const WITNESSES: usize = 4;
/// The minimum time between two rounds of routine pings. Slack lengthens it, up to [`PING_SPACING`].
const ROUTINE_INTERVAL: Nanos = Nanos::from_millis(200);

#[derive(Debug)]
pub(super) struct Monitor {
    /// The median of the recent round trips, erring low. Unlike a timer, it shows packets queueing in sockets.
    pub(super) typical_round_trip: Nanos,
    voters: Voters,
    distrusted: Vec<NodeId>,
    random: StdRng,
    fingerprints: Option<Fingerprints>,
    stable_from: Nanos,
    next_detours: Nanos,
    next_routine: Nanos,
    next_pull: Nanos,
}

/// One peer during a turn.
struct Peer<'a> {
    member: &'a Identity,
    link: &'a Link,
    health: Health,
    /// Its silence, minus its round trip (at most [`SUSPECT_AFTER`]) and this node's slack.
    overdue: Nanos,
    has_detour: bool,
}

impl Peer<'_> {
    fn is_suspect(&self) -> bool {
        self.overdue >= SUSPECT_AFTER
    }

    fn is_reachable(&self) -> bool {
        self.health.last_heard.is_some() && self.overdue < UNREACHABLE_AFTER
    }
}

impl Monitor {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            typical_round_trip: Nanos::ZERO,
            voters: Voters::default(),
            distrusted: Vec::new(),
            random: StdRng::seed_from_u64(seed),
            fingerprints: None,
            stable_from: Nanos::ZERO,
            next_detours: Nanos::ZERO,
            next_routine: Nanos::ZERO,
            next_pull: Nanos::ZERO,
        }
    }

    /// Examines all links once. Returns whether a link needs another turn soon.
    pub(super) fn turn(&mut self, node: &Node, now: Nanos, slack: Nanos) -> bool {
        let (routes, socket) = (node.routes.load(), &node.transport.socket);
        socket.expire(now);
        let mut has_work = false;
        let peers = routes.peers().map(|(member, link)| {
            has_work |= link.tick(now, slack);
            let health = link.health();
            let excused = link.round_trip().min(SUSPECT_AFTER).saturating_add(slack);
            Peer {
                member,
                link,
                health,
                overdue: health.silence(now).saturating_sub(excused),
                has_detour: socket.relay_to(member.peer).is_some(),
            }
        });
        let mut peers: Vec<_> = peers.collect();
        // Random among equals: neighbouring names are often on the same side of a partition.
        peers.shuffle(&mut self.random);
        peers.sort_by_key(|peer| peer.health.last_ping);
        let fingerprints = Fingerprints {
            placement: routes.view.placement.fingerprint(),
            policies: node.server.policies_fingerprint.load(Ordering::Relaxed),
        };
        if self.fingerprints.replace(fingerprints) != Some(fingerprints) {
            self.stable_from = now.saturating_add(STABLE_AFTER).saturating_add(slack);
        }
        self.typical_round_trip = median_round_trip(now, &peers);
        if slack < OVERLOADED {
            self.divert(socket, now, &peers);
        }
        let votes = peers.iter().map(|peer| (peer.member, peer.is_reachable()));
        self.voters.count(node, now, &routes, votes);
        self.check_credentials(node, now, &routes.view);
        ping_witnesses(now, &peers);
        self.repair_view(node, now, &peers);
        self.send_routine_pings(node, now, &peers) || has_work
    }

    /// Logs peers whose CA differs, and marks responses as degraded while this node's seeds refuse it.
    fn check_credentials(&mut self, node: &Node, now: Nanos, view: &View) {
        let distrusted = node.server.statuses.distrusted(view);
        if !distrusted.is_empty() && distrusted != self.distrusted {
            let peers: Vec<_> = distrusted.iter().map(NodeId::as_str).collect();
            warn!(
                ?peers,
                "secrets or CAs differ between members: new connections will fail"
            );
        }
        self.distrusted = distrusted;
        if node.control.discovery().is_shut_out {
            node.owner
                .degradation
                .set_contested(now.saturating_add(RECENT));
        }
    }

    /// Pings responsive peers, but skips those pinged within [`PING_SPACING`]. `peers` is sorted by last ping.
    /// - Every peer with a detour gets a ping.
    /// - A *stale* peer has other fingerprints than this node. At most [`MAX_REFRESHES`] of them get a ping.
    /// - Of the rest, the first gets a ping once per routine interval. So does one with a long or unknown round trip.
    ///
    /// Returns whether stale peers are still waiting for a ping.
    fn send_routine_pings(&mut self, node: &Node, now: Nanos, peers: &[Peer<'_>]) -> bool {
        let slack = node.owner.activity.slack();
        let (mut stale, mut routine) = (Vec::new(), Vec::new());
        for peer in peers
            .iter()
            .filter(|peer| peer.health.silence(now) <= PING_INTERVAL)
        {
            if now < peer.health.last_ping.saturating_add(PING_SPACING) {
                break;
            } else if peer.has_detour {
                peer.link.ping(now);
            } else if now >= self.stable_from && peer.link.fingerprints() != self.fingerprints {
                stale.push(peer);
            } else {
                routine.push(peer);
            }
        }
        // After a change every member pings every other, which a large cluster must spread over time.
        let mut max_pings = if slack < PING_INTERVAL && peers.len() <= SMALL_CLUSTER {
            MAX_REFRESHES
        } else {
            0
        };
        if now >= self.next_routine {
            self.next_routine = now.saturating_add(slack.clamp(ROUTINE_INTERVAL, PING_SPACING));
            max_pings = MAX_REFRESHES;
            let slow = routine.iter().skip(1).find(|peer| {
                peer.health.needs_sample()
                    || timeouts::advice(&node.config.timeouts, peer.link.round_trip()).is_some()
            });
            routine
                .first()
                .into_iter()
                .chain(slow)
                .for_each(|peer| peer.link.ping(now));
        }
        stale
            .iter()
            .take(max_pings)
            .for_each(|peer| peer.link.ping(now));
        stale.len() > max_pings
    }

    fn repair_view(&mut self, node: &Node, now: Nanos, peers: &[Peer<'_>]) {
        let placement = |it: Option<Fingerprints>| it.map(|it| it.placement);
        let since = self.stable_from.max(self.next_pull);
        let mut fresh = peers
            .iter()
            .filter(|peer| peer.health.sample_since(since).is_some());
        if let Some(peer) =
            fresh.find(|it| placement(it.link.fingerprints()) != placement(self.fingerprints))
        {
            node.control.pull(&peer.member.node);
            self.next_pull = now.saturating_add(RECENT);
        }
    }

    /// Gives each suspect a detour through a random healthy peer, at most once per [`SUSPECT_AFTER`].
    fn divert(&mut self, socket: &DetourSocket, now: Nanos, peers: &[Peer<'_>]) {
        if now < self.next_detours {
            return;
        }
        for peer in peers.iter().filter(|peer| peer.is_suspect()) {
            let relays = peers
                .iter()
                .filter(|it| it.link.is_usable() && !it.is_suspect() && !it.has_detour);
            if let Some(tunnel) = relays
                .choose(&mut self.random)
                .and_then(|it| it.link.tunnel())
            {
                socket.divert(now, peer.member.peer, tunnel);
                self.next_detours = now.saturating_add(SUSPECT_AFTER);
            }
        }
    }
}

/// Finds out which other peers still respond after one has fallen silent.
fn ping_witnesses(now: Nanos, peers: &[Peer<'_>]) {
    let suspects = peers
        .iter()
        .filter(|peer| peer.is_suspect() && peer.member.phase == Phase::Active);
    let Some(since) = suspects
        .clone()
        .filter_map(|peer| peer.health.silent_since)
        .max()
    else {
        return;
    };
    let wanted = if suspects.count() > 1 {
        peers.len()
    } else {
        WITNESSES
    };
    let others = peers.iter().filter(|peer| !peer.is_suspect());
    let (pinged, unpinged): (Vec<_>, Vec<_>) =
        others.partition(|peer| peer.health.last_ping > since);
    for peer in unpinged.iter().take(wanted.saturating_sub(pinged.len())) {
        peer.link.ping(now);
    }
}

/// Zero with fewer than two samples: one slow peer says nothing about this node.
fn median_round_trip(now: Nanos, peers: &[Peer<'_>]) -> Nanos {
    let since = now.saturating_sub(RECENT);
    let mut samples: Vec<_> = peers
        .iter()
        .filter_map(|it| it.health.sample_since(since))
        .collect();
    samples.sort_unstable();
    (samples.len() / 2)
        .checked_sub(1)
        .map_or(Nanos::ZERO, |middle| samples[middle])
}

/// Lets gossip consult the links before it declares a member down.
pub(super) struct LinkEvidence {
    pub(super) routes: Arc<RouteTable>,
    pub(super) activity: Arc<Activity>,
    pub(super) clock: TokioClock,
}

impl LastHeard for LinkEvidence {
    fn last_heard(&self, node: &NodeId) -> Option<Nanos> {
        self.routes.load().link_to(node)?.health().last_heard
    }

    fn probe(&self, node: &NodeId) {
        if let Some(link) = self.routes.load().link_to(node) {
            link.probe(self.clock.now());
        }
    }

    fn silence(&self, node: &NodeId) -> Option<Nanos> {
        Some(
            self.routes
                .load()
                .link_to(node)?
                .health()
                .silence(self.clock.now()),
        )
    }

    fn slack(&self) -> Nanos {
        self.activity.slack()
    }
}
