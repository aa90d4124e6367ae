//! Runs foca, the SWIM library, which does no I/O: fires its timers, sends its packets and applies its notifications.
//!
//! A member that is wrongly declared down must rejoin, and its keys move twice. So plain SWIM is restrained here:
//! - A suspect is declared down only if it is also silent on the *data plane*, the connections that carry checks.
//! - While this node is overloaded and runs late, its timers get extra time, the *slack*.
//! - A node that hears no gossip at all is probably the one at fault, so it tells nobody that others are down.

use bytes::Bytes;
use foca::{Codec as _, Foca, Message, NoCustomBroadcast, OwnedNotification, State, Timer};
use rand::{SeedableRng as _, rngs::StdRng};
use tollgate_limit::Nanos;
use tollgate_wire::identity::{Identity, Phase};

use super::{Driver, Gossiped, timing};
use crate::gossip::{
    codec::{GossipCodec, expects_reply},
    isolation::strip_down_updates,
    pool::Packet,
};

pub(super) type Swim = Foca<Gossiped, GossipCodec, StdRng, NoCustomBroadcast>;

/// Whether this node passes member states on to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spread {
    Gossip,
    KeepLocal,
}

impl Driver {
    pub(super) fn run_foca_timers(&mut self, now: Nanos) {
        while let Some(timer) = self.timers.pop_due(now) {
            // With nothing to spread, hold the timer back. `flush_foca` sets it again.
            if matches!(timer, Timer::PeriodicGossip(_)) && self.foca.updates_backlog() == 0 {
                self.idle_gossip = Some(timer);
                continue;
            }
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer
                && let Some(silence) = self.data_plane_silence(&member_id.0)
            {
                // The suspect responds, so drop the timer. The next failed probe sets it again.
                if silence == Nanos::ZERO {
                    continue;
                }
                let needed = timing::suspicion(self.cluster_size).saturating_add(self.slack(now));
                if silence < needed {
                    let remaining = needed.saturating_sub(silence);
                    self.timers.set(now.saturating_add(remaining), timer);
                    continue;
                }
            }
            if let Err(error) = self.foca.handle_timer(timer, &mut self.outbox) {
                tracing::debug!(%error, "a gossip timer failed");
            }
            self.flush_foca(now);
        }
    }

    /// How long a suspect has left requests unanswered. `None` without a link, or if its id is now at another address.
    fn data_plane_silence(&self, suspect: &Identity) -> Option<Nanos> {
        match self.membership.member(&suspect.node) {
            Some(member) if member.identity.peer != suspect.peer => None,
            _ => self.data_plane.silence(&suspect.node),
        }
    }

    /// Processes all of foca's output. It must run before the event loop waits again.
    pub(super) fn flush_foca(&mut self, now: Nanos) {
        while self.outbox.backlog() > 0 {
            while let Some((after, timer)) = self.outbox.to_schedule() {
                self.schedule(now, after.into(), timer);
            }
            while let Some((to, bytes)) = self.outbox.to_send() {
                if let Some(packet) = self.outgoing_packet(now, &to.0, bytes) {
                    self.pool.send(now, &to.0, packet);
                }
            }
            while let Some(notification) = self.outbox.to_notify() {
                self.handle_notification(now, notification);
            }
        }
        let has_updates = self.foca.updates_backlog() > 0;
        if let Some(timer) = self.idle_gossip.take_if(|_| has_updates) {
            self.timers.set(now, timer);
        }
    }

