//! The control task's event loop: runs foca (the SWIM gossip library), the membership and discovery. Each pass handles
//! events and due timers, sends foca's packets, and publishes any change as a *view*, a snapshot of the membership.
//!
//! A suspect is declared down only if it is also silent on the *data plane*, the connections that carry checks. A
//! joining node becomes active once discovery is done and it is *warm*: it has the counters of its future slots (key
//! partitions). *Slack* is the time added to timeouts while this task or the data plane runs late.
//!
//! Invariants:
//! - Queued events are handled before due timers, so an ack that has arrived is not counted as missing.
//! - All of foca's output (packets, timers and notifications) is processed before the next wait.
//! - After a pause longer than the suspicion timeout, the node rejoins before it handles anything else.
//! - The membership learns of members only through foca. After a rejoin, those that foca no longer knows are down.

mod inbound;
mod lifecycle;

use std::{collections::BTreeSet, sync::Arc};

use foca::{
    AccumulatingRuntime, Codec as _, Foca, Message, NoCustomBroadcast, OwnedNotification, State,
    Timer,
};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{sync::mpsc, time::sleep_until};
use tollgate_cluster::{LocalHealth, MemberState, Membership, cluster_fingerprint};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};

use self::lifecycle::Lifecycle;
use super::{
    ControlStart, LastHeard,
    codec::{GossipCodec, expects_reply},
    discovery::{Joiner, JoinerStart, Round},
    events::{Command, Event},
    identity::Gossiped,
    isolation::{IsolationDetector, strip_down_updates},
    pool::{Packet, Pool},
    publisher::{Published, Publisher, log_change},
    timing::{self, Timers},
};
use crate::{
    clock::{Clock as _, TokioClock},
    telemetry::OnceAMinute,
    transport::NodeConnection,
    view::ViewStamp,
};

/// The capacity of the event queue. A full queue slows the connections' readers.
const EVENT_QUEUE: usize = 1_024;
/// The most events that are handled before the timers run.
const EVENT_BATCH: usize = 256;

type Swim = Foca<Gossiped, GossipCodec, StdRng, NoCustomBroadcast>;

pub(super) struct Driver {
    clock: TokioClock,
    fingerprint: u64,
    last_heard: Arc<dyn LastHeard>,
    commands: mpsc::Receiver<Command>,
    accepted: mpsc::Receiver<NodeConnection>,
    events: mpsc::Receiver<Event>,
    events_tx: mpsc::Sender<Event>,
    random: StdRng,
    foca: Swim,
    outbox: AccumulatingRuntime<Gossiped>,
    timers: Timers,
    /// The number of members for which foca is configured.
    cluster_size: usize,
    membership: Membership,
    joiner: Joiner,
    pool: Pool,
    transport: Arc<crate::transport::Transport>,
    publisher: Publisher,
    /// Whether the membership has changed since the last published view.
    unpublished: bool,
    /// No view with changes of other members is published before this time, so that a burst causes one rebalance.
    coalesce_until: Option<Nanos>,
    /// foca's periodic gossip timer, held back while there are no updates to spread.
    idle_gossip: Option<Timer<Gossiped>>,
    /// This task's recent lateness, from which the slack follows.
    health: LocalHealth,
    /// The peers whose member list is being fetched.
    fetching: BTreeSet<NodeId>,
    /// The nodes with other cluster settings that have been logged.
    logged_mismatches: BTreeSet<NodeId>,
    duplicate_log: OnceAMinute,
    /// The last view for which this node was warm.
    warm: Option<ViewStamp>,
    lifecycle: Lifecycle,
    isolation: IsolationDetector,
}

enum Wake {
    Event(Event),
    Command(Command),
    /// Every [`Control`](super::Control) has been dropped.
    Abandoned,
    Accepted(NodeConnection),
    Time,
}

