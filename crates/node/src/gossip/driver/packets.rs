//! Validates what a peer tells this node directly, and passes it on to SWIM.
//!
//! That covers gossip packets, closed connections, and identities sent outside gossip.
//!
//! While a *duplicate* (another process with this node's id) runs, this node stays out of the cluster and adds no peer.
//!
//! Invariant: a packet whose sender does not match the connection's certificate changes nothing.

use foca::{Codec as _, Header, Member, Message};
use quinn::ConnectionError;
use tollgate_limit::Nanos;
use tollgate_wire::identity::{Identity, Phase};

use super::{
    local_member::{LocalMember, Shutdown},
    swim::Spread,
};
use crate::{
    gossip::{
        ConnectionRef,
        codec::GossipCodec,
        identity::{Gossiped, TOO_OLD, is_too_old, shares_id_or_address},
    },
    transport::close::CloseCode,
};

pub(super) fn handle_packet(
    local: &mut LocalMember,
    now: Nanos,
    source: &ConnectionRef,
    packet: &[u8],
) {
    let Some(header) = authentic_header(source, packet) else {
        local.pool.close(source, CloseCode::Malformed);
        return;
    };
    if local.discovery.join.has_duplicate() {
        return;
    }
    let sender = header.src.identity();
    // A node of 0.11.0 may have admitted it. It then stays a member here too, or the placements would differ.
    let is_member = || {
        let member = local.membership.member(&sender.node);
        member.is_some_and(|member| member.identity.boot == sender.boot)
    };
    if is_too_old(sender) && !is_member() {
        if local.old_node_log.try_acquire(now) {
            tracing::warn!(node_id = %source.node, "refused a node that {TOO_OLD}");
        }
        if let Some(connection) = local.pool.find(source) {
            CloseCode::Refused.close_saying(connection, TOO_OLD);
        }
        return;
    }
    local.pool.handle_heard(now, source, sender.boot);
    local.membership.handle_heard(now, &source.node);
    // Hearing from the sender may show that this node was cut off, and wrongly declared its peers down.
    local.rejoin_if_isolated(now, sender);
    if let Err(error) = local.swim.handle_packet(packet) {
        tracing::debug!(node_id = %source.node, %error, "ignored a gossip packet");
    }
    if let Message::Ack(probe_number) = header.message {
        local.swim.handle_ack(&header.src, probe_number);
    }
    announce_if_outdated(local, &header);
}

/// Decodes a packet's header. Logs and returns `None` if it is malformed, or its sender does not match the certificate.
fn authentic_header(source: &ConnectionRef, mut packet: &[u8]) -> Option<Header<Gossiped>> {
    let header = match GossipCodec.decode_header(&mut packet) {
        Ok(header) => header,
        Err(error) => {
            tracing::warn!(
                node_id = %source.node,
                %error,
                "refused a gossip packet: it is malformed; compare the two nodes' versions and \
                 cluster.toml"
            );
            return None;
        }
    };
    let sender = header.src.identity();
    if sender.node != source.node {
        tracing::warn!(
            node_id = %source.node,
            claimed = %sender.node,
            "refused a gossip packet: its sender does not match the certificate; check that \
             node's id and certificate"
        );
        return None;
    }
    Some(header)
}

/// Announces this node's current identity to a peer that addressed an earlier one, because SWIM ignores such packets.
/// Two nodes that change identity at the same time would otherwise ignore each other until both were declared down.
fn announce_if_outdated(local: &mut LocalMember, header: &Header<Gossiped>) {
    let (own, addressee) = (local.identity(), header.dst.identity());
    let is_outdated = addressee.node == own.node && addressee.generation < own.generation;
    if is_outdated && local.shutdown() != Shutdown::Departed && header.message != Message::Announce
    {
        local.swim.announce_to(header.src.identity().clone());
    }
}

/// Marks a peer down at once if it closed the connection because it is leaving.
pub(super) fn handle_closed(
    local: &mut LocalMember,
    now: Nanos,
    source: &ConnectionRef,
    error: &ConnectionError,
) {
    let boot = local.pool.handle_closed(now, source, error);
    if CloseCode::of(error) != Some(CloseCode::Leaving) {
        return;
    }
    // In a large cluster, most connections have carried no gossip that names the peer's boot.
    let is_leaver = |peer: &&Identity| {
        peer.node == source.node
            && boot.map_or(peer.phase == Phase::Leaving, |boot| peer.boot == boot)
    };
    let leaver = local.swim.up_peers().find(is_leaver).cloned();
    if let Some(leaver) = leaver {
        let down = Member::down(Gossiped(leaver));
        local.swim.apply([down], Spread::Gossip);
    }
}

/// Applies an identity that a peer sent ahead of gossip, on the connection that carries rate limit checks.
pub(super) fn handle_introduction(local: &mut LocalMember, identity: Identity) {
    if local.discovery.join.has_duplicate() || local.shutdown() == Shutdown::Departed {
        return;
    }
    // Ignore a new boot of a known member, because the old boot may still run. The new boot starts to gossip by itself
    // once the old one has stopped.
    let known = local.membership.member(&identity.node);
    let is_new_boot = known.is_some_and(|known| known.identity.boot != identity.boot);
    if is_new_boot || shares_id_or_address(&identity, local.identity()) {
        return;
    }
    let alive = Member::alive(Gossiped(identity));
    local.swim.apply([alive], Spread::KeepLocal);
}
