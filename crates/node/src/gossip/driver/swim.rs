//! Wraps foca, the SWIM library. It does no I/O: the caller fires its timers, and polls its packets and notifications.
//!
//! A member that is wrongly declared down must rejoin the cluster, and its keys move twice. So SWIM is restrained here:
//! - A suspect is declared down only if it is also silent on the *data plane*, the connections that carry checks.
//! - While this node is overloaded and runs late, its timers get extra time, the *slack*.
//! - While many peers are late, it probes and gossips less often, and waits longer for a suspect.
//! - A node that hears no gossip at all is probably *isolated* itself, so it tells no peer that others are down.

use std::sync::Arc;

use bytes::Bytes;
use foca::{
    AccumulatingRuntime, Codec as _, Foca, Member, Message, NoCustomBroadcast, OwnedNotification,
    State, Timer,
};
use rand::{SeedableRng as _, rngs::StdRng};
use tollgate_cluster::Membership;
use tollgate_limit::Nanos;
use tollgate_wire::identity::Identity;

use crate::gossip::{
    LastHeard,
    codec::{GossipCodec, expects_reply, strip_down_updates},
    identity::{Gossiped, identity_of},
    isolation::{IsolationDetector, Sender},
    pool::Packet,
    swim_intervals::{self, Timers},
};

/// The extra wait for a suspect that has never responded to this node. It may be busy with the handshakes of many new
/// members, which a node that has just joined cannot know. Members that have heard it do not wait.
const FIRST_RESPONSE_PATIENCE: Nanos = Nanos::from_millis(8_000);

pub(super) struct Swim {
    foca: Foca<Gossiped, GossipCodec, StdRng, NoCustomBroadcast>,
    /// The packets, timer requests and notifications that foca has produced.
    outbox: AccumulatingRuntime<Gossiped>,
    timers: Timers,
    /// The periodic gossip timer, parked while there are no updates to spread.
    parked_gossip_timer: Option<Timer<Gossiped>>,
    /// The number of the latest probe.
    probe_number: Option<u8>,
    /// The number of members for which foca is configured.
    cluster_size: usize,
    isolation: IsolationDetector,
    data_plane: Arc<dyn LastHeard>,
}

#[derive(Debug)]
pub(super) enum Notification {
    /// A peer is new, is back, or has a new identity.
    PeerUp(Identity),
    PeerDown(Identity),
    /// A peer has declared this node down.
    ThisNodeDown,
}

/// Whether this node passes member states on to others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Spread {
    Gossip,
    KeepLocal,
}

/// What the data plane says about a suspect whose suspicion timeout has ended.
enum SuspectVerdict {
    Responding,
    /// It is silent, but must stay so for this much longer.
    WaitFor(Nanos),
    Down,
}

impl Swim {
    /// Starts without peers.
    pub(super) fn new(
        now: Nanos,
        own: Identity,
        data_plane: Arc<dyn LastHeard>,
        random: &mut StdRng,
    ) -> Self {
        let random = StdRng::from_rng(random);
        Self {
            foca: Foca::new(
                Gossiped(own),
                swim_intervals::config(1),
                random,
                GossipCodec,
            ),
            outbox: AccumulatingRuntime::new(),
            timers: Timers::default(),
            parked_gossip_timer: None,
            probe_number: None,
            cluster_size: 1,
            isolation: IsolationDetector::new(now),
            data_plane,
        }
    }

    // The members.

    pub(super) fn own_state(&self) -> Member<Gossiped> {
        Member::alive(self.foca.identity().clone())
    }

    /// Every peer with its state: alive, suspect or down.
    pub(super) fn peer_states(&self) -> impl Iterator<Item = &Member<Gossiped>> {
        self.foca.iter_membership_state()
    }

    /// The peers in any state.
    pub(super) fn known_peers(&self) -> impl Iterator<Item = &Identity> {
        self.peer_states().map(identity_of)
    }

    /// The peers that are alive or suspect.
    pub(super) fn up_peers(&self) -> impl Iterator<Item = &Identity> {
        self.foca.iter_members().map(identity_of)
    }

    /// Whether no peer is up.
    pub(super) fn is_alone(&self) -> bool {
        self.foca.num_members() == 0
    }

    fn is_up(&self, identity: &Identity) -> bool {
        self.up_peers().any(|it| it == identity)
    }

    fn is_down(&self, identity: &Identity) -> bool {
        self.peer_states()
            .any(|it| it.state() == State::Down && identity_of(it) == identity)
    }

    pub(super) const fn cluster_size(&self) -> usize {
        self.cluster_size
    }

    /// Reconfigures foca, whose suspicion timeout and gossip rate depend on the cluster size.
    pub(super) fn adapt_to_cluster_size(&mut self) {
        let members = self.foca.num_members().saturating_add(1);
        if members == self.cluster_size {
            return;
        }
        self.cluster_size = members;
        if let Err(error) = self.foca.set_config(swim_intervals::config(members)) {
            tracing::warn!(%error, "cannot change the gossip settings");
        }
    }

