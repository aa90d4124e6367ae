//! The one task of control: takes events, runs the gossip library, the membership and the joining,
//! and publishes.
//!
//! Waits in one place only. Invariants: after each wake-up the events that are there come before the timers
//! that are due, so that an answer that arrived is not counted as missing; what the library wants sent,
//! timed or told is done before the next wait; if the process slept longer than others wait for a
//! suspect, it renews itself before it looks at anything else.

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

use self::lifecycle::Life;
use super::{
    ControlStart, LastHeard,
    codec::{GossipCodec, expects_answer},
    discovery::{Joiner, JoinerStart, Round},
    events::{Command, Event},
    identity::Gossiped,
    isolation::{Hearing, without_gone},
    pool::{Packet, Pool},
    publisher::{Published, Publisher, log_change},
    timing,
    timing::Timers,
};
use crate::{
    clock::{Clock as _, TokioClock},
    telemetry::OnceAMinute,
    transport::NodeConnection,
    view::ViewStamp,
};

/// Events that wait for the driver; above it the connections read slower.
const EVENTS: usize = 1_024;
/// Events that are handled before timers have their turn.
const BATCH: usize = 256;

type Library = Foca<Gossiped, GossipCodec, StdRng, NoCustomBroadcast>;

/// Control at work.
pub(super) struct Driver {
    clock: TokioClock,
    fingerprint: u64,
    last_heard: Arc<dyn LastHeard>,
    commands: mpsc::Receiver<Command>,
    accepted: mpsc::Receiver<NodeConnection>,
    events: mpsc::Receiver<Event>,
    events_in: mpsc::Sender<Event>,
    random: StdRng,
    foca: Library,
    outbox: AccumulatingRuntime<Gossiped>,
    timers: Timers,
    /// For how many members the library is set.
    sized_for: usize,
    membership: Membership,
    joiner: Joiner,
    pool: Pool,
    transport: Arc<crate::transport::Transport>,
    publisher: Publisher,
    /// Whether the view is older than what is known.
    unpublished: bool,
    /// Changes of other members wait until then, so that a burst of them causes one rebalance.
    coalesce_until: Option<Nanos>,
    /// The gossip timer, while there is no news to spread.
    parked: Option<Timer<Gossiped>>,
    health: LocalHealth,
    /// Whose state is being copied.
    copying: BTreeSet<NodeId>,
    /// Nodes with other cluster settings that the log names already.
    told_settings: BTreeSet<NodeId>,
    told_twin: OnceAMinute,
    /// By what view the data plane was warm last.
    warm: Option<ViewStamp>,
    life: Life,
    hearing: Hearing,
}

/// Why the driver woke up.
enum Wake {
    Event(Event),
    Command(Command),
    /// No handle is left.
    Abandoned,
    Accepted(NodeConnection),
    Time,
}

