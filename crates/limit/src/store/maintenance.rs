//! Background work that frees the memory of surplus series, and the cluster states in which that work is safe.
//!
//! A *series* is one store's counts for a counter. A key's *holder* is the store that decides its checks, and keys move
//! between holders in ranges called *slots*. Each new holder of a key would add a series. So does a *standby*, a store
//! that charges the key while the holder is unreachable. Three steps bring the counter back to one series:
//!
//! 1. The earlier holder or the standby *retires* its series: it never writes that series again.
//! 2. The holder *continues* a retired series: it writes the next versions itself, and adds the other series to it.
//! 3. The holder leaves a *tombstone* for each added series, which rejects late copies. Tombstones are dropped later.
//!
//! Step 2 loses charges if another holder is still writing. It therefore needs an *exclusive* slot, one in which all
//! earlier holders are known to have stopped. The node tells the store how much it knows, as a [`ClusterState`]:
//!
//! | State | Continues series | Slots that are exclusive | Retires standby series, drops tombstones |
//! | --- | --- | --- | --- |
//! | `MixedReleases` | No | None | No |
//! | `CutOff` | No, and retires its own | None | No |
//! | `Unsettled` | Yes | Those that were, or that a handoff passes on as exclusive | No |
//! | `Settled` | Yes | All *open* (held) ones, once other holders' counts stop arriving | Yes |
//! | `Alone` | Yes | All open ones | Yes |
//!
//! [`apply_state`] applies the two middle columns, and [`maintain_shard`] the last. Where the state allows
//! continuation, there are two exceptions:
//!
//! - A nearly full store also continues series in slots that are not exclusive, because an eviction would lose more.
//! - A stopping node retires its standby series at once. See [`Store::end_failovers`].

use std::sync::atomic::Ordering;

use super::{
    SHARD_COUNT, Store,
    cell::Role,
    replication::{continuation, deletion, retirement},
    shard::{Shard, room, slots::MemoryPressure},
    slot_mask::SlotMask,
};
use crate::units::Nanos;

/// A standby retires a series once it has not charged the counter for this long.
const FAILOVER_ENDS_AFTER: Nanos = Nanos::from_millis(5_000);

/// What a node knows about the other nodes that may have decided its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterState {
    /// The members run mixed releases, and an older one keeps writing its series after a handoff. No series is
    /// continued.
    #[default]
    MixedReleases,
    /// The majority of the cluster is out of reach, and may continue any series that it knows. No series is continued.
    CutOff,
    /// Another node may be deciding this node's keys, or may have counts that have not arrived.
    Unsettled,
    /// Every node that has decided this node's keys has stopped or is a member, and no slot is moving.
    Settled,
    /// Like `Settled`, and there is no other member.
    Alone,
}

impl Store {
    /// Tells the store the cluster's state. Until the first call, the store continues no series.
    pub fn set_cluster_state(&self, now: Nanos, state: ClusterState) {
        for number in 0..SHARD_COUNT {
            apply_state(&mut self.lock(number), now, state);
        }
    }

    /// Tells the next `shards` shards (parts of the store) the cluster's state, and does their background work. If
    /// `state` allows, that leaves each counter one series.
    pub fn compact(&self, now: Nanos, shards: usize, state: ClusterState) {
        let shards = shards.min(SHARD_COUNT);
        let first = self.compact_cursor.fetch_add(shards, Ordering::Relaxed);
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            apply_state(&mut shard, now, state);
            maintain_shard(&mut shard, now, state);
        }
    }

    /// Retires all series that this store has written as a standby, and queues them to be sent to the keys' holders.
    ///
    /// Call it before the node stops. A stopping node cannot wait for a settled cluster, so this also works while the
    /// state is `Unsettled`, at the risk that a series survives a reset of its key by an unreachable node. It does
    /// nothing in the states `MixedReleases` and `CutOff`.
    pub fn end_failovers(&self, now: Nanos) {
        // No charge is later than this, so every counter counts as idle.
        let idle_cutoff = Nanos::MAX;
        for number in 0..SHARD_COUNT {
            let mut shard = self.lock(number);
            if shard.slots.is_continuation_allowed() {
                retirement::retire_standby_series(&mut shard, now, idle_cutoff);
            }
        }
    }

    /// Whether the store has *forced* a continuation since the last call. A nearly full store does that to avoid an
    /// eviction: it continues a series although the previous holder may still be writing that series.
    pub fn take_forced_continuation(&self) -> bool {
        let mut was_forced = false;
        for number in 0..SHARD_COUNT {
            was_forced |= self.lock(number).slots.take_forced_continuation();
        }
        was_forced
    }
}