    // Input.

    pub(super) fn handle_packet(&mut self, packet: &[u8]) -> Result<(), foca::Error> {
        self.foca.handle_data(packet, &mut self.outbox)
    }

    /// Ends the wait for a probe's ack, which saves a wakeup. foca needs the timer even so, and ignores it after an ack.
    /// If nothing is amiss, the next probe can wait.
    pub(super) fn handle_ack(&mut self, sender: &Gossiped, probe_number: u8) {
        if self.probe_number == Some(probe_number)
            && let Some(timer) = self.timers.take_indirect_probe(sender)
        {
            self.fire(timer);
            if !self.has_updates() && !self.data_plane.has_silent_peer() {
                self.timers.postpone_probe();
            }
        }
    }

    /// Applies member states that did not arrive by gossip.
    pub(super) fn apply(
        &mut self,
        members: impl IntoIterator<Item = Member<Gossiped>>,
        spread: Spread,
    ) {
        let (members, broadcast) = (members.into_iter(), spread == Spread::Gossip);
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

    /// Gossips a new identity of this node.
    pub(super) fn change_identity(&mut self, own: Identity) {
        if let Err(error) = self.foca.change_identity(Gossiped(own), &mut self.outbox) {
            tracing::warn!(%error, "cannot announce this node's new identity");
        }
        // foca goes idle after a change of identity. An empty update makes it resume.
        self.apply([], Spread::Gossip);
    }

    pub(super) fn announce_departure(&mut self) {
        if let Err(error) = self.foca.leave_cluster(&mut self.outbox) {
            tracing::debug!(%error, "cannot announce the departure");
        }
    }

    pub(super) fn repeat_departure(&mut self) {
        if let Err(error) = self.foca.gossip(&mut self.outbox) {
            tracing::debug!(%error, "cannot repeat the departure announcement");
        }
    }

    // Isolation.

    /// Whether hearing from `sender` shows that this node was cut off, and wrongly declared peers down. There are two
    /// cases: this node declared them down while it heard no gossip, or it declared every peer down, `sender` included.
    pub(super) fn proves_isolation(&self, sender: &Identity) -> bool {
        // A sender with an unknown identity may have just started, so it may really have been down during the silence.
        let is_known = self.known_peers().any(|it| it == sender);
        let heard = if is_known {
            Sender::Known(sender)
        } else {
            Sender::New(sender)
        };
        self.isolation.disproves_verdicts(heard) || (self.is_alone() && self.is_down(sender))
    }

    pub(super) const fn record_heard(&mut self, now: Nanos) {
        self.isolation.handle_heard(now);
    }

    /// This process has run `late`. It read no packets during that time, so the time does not count as silence.
    pub(super) fn record_lateness(&mut self, late: Nanos) {
        self.isolation.handle_late(late);
    }

    // Timers.

    pub(super) fn suspicion_timeout(&self) -> Nanos {
        swim_intervals::suspicion(self.cluster_size)
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.timers.next_deadline()
    }

    /// The next timer to [`fire`](Self::fire). Due timers that must not fire yet are parked, postponed or dropped.
    /// `patience` is added to the suspicion timeout.
    pub(super) fn pop_due_timer(
        &mut self,
        now: Nanos,
        patience: Nanos,
        membership: &Membership,
    ) -> Option<Timer<Gossiped>> {
        loop {
            let timer = self.timers.pop_due(now)?;
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
                match self.judge_suspect(member_id.identity(), patience, membership) {
                    // The next failed probe sets the timer again.
                    SuspectVerdict::Responding => {}
                    SuspectVerdict::WaitFor(wait) => {
                        // The patience may end sooner.
                        let wait = wait.min(swim_intervals::PROBE_PERIOD.into());
                        self.timers.set(now.saturating_add(wait), timer);
                    }
                    SuspectVerdict::Down => return Some(timer),
                }
            } else if matches!(timer, Timer::PeriodicGossip(_)) && !self.has_updates() {
                self.parked_gossip_timer = Some(timer);
            } else {
                if let Timer::SendIndirectProbe { probed_id, .. } = &timer {
                    self.data_plane
                        .handle_missed_probe(&probed_id.identity().node);
                }
                return Some(timer);
            }
        }
    }

    pub(super) fn fire(&mut self, timer: Timer<Gossiped>) {
        if let Err(error) = self.foca.handle_timer(timer, &mut self.outbox) {
            tracing::debug!(%error, "a gossip timer failed");
        }
    }

