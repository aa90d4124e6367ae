//! Handles input from other nodes: gossip packets, closed connections and member lists.
//!
//! Packets go to foca, the SWIM library. Gossip only reaches nodes that are already known, so a node also fetches whole
//! member lists: from a known peer, or in a discovery *round*, which dials seeds and other addresses.
//!
//! - A node that is joining or alone runs *urgent* rounds. It adopts the list that it finds (`merge_member_list`), and
//!   does not gossip the entries, because the cluster already has them.
//! - Any other node runs *routine* rounds, to find a group that started separately. It gossips that group's members
//!   (`merge_group`), because they are news to its own group.
//!
//! An [`Identity`] has a node id, an address (the field `peer`), a *boot* (one run of the process) and a *generation*,
//! which rises with every change. An identity that was declared down stays down, so its node must *rejoin* under a new
//! one. While a *duplicate* (another process with this node's id) runs, packets and rounds add no members.
//!
//! Invariant: a packet whose sender does not match the connection's certificate changes nothing.

use foca::{Codec as _, Header, Member, Message, State};
use quinn::ConnectionError;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};

use super::{Driver, Gossiped, Lifecycle, swim::Spread};
use crate::{
    gossip::{
        codec::GossipCodec,
        discovery::{KnownMembers, Urgency},
        events::{ConnectionRef, Event, MemberListRequest, Progress},
        member_list::{self, FetchError, MemberList},
    },
    transport::{NodeConnection, close::CloseCode},
};

/// The most nodes with other cluster settings that are remembered. The set is cleared when it is full.
const MAX_LOGGED_MISMATCHES: usize = 64;
/// The most concurrent fetches of member lists.
const MAX_FETCHES: usize = 8;
/// A joining node assumes that a member has crashed after this much silence.
const SILENT_AFTER: Nanos = Nanos::from_millis(1_000);

impl Driver {
    pub(super) fn handle_packet(&mut self, now: Nanos, source: &ConnectionRef, packet: &[u8]) {
        let mut rest = packet;
        let header: Header<Gossiped> = match GossipCodec.decode_header(&mut rest) {
            Ok(header) => header,
            Err(error) => {
                tracing::warn!(node_id = %source.node, %error, "refused a gossip packet: it is malformed");
                self.pool.close(source, CloseCode::Malformed);
                return;
            }
        };
        let sender = &header.src.0;
        if sender.node != source.node {
            tracing::warn!(
                node_id = %source.node,
                claimed = %sender.node,
                "refused a gossip packet: its sender does not match the certificate"
            );
            self.pool.close(source, CloseCode::Malformed);
            return;
        }
        if self.joiner.has_duplicate() {
            return;
        }
        self.pool.handle_heard(now, source, sender.boot);
        self.membership.handle_heard(now, &source.node);
        self.rejoin_if_isolated(now, sender);
        if let Err(error) = self.foca.handle_data(packet, &mut self.outbox) {
            tracing::debug!(node_id = %source.node, %error, "ignored a gossip packet");
        }
        self.announce_if_outdated(&header);
    }

    /// Announces the current identity to a peer that addressed an earlier one, because foca ignores such packets. Two
    /// nodes that change identity at the same time would otherwise ignore each other until both were declared down.
    fn announce_if_outdated(&mut self, header: &Header<Gossiped>) {
        let own = self.membership.own();
        let is_outdated = header.dst.0.node == own.node && header.dst.0.generation < own.generation;
        let is_running = matches!(self.lifecycle, Lifecycle::Member | Lifecycle::Leaving);
        if is_outdated && is_running && header.message != Message::Announce {
            self.announce_to(header.src.0.clone());
        }
    }

    /// Rejoins if hearing from `sender` shows that this node was cut off, and has marked running members down.
    ///
    /// Rejoining discards the member list with those wrong entries. Either of two signs is enough:
    ///
    /// - `was_isolated`: this node marked members down while it received no gossip at all. If it already knows the
    ///   sender's identity, then the sender has not restarted, and the cluster was running all along.
    /// - `is_alone`: this node has marked every peer down, including `sender`.
    ///
    /// A leaving sender proves nothing, because it keeps sending after it is down.
    fn rejoin_if_isolated(&mut self, now: Nanos, sender: &Identity) {
        let is_known = self.is_known(sender);
        let was_isolated = self.isolation.handle_heard(now, sender, is_known);
        let is_alone = || self.foca.num_members() == 0 && self.is_down(sender);
        if sender.phase != Phase::Leaving && (was_isolated || is_alone()) {
            self.rejoin(now, "isolated");
        }
    }

