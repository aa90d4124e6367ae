//! [`Driver`] is the event loop of the *control task*, which tracks the cluster's members through gossip.
//!
//! The state is in a [`LocalMember`]. Each pass of the loop takes four steps:
//!
//! 1. Detect a pause of this process. This comes first, because peers may have declared the node down meanwhile.
//! 2. Handle input: commands, [`packets`], member lists ([`member_sync`]) and [`discovery_events`].
//! 3. Run the timers. They follow the input, so that an ack that has arrived is not counted as missing.
//! 4. Publish any change as a *view*: the snapshot of the membership that the code which serves checks reads.
//!    A large cluster *coalesces* changes: it holds them back briefly, so that one view covers a burst of them.
//!
//! While this node is overloaded, its timeouts get extra time, the *slack*. A shutdown has two steps: the node *leaves*
//! by handing off its counters, and then *departs* by announcing that it is down.

mod discovery_events;
mod local_member;
mod member_sync;
mod packets;
mod swim;

use std::net::IpAddr;

use rand::{SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::sleep_until,
};
use tollgate_cluster::cluster_fingerprint;
use tollgate_limit::Nanos;

use self::{local_member::LocalMember, member_sync::MemberSync};
use super::{
    Command, ControlStart, Event,
    discovery::{Discovery, RoundIo},
    pool::Pool,
    publisher::{Published, Publisher, coalescing_interval},
};
use crate::{
    clock::{Clock as _, TokioClock},
    config::{BlockingHost, Surroundings},
    transport::{NodeConnection, close::CloseCode},
    view::ViewStamp,
    watch,
};

/// The capacity of the event queue. A full queue slows the connections' readers.
const EVENT_QUEUE: usize = 1_024;
/// The most events that are handled before the timers run.
const EVENT_BATCH: usize = 256;
/// The gossip event loop's longest sleep, so that it measures its own lateness at least this often.
const HEARTBEAT: Nanos = Nanos::from_millis(1_000);
/// How many times a departure is announced.
const DEPARTURE_ANNOUNCEMENTS: u32 = 4;
const DEPARTURE_INTERVAL: Nanos = Nanos::from_millis(100);

pub(super) struct Driver {
    clock: TokioClock,
    host: BlockingHost,
    commands: mpsc::Receiver<Command>,
    new_ip: watch::Receiver<IpAddr>,
    accepted: mpsc::Receiver<NodeConnection>,
    events: mpsc::Receiver<Event>,
    local: LocalMember,
    member_sync: MemberSync,
    publisher: Publisher,
    /// The last view for which this node, while joining, has received the counters of the keys that it will own.
    counters_received_for: Option<ViewStamp>,
    /// Signalled once a view shows that this node is leaving.
    leave_caller: Option<oneshot::Sender<()>>,
    departure: Option<Departure>,
    is_stopped: bool,
}

/// A node that shuts down announces its departure a few times, because packets may be lost.
struct Departure {
    announcements_left: u32,
    next_at: Nanos,
    /// Signalled at the end.
    done: oneshot::Sender<()>,
}

/// Why the loop woke up.
enum Wake {
    NewIp(IpAddr),
    Event(Event),
    Command(Command),
    /// Every [`Control`](super::Control) has been dropped.
    Abandoned,
    Accepted(NodeConnection),
    Deadline,
}

impl Driver {
    pub(super) fn new(
        start: ControlStart<'_>,
        dns_ttl: Option<Nanos>,
        commands: mpsc::Receiver<Command>,
        new_ip: watch::Receiver<IpAddr>,
    ) -> (Self, Published) {
        let Surroundings { clock, seed, .. } = start.surroundings;
        let now = clock.now();
        let (events_tx, events) = mpsc::channel(EVENT_QUEUE);
        let fingerprint = cluster_fingerprint(&start.config.cluster, &start.config.hash_key);
        // Inverting the bits gives two independent generators from one random seed.
        let swim_random = StdRng::seed_from_u64(*seed);
        let discovery_random = StdRng::seed_from_u64(!seed);
        let round_io = RoundIo::new(&start, fingerprint, events_tx.clone());
        let local = LocalMember::new(
            start.identity,
            Discovery::new(now, start.config, dns_ttl, round_io, discovery_random),
            Pool::new(start.transport.clone(), events_tx.clone()),
            start.last_heard,
            clock.clone(),
            swim_random,
        );
        let (publisher, published) = Publisher::new(&local.membership);
        let driver = Self {
            clock: clock.clone(),
            host: start.surroundings.blocking,
            commands,
            new_ip,
            accepted: start.accepted,
            events,
            local,
            member_sync: MemberSync::new(fingerprint, start.transport, events_tx),
            publisher,
            counters_received_for: None,
            leave_caller: None,
            departure: None,
            is_stopped: false,
        };
        (driver, published)
    }

