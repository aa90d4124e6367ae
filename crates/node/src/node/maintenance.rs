//! Runs all timed work on counters in one periodic task, because a wakeup costs more than the work.
//!
//! Each run detects stalls of this process and replicates the changes that are due. A *full run* also checks the links
//! to the peers and removes expired state. Full runs are at least 100 ms apart.
//!
//! [`Schedule`] decides when the task runs.

use std::sync::{Arc, Weak};

use tollgate_cluster::TimeoutSlack;
use tollgate_limit::{Nanos, Series};
use tollgate_telemetry::CLEAR_BELOW_PERCENT;
use tracing::warn;

use super::{
    Node,
    monitor::{MAX_PEERS_WATCHED_BY_PROBES, Monitor},
    schedule::{IDLE_FULL_RUN_INTERVAL, Schedule, WakeWindow},
    settled_cluster::ClusterStateTracker,
    stall_tracker::StallTracker,
};
use crate::{clock::Clock as _, replication::ReplicationDriver};

/// While the owner of a key is unreachable, this node counts in its place. It tries this often to backfill those counts.
const BACKFILL_INTERVAL: Nanos = Nanos::from_millis(1_000);
/// The sweep covers one of the store's 1,024 shards per this many milliseconds, so a round takes about ten seconds.
const SWEEP_MS_PER_SHARD: u64 = 9;
/// How often expired entries are dropped from the caches that are kept beside the store.
const CACHE_SWEEP_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// An overload is over once no wakeup has been late by [`OVERLOAD_DELAY`] for this long.
const RECOVERED_AFTER: Nanos = Nanos::from_millis(1_000);
const OVERLOAD_DELAY: Nanos = Nanos::from_millis(20);

/// Runs until the node is dropped.
pub(super) async fn run(node: Weak<Node>, rng_seed: u64) {
    let mut maintenance = Maintenance::new(rng_seed);
    while let Some(node) = node.upgrade() {
        let window = maintenance.run_once(&node);
        // Do not keep the node alive during the sleep.
        let local = Arc::clone(&node.local);
        drop(node);
        maintenance.schedule.sleep(&local, window).await;
    }
}

#[derive(Debug)]
struct Maintenance {
    schedule: Schedule,
    /// The time to add to failure detection timeouts while this node is overloaded, so that it does not blame its peers
    /// for its own delays. Late wakeups and slow pings raise it.
    slack: TimeoutSlack,
    /// When the latest overload counts as over. The slack takes much longer to decay.
    recovered_at: Nanos,
    stalls: StallTracker,
    link_monitor: Monitor,
    /// Determines whether the cluster is stable enough for the store to compact counters.
    cluster_state: ClusterStateTracker,
    next_cache_sweep: Nanos,
    next_backfill: Nanos,
    send_buffer: Vec<Series>,
}

impl Maintenance {
    fn new(rng_seed: u64) -> Self {
        Self {
            schedule: Schedule::default(),
            slack: TimeoutSlack::default(),
            recovered_at: Nanos::ZERO,
            stalls: StallTracker::default(),
            link_monitor: Monitor::new(rng_seed),
            cluster_state: ClusterStateTracker::default(),
            next_cache_sweep: Nanos::ZERO,
            next_backfill: Nanos::ZERO,
            send_buffer: Vec::new(),
        }
    }

    /// Does the work that is due, and returns when to run again.
    fn run_once(&mut self, node: &Node) -> WakeWindow {
        let now = node.clock.now();
        let lateness = self.schedule.lateness(now);
        self.slack.handle_delay(now, lateness);
        if lateness >= OVERLOAD_DELAY {
            self.recovered_at = now.saturating_add(RECOVERED_AFTER);
            self.schedule.end_idle();
        }
        // A larger cluster finds a partition by its routine pings, so a tick there does not skip a full run.
        if node.routes.load().view.members.len() > MAX_PEERS_WATCHED_BY_PROBES {
            self.schedule.end_idle();
        }
        // This reads a file, which would be most of the work of a punctual tick.
        if !self.schedule.is_idle_tick(now) {
            node.local.detect_throttling(now, &node.routes);
        }
        let awaits_view = self.stalls.heartbeat(node, now);
        let mut next_send = self.send_counters(node, now);
        // A pong does not wake this task.
        if awaits_view {
            next_send = Some(now);
        }

        if next_send == Some(now) {
            self.schedule.end_idle();
        }
        if self.schedule.is_full_run_due(now) {
            let has_link_work = self.check_links(node, now);
            let elapsed = self.schedule.handle_full_run(now, has_link_work);
            self.do_housekeeping(node, now, elapsed);
        }
        self.schedule.plan(&node.local, now, next_send)
    }