    /// Marks a peer down at once if it closed the connection because it is leaving.
    pub(super) fn handle_closed(
        &mut self,
        now: Nanos,
        source: &ConnectionRef,
        error: &ConnectionError,
    ) {
        let Some(left_boot) = self.pool.handle_closed(now, source, error) else {
            return;
        };
        let is_leaver = |it: &&Gossiped| it.0.node == source.node && it.0.boot == left_boot;
        let leaver = self.foca.iter_members().map(Member::id).find(is_leaver);
        if let Some(member) = leaver.cloned() {
            self.apply_members(std::iter::once(Member::down(member)), Spread::Gossip);
        }
    }

    pub(super) fn serve_member_list(&mut self, request: MemberListRequest) {
        let MemberListRequest {
            source,
            fingerprint,
            response,
        } = request;
        if fingerprint != self.fingerprint {
            self.refuse_settings(&source);
            return;
        }
        let own = Member::alive(self.foca.identity().clone());
        let bytes =
            member_list::encode_response(self.fingerprint, &own, self.foca.iter_membership_state());
        tracing::debug!(node_id = %source.node, bytes = bytes.len(), "serving the member list");
        tokio::spawn(member_list::write_response(response, bytes));
    }

    /// Closes the connection of a node with other cluster settings. Each such node is logged once.
    fn refuse_settings(&mut self, source: &ConnectionRef) {
        if self.logged_mismatches.len() >= MAX_LOGGED_MISMATCHES {
            self.logged_mismatches.clear();
        }
        if self.logged_mismatches.insert(source.node.clone()) {
            tracing::warn!(
                node_id = %source.node,
                "refused a node with other cluster settings (name, slots or hash key)"
            );
        }
        let reason = "other cluster settings (name, slots or hash key)";
        if let Some(connection) = self.pool.find(source) {
            CloseCode::Refused.close_saying(connection, reason);
        }
    }

    /// Starts to fetch a known peer's member list. The result arrives in [`handle_fetched`](Self::handle_fetched).
    pub(super) fn fetch_member_list(&mut self, node: &NodeId) {
        let Some(member) = self.membership.member(node) else {
            return;
        };
        let identity = member.identity.clone();
        if identity.node == self.membership.own().node
            || self.fetching.len() >= MAX_FETCHES
            || !self.fetching.insert(identity.node.clone())
        {
            return;
        }
        let open = self.pool.connection(&identity.node);
        let (transport, events) = (self.transport.clone(), self.events_tx.clone());
        let fingerprint = self.fingerprint;
        tokio::spawn(async move {
            let node = identity.node.clone();
            let from = match open {
                Some(connection) => Ok(NodeConnection {
                    connection,
                    node: node.clone(),
                }),
                None => transport.connect_gossip(identity.peer, Some(&node)).await,
            };
            let result = match from {
                Ok(from) => member_list::fetch(from, fingerprint).await,
                Err(error) => Err(error.into()),
            };
            Event::Fetched { node, result }.send(&events).await;
        });
    }

    pub(super) fn handle_fetched(
        &mut self,
        now: Nanos,
        node: &NodeId,
        result: Result<MemberList, FetchError>,
    ) {
        self.fetching.remove(node);
        match result {
            Ok(fetched) => self.merge_member_list(now, fetched),
            Err(error) => tracing::debug!(node_id = %node, %error, "cannot fetch a member list"),
        }
    }

    /// Adopts a fetched member list, announces this node to the responder, and reports the progress to the joiner.
    pub(super) fn merge_member_list(&mut self, now: Nanos, fetched: MemberList) {
        let has_active_member = fetched.has_active_member();
        let MemberList {
            from,
            responder,
            members,
        } = fetched;
        self.pool.add(now, from);
        let own = self.membership.own().clone();
        let is_up = |member: &&Member<Gossiped>| member.state() != State::Down;
        let is_own = |member: &&Member<Gossiped>| shares_id_or_address(&member.id().0, &own);
        for member in members.iter().filter(is_up) {
            self.detect_duplicate(now, &member.id().0);
        }
        // Peers prefer the highest generation for an id or address. If they remember a higher one than this node's,
        // from an earlier process, this node must outrank it to be accepted.
        let newest_own = members
            .iter()
            .filter(is_own)
            .map(|member| member.id().0.generation)
            .max();
        if let Some(newest) = newest_own.filter(|newest| *newest > own.generation) {
            self.raise_generation(newest);
        } else {
            self.rejoin_if_isolated(now, &responder);
        }
        // Either branch may have changed this node's identity. Skip the entries for its earlier identities, but keep
        // the one for the current identity, so that foca learns whether peers suspect it.
        let own = self.membership.own().clone();
        let entries = members
            .into_iter()
            .filter(|member| member.id().0 == own || !shares_id_or_address(&member.id().0, &own));
        self.apply_members(entries, Spread::KeepLocal);
        self.announce_to(responder.clone());
        self.flush_foca(now);
        self.joiner
            .handle_member_list(now, &responder.node, has_active_member);
    }