    pub(super) const fn skip_dns_wait(&mut self) {
        self.local.discovery.join.skip_dns_wait();
    }

    /// Runs until the node has departed or every handle has been dropped.
    pub(super) async fn run(mut self) {
        let own = self.local.identity();
        tracing::info!(
            node_id = %own.node,
            generation = own.generation,
            phase = own.phase.as_str(),
            peer = %own.address(),
            "control has started"
        );
        let mut now = self.clock.now();
        while !self.is_stopped {
            // `now` is deliberately still the time of the last pass. If the process was paused during that pass, this
            // deadline is already past, which is how `rejoin_if_stalled` notices the pause.
            let deadline = self.next_deadline(now);
            // A pause raises the patience, but must not excuse itself.
            let patience = self.local.congestion().patience();
            let wake = self.wait(deadline).await;
            #[cfg(test)]
            if let Wake::Command(Command::Stall(span)) = wake {
                tokio::time::sleep(span).await;
            }
            now = self.clock.now();
            self.rejoin_if_stalled(now, deadline, patience).await;
            if matches!(wake, Wake::Abandoned) {
                break;
            }
            self.handle(now, wake);
            self.handle_queued_events(now);
            self.run_timers(now);
            self.publish_and_activate(now).await;
            if let Some(done) = self.leave_caller.take()
                && done.send(()).is_err()
            {
                tracing::debug!("the caller of leave was cancelled");
            }
        }
        tracing::info!(node_id = %self.local.identity().node, "control has ended");
    }

    fn next_deadline(&self, now: Nanos) -> Nanos {
        let deadlines = [
            self.local.next_deadline(now),
            discovery_events::next_deadline(&self.local, now),
            self.publisher.coalescing_until(),
            self.departure.as_ref().map(|departure| departure.next_at),
        ];
        let heartbeat = now.saturating_add(HEARTBEAT);
        let earliest = deadlines.into_iter().flatten().fold(heartbeat, Nanos::min);
        earliest.max(now)
    }

    async fn wait(&mut self, deadline: Nanos) -> Wake {
        tokio::select! {
            biased;
            Ok(()) = self.new_ip.changed() => Wake::NewIp(*self.new_ip.borrow_and_update()),
            Some(event) = self.events.recv() => Wake::Event(event),
            command = self.commands.recv() => command.map_or(Wake::Abandoned, Wake::Command),
            Some(accepted) = self.accepted.recv() => Wake::Accepted(accepted),
            () = sleep_until(self.clock.instant(deadline)) => Wake::Deadline,
        }
    }

    /// Records how late the loop woke up, and rejoins the cluster if peers would not have waited that long.
    async fn rejoin_if_stalled(&mut self, now: Nanos, deadline: Nanos, patience: Nanos) {
        let late = now.saturating_sub(deadline);
        self.local.record_lateness(now, late);
        if late > self.local.swim.suspicion_timeout().saturating_add(patience) {
            tracing::warn!(
                late_ms = late.ceil_millis(),
                "control did not run for a while; peers may declare this node down, so give it \
                 more CPU"
            );
            self.local.rejoin(now, "paused");
            self.publish_and_activate(now).await;
        }
    }

    fn handle(&mut self, now: Nanos, wake: Wake) {
        match wake {
            Wake::NewIp(ip) => self.local.change_address(now, ip),
            Wake::Event(event) => self.handle_event(now, event),
            Wake::Command(command) => self.handle_command(now, command),
            Wake::Accepted(accepted) => self.local.pool.add(now, accepted),
            Wake::Abandoned | Wake::Deadline => {}
        }
        self.local.flush_swim(now);
    }

    fn handle_queued_events(&mut self, now: Nanos) {
        for _ in 0..EVENT_BATCH {
            let Ok(event) = self.events.try_recv() else {
                break;
            };
            self.handle(now, Wake::Event(event));
        }
    }