    fn schedule(&mut self, now: Nanos, mut after: Nanos, timer: Timer<Gossiped>) {
        if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
            // Silence is measured from an unanswered request, so send one.
            self.data_plane.probe(&member_id.0.node);
        }
        if matches!(
            timer,
            Timer::ProbeRandomMember(_)
                | Timer::SendIndirectProbe { .. }
                | Timer::ChangeSuspectToDown { .. }
        ) {
            after = after.saturating_add(self.slack(now));
        } else if matches!(timer, Timer::PeriodicGossip(_)) {
            // The slack allows for the four hops of an indirect probe, and gossip travels only one.
            let one_hop = Nanos::new(self.slack(now).as_nanos() / 4);
            after = after.saturating_add(one_hop);
        }
        self.timers.set(now.saturating_add(after), timer);
    }

    fn outgoing_packet(&self, now: Nanos, to: &Identity, mut bytes: Bytes) -> Option<Packet> {
        let (own, message) = (self.membership.own(), message_of(&bytes));
        // foca also contacts down members, which may include an earlier identity of this node.
        let is_to_self = to.node == own.node || to.peer == own.peer;
        // foca sends `TurnUndead` ("you are down") at the end of every suspicion, even one that was refuted.
        let is_false_notice = message == Some(Message::TurnUndead) && self.is_up(to);
        if is_to_self || is_false_notice {
            return None;
        }
        if self.isolation.is_isolated(now) {
            bytes = strip_down_updates(&bytes)?;
        }
        Some(Packet {
            bytes,
            expects_reply: message.as_ref().is_some_and(expects_reply),
        })
    }

    fn handle_notification(&mut self, now: Nanos, notification: OwnedNotification<Gossiped>) {
        match notification {
            OwnedNotification::MemberUp(member) => self.handle_up(now, member.0),
            OwnedNotification::MemberDown(member) => {
                self.isolation.handle_down(now, &member.0);
                self.membership.handle_down(now, &member.0);
            }
            OwnedNotification::Rename(_was, is) => {
                if self.is_up(&is.0) {
                    self.handle_up(now, is.0);
                }
            }
            OwnedNotification::Defunct => self.rejoin(now, "declared down by a peer"),
            // Never occurs, because foca is not allowed to choose a new identity. `rejoin` does that.
            OwnedNotification::Rejoin(_) => {}
            OwnedNotification::Active => tracing::debug!("gossip has peers"),
            OwnedNotification::Idle => tracing::debug!("gossip has no peers"),
        }
    }

    /// Adds a member that foca reports up, and tells the joiner of a new address or an active member. If the identity
    /// is a *duplicate*, another process with this node's id, this node steps back instead.
    fn handle_up(&mut self, now: Nanos, identity: Identity) {
        if self.detect_duplicate(now, &identity) {
            return self.yield_to_duplicate(now, identity.peer);
        }
        if self
            .membership
            .member(&identity.node)
            .is_none_or(|it| it.identity.peer != identity.peer)
        {
            self.joiner.handle_new_member(now, identity.peer);
        }
        if identity.phase == Phase::Active {
            self.joiner.handle_active_member(now);
        }
        self.membership.handle_up(now, identity);
    }

    /// Reconfigures foca, whose suspicion timeout and gossip rate depend on the cluster size.
    pub(super) fn update_cluster_size(&mut self) {
        let members = self.foca.num_members().saturating_add(1);
        if members == self.cluster_size {
            return;
        }
        self.cluster_size = members;
        if let Err(error) = self.foca.set_config(timing::config(members)) {
            tracing::warn!(%error, "cannot change the gossip settings");
        }
    }

    /// Applies member states to foca.
    pub(super) fn apply_members(
        &mut self,
        members: impl Iterator<Item = foca::Member<Gossiped>>,
        spread: Spread,
    ) {
        let broadcast = spread == Spread::Gossip;
        if let Err(error) = self.foca.apply_many(members, broadcast, &mut self.outbox) {
            tracing::warn!(%error, "cannot apply member updates");
        }
    }

    /// Introduces this node to a peer, which replies with its members.
    pub(super) fn announce_to(&mut self, peer: Identity) {
        if let Err(error) = self.foca.announce(Gossiped(peer), &mut self.outbox) {
            tracing::debug!(%error, "cannot announce this node");
        }
    }

    /// Whether foca has this exact identity, in any state.
    pub(super) fn is_known(&self, identity: &Identity) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.any(|member| member.id().0 == *identity)
    }

    /// Whether foca has this exact identity as alive or suspect.
    fn is_up(&self, identity: &Identity) -> bool {
        let mut up = self.foca.iter_members();
        up.any(|member| member.id().0 == *identity)
    }

    /// Whether foca has this exact identity as down.
    pub(super) fn is_down(&self, identity: &Identity) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.any(|member| member.state() == State::Down && member.id().0 == *identity)
    }
}

fn message_of(mut packet: &[u8]) -> Option<Message<Gossiped>> {
    Some(GossipCodec.decode_header(&mut packet).ok()?.message)
}

pub(super) fn new_foca(own: Identity, random: &mut StdRng) -> Swim {
    let random = StdRng::from_rng(random);
    Foca::new(Gossiped(own), timing::config(1), random, GossipCodec)
}