    /// Discovery is urgent while this node needs a member list or is alone, and routine otherwise. `None` stops it.
    pub(super) fn discovery_urgency(&self) -> Option<Urgency> {
        let mut phases = self.membership.peers().map(|peer| peer.identity.phase);
        match self.lifecycle {
            Lifecycle::Member if self.joiner.needs_members() || self.foca.num_members() == 0 => {
                Some(Urgency::Urgent)
            }
            Lifecycle::Member => Some(Urgency::Routine),
            // A leaving node hands off its counters. If every peer is leaving too, look for a new node to take them.
            Lifecycle::Leaving if phases.all(|it| it == Phase::Leaving) => Some(Urgency::Routine),
            // Departing is the step after that handoff.
            Lifecycle::Leaving | Lifecycle::Departing { .. } | Lifecycle::Gone => None,
        }
    }

    /// Runs the timers of joining, and starts a discovery round if one is due.
    ///
    /// A joining node waits for the counters of its future keys. If their owner has crashed, they can come from a
    /// replica only once that owner is declared down. So a silent member extends the wait.
    pub(super) fn discover(&mut self, now: Nanos) {
        let is_silent = |member: &Identity| {
            // The data plane has the connections that carry checks.
            let silence = self.data_plane.silence(&member.node);
            member.phase == Phase::Active && silence.is_some_and(|it| it >= SILENT_AFTER)
        };
        if !self.joiner.is_done() && self.membership.peers().any(|it| is_silent(it.identity)) {
            self.joiner.handle_silent_member(now);
        }
        // The slack extends the timeout while this node is overloaded.
        self.joiner.handle_timeout(now, self.slack(now));
        if let Some(urgency) = self.discovery_urgency() {
            self.joiner.start_round(now, urgency);
        }
    }

    pub(super) fn handle_discovery(&mut self, now: Nanos, round: u64, progress: Progress) {
        let Some(urgency) = self.joiner.urgency_of(round) else {
            return;
        };
        match progress {
            Progress::Resolved(lookups) => {
                self.joiner.handle_resolved(lookups, self.known_members());
            }
            Progress::Response {
                address,
                result: Ok(fetched),
            } => {
                self.joiner
                    .handle_reached(now, address, fetched.responder.node.clone());
                match urgency {
                    _ if self.joiner.has_duplicate() => {}
                    Urgency::Urgent => self.merge_member_list(now, *fetched),
                    Urgency::Routine => self.merge_group(now, *fetched),
                }
            }
            Progress::Response {
                address,
                result: Err(error),
            } => {
                // `is_own` means that the id which two processes share is this node's. If this node is active but
                // alone, it yields: it goes back to joining, and stays there for as long as the other process runs.
                if let FetchError::DuplicateId {
                    address,
                    is_own: true,
                    ..
                } = &error
                    && self.joiner.is_done()
                    && self.foca.num_members() == 0
                {
                    return self.yield_to_duplicate(now, *address);
                }
                self.joiner
                    .handle_failure(now, address, error, &self.membership.own().node);
            }
            Progress::Done => {
                let discovery = self.joiner.finish_round(now, &self.known_members());
                self.publisher.publish_discovery(discovery);
            }
        }
    }

    /// Merges the members of a separately started group, and gossips them to this one.
    fn merge_group(&mut self, now: Nanos, fetched: MemberList) {
        let mut known = self.foca.iter_membership_state();
        // A known responder is a member or is across a partition, which gossip heals by itself.
        if known.any(|it| it.id().0.boot == fetched.responder.boot) {
            return;
        }
        drop(known);
        self.pool.add(now, fetched.from);
        let own = self.membership.own().clone();
        let running = fetched.members.into_iter().filter(|member| {
            member.state() != State::Down && !shares_id_or_address(&member.id().0, &own)
        });
        self.apply_members(running, Spread::Gossip);
        self.announce_to(fetched.responder);
    }

    /// Applies an identity that a peer sent directly, ahead of gossip. A new boot of a known member
    /// is ignored, because the old boot may still run. The new one starts to gossip once the old one has stopped.
    pub(super) fn introduce(&mut self, identity: Identity) {
        let own = self.membership.own();
        let known = self.membership.member(&identity.node);
        let is_plausible = !shares_id_or_address(&identity, own)
            && known.is_none_or(|it| it.identity.boot == identity.boot);
        if is_plausible
            && !self.joiner.has_duplicate()
            && matches!(self.lifecycle, Lifecycle::Member | Lifecycle::Leaving)
        {
            self.apply_members(
                std::iter::once(Member::alive(Gossiped(identity))),
                Spread::KeepLocal,
            );
        }
    }

    fn known_members(&self) -> KnownMembers {
        let members = self.membership.members().map(|it| it.identity.clone());
        KnownMembers {
            members: members.collect(),
            addresses: self.known_addresses(),
        }
    }
}

fn shares_id_or_address(one: &Identity, other: &Identity) -> bool {
    one.node == other.node || one.peer == other.peer
}
