//! Watches the links to all peers, and reacts to silence sooner than gossip can declare a member down.
//!
//! The maintenance task calls [`Monitor::inspect`] a few times a second. It acts on how overdue each peer's reply is:
//! - After [`SUSPECT_AFTER`] the peer is a *suspect*. Perhaps only the direct path is broken, so its packets also take
//!   a *detour*: another member relays them.
//! - After [`UNREACHABLE_AFTER`] it no longer counts towards this node's majority of the cluster.
//!
//! An overloaded node reads replies late, and would suspect healthy peers. So it allows them extra time, its *slack*.
//! Only a peer that was asked something can be overdue; [`pings`] chooses whom to ask.
//!
//! An inspection also logs peers whose secret or CA differs, and checks whether the cluster refuses this node.

mod pings;

use std::sync::Arc;

use rand::{
    SeedableRng as _,
    rngs::StdRng,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::Identity;
use tracing::warn;

use self::pings::Pinger;
use super::{Node, voters::Voters};
use crate::{
    activity::Activity,
    clock::{Clock as _, TokioClock},
    gossip::LastHeard,
    link::{Health, Link},
    routes::RouteTable,
    transport::DetourSocket,
    view::View,
};

const SUSPECT_AFTER: Nanos = Nanos::from_millis(250);
const UNREACHABLE_AFTER: Nanos = Nanos::from_millis(750);
/// With this much slack, overload is the likely cause of silence. Detours would add load, so none is started.
const OVERLOADED_SLACK: Nanos = Nanos::from_millis(1_000);
/// How long a round-trip sample reflects the current load.
const SAMPLE_LIFETIME: Nanos = Nanos::from_millis(1_500);
/// How long responses stay marked as degraded after the last inspection that found the cluster refusing this node.
const SHUT_OUT_FOR: Nanos = Nanos::from_millis(1_500);

#[derive(Debug)]
pub(super) struct Monitor {
    /// A typical recent round trip. It rises when packets queue in this node's sockets, a sign of overload.
    pub(super) typical_round_trip: Nanos,
    voters: Voters,
    pinger: Pinger,
    /// The peers whose secret or CA differed at the last inspection, so that only a change is logged.
    distrusted: Vec<NodeId>,
    random: StdRng,
    next_detours: Nanos,
}

/// One peer during an inspection.
struct Peer<'a> {
    member: &'a Identity,
    link: &'a Link,
    health: Health,
    /// How long a reply has been awaited, beyond the time that distance and this node's slack explain.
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
            pinger: Pinger::default(),
            distrusted: Vec::new(),
            random: StdRng::seed_from_u64(seed),
            next_detours: Nanos::ZERO,
        }
    }

    /// Examines all links once. Returns whether a link needs another inspection soon.
    pub(super) fn inspect(&mut self, node: &Node, now: Nanos, slack: Nanos) -> bool {
        let (routes, socket) = (node.routes.load(), &node.transport.socket);
        socket.expire(now);
        let mut has_link_work = false;
        let peers = routes.peers().map(|(member, link)| {
            has_link_work |= link.tick(now, slack);
            let health = link.health();
            let excused = link.round_trip().min(SUSPECT_AFTER).saturating_add(slack);
            Peer {
                member,
                link,
                health,
                overdue: health.silence(now).saturating_sub(excused),
                has_detour: socket.detour_via(member.peer).is_some(),
            }
        });
        let mut peers: Vec<_> = peers.collect();
        // Least recently pinged first. Ties are random, since neighbouring names often share a side of a partition.
        peers.shuffle(&mut self.random);
        peers.sort_by_key(|peer| peer.health.last_ping);
        self.typical_round_trip = typical_round_trip(now, &peers);
        if slack < OVERLOADED_SLACK {
            self.start_detours(socket, now, &peers);
        }
        let votes = peers.iter().map(|peer| (peer.member, peer.is_reachable()));
        self.voters.count(node, now, &routes, votes);
        self.check_credentials(node, now, &routes.view);
        let has_pings_left = self.pinger.run(node, now, slack, &routes.view, &peers);
        has_link_work || has_pings_left
    }

    /// Logs peers whose secret or CA differs. Marks responses as degraded while this node is *shut
    /// out*: the cluster refuses it, so it keeps separate counts for keys that the cluster also counts.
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
        if node.control.discovery().is_alone_and_refused {
            let until = now.saturating_add(SHUT_OUT_FOR);
            node.local.degradation.set_contested(until);
        }
    }

    /// Gives each suspect a detour through a random healthy peer, at most once per [`SUSPECT_AFTER`].
    fn start_detours(&mut self, socket: &DetourSocket, now: Nanos, peers: &[Peer<'_>]) {
        if now < self.next_detours {
            return;
        }
        for peer in peers.iter().filter(|peer| peer.is_suspect()) {
            let relays = peers
                .iter()
                .filter(|it| it.link.is_usable() && !it.is_suspect() && !it.has_detour);
            let relay = relays.choose(&mut self.random);
            if let Some(tunnel) = relay.and_then(|relay| relay.link.tunnel()) {
                socket.start_detour(now, peer.member.peer, tunnel);
                self.next_detours = now.saturating_add(SUSPECT_AFTER);
            }
        }
    }
}

/// The slowest of the faster half of the samples, or zero with fewer than two. This is below the median on purpose,
/// because a few slow peers say nothing about this node.
fn typical_round_trip(now: Nanos, peers: &[Peer<'_>]) -> Nanos {
    let since = now.saturating_sub(SAMPLE_LIFETIME);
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
            link.ping_if_due(self.clock.now());
        }
    }

    fn silence(&self, node: &NodeId) -> Option<Nanos> {
        let health = self.routes.load().link_to(node)?.health();
        Some(health.silence(self.clock.now()))
    }

    fn slack(&self) -> Nanos {
        self.activity.slack()
    }
}
