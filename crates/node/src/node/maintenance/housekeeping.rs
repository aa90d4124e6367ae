//! Updates the state that changes with time alone: it follows the wall clock, samples the traffic, watches the memory
//! and removes whatever has expired. The maintenance task runs it every 100 to 500 ms.

use tollgate_limit::Nanos;
use tracing::warn;

use super::IDLE_FULL_RUN_INTERVAL;
use crate::{
    node::{Node, settling::ClusterStateTracker},
    telemetry::memory::CLEAR_BELOW_PERCENT,
};

/// The sweep covers one of the store's 1,024 shards per this many milliseconds, so a round takes about ten seconds.
const SWEEP_MS_PER_SHARD: u64 = 9;
/// How often expired entries are dropped from the caches.
const CACHE_SWEEP_INTERVAL: Nanos = Nanos::from_millis(10_000);

#[derive(Debug, Default)]
pub(super) struct Housekeeping {
    next_cache_sweep: Nanos,
}

impl Housekeeping {
    /// `elapsed` is the time since the previous run.
    pub(super) fn run(
        &mut self,
        node: &Node,
        now: Nanos,
        elapsed: Nanos,
        cluster_state: &mut ClusterStateTracker,
    ) {
        follow_wall_clock(node);
        node.traffic.sample(now);
        node.operator_state.expire();
        // A node has "caught up" once it has received the operators' overrides from its peers. Record that promptly.
        node.operator_state.update_caught_up();
        retract_losses(node, now);
        sweep_counters(node, now, elapsed, cluster_state);

        let is_cache_sweep_due = now >= self.next_cache_sweep;
        // The update locks every shard, so it is frequent only above the usage at which a warning is cleared.
        if is_cache_sweep_due || is_memory_usage_high(node) {
            update_memory_warning(node, now);
        }
        if is_cache_sweep_due {
            self.next_cache_sweep = now.saturating_add(CACHE_SWEEP_INTERVAL);
            sweep_caches(node, now);
        }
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
    warn!(step_ms, "wall clock changed");
}

/// Nodes announce a *loss* when a member disappears with the only copy of some counters. This reviews the known losses,
/// and tells the peers about those whose member has returned, or has restored the counters from its disk.
fn retract_losses(node: &Node, now: Nanos) {
    let (degradation, routes) = (&node.local.degradation, node.routes.load());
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
    let mut memory = node.local.memory.lock();
    memory.observe(now, &stats);
    if let Some(own_index) = view.own {
        memory.forecast(now, &stats, &view.placement, own_index);
    }
}

/// Drops the expired entries of the caches that are kept beside the store.
fn sweep_caches(node: &Node, now: Nanos) {
    node.server.callers.sweep(now);
    node.fallback.sweep_answers(now);
    node.checker.pipeline.cache.refusals.sweep(now);
}
