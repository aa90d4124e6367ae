//! The event loop of the task that tracks the cluster's members. It connects three state machines:
//! - foca, the SWIM library, which reports members as up or down (see [`swim`]);
//! - the [`Membership`], which applies those reports and assigns the keys to the active members;
//! - the [`Joiner`], which searches for the cluster, then waits for the counters that this node
//!   will own. After that, the node may become active.
//!
//! Each pass handles input ([`inbound`]), runs due timers, and publishes any change as a *view*: the snapshot of the
//! membership that the *data plane* (the code that serves checks) reads. [`lifecycle`] changes this node's own state.
//!
//! The order matters. Input precedes timers, so that an ack that has arrived is not counted as missing. A pause of this
//! process is detected before either, because peers may have declared the node down meanwhile.

mod inbound;
mod lifecycle;
mod swim;

use std::{collections::BTreeSet, sync::Arc};

use foca::{AccumulatingRuntime, Timer};
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{sync::mpsc, time::sleep_until};
use tollgate_cluster::{MemberState, Membership, TimeoutSlack, cluster_fingerprint};
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::identity::{Identity, Phase};

use self::{
    lifecycle::Lifecycle,
    swim::{Swim, new_foca},
};
use super::{
    ControlStart, LastHeard,
    discovery::{Joiner, RoundIo},
    events::{Command, Event},
    identity::Gossiped,
    isolation::IsolationDetector,
    pool::Pool,
    publisher::{Published, Publisher, log_change},
    timing::{self, Timers},
};
use crate::{
    clock::{Clock as _, TokioClock},
    telemetry::LogThrottle,
    transport::NodeConnection,
    view::ViewStamp,
};

/// The capacity of the event queue. A full queue slows the connections' readers.
const EVENT_QUEUE: usize = 1_024;
/// The most events that are handled before the timers run.
const EVENT_BATCH: usize = 256;

pub(super) struct Driver {
    clock: TokioClock,
    /// The hash of the cluster's settings, which all members must share.
    fingerprint: u64,
    data_plane: Arc<dyn LastHeard>,
    commands: mpsc::Receiver<Command>,
    accepted: mpsc::Receiver<NodeConnection>,
    events: mpsc::Receiver<Event>,
    events_tx: mpsc::Sender<Event>,
    random: StdRng,
    foca: Swim,
    /// The packets, timers and notifications that foca has produced.
    outbox: AccumulatingRuntime<Gossiped>,
    timers: Timers,
    /// The number of members for which foca is configured.
    cluster_size: usize,
    membership: Membership,
    joiner: Joiner,
    /// The gossip connections to other nodes.
    pool: Pool,
    transport: Arc<crate::transport::Transport>,
    publisher: Publisher,
    /// Whether the membership has changed since the last published view.
    unpublished: bool,
    /// No view with changes of other members is published before this time, so that a burst causes one rebalance.
    coalesce_until: Option<Nanos>,
    /// foca's periodic gossip timer, held back while there are no updates to spread.
    idle_gossip: Option<Timer<Gossiped>>,
    /// How late this task has recently woken up.
    lateness: TimeoutSlack,
    /// The peers whose member list is being fetched.
    fetching: BTreeSet<NodeId>,
    /// The nodes with other cluster settings that have been logged.
    logged_mismatches: BTreeSet<NodeId>,
    duplicate_log: LogThrottle,
    /// The last view for which this node is *warm*: the data plane has received the counters that it will own.
    warm_view: Option<ViewStamp>,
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
    pub(super) fn new(
        start: ControlStart,
        dns_ttl: Option<Nanos>,
        commands: mpsc::Receiver<Command>,
    ) -> (Self, Published) {
        let now = start.clock.now();
        let (events_tx, events) = mpsc::channel(EVENT_QUEUE);
        let fingerprint = cluster_fingerprint(&start.config.cluster, &start.config.hash_key);
        let round_io = RoundIo {
            round_number: 0,
            transport: start.transport.clone(),
            resolver: start.resolver,
            fingerprint,
            events: events_tx.clone(),
        };
        let joiner_random = StdRng::seed_from_u64(!start.seed);
        let joiner = Joiner::new(now, &start.config, dns_ttl, round_io, joiner_random);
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
            data_plane: start.last_heard,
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
            lateness: TimeoutSlack::default(),
            fetching: BTreeSet::new(),
            logged_mismatches: BTreeSet::new(),
            duplicate_log: LogThrottle::default(),
            warm_view: None,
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
            self.publish_and_activate(now);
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
        let slack = self.slack(now);
        let removal = self.membership.poll_timeout();
        let deadlines = [
            self.timers.next_deadline(),
            removal.map(|at| at.saturating_add(slack)),
            self.pool.poll_timeout(slack),
            self.coalesce_until,
            self.joiner.poll_timeout(self.discovery_urgency(), slack),
            self.lifecycle.next_announcement(),
        ];
        let heartbeat = now.saturating_add(timing::HEARTBEAT);
        let earliest = deadlines.into_iter().flatten().fold(heartbeat, Nanos::min);
        earliest.max(now)
    }

