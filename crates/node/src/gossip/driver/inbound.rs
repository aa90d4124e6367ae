//! What comes from other nodes: packets, copies of their state, the ends of their connections.
//!
//! Invariant: a packet whose sender is not the node of the connection's certificate changes nothing.

use std::net::{IpAddr, SocketAddr};

use foca::{Codec as _, Header, Member, Message, State};
use quinn::ConnectionError;
use tollgate_cluster::Membership;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};

use super::{Driver, Gossiped, Life};
use crate::{
    gossip::{
        codec::GossipCodec,
        discovery::{Effort, Known},
        events::{Event, Line, Progress, StateAsked},
        identity::generation_after,
        member_list,
        member_list::{Copied, CopyError},
    },
    transport::{NodeConnection, close::CloseCode},
};

/// Nodes with other settings that are remembered; the list starts anew above it.
const MAX_TOLD: usize = 64;
/// Copies at a time; above it no more are started.
const MAX_COPIES: usize = 8;

impl Driver {
    pub(super) fn handle_packet(&mut self, now: Nanos, line: &Line, packet: &[u8]) {
        let mut rest = packet;
        let header: Header<Gossiped> = match GossipCodec.decode_header(&mut rest) {
            Ok(header) => header,
            Err(error) => {
                tracing::warn!(node_id = %line.node, %error, "refused a gossip packet: it is malformed");
                self.pool.close(line, CloseCode::Malformed);
                return;
            }
        };
        let sender = &header.src.0;
        if sender.node != line.node {
            tracing::warn!(
                node_id = %line.node,
                claimed = %sender.node,
                "refused a gossip packet: its sender is not the node of the certificate"
            );
            self.pool.close(line, CloseCode::Malformed);
            return;
        }
        if self.joiner.has_duplicate() {
            return;
        }
        self.pool.handle_heard(now, line, sender.boot);
        self.membership.handle_heard(now, &line.node);
        self.renew_if_cut_off(now, sender);
        if let Err(error) = self.foca.handle_data(packet, &mut self.outbox) {
            tracing::debug!(node_id = %line.node, %error, "a gossip packet was not taken");
        }
        self.correct(&header);
    }

    /// Tells who this node is to one that speaks to whom it was: the library takes nothing of such a packet. Two that change
    /// at once would hear nothing of each other until they took each other for dead.
    fn correct(&mut self, header: &Header<Gossiped>) {
        let own = self.membership.own();
        let is_outdated = header.dst.0.node == own.node && header.dst.0.generation < own.generation;
        let takes_part = matches!(self.life, Life::Member | Life::Leaving);
        if !is_outdated || !takes_part || header.message == Message::Announce {
            return;
        }
        if let Err(error) = self.foca.announce(header.src.clone(), &mut self.outbox) {
            tracing::debug!(%error, "a member was not told who this node is");
        }
    }

    /// Whoever was given up and still speaks was not the one who was cut off, if this node has nobody left or heard
    /// nobody meanwhile. But one that leaves speaks to the last.
    fn renew_if_cut_off(&mut self, now: Nanos, speaker: &Identity) {
        let is_known = self.is_known(speaker);
        let was_deaf = self.hearing.handle_heard(now, speaker, is_known);
        let nobody_left = || self.foca.num_members() == 0 && self.is_down(speaker);
        if speaker.phase != Phase::Leaving && (was_deaf || nobody_left()) {
            self.renew(now, "was cut off");
        }
    }

    pub(super) fn handle_closed(&mut self, now: Nanos, line: &Line, error: &ConnectionError) {
        let Some(left) = self.pool.handle_closed(now, line, error) else {
            return;
        };
        let mut members = self.foca.iter_members().map(Member::id);
        let is_it = |member: &&Gossiped| member.0.node == line.node && member.0.boot == left;
        let member = members.find(is_it).cloned();
        drop(members);
        if let Some(member) = member {
            self.take_in(std::iter::once(Member::down(member)), true);
        }
    }

    pub(super) fn answer_state(&mut self, asked: StateAsked) {
        let StateAsked {
            line,
            theirs,
            answer,
        } = asked;
        if theirs != self.fingerprint {
            self.refuse_settings(&line);
            return;
        }
        let own = Member::alive(self.foca.identity().clone());
        let bytes = member_list::answer(self.fingerprint, &own, self.foca.iter_membership_state());
        tracing::debug!(node_id = %line.node, bytes = bytes.len(), "a member copies the state");
        tokio::spawn(member_list::write_answer(answer, bytes));
    }