impl Driver {
    /// Creates the driver and the readers' side of its views.
    pub(super) fn new(
        start: ControlStart,
        dns_ttl: Option<Nanos>,
        commands: mpsc::Receiver<Command>,
    ) -> (Self, Published) {
        let now = start.clock.now();
        let (events_tx, events) = mpsc::channel(EVENT_QUEUE);
        let fingerprint = cluster_fingerprint(&start.config.cluster, &start.config.hash_key);
        let joiner = Joiner::new(
            now,
            JoinerStart {
                seeds: start.config.seeds.clone(),
                join_timeout: start.config.timeouts.join.into(),
                dns_ttl,
                round_io: Round {
                    number: 0,
                    transport: start.transport.clone(),
                    resolver: start.resolver,
                    fingerprint,
                    events: events_tx.clone(),
                },
                random: StdRng::seed_from_u64(!start.seed),
            },
        );
        let mut own = start.identity;
        if joiner.is_done() {
            own.phase = Phase::Active;
        }
        let mut random = StdRng::seed_from_u64(start.seed);
        let membership = Membership::new(own.clone());
        let (publisher, published) = Publisher::new(&membership);
        let driver = Self {
            foca: new_foca(own, &mut random),
            clock: start.clock,
            fingerprint,
            last_heard: start.last_heard,
            commands,
            accepted: start.accepted,
            events,
            pool: Pool::new(start.transport.clone(), events_tx.clone()),
            transport: start.transport,
            events_tx,
            random,
            outbox: AccumulatingRuntime::new(),
            timers: Timers::default(),
            cluster_size: 1,
            membership,
            joiner,
            publisher,
            unpublished: false,
            coalesce_until: None,
            idle_gossip: None,
            health: LocalHealth::default(),
            fetching: BTreeSet::new(),
            logged_mismatches: BTreeSet::new(),
            duplicate_log: OnceAMinute::default(),
            warm: None,
            lifecycle: Lifecycle::Member,
            isolation: IsolationDetector::new(now),
        };
        (driver, published)
    }

    /// Runs until the node has departed or every handle has been dropped.
    pub(super) async fn run(mut self) {
        let own = self.membership.own();
        tracing::info!(
            node_id = %own.node,
            generation = own.generation,
            phase = own.phase.as_str(),
            peer = %own.peer,
            "control has started"
        );
        let mut now = self.clock.now();
        while !self.lifecycle.is_over() {
            // `now` is still the time of the last wake-up, so a pause during the last pass counts as lateness too.
            let deadline = self.next_deadline(now);
            let wake = self.wait(deadline).await;
            now = self.clock.now();
            self.detect_pause(now, deadline);
            if matches!(wake, Wake::Abandoned) {
                break;
            }
            self.handle(now, wake);
            for _ in 0..EVENT_BATCH {
                let Ok(event) = self.events.try_recv() else {
                    break;
                };
                self.handle(now, Wake::Event(event));
            }
            self.handle_timers(now);
            self.settle(now);
        }
        tracing::info!(node_id = %self.membership.own().node, "control has ended");
    }

    async fn wait(&mut self, deadline: Nanos) -> Wake {
        tokio::select! {
            biased;
            Some(event) = self.events.recv() => Wake::Event(event),
            command = self.commands.recv() => command.map_or(Wake::Abandoned, Wake::Command),
            Some(accepted) = self.accepted.recv() => Wake::Accepted(accepted),
            () = sleep_until(self.clock.instant(deadline)) => Wake::Time,
        }
    }

    fn next_deadline(&self, now: Nanos) -> Nanos {
        let deadlines = [
            self.timers.next_deadline(),
            self.membership
                .poll_timeout()
                .map(|at| at.saturating_add(self.slack(now))),
            self.pool.poll_timeout(self.slack(now)),
            self.coalesce_until,
            self.joiner.poll_timeout(self.urgency(), self.slack(now)),
            self.lifecycle.next_announcement(),
        ];
        let heartbeat = now.saturating_add(timing::HEARTBEAT);
        deadlines
            .into_iter()
            .flatten()
            .fold(heartbeat, Nanos::min)
            .max(now)
    }

    fn handle(&mut self, now: Nanos, wake: Wake) {
        match wake {
            Wake::Event(event) => self.handle_event(now, event),
            Wake::Command(command) => self.handle_command(now, command),
            Wake::Accepted(accepted) => self.pool.add(now, accepted),
            Wake::Abandoned | Wake::Time => {}
        }
        self.drain(now);
    }

    fn handle_event(&mut self, now: Nanos, event: Event) {
        match event {
            Event::Dialled { node, result } => self.pool.handle_dialled(now, &node, result),
            Event::Packet { source, packet } => self.handle_packet(now, &source, &packet),
            Event::MemberListRequest(request) => self.serve_member_list(request),
            Event::Closed { source, error } => self.handle_closed(now, &source, &error),
            Event::Fetched { node, result } => self.handle_fetched(now, &node, result),
            Event::Discovery { round, progress } => self.handle_discovery(now, round, progress),
        }
    }

    fn handle_command(&mut self, now: Nanos, command: Command) {
        match command {
            Command::Pull(node) => self.pull(&node),
            Command::Renew => self.renew(now, "requested"),
            Command::ChangeAddress(ip) => self.change_address(now, ip),
            Command::Introduce(identity) => self.introduce(*identity),
            Command::Warm(warm) => self.warm = Some(warm),
            Command::Leave(done) => self.leave(now, done),
            Command::Depart(done) => self.depart(now, done),
            #[cfg(test)]
            Command::Stall(span) => super::tests::stall(span),
        }
    }

