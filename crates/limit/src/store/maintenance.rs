//! Background work that frees memory by reducing each counter to one series, and the cluster states that allow it.
//!
//! A *series* is what one store has counted for a counter. Stores replicate it, and keep its highest version. A counter
//! gains a series with every store that charges it: each new *holder* (the store that decides the key's checks), and a
//! *standby* that steps in during a failover. The holder therefore *continues* a counter: it adds up the series of the
//! stores that have stopped writing, and goes on writing that sum as the only series.
//!
//! That loses charges if one of those stores is in fact still writing. The holder knows that a store has stopped in one
//! of two ways:
//!
//! - A standby says so. It *retires* its series, and sends it with a version that is marked as final.
//! - An earlier holder may have crashed, so it cannot be relied on to say so. The holder instead waits until the key's
//!   *slot* (range of keys) is *exclusive*: the handoff or the [`ClusterState`] shows that no other holder is left.
//!
//! [`apply_state`] derives from the cluster's state where the store may continue counters. [`maintain_shard`] does the
//! work.

use std::sync::atomic::Ordering;

use super::{
    SHARD_COUNT, Store,
    cell::Role,
    replication::{continuation, deletion, retirement},
    shard::{Shard, room, slots::MemoryPressure},
    slot_mask::SlotMask,
};
use crate::units::Nanos;

/// A failover has ended, and the standby retires its series, once it has not charged the counter for this long.
const FAILOVER_ENDS_AFTER: Nanos = Nanos::from_millis(5_000);

/// What a node knows about the other nodes that may have decided its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClusterState {
    /// The members run mixed releases, and an older one keeps writing its series after a handoff. No series is
    /// continued.
    #[default]
    MixedReleases,
    /// The majority of the cluster is out of reach, and may take over this store's series. This store leaves them to
    /// the majority, starts new ones, and continues none.
    CutOff,
    /// Another node may be deciding this node's keys, or may have counts that have not arrived. Series are continued
    /// only in slots that were exclusive before, or that a handoff passed on as exclusive.
    Unsettled,
    /// Every node that has decided this node's keys has stopped or is a member, and no slot is moving. All slots that
    /// this store holds become exclusive.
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
    /// Call it before the node stops. It does nothing in the states `MixedReleases` and `CutOff`.
    ///
    /// An operator's reset of a key deletes its series up to their current versions, so a series that becomes final
    /// survives a reset that has not arrived yet. Background work avoids that by retiring only in a settled cluster. A
    /// stopping node cannot wait, and accepts the risk.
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

/// Decides whether a shard may continue counters, and in which slots. A slot is *open* while this store holds it.
fn apply_state(shard: &mut Shard, now: Nanos, state: ClusterState) {
    match state {
        ClusterState::MixedReleases => shard.slots.forbid_continuation(),
        ClusterState::CutOff => {
            // The majority may give this store's slots to new holders, which then write this store's series. So on
            // entering this state, arrange that the next charge in each slot starts a new series.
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

/// Does one shard's background work, as far as `state` allows.
fn maintain_shard(shard: &mut Shard, now: Nanos, state: ClusterState) {
    // Stop writing the series of slots that this store has handed off. The handoff left that work until now.
    retirement::run_if_pending(shard, now, SlotMask::ALL);
    continue_all(shard, now, room::pressure(shard));

    if matches!(state, ClusterState::Settled | ClusterState::Alone) {
        // No unreachable node can have a reset that is still to arrive. See `end_failovers`.
        let idle_cutoff = now.saturating_sub(FAILOVER_ENDS_AFTER);
        retirement::retire_standby_series(shard, now, idle_cutoff);
        // Continuing leaves a brief tombstone for each series that it adds up, to reject late copies of that series.
        // No unreachable node can have such a copy now, so the expired tombstones can go.
        deletion::drop_expired_brief_tombstones(shard, now);
    }
    if shard.needs_trim {
        // Free the memory of the removed series.
        shard.trim();
    }
}

/// Continues counters in a nearly full store, and returns whether that freed memory. It includes slots that are not
/// exclusive, because evicting a counter would lose more.
pub(super) fn continue_to_free_memory(shard: &mut Shard, now: Nanos) -> bool {
    if !shard.slots.is_continuation_allowed() || !shard.slots.may_have_multiple_series {
        return false;
    }
    // Do not scan again until a counter gains a series.
    shard.slots.may_have_multiple_series = false;
    let bytes_before = shard.bytes();
    continue_all(shard, now, MemoryPressure::NearlyFull);
    shard.trim();
    shard.bytes() < bytes_before
}

/// Continues each counter that has several series, in the slots where that is allowed.
fn continue_all(shard: &mut Shard, now: Nanos, pressure: MemoryPressure) {
    let slots = shard.slots.continuable(pressure);
    // Of several series, at least one is *foreign*: a copy of what another store, or this one before retiring, wrote.
    if slots == SlotMask::NONE || shard.table.foreign_count() == 0 {
        return;
    }
    for id in shard.table.counters_with(Role::Foreign, slots) {
        // A counter without a rule records a ban, whose series cannot be added up.
        if shard.table.series_count(id) >= 2
            && let Some(rule) = shard.table.newest_rule(now, id)
        {
            continuation::continue_counter(shard, shard.clock(now), id, &rule);
        }
    }
}