/// Decides whether a shard may continue series, and in which slots.
fn apply_state(shard: &mut Shard, now: Nanos, state: ClusterState) {
    match state {
        ClusterState::MixedReleases => shard.slots.forbid_continuation(),
        ClusterState::CutOff => {
            // This node keeps deciding its slots. But the majority may give them to new holders, which continue the
            // series. So retire them now. There is no need if the previous state was `CutOff` or `MixedReleases`.
            if shard.slots.is_continuation_allowed() {
                shard.schedule_retirement(shard.slots.open_slots());
            }
            shard.slots.forbid_continuation();
        }
        ClusterState::Unsettled => shard.slots.allow_continuation(),
        ClusterState::Settled | ClusterState::Alone => {
            shard.slots.allow_continuation();
            // Counts that still arrive from another holder show that it may not have stopped.
            if state == ClusterState::Alone || !shard.slots.hears_other_holder(now) {
                shard.slots.make_open_slots_exclusive();
            }
        }
    }
}

/// Runs the three steps on one shard, as far as `state` allows.
fn maintain_shard(shard: &mut Shard, now: Nanos, state: ClusterState) {
    // Step 1 for an earlier holder. A handoff only marks its slots for retirement, and leaves the work until now.
    retirement::run_if_pending(shard, now, SlotMask::ALL);
    // Step 2.
    continue_all(shard, now, room::pressure(shard));

    let is_every_node_reachable = matches!(state, ClusterState::Settled | ClusterState::Alone);
    if is_every_node_reachable {
        // Step 1 for a standby. Its series gets the highest possible version, which nothing can replace. That must wait
        // because an unreachable node may have reset the key, and the reset could no longer delete the series.
        let idle_cutoff = now.saturating_sub(FAILOVER_ENDS_AFTER);
        retirement::retire_standby_series(shard, now, idle_cutoff);
        // The end of step 3. It must wait because an unreachable node may have a copy that a tombstone has to reject.
        deletion::drop_expired_brief_tombstones(shard, now);
    }
    if shard.needs_trim {
        // Free the memory of what the steps have removed.
        shard.trim();
    }
}

/// Runs step 2 early in a nearly full store, so that no counter has to be evicted. Returns whether that freed memory.
pub(super) fn continue_to_free_memory(shard: &mut Shard, now: Nanos) -> bool {
    if !shard.slots.is_continuation_allowed() || !shard.slots.may_have_multiple_series {
        return false;
    }
    shard.slots.may_have_multiple_series = false;
    let bytes_before = shard.bytes();
    continue_all(shard, now, MemoryPressure::NearlyFull);
    shard.trim();
    shard.bytes() < bytes_before
}

/// Step 2 for each counter that has several series, in the slots where it is allowed.
fn continue_all(shard: &mut Shard, now: Nanos, pressure: MemoryPressure) {
    let slots = shard.slots.continuable(pressure);
    // Of several series, at least one is *foreign*: a copy of what another store, or this one before retiring, wrote.
    if slots == SlotMask::NONE || shard.table.foreign_count() == 0 {
        return;
    }
    for id in shard.table.counters_with(Role::Foreign, slots) {
        if shard.table.series_count(id) >= 2
            && let Some(rule) = shard.table.newest_rule(now, id)
        {
            continuation::continue_counter(shard, shard.clock(now), id, &rule);
        }
    }
}
