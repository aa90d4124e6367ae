//! Connects the search for the cluster ([`Discovery`](crate::gossip::discovery::Discovery)) to this node's membership.
//!
//! A joining node first *searches* for a member list, and then waits for the counters of the keys that it will own. The
//! timeouts of both steps get extra time, the *slack*, while the node is overloaded. The node looks for lists in
//! *rounds*, each of which dials the seeds and other addresses:
//!
//! - A node that is joining or alone runs *urgent* rounds, and adopts the lists that it finds.
//! - Any other node that is not leaving runs *routine* rounds, to find and merge a cluster that started separately.

use std::net::SocketAddr;

use tollgate_limit::Nanos;
use tollgate_wire::identity::Phase;

use super::{
    local_member::{LocalMember, Shutdown},
    member_sync,
};
use crate::gossip::{
    RoundProgress,
    discovery::{KnownMembers, Urgency},
    list_transfer::{FetchError, MemberList},
    publisher::Publisher,
};

/// When to call [`run_timers`] next.
pub(super) fn next_deadline(local: &LocalMember, now: Nanos) -> Option<Nanos> {
    local
        .discovery
        .poll_timeout(urgency(local), local.extra_wait(now))
}

/// Runs the timeouts of joining, and starts a round if one is due.
pub(super) fn run_timers(local: &mut LocalMember, now: Nanos) {
    let peers = local.membership.peers().map(|peer| peer.identity);
    local
        .discovery
        .join
        .wait_for_silent_members(now, peers, &*local.data_plane);
    let slack = local.extra_wait(now);
    local.discovery.handle_timeout(now, slack);
    if let Some(urgency) = urgency(local) {
        local.discovery.rounds.start_if_due(now, urgency);
    }
}

/// The kind of rounds to run now, if any.
fn urgency(local: &LocalMember) -> Option<Urgency> {
    match local.shutdown() {
        Shutdown::NotStarted if local.discovery.join.must_search() || local.swim.is_alone() => {
            Some(Urgency::Urgent)
        }
        Shutdown::NotStarted => Some(Urgency::Routine),
        // If every peer is leaving too, look for a new node that can take this one's counters.
        Shutdown::HandingOff if local.peers().all(|peer| peer.phase == Phase::Leaving) => {
            Some(Urgency::Routine)
        }
        Shutdown::HandingOff | Shutdown::Departed => None,
    }
}

/// Handles one step of the round with this number, unless that round has been aborted.
pub(super) fn handle_round(
    local: &mut LocalMember,
    publisher: &Publisher,
    now: Nanos,
    number: u64,
    progress: RoundProgress,
) {
    let Some(round) = local.discovery.rounds.running(number) else {
        return;
    };
    let urgency = round.urgency;
    match progress {
        RoundProgress::Resolved(lookups) => {
            let known = known_members(local);
            local.discovery.handle_resolved(now, lookups, known);
        }
        RoundProgress::Response { address, result } => match result {
            Ok(list) => handle_list(local, now, urgency, address, *list),
            Err(error) => handle_failure(local, now, address, error),
        },
        RoundProgress::Done => {
            let known = known_members(local);
            publisher.publish_discovery(local.discovery.finish_round(now, &known));
            if let Some(error) = local.discovery.old_member_in_the_way() {
                publisher.publish_join_failure(error.to_string());
            }
        }
    }
}

fn handle_list(
    local: &mut LocalMember,
    now: Nanos,
    urgency: Urgency,
    dialled: SocketAddr,
    list: MemberList,
) {
    let responder = list.responder.node.clone();
    local.discovery.handle_reached(now, dialled, responder);
    // While another process has this node's id, this node stays out of the cluster.
    if local.discovery.join.has_duplicate() {
        return;
    }
    match urgency {
        Urgency::Urgent => member_sync::adopt(local, now, list),
        Urgency::Routine => member_sync::merge_separate_cluster(local, now, list),
    }
}

fn handle_failure(local: &mut LocalMember, now: Nanos, dialled: SocketAddr, error: FetchError) {
    // If the dialled cluster has a running member with this node's id, a lone active node goes back to joining.
    let is_active_alone = local.discovery.join.is_done() && local.swim.is_alone();
    if is_active_alone && let Some(duplicate) = error.listed_duplicate() {
        local.yield_to_duplicate(now, duplicate);
    } else {
        let own = &local.membership.own().node;
        local.discovery.handle_failure(now, dialled, error, own);
    }
}

fn known_members(local: &LocalMember) -> KnownMembers {
    KnownMembers {
        own: local.identity().clone(),
        peers: local.peers().cloned().collect(),
        addresses_ever_known: local.known_addresses(),
    }
}

/// The counters of the keys that this node will own have arrived.
pub(super) fn handle_counters_received(local: &mut LocalMember, now: Nanos) {
    if local.discovery.join.is_done() {
        return;
    }
    if is_replacing_last_member(local) {
        // A search for an active member would be in vain, and the leaving one has already sent its counters.
        local.discovery.join.end_search(now);
    }
    local.discovery.join.handle_counters_received();
}

/// Whether a peer is leaving and no member is active.
fn is_replacing_last_member(local: &LocalMember) -> bool {
    let has_active_member = !local.membership.placement().members().is_empty();
    !has_active_member && local.peers().any(|peer| peer.phase == Phase::Leaving)
}

pub(super) fn is_ready_to_activate(local: &LocalMember) -> bool {
    local.shutdown() == Shutdown::NotStarted
        && local.discovery.join.is_done()
        && local.identity().phase == Phase::Joining
}
