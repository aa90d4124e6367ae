//! Chooses which peers to ping. Pinging them all would be too costly in a large cluster, so there are four rules:
//!
//! - When a peer stops replying, others are pinged at once, to learn whether this node is the one that is cut off.
//! - *Routine* pings go to one peer after another, and keep the measured round trips current.
//! - A peer on a *detour* (reached through another member) is pinged out of turn, since that path is in doubt.
//! - A pong carries *fingerprints*: hashes of the peer's policies and of its placement (which member owns which keys).
//!   A peer whose last pong differed from this node has *diverged*, and is asked again out of turn.
//!
//! If a new pong still shows another placement, this node may have missed gossip. It fetches that peer's member list.

use std::sync::atomic::Ordering;

use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::Nanos;
use tollgate_wire::identity::Phase;

use super::{Node, Peer};
use crate::{config::Timeouts, gossip::SMALL_CLUSTER, link::Fingerprints, view::View};

/// How many other peers are pinged when a single one has stopped replying.
const WITNESSES: usize = 4;
/// The minimum time between routine pings. Overload lengthens it, up to [`PER_PEER_INTERVAL`].
const ROUTINE_INTERVAL: Nanos = Nanos::from_millis(200);
/// A peer that was pinged within this time gets no routine ping, and none out of turn either.
const PER_PEER_INTERVAL: Nanos = Nanos::from_millis(900);
/// With this much slack, the node is too overloaded to ping diverged peers out of turn.
const PACING_SLACK: Nanos = PING_INTERVAL;
/// The most diverged peers that are pinged at once.
const MAX_DIVERGED_PINGS: usize = 2;
/// After this node's fingerprints change, peers get this long to follow before a difference counts.
const CONVERGENCE_TIME: Nanos = Nanos::from_millis(400);
/// The minimum time between two fetches of a member list.
const FETCH_INTERVAL: Nanos = Nanos::from_millis(1_500);

#[derive(Debug, Default)]
pub(super) struct Pinger {
    own_fingerprints: Option<Fingerprints>,
    /// When peers should have caught up with `own_fingerprints`.
    converged_at: Nanos,
    next_routine: Nanos,
    next_fetch: Nanos,
}

/// Which of the last three rules applies to a peer. [`ping_witnesses`] implements the first rule.
#[derive(Clone, Copy, Debug)]
enum PingRule {
    /// The peer needs no ping from here.
    Skip,
    Detour,
    Diverged,
    Routine,
}

impl Pinger {
    /// Sends the due pings, and returns whether diverged peers still await one. `peers` is sorted by last ping, oldest
    /// first. `slack` is the extra time that this node allows while it is overloaded.
    pub(super) fn run(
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
            self.converged_at = now.saturating_add(CONVERGENCE_TIME).saturating_add(slack);
        }
        ping_witnesses(now, peers);
        self.fetch_if_placement_differs(node, now, own.placement, peers);

        let (mut diverged, mut routine) = (Vec::new(), Vec::new());
        for peer in peers {
            match self.rule_for(now, peer) {
                PingRule::Skip => {}
                PingRule::Detour => peer.link.ping(now),
                PingRule::Diverged => diverged.push(peer),
                PingRule::Routine => routine.push(peer),
            }
        }
        let is_routine_due = now >= self.next_routine;
        if is_routine_due {
            let interval = slack.clamp(ROUTINE_INTERVAL, PER_PEER_INTERVAL);
            self.next_routine = now.saturating_add(interval);
            send_routine_pings(&node.config.timeouts, now, &routine);
        }
        // After a change all members find that the others have diverged, so a large or overloaded cluster keeps to the
        // routine pace.
        let must_pace = peers.len() > SMALL_CLUSTER || slack >= PACING_SLACK;
        let allowed_pings = match must_pace && !is_routine_due {
            true => 0,
            false => MAX_DIVERGED_PINGS,
        };
        for peer in diverged.iter().take(allowed_pings) {
            peer.link.ping(now);
        }
        diverged.len() > allowed_pings
    }

    fn rule_for(&self, now: Nanos, peer: &Peer<'_>) -> PingRule {
        // A peer whose reply is this late is already pinged by its own link, every `PING_INTERVAL`.
        let is_silent = peer.health.silence(now) > PING_INTERVAL;
        let was_pinged_recently = now < peer.health.last_ping.saturating_add(PER_PEER_INTERVAL);
        if is_silent || was_pinged_recently {
            PingRule::Skip
        } else if peer.has_detour {
            PingRule::Detour
        } else if now >= self.converged_at && peer.link.fingerprints() != self.own_fingerprints {
            PingRule::Diverged
        } else {
            PingRule::Routine
        }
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
            let has_new_pong = peer.health.sample_since(pongs_since).is_some();
            has_new_pong && peer.link.fingerprints().map(|it| it.placement) != Some(own_placement)
        };
        if let Some(peer) = peers.iter().find(differs) {
            node.control.fetch_member_list(&peer.member.node);
            self.next_fetch = now.saturating_add(FETCH_INTERVAL);
        }
    }
}

/// Pings the least recently pinged peer, and another whose round trip is unconfirmed or too long.
fn send_routine_pings(timeouts: &Timeouts, now: Nanos, peers: &[&Peer<'_>]) {
    let to_measure = peers.iter().skip(1).find(|peer| {
        let is_too_slow = || timeouts.advice(peer.link.round_trip()).is_some();
        peer.health.needs_sample() || is_too_slow()
    });
    for peer in peers.first().into_iter().chain(to_measure) {
        peer.link.ping(now);
    }
}

/// Once an active peer's reply is overdue, pings [`WITNESSES`] others. With two such peers this node may have
/// lost the majority, so it pings all others. Pings sent since the latest silence began count towards the number.
fn ping_witnesses(now: Nanos, peers: &[Peer<'_>]) {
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
        .partition(|peer| peer.health.last_ping > since);
    for peer in unpinged.iter().take(wanted.saturating_sub(pinged.len())) {
        peer.link.ping(now);
    }
}