    /// One line for each node, however often it comes back.
    fn refuse_settings(&mut self, line: &Line) {
        if self.told_settings.len() >= MAX_TOLD {
            self.told_settings.clear();
        }
        if self.told_settings.insert(line.node.clone()) {
            tracing::warn!(
                node_id = %line.node,
                "refused a node with other cluster settings (name, slots or hash key)"
            );
        }
        let words = "other cluster settings (name, slots or hash key)";
        self.pool.close_saying(line, CloseCode::Refused, words);
    }

    /// Copies the state of a member, if it is known and not being copied.
    pub(super) fn pull(&mut self, node: &NodeId) {
        let Some(member) = self.membership.member(node) else {
            return;
        };
        let identity = member.identity.clone();
        if identity.node == self.membership.own().node
            || self.copying.len() >= MAX_COPIES
            || !self.copying.insert(identity.node.clone())
        {
            return;
        }
        let open = self.pool.connection(&identity.node);
        let (transport, events) = (self.transport.clone(), self.events_in.clone());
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
            if events.send(Event::Copied { node, result }).await.is_err() {
                tracing::trace!("control has ended");
            }
        });
    }

    pub(super) fn handle_copied(
        &mut self,
        now: Nanos,
        node: &NodeId,
        result: Result<Copied, CopyError>,
    ) {
        self.copying.remove(node);
        match result {
            Ok(copied) => self.take_state(now, copied),
            Err(error) => tracing::debug!(node_id = %node, %error, "a state was not copied"),
        }
    }

    /// Takes in what another member knows, and tells it of this node.
    pub(super) fn take_state(&mut self, now: Nanos, copied: Copied) {
        let knows_active = copied.knows_active();
        let Copied {
            from,
            answerer,
            members,
        } = copied;
        self.pool.add(now, from);
        let own = self.membership.own().clone();
        let is_up = |member: &&Member<Gossiped>| member.state() != State::Down;
        let is_own = |member: &&Member<Gossiped>| {
            member.id().0.node == own.node || member.id().0.peer == own.peer
        };
        for member in members.iter().filter(is_up) {
            self.notice_twin(now, &member.id().0);
        }
        let newest_own = members
            .iter()
            .filter(is_own)
            .map(|member| member.id().0.generation)
            .max();
        if newest_own.is_some_and(|newest| newest > own.generation) {
            self.outdo(newest_own.unwrap_or_default());
        } else {
            self.renew_if_cut_off(now, &answerer);
        }
        // What others remember of earlier identities of this node is of no use to it.
        let own = self.membership.own().clone();
        let others = members.into_iter().filter(|member| {
            member.id().0 == own
                || (member.id().0.node != own.node && member.id().0.peer != own.peer)
        });
        self.take_in(others, false);
        if let Err(error) = self
            .foca
            .announce(Gossiped(answerer.clone()), &mut self.outbox)
        {
            tracing::debug!(%error, "this node was not announced");
        }
        self.drain(now);
        self.joiner.handle_answer(now, &answerer.node, knows_active);
    }

    /// Another generation for this node, above one that it is known to have had: its clock went back.
    fn outdo(&mut self, newest: u64) {
        let own = self.membership.own();
        let generation = generation_after(newest, &self.clock);
        let outdone = Identity {
            generation,
            ..own.clone()
        };
        tracing::warn!(node_id = %outdone.node, generation, "this node was known with a later generation");
        if let Err(error) = self
            .foca
            .change_identity(Gossiped(outdone.clone()), &mut self.outbox)
        {
            tracing::warn!(%error, "the new generation was not told");
        }
        self.take_in(std::iter::empty(), true);
        self.be(outdone);
    }
}

/// A joining node takes a member for crashed after this much silence.
const SILENT_AFTER: Nanos = Nanos::from_millis(1_000);

impl Driver {
    /// How hard this node looks for others, if at all.
    pub(super) fn effort(&self) -> Option<Effort> {
        match self.life {
            Life::Member if self.joiner.needs_members() || self.foca.num_members() == 0 => {
                Some(Effort::Urgent)
            }
            Life::Member => Some(Effort::Routine),
            // The last node to leave looks for a newcomer.
            Life::Leaving
                if self
                    .membership
                    .peers()
                    .all(|it| it.identity.phase == Phase::Leaving) =>
            {
                Some(Effort::Routine)
            }
            Life::Leaving | Life::Departing { .. } | Life::Gone => None,
        }
    }