    /// Sends changed counters to their replicas. Returns the time of the next send, if that is known.
    ///
    /// This node may also have counts for keys that it does not own: it made them while the owner was unreachable, or
    /// read them from disk after a restart. Those go to the owners.
    fn send_counters(&mut self, node: &Node, now: Nanos) -> Option<Nanos> {
        if now >= self.next_backfill {
            self.next_backfill = now.saturating_add(BACKFILL_INTERVAL);
            ReplicationDriver::review_owed(&node.local);
        }
        let has_counter_changed = node.local.activity.take_counter_changed();
        if has_counter_changed {
            node.local.outages.record_change(now);
        }
        let mut has_work_left = false;
        if let Some(persister) = &node.persister {
            persister.advance(&node.local, now, &node.view());
            has_work_left = persister.is_sending_saved_counters();
        }
        // A node without peers is stable as soon as it has restored its counters, so do not wait for a full run.
        self.cluster_state.update_if_alone(node, now);
        has_work_left |= node.replication.send(&node.local, &mut self.send_buffer);

        if has_counter_changed || !node.local.owed.backfills().is_all_acknowledged() {
            self.schedule.mark_busy(now);
        }
        let held_until = node.local.replicator.held_until();
        match has_work_left {
            true => Some(now),
            false => node
                .local
                .store
                .next_due()
                .into_iter()
                .chain(held_until)
                .min(),
        }
    }

    /// Updates the state that changes with time alone: follows the wall clock, samples the traffic, watches the memory
    /// and removes whatever has expired. `elapsed` is the time since the previous full run.
    fn do_housekeeping(&mut self, node: &Node, now: Nanos, elapsed: Nanos) {
        follow_wall_clock(node);
        node.traffic.sample(now);
        node.traffic.history.expire(node.clock.unix_millis(now));
        node.operator_state.expire();
        // A node has "caught up" once it has received the operators' overrides from its peers. Record that promptly.
        node.operator_state.update_caught_up();
        retract_losses(node, now);
        sweep_counters(node, now, elapsed, &mut self.cluster_state);

        let is_cache_sweep_due = now >= self.next_cache_sweep;
        // The update locks every shard, so it is frequent only above the usage at which a warning is cleared.
        if is_cache_sweep_due || is_memory_usage_high(node) {
            update_memory_warning(node, now);
        }
        if is_cache_sweep_due {
            self.next_cache_sweep = now.saturating_add(CACHE_SWEEP_INTERVAL);
            node.server.callers.sweep(now);
            node.entry_node.readings().sweep(now);
        }
    }

    /// Publishes the slack and checks the links to all peers. Returns whether a link needs another check soon.
    fn check_links(&mut self, node: &Node, now: Nanos) -> bool {
        let mut has_link_work = self.link_monitor.check_links(node, now, &mut self.slack);
        if now >= self.recovered_at {
            for link in node.routes.load().links() {
                has_link_work |= link.ping_if_request_expired(now);
            }
        }
        has_link_work
    }
}

/// Realigns fixed windows if the wall clock has changed. Otherwise it costs three clock reads.
fn follow_wall_clock(node: &Node) {
    node.clock.follow_system();
    let (old_origin, origin) = (node.local.store.unix_origin(), node.clock.unix_origin());
    if origin == old_origin {
        return;
    }
    let now = node.now();
    node.local.store.set_unix_origin(now, origin);
    node.fallback.set_unix_origin(now, origin);
    if let Some(persister) = &node.persister {
        persister.handle_clock_change(now);
    }
    let step_ms = origin
        .ceil_millis()
        .wrapping_sub(old_origin.ceil_millis())
        .cast_signed();
    warn!(
        step_ms,
        "wall clock changed; fixed windows have moved with it; if this recurs, check time \
         synchronisation"
    );
}

/// Nodes announce a *loss* when a member disappears with the only copy of some counters. This reviews the known losses,
/// and tells the peers about those whose member has returned, or has restored the counters from its disk.
fn retract_losses(node: &Node, now: Nanos) {
    let (degradation, routes) = (&node.local.degradation, node.routes.load());
    if degradation.is_cut_off() {
        degradation.lost.prolong(now);
    }
    let retractions = degradation.lost.update(now, &routes.view, |member| {
        let persistence = degradation.persistence.get();
        persistence.is_some_and(|it| it.recovery.has_restored(member))
    });
    if !retractions.is_empty() {
        let mut status = node.statuses.base_status();
        // A retraction travels in the same list as the loss that it withdraws.
        status.losses = retractions;
        routes.announce_status(&status);
    }
}

/// Removes expired counters from the next few shards of the store, and compacts counters that are still live.
///
/// A counter has one part for each node that has charged it, and compaction merges those parts. That is safe only once
/// the other nodes have stopped writing, which `cluster_state` tracks.
fn sweep_counters(
    node: &Node,
    now: Nanos,
    elapsed: Nanos,
    cluster_state: &mut ClusterStateTracker,
) {
    let elapsed_ms = elapsed.min(IDLE_FULL_RUN_INTERVAL).ceil_millis();
    let shards = usize::try_from(elapsed_ms / SWEEP_MS_PER_SHARD).unwrap_or(1);
    node.local.store.sweep(now, shards);
    let state = cluster_state.update(node, now);
    node.local.store.compact(now, shards, state);
    node.fallback.sweep(now, shards);
}

fn is_memory_usage_high(node: &Node) -> bool {
    node.local.store.used_bytes() >= node.config.max_memory_bytes / 100 * CLEAR_BELOW_PERCENT
}

fn update_memory_warning(node: &Node, now: Nanos) {
    let (stats, view) = (node.local.store.stats(), node.view());
    let mut memory = node.memory.lock();
    memory.observe_store(now, &node.local.store, &stats, || node.limit_memory());
    memory.observe(now, &stats);
    if let Some(own_index) = view.own {
        memory.forecast(now, &stats, &view.placement, own_index);
    }
}