    fn handle(&mut self, now: Nanos, wake: Wake) {
        match wake {
            Wake::Event(event) => self.handle_event(now, event),
            Wake::Command(command) => self.handle_command(now, command),
            Wake::Accepted(accepted) => self.pool.add(now, accepted),
            Wake::Abandoned | Wake::Time => {}
        }
        self.flush_foca(now);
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
            Command::Pull(node) => self.fetch_member_list(&node),
            Command::Renew => self.rejoin(now, "requested"),
            Command::ChangeAddress(ip) => self.change_address(now, ip),
            Command::Introduce(identity) => self.introduce(*identity),
            Command::Warm(view) => self.warm_view = Some(view),
            Command::Leave(done) => self.start_leaving(now, done),
            Command::Depart(done) => self.depart_and_stop(now, done),
            #[cfg(test)]
            Command::Stall(span) => super::tests::stall(span),
        }
    }

    fn handle_timers(&mut self, now: Nanos) {
        self.run_foca_timers(now);
        self.announce_departure(now);
        self.discover(now);
        self.pool.handle_timeout(now, self.slack(now));
        self.pool.forget_unused(now);
    }

    /// The time to add to timeouts while this task or the data plane runs late, so that overload evicts no peer.
    fn slack(&self, now: Nanos) -> Nanos {
        self.lateness.slack(now).max(self.data_plane.slack())
    }

    /// Publishes pending changes, and activates this node once it has finished joining.
    fn publish_and_activate(&mut self, now: Nanos) {
        self.publish_changes(now);
        // Check after publishing, because the counters must match the latest view.
        if !self.joiner.is_done() && self.has_counters_for_latest_view() {
            // When this node replaces the only other one, that member is leaving and none is active. The joiner would
            // search for an active member in vain, although the leaving one has already sent its counters.
            let has_no_active = self.membership.placement().members().is_empty();
            let is_leaving = |identity: &Identity| identity.phase == Phase::Leaving;
            if has_no_active && self.membership.peers().any(|it| is_leaving(it.identity)) {
                self.joiner.end_search(now);
            }
            self.joiner.handle_warm();
        }
        if matches!(self.lifecycle, Lifecycle::Member)
            && self.joiner.is_done()
            && self.membership.own().phase == Phase::Joining
        {
            self.mark_unknown_down(now);
            self.enter(Phase::Active);
            self.publish_changes(now);
        }
    }

    fn has_counters_for_latest_view(&self) -> bool {
        let peers = self.membership.peers().map(|peer| peer.identity);
        let latest = || ViewStamp::new(self.membership.own(), &self.membership.placement(), peers);
        self.coalesce_until.is_none() && self.warm_view.is_some_and(|view| view == latest())
    }

    fn publish_changes(&mut self, now: Nanos) {
        self.flush_foca(now);
        self.update_cluster_size();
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

    /// A rejoin starts a new foca, which never reports on members that vanished meanwhile. Marks those down.
    fn mark_unknown_down(&mut self, now: Nanos) {
        let up: BTreeSet<_> = self.foca.iter_members().map(|it| &it.id().0.node).collect();
        let peers = self.membership.peers().map(|member| member.identity);
        let unknown: Vec<_> = peers.filter(|it| !up.contains(&it.node)).cloned().collect();
        for identity in unknown {
            self.membership.handle_down(now, &identity);
        }
    }

    /// A member that foca reports down keeps its keys for a grace period. Pings those members, and removes each whose
    /// period has ended, unless its packets still arrive through the data plane or gossip.
    fn resolve_pending_down(&mut self, now: Nanos) {
        let peers = self.membership.peers();
        let pending = peers.filter(|member| member.state == MemberState::DownPending);
        let pending: Vec<_> = pending.map(|member| member.identity.node.clone()).collect();
        for node in pending {
            self.data_plane.probe(&node);
            let by_gossip = self.pool.last_heard(&node);
            if let Some(heard) = self.data_plane.last_heard(&node).max(by_gossip) {
                self.membership.handle_heard(heard, &node);
            }
        }
        self.membership
            .handle_timeout(now.saturating_sub(self.slack(now)));
    }
}