    /// Does the timed work of discovery.
    pub(super) fn discover(&mut self, now: Nanos) {
        let is_silent = |member: &Identity| {
            member.phase == Phase::Active
                && self
                    .last_heard
                    .silence(&member.node)
                    .is_some_and(|it| it >= SILENT_AFTER)
        };
        if !self.joiner.is_done() && self.membership.peers().any(|it| is_silent(it.identity)) {
            self.joiner.handle_silent_member(now);
        }
        self.joiner.handle_timeout(now, self.slack(now));
        if let Some(effort) = self.effort() {
            self.joiner.start_round(now, effort);
        }
    }

    pub(super) fn handle_discovery(&mut self, now: Nanos, round: u64, progress: Progress) {
        let Some(effort) = self.joiner.effort_of(round) else {
            return;
        };
        match progress {
            Progress::Resolved(lookups) => self.joiner.handle_resolved(lookups, self.known()),
            Progress::Response {
                address,
                result: Ok(copied),
            } => {
                self.joiner
                    .handle_reached(now, address, copied.answerer.node.clone());
                match effort {
                    _ if self.joiner.has_duplicate() => {}
                    Effort::Urgent => self.take_state(now, *copied),
                    Effort::Routine => self.merge_group(now, *copied),
                }
            }
            Progress::Response {
                address,
                result: Err(error),
            } => {
                // A copy of a node that started while its seeds were unreachable.
                if let CopyError::DuplicateId {
                    address,
                    is_own: true,
                    ..
                } = &error
                    && self.joiner.is_done()
                    && self.foca.num_members() == 0
                {
                    return self.step_back(now, *address);
                }
                self.joiner
                    .handle_failure(now, address, error, &self.membership.own().node);
            }
            Progress::Done => {
                let discovery = self.joiner.handle_done(now, &self.known());
                self.publisher.publish_discovery(discovery);
            }
        }
    }

    /// Adds the members of another group and spreads them in this one.
    fn merge_group(&mut self, now: Nanos, copied: Copied) {
        let mut known = self.foca.iter_membership_state();
        // Gossip heals a partition by itself, and decides which side rejoins.
        if known.any(|it| it.id().0.boot == copied.answerer.boot) {
            return;
        }
        drop(known);
        self.pool.add(now, copied.from);
        let own = self.membership.own().clone();
        let running = copied.members.into_iter().filter(|member| {
            member.state() != State::Down
                && member.id().0.node != own.node
                && member.id().0.peer != own.peer
        });
        self.take_in(running, true);
        if let Err(error) = self
            .foca
            .announce(Gossiped(copied.answerer), &mut self.outbox)
        {
            tracing::debug!(%error, "cannot announce this node");
        }
    }

    /// Applies an identity from a peer's status. Another process of a known member must come through
    /// gossip, after it has made sure that the known one has stopped.
    pub(super) fn introduce(&mut self, identity: Identity) {
        let own = self.membership.own();
        let known = self.membership.member(&identity.node);
        let is_plausible = identity.node != own.node
            && identity.peer != own.peer
            && known.is_none_or(|it| it.identity.boot == identity.boot);
        if is_plausible
            && !self.joiner.has_duplicate()
            && matches!(self.life, Life::Member | Life::Leaving)
        {
            self.take_in(std::iter::once(Member::alive(Gossiped(identity))), false);
        }
    }

    /// Leaves the cluster to the process at `address`, which has this node's id, for as long as it runs.
    pub(super) fn step_back(&mut self, now: Nanos, address: SocketAddr) {
        if matches!(self.life, Life::Member) && !self.joiner.has_duplicate() {
            self.renew(now, "another process has its id");
            self.membership = Membership::new(self.membership.own().clone());
            self.joiner.suspect_duplicate(address);
        }
    }

    pub(super) fn change_address(&mut self, now: Nanos, ip: IpAddr) {
        let mut own = self.membership.own().clone();
        if own.api.ip() == own.peer.ip() {
            own.api.set_ip(ip);
        }
        own.peer.set_ip(ip);
        self.membership.handle_own(own);
        self.renew(now, "its address changed");
    }

    fn known(&self) -> Known {
        Known {
            members: self
                .membership
                .members()
                .map(|it| it.identity.clone())
                .collect(),
            addresses: self.known_addresses(),
        }
    }
}