    /// Runs due timers. A suspect is declared down only after a whole suspicion timeout of silence on the data plane.
    fn handle_timers(&mut self, now: Nanos) {
        while let Some(timer) = self.timers.pop_due(now) {
            if matches!(timer, Timer::PeriodicGossip(_)) && self.foca.updates_backlog() == 0 {
                self.idle_gossip = Some(timer);
                continue;
            }
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer
                && !self.has_moved(&member_id.0)
                && let Some(silence) = self.last_heard.silence(&member_id.0.node)
            {
                // A suspect that responds to this node is not down. The next failed probe sets the timer again.
                if silence == Nanos::ZERO {
                    continue;
                }
                let needed = timing::suspicion(self.cluster_size).saturating_add(self.slack(now));
                if silence < needed {
                    self.timers
                        .set(now.saturating_add(needed.saturating_sub(silence)), timer);
                    continue;
                }
            }
            if let Err(error) = self.foca.handle_timer(timer, &mut self.outbox) {
                tracing::debug!(%error, "a gossip timer failed");
            }
            self.drain(now);
        }
        self.announce_departure(now);
        self.discover(now);
        self.pool.handle_timeout(now, self.slack(now));
        self.pool.forget_unused(now);
    }

    /// Sets one of foca's timers. Probes, suspicions and gossip rounds take longer while this node runs late.
    fn schedule(&mut self, now: Nanos, mut after: Nanos, timer: Timer<Gossiped>) {
        if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
            self.last_heard.probe(&member_id.0.node);
        }
        if matches!(
            timer,
            Timer::ProbeRandomMember(_)
                | Timer::SendIndirectProbe { .. }
                | Timer::ChangeSuspectToDown { .. }
        ) {
            after = after.saturating_add(self.slack(now));
        } else if matches!(timer, Timer::PeriodicGossip(_)) {
            after = after.saturating_add(Nanos::new(self.slack(now).as_nanos() / 4));
        }
        self.timers.set(now.saturating_add(after), timer);
    }

    fn slack(&self, now: Nanos) -> Nanos {
        self.health.slack(now).max(self.last_heard.slack())
    }

    /// Whether the member with this id is at another address now, so its responses say nothing about this identity.
    fn has_moved(&self, identity: &Identity) -> bool {
        let member = self.membership.member(&identity.node);
        member.is_some_and(|it| it.identity.peer != identity.peer)
    }

    /// Processes foca's output: sets its timers, sends its packets and handles its notifications.
    pub(super) fn drain(&mut self, now: Nanos) {
        while self.outbox.backlog() > 0 {
            while let Some((after, timer)) = self.outbox.to_schedule() {
                self.schedule(now, after.into(), timer);
            }
            while let Some((to, bytes)) = self.outbox.to_send() {
                let own = self.membership.own();
                // foca also contacts down members, which may include an earlier identity of this node.
                if to.0.node == own.node || to.0.peer == own.peer {
                    continue;
                }
                if self.is_spurious_down_notice(&to.0, &bytes) {
                    continue;
                }
                let outgoing = if self.isolation.is_isolated(now) {
                    strip_down_updates(&bytes)
                } else {
                    Some(bytes)
                };
                if let Some(bytes) = outgoing {
                    let expects_reply = packet_expects_reply(&bytes);
                    self.pool.send(
                        now,
                        &to.0,
                        Packet {
                            bytes,
                            expects_reply,
                        },
                    );
                }
            }
            while let Some(notification) = self.outbox.to_notify() {
                self.handle_notification(now, notification);
            }
        }
        if let Some(timer) = self
            .idle_gossip
            .take_if(|_| self.foca.updates_backlog() > 0)
        {
            self.timers.set(now, timer);
        }
    }

    /// Whether the packet notifies a live member that it is down. foca sends that at the end of every
    /// suspicion, even one that was refuted.
    fn is_spurious_down_notice(&self, to: &Identity, packet: &[u8]) -> bool {
        let header = GossipCodec.decode_header(&mut &*packet);
        header.is_ok_and(|header| header.message == Message::TurnUndead) && self.is_up(to)
    }

    /// Publishes pending changes, and activates this node once it has finished joining.
    pub(super) fn settle(&mut self, now: Nanos) {
        self.drain(now);
        self.publish_changes(now);
        // Check after publishing, because the data plane must be warm for the latest view.
        if !self.joiner.is_done()
            && self.coalesce_until.is_none()
            && self.warm.is_some_and(|warm| self.is_current(warm))
        {
            let is_vacant = self.membership.placement().members().is_empty();
            // No member is active. Being warm then means that the leaving members have offered all their slots to this
            // node, so it need not look for an active member.
            if is_vacant
                && self
                    .membership
                    .peers()
                    .any(|it| it.identity.phase == Phase::Leaving)
            {
                self.joiner.handle_cluster_found(now);
            }
            self.joiner.handle_warm();
        }
        if matches!(self.lifecycle, Lifecycle::Member)
            && self.joiner.is_done()
            && self.membership.own().phase == Phase::Joining
        {
            self.mark_unknown_down(now);
            self.enter(Phase::Active);
            self.drain(now);
            self.publish_changes(now);
        }
    }

    fn publish_changes(&mut self, now: Nanos) {
        self.resize();
        self.resolve_pending_down(now);
        self.coalesce_until.take_if(|until| *until <= now);
        if self.coalesce_until.is_some() {
            return;
        }
        while let Some(change) = self.membership.poll_change() {
            log_change(&change);
            self.unpublished = true;
        }
        if std::mem::take(&mut self.unpublished) {
            self.publisher.publish(&self.membership);
            self.coalesce_until = timing::coalescing(self.cluster_size, self.slack(now))
                .map(|it| now.saturating_add(it));
        }
    }

    /// Whether `warm` identifies the view of the current membership.
    fn is_current(&self, warm: ViewStamp) -> bool {
        let members = self.membership.peers().map(|member| member.identity);
        warm == ViewStamp::new(self.membership.own(), &self.membership.placement(), members)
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
            OwnedNotification::Defunct => self.renew(now, "declared down by a peer"),
            // Never occurs, because [`Gossiped`] does not renew itself.
            OwnedNotification::Rejoin(_) => {}
            OwnedNotification::Active => tracing::debug!("gossip has peers"),
            OwnedNotification::Idle => tracing::debug!("gossip has no peers"),
        }
    }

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
            self.joiner.handle_active_known(now);
        }
        self.membership.handle_up(now, identity);
    }

    /// Reports as down the members from before a rejoin that foca does not list as up.
    pub(super) fn mark_unknown_down(&mut self, now: Nanos) {
        let peers = self.membership.peers().map(|member| member.identity);
        let is_up = |identity: &&Identity| {
            let mut up = self.foca.iter_members().map(|member| &member.id().0.node);
            up.any(|node| *node == identity.node)
        };
        let unknown: Vec<Identity> = peers.filter(|identity| !is_up(identity)).cloned().collect();
        for identity in unknown {
            self.membership.handle_down(now, &identity);
        }
    }

    /// A member that foca reports down keeps its slots for a grace period. Pings those members, and removes each whose
    /// period has ended, unless its packets still arrive through the data plane or gossip.
    fn resolve_pending_down(&mut self, now: Nanos) {
        let pending = self.membership.peers().filter(|member| match member.state {
            MemberState::DownPending => true,
            MemberState::Up => false,
        });
        let pending: Vec<_> = pending.map(|member| member.identity.node.clone()).collect();
        for node in pending {
            self.last_heard.probe(&node);
            let heard = [
                self.last_heard.last_heard(&node),
                self.pool.last_heard(&node),
            ];
            if let Some(heard) = heard.into_iter().flatten().max() {
                self.membership.handle_heard(heard, &node);
            }
        }
        self.membership
            .handle_timeout(now.saturating_sub(self.slack(now)));
    }

    /// Reconfigures foca, whose suspicion timeout and gossip rate depend on the cluster size.
    fn resize(&mut self) {
        let members = self.foca.num_members().saturating_add(1);
        if members == self.cluster_size {
            return;
        }
        self.cluster_size = members;
        if let Err(error) = self.foca.set_config(timing::config(members)) {
            tracing::warn!(%error, "cannot change the gossip settings");
        }
    }

    /// Applies member states to foca, and gossips them if `broadcast` is set.
    pub(super) fn apply_members(
        &mut self,
        members: impl Iterator<Item = foca::Member<Gossiped>>,
        broadcast: bool,
    ) {
        if let Err(error) = self.foca.apply_many(members, broadcast, &mut self.outbox) {
            tracing::warn!(%error, "cannot apply member updates");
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

fn packet_expects_reply(mut packet: &[u8]) -> bool {
    let header = foca::Codec::decode_header(&mut GossipCodec, &mut packet);
    header.is_ok_and(|header| expects_reply(&header.message))
}

fn new_foca(own: Identity, random: &mut StdRng) -> Swim {
    Foca::new(
        Gossiped(own),
        timing::config(1),
        StdRng::from_rng(random),
        GossipCodec,
    )
}