    fn judge_suspect(
        &self,
        suspect: &Identity,
        patience: Nanos,
        membership: &Membership,
    ) -> SuspectVerdict {
        // If the suspect's id is now at another address, the data plane talks to another process.
        let member = membership.member(&suspect.node);
        if member.is_some_and(|member| member.identity.address() != suspect.address()) {
            return SuspectVerdict::Down;
        }
        let Some(silence) = self.data_plane.silence(&suspect.node) else {
            // There is no link to ask. With this much patience, the view that will start one may be held back.
            return match member.is_some() && patience > self.suspicion_timeout() {
                true => SuspectVerdict::WaitFor(patience),
                false => SuspectVerdict::Down,
            };
        };
        // The silence runs from an unanswered request, so it is zero for a peer that responds.
        let mut required = self.suspicion_timeout().saturating_add(patience);
        if self.data_plane.last_heard(&suspect.node).is_none() {
            required = required.saturating_add(FIRST_RESPONSE_PATIENCE);
        }
        if silence == Nanos::ZERO {
            SuspectVerdict::Responding
        } else if silence < required {
            SuspectVerdict::WaitFor(required.saturating_sub(silence))
        } else {
            SuspectVerdict::Down
        }
    }

    /// Sets the parked gossip timer again if there are updates to spread.
    pub(super) fn resume_gossip(&mut self, now: Nanos) {
        if self.has_updates()
            && let Some(timer) = self.parked_gossip_timer.take()
        {
            self.timers.set(now, timer);
        }
    }

    fn has_updates(&self) -> bool {
        self.foca.updates_backlog() > 0
    }

    // Output.

    pub(super) fn has_output(&self) -> bool {
        self.outbox.backlog() > 0
    }

    pub(super) fn set_requested_timers(&mut self, now: Nanos, slack: Nanos, backoff: Nanos) {
        self.isolation.set_backoff(backoff);
        while let Some((after, timer)) = self.outbox.to_schedule() {
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
                // The data plane measures silence from an unanswered request, so send one.
                self.data_plane.probe(&member_id.identity().node);
            }
            let delay = Nanos::from(after)
                .saturating_add(slack_for(&timer, slack))
                .saturating_add(backoff);
            self.timers.set(now.saturating_add(delay), timer);
        }
    }

    pub(super) fn poll_packet(&mut self, now: Nanos, own: &Identity) -> Option<Packet> {
        loop {
            let (Gossiped(to), bytes) = self.outbox.to_send()?;
            if let Some(packet) = self.screen_packet(now, own, to, bytes) {
                return Some(packet);
            }
        }
    }

    /// Returns the packet as it may be sent, or `None` to drop it.
    fn screen_packet(
        &mut self,
        now: Nanos,
        own: &Identity,
        to: Identity,
        mut bytes: Bytes,
    ) -> Option<Packet> {
        let message = message_of(&bytes);
        if let Some(Message::Ping(number)) = message {
            self.probe_number = Some(number);
        }
        // foca also contacts down members, which may include an earlier identity of this node.
        let is_to_self = to.node == own.node || to.address() == own.address();
        // foca sends `TurnUndead` ("you are down") at the end of every suspicion, even one that was refuted.
        let is_false_notice = message == Some(Message::TurnUndead) && self.is_up(&to);
        if is_to_self || is_false_notice {
            return None;
        }
        if self.isolation.is_isolated(now) {
            bytes = strip_down_updates(&bytes)?;
        }
        Some(Packet {
            to,
            bytes,
            expects_reply: message.as_ref().is_some_and(expects_reply),
        })
    }

    pub(super) fn poll_notification(&mut self, now: Nanos) -> Option<Notification> {
        loop {
            match self.outbox.to_notify()? {
                OwnedNotification::MemberUp(Gossiped(peer)) => {
                    return Some(Notification::PeerUp(peer));
                }
                OwnedNotification::MemberDown(Gossiped(peer)) => {
                    self.isolation.handle_down(now, &peer);
                    return Some(Notification::PeerDown(peer));
                }
                OwnedNotification::Rename(_old, Gossiped(new)) => {
                    if self.is_up(&new) {
                        return Some(Notification::PeerUp(new));
                    }
                }
                OwnedNotification::Defunct => return Some(Notification::ThisNodeDown),
                // Never occurs, because foca is not allowed to choose a new identity for this node.
                OwnedNotification::Rejoin(_) => {}
                OwnedNotification::Active => tracing::debug!("gossip has peers"),
                OwnedNotification::Idle => tracing::debug!("gossip has no peers"),
            }
        }
    }
}

/// The part of the slack by which a timer is delayed.
fn slack_for(timer: &Timer<Gossiped>, slack: Nanos) -> Nanos {
    let detects_failures = matches!(
        timer,
        Timer::ProbeRandomMember(_)
            | Timer::SendIndirectProbe { .. }
            | Timer::ChangeSuspectToDown { .. }
    );
    if detects_failures {
        slack
    } else if matches!(timer, Timer::PeriodicGossip(_)) {
        // The slack allows for the four hops of an indirect probe, and gossip travels only one.
        Nanos::new(slack.as_nanos() / 4)
    } else {
        Nanos::ZERO
    }
}

fn message_of(mut packet: &[u8]) -> Option<Message<Gossiped>> {
    Some(GossipCodec.decode_header(&mut packet).ok()?.message)
}