impl Driver {
    /// A driver that has not run, and where it will publish.
    pub(super) fn new(
        start: ControlStart,
        dns_ttl: Option<Nanos>,
        commands: mpsc::Receiver<Command>,
    ) -> (Self, Published) {
        let now = start.clock.now();
        let (events_in, events) = mpsc::channel(EVENTS);
        let fingerprint = cluster_fingerprint(&start.config.cluster, &start.config.hash_key);
        let joiner = Joiner::new(
            now,
            JoinerStart {
                seeds: start.config.seeds.clone(),
                join_timeout: start.config.timeouts.join.into(),
                dns_ttl,
                context: Round {
                    number: 0,
                    transport: start.transport.clone(),
                    resolver: start.resolver,
                    fingerprint,
                    events: events_in.clone(),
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
            foca: library(own, &mut random),
            clock: start.clock,
            fingerprint,
            last_heard: start.last_heard,
            commands,
            accepted: start.accepted,
            events,
            pool: Pool::new(start.transport.clone(), events_in.clone()),
            transport: start.transport,
            events_in,
            random,
            outbox: AccumulatingRuntime::new(),
            timers: Timers::default(),
            sized_for: 1,
            membership,
            joiner,
            publisher,
            unpublished: false,
            coalesce_until: None,
            parked: None,
            health: LocalHealth::default(),
            copying: BTreeSet::new(),
            told_settings: BTreeSet::new(),
            told_twin: OnceAMinute::default(),
            warm: None,
            life: Life::Member,
            hearing: Hearing::new(now),
        };
        (driver, published)
    }

    /// Runs until it has departed or no handle is left.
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
        while !self.life.is_over() {
            // From the last wake-up, so that a pause while handling it counts as lateness too.
            let deadline = self.next_deadline(now);
            let wake = self.wait(deadline).await;
            now = self.clock.now();
            self.notice_sleep(now, deadline);
            if matches!(wake, Wake::Abandoned) {
                break;
            }
            self.handle(now, wake);
            for _ in 0..BATCH {
                let Ok(event) = self.events.try_recv() else {
                    break;
                };
                self.handle(now, Wake::Event(event));
            }
            self.handle_time(now);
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
            self.joiner.poll_timeout(self.effort(), self.slack(now)),
            self.life.next_goodbye(),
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
            Event::Packet { line, packet } => self.handle_packet(now, &line, &packet),
            Event::StateAsked(asked) => self.answer_state(asked),
            Event::Closed { line, error } => self.handle_closed(now, &line, &error),
            Event::Copied { node, result } => self.handle_copied(now, &node, result),
            Event::Discovery { round, progress } => self.handle_discovery(now, round, progress),
        }
    }

    fn handle_command(&mut self, now: Nanos, command: Command) {
        match command {
            Command::Pull(node) => self.pull(&node),
            Command::Renew => self.renew(now, "asked to"),
            Command::ChangeAddress(ip) => self.change_address(now, ip),
            Command::Introduce(identity) => self.introduce(*identity),
            Command::Warm(warm) => self.warm = Some(warm),
            Command::Leave(done) => self.leave(now, done),
            Command::Depart(done) => self.depart(now, done),
            #[cfg(test)]
            Command::Stall(span) => super::tests::stall(span),
        }
    }

    /// Everything that is due.
    fn handle_time(&mut self, now: Nanos) {
        while let Some(timer) = self.timers.pop_due(now) {
            if matches!(timer, Timer::PeriodicGossip(_)) && self.foca.updates_backlog() == 0 {
                self.parked = Some(timer);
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
                let needed = timing::suspicion(self.sized_for).saturating_add(self.slack(now));
                if silence < needed {
                    self.timers
                        .set(now.saturating_add(needed.saturating_sub(silence)), timer);
                    continue;
                }
            }
            if let Err(error) = self.foca.handle_timer(timer, &mut self.outbox) {
                tracing::debug!(%error, "a gossip timer went wrong");
            }
            self.drain(now);
        }
        self.say_goodbye(now);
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
}

/// The gossip library with nothing known, for this identity.
fn library(own: Identity, random: &mut StdRng) -> Library {
    Foca::new(
        Gossiped(own),
        timing::config(1),
        StdRng::from_rng(random),
        GossipCodec,
    )
}

impl Driver {
    /// Does what the library wants done.
    pub(super) fn drain(&mut self, now: Nanos) {
        while self.outbox.backlog() > 0 {
            while let Some((after, timer)) = self.outbox.to_schedule() {
                self.schedule(now, after.into(), timer);
            }
            while let Some((to, bytes)) = self.outbox.to_send() {
                let own = self.membership.own();
                // An old identity of this node may be among those that are down.
                if to.0.node == own.node || to.0.peer == own.peer {
                    continue;
                }
                if self.is_false_alarm(&to.0, &bytes) {
                    continue;
                }
                let told = if self.hearing.is_deaf(now) {
                    without_gone(&bytes)
                } else {
                    Some(bytes)
                };
                if let Some(bytes) = told {
                    let asks = asks(&bytes);
                    self.pool.send(now, &to.0, Packet { bytes, asks });
                }
            }
            while let Some(news) = self.outbox.to_notify() {
                self.handle_news(now, news);
            }
        }
        if let Some(timer) = self.parked.take_if(|_| self.foca.updates_backlog() > 0) {
            self.timers.set(now, timer);
        }
    }

    /// Whether a member is told that it was given up, and was not: the library says so at the end of each suspicion, even
    /// if the suspect had denied it.
    fn is_false_alarm(&self, to: &Identity, packet: &[u8]) -> bool {
        let header = GossipCodec.decode_header(&mut &*packet);
        header.is_ok_and(|header| header.message == Message::TurnUndead) && self.is_up(to)
    }

    /// Brings joining, membership and view up to date.
    pub(super) fn settle(&mut self, now: Nanos) {
        self.drain(now);
        self.publish_news(now);
        // After what is known was published: it is by that view that the data plane must be warm.
        if !self.joiner.is_done()
            && self.coalesce_until.is_none()
            && self.warm.is_some_and(|warm| self.is_as_now(warm))
        {
            let is_vacant = self.membership.placement().members().is_empty();
            // Then warm means that the leaving members have offered every slot.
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
        if matches!(self.life, Life::Member)
            && self.joiner.is_done()
            && self.membership.own().phase == Phase::Joining
        {
            self.doubt_unknown(now);
            self.enter(Phase::Active);
            self.drain(now);
            self.publish_news(now);
        }
    }

    fn publish_news(&mut self, now: Nanos) {
        self.resize();
        self.weigh_doubts(now);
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
            self.coalesce_until = timing::coalescing(self.sized_for, self.slack(now))
                .map(|it| now.saturating_add(it));
        }
    }

    /// Whether the data plane was warm by what is known now.
    fn is_as_now(&self, warm: ViewStamp) -> bool {
        let members = self.membership.peers().map(|member| member.identity);
        warm == ViewStamp::new(self.membership.own(), &self.membership.placement(), members)
    }

    fn handle_news(&mut self, now: Nanos, news: OwnedNotification<Gossiped>) {
        match news {
            OwnedNotification::MemberUp(member) => self.handle_up(now, member.0),
            OwnedNotification::MemberDown(member) => {
                self.hearing.handle_down(now, &member.0);
                self.membership.handle_down(now, &member.0);
            }
            OwnedNotification::Rename(_was, is) => {
                if self.is_up(&is.0) {
                    self.handle_up(now, is.0);
                }
            }
            OwnedNotification::Defunct => self.renew(now, "was given up by the others"),
            // It never renews by itself.
            OwnedNotification::Rejoin(_) => {}
            OwnedNotification::Active => tracing::debug!("gossip has somebody to talk to"),
            OwnedNotification::Idle => tracing::debug!("gossip has nobody to talk to"),
        }
    }

    fn handle_up(&mut self, now: Nanos, identity: Identity) {
        if self.notice_twin(now, &identity) {
            return self.step_back(now, identity.peer);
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

    /// Doubts whoever the library does not know to be up: remembered from before a renewal.
    pub(super) fn doubt_unknown(&mut self, now: Nanos) {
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

    /// Decides on doubts with all evidence that there is.
    fn weigh_doubts(&mut self, now: Nanos) {
        let doubted = self.membership.peers().filter(|member| match member.state {
            MemberState::DownPending => true,
            MemberState::Up => false,
        });
        let doubted: Vec<_> = doubted.map(|member| member.identity.node.clone()).collect();
        for node in doubted {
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

    /// Suspicion and the spreading of news depend on the number of members.
    fn resize(&mut self) {
        let members = self.foca.num_members().saturating_add(1);
        if members == self.sized_for {
            return;
        }
        self.sized_for = members;
        if let Err(error) = self.foca.set_config(timing::config(members)) {
            tracing::warn!(%error, "the gossip settings were not changed");
        }
    }

    /// Hands members to the library.
    pub(super) fn take_in(
        &mut self,
        members: impl Iterator<Item = foca::Member<Gossiped>>,
        spread: bool,
    ) {
        if let Err(error) = self.foca.apply_many(members, spread, &mut self.outbox) {
            tracing::warn!(%error, "members were not taken in");
        }
    }

    /// Whether the library knows exactly this identity, whatever of it.
    pub(super) fn is_known(&self, identity: &Identity) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.any(|member| member.id().0 == *identity)
    }

    /// Whether the library knows exactly this identity to be up, or takes it for that.
    fn is_up(&self, identity: &Identity) -> bool {
        let mut up = self.foca.iter_members();
        up.any(|member| member.id().0 == *identity)
    }

    /// Whether the library knows exactly this identity to be down.
    pub(super) fn is_down(&self, identity: &Identity) -> bool {
        let mut known = self.foca.iter_membership_state();
        known.any(|member| member.state() == State::Down && member.id().0 == *identity)
    }
}

fn asks(mut packet: &[u8]) -> bool {
    let header = foca::Codec::decode_header(&mut GossipCodec, &mut packet);
    header.is_ok_and(|header| expects_answer(&header.message))
}