    fn handle_event(&mut self, now: Nanos, event: Event) {
        let local = &mut self.local;
        match event {
            Event::Dialled { node, result } => local.pool.handle_dialled(now, &node, result),
            Event::Packet { source, packet } => {
                packets::handle_packet(local, now, &source, &packet);
            }
            Event::Closed { source, error } => packets::handle_closed(local, now, &source, &error),
            Event::MemberListRequest(request) => self.member_sync.serve(local, request),
            Event::Fetched { node, result } => {
                self.member_sync.finish_fetch(local, now, &node, result);
            }
            Event::Discovery { round, progress } => {
                discovery_events::handle_round(local, &self.publisher, now, round, progress);
            }
        }
    }

    fn handle_command(&mut self, now: Nanos, command: Command) {
        match command {
            Command::FetchMemberList(node) => self.member_sync.start_fetch(&self.local, &node),
            Command::Rejoin => self.local.rejoin(now, "requested"),
            Command::Introduce(identity) => {
                packets::handle_introduction(&mut self.local, *identity);
            }
            Command::Share(connection, kind) => self.local.pool.add_as(now, connection, kind),
            Command::CountersReceived(view) => self.counters_received_for = Some(view),
            Command::StartLeaving(done) => self.start_leaving(done),
            Command::Depart(done) => self.start_departure(now, done),
            #[cfg(test)]
            Command::Stall(_) => {}
        }
    }

    fn run_timers(&mut self, now: Nanos) {
        self.local.run_swim_timers(now);
        self.continue_departure(now);
        discovery_events::run_timers(&mut self.local, now);
        let slack = self.local.slack(now);
        self.local.pool.handle_timeout(now, slack);
    }

    /// Publishes pending changes, and activates this node once it has finished joining.
    async fn publish_and_activate(&mut self, now: Nanos) {
        // Publish first, because the received counters must match the latest view.
        self.publish(now).await;
        if self.has_counters_for_latest_view() {
            discovery_events::handle_counters_received(&mut self.local, now);
        }
        if discovery_events::is_ready_to_activate(&self.local) {
            self.local.activate(now);
            self.publish(now).await;
        }
    }

    async fn publish(&mut self, now: Nanos) {
        self.local.update_membership(now);
        if self.local.take_identity_changed() {
            self.publisher.expedite();
        }
        let congestion = self.local.congestion();
        // A leaving member has only a few seconds for its handoff, however busy the cluster is.
        let backoff = match self.local.has_leaving_peer() {
            true => congestion.spread(),
            false => congestion.task_backoff(),
        };
        let interval = coalescing_interval(backoff, self.local.slack(now));
        // For many new members this takes longer than a check may wait.
        if self.host == BlockingHost::OwnThread
            && self.publisher.is_due(now, interval)
            && let Some(place) = self.local.membership.placement_job()
            && let Ok(Some(placement)) = spawn_blocking(place).await
        {
            self.local.membership.offer_placement(placement);
        }
        self.publisher
            .publish_if_due(now, &mut self.local.membership, interval);
    }

    fn has_counters_for_latest_view(&self) -> bool {
        let may_have_unpublished_changes = self.publisher.coalescing_until().is_some();
        !may_have_unpublished_changes
            && self
                .counters_received_for
                .is_some_and(|view| view == ViewStamp::of_membership(&self.local.membership))
    }

    /// The first step of a shutdown. The node then hands its counters to their next owners.
    fn start_leaving(&mut self, done: oneshot::Sender<()>) {
        self.local.start_leaving();
        self.leave_caller = Some(done);
    }

    /// The second step of a shutdown, after the handoff.
    fn start_departure(&mut self, now: Nanos, done: oneshot::Sender<()>) {
        self.local.depart();
        self.departure = Some(Departure {
            announcements_left: DEPARTURE_ANNOUNCEMENTS,
            next_at: now.saturating_add(DEPARTURE_INTERVAL),
            done,
        });
    }

    /// Repeats the announcement when it is due. After the last one, closes the connections and stops the loop.
    fn continue_departure(&mut self, now: Nanos) {
        let Some(mut departure) = self.departure.take_if(|it| it.next_at <= now) else {
            return;
        };
        departure.announcements_left = departure.announcements_left.saturating_sub(1);
        if departure.announcements_left > 0 {
            departure.next_at = now.saturating_add(DEPARTURE_INTERVAL);
            self.departure = Some(departure);
            self.local.swim.repeat_departure();
            self.local.flush_swim(now);
        } else {
            self.local.pool.close_all(CloseCode::Leaving);
            self.is_stopped = true;
            if departure.done.send(()).is_err() {
                tracing::debug!("the caller of depart was cancelled");
            }
        }
    }
}
