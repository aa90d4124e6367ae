//! Decides in which cluster states the store reduces each counter to one series, and does so in the background.
//!
//! A counter gains a series with every store that charges it: each new owner, and a standby that steps in during a
//! failover. Three operations remove the surplus:
//!
//! - A store *retires* a series: it stops writing it. If it charges the key again, it starts a new series.
//! - The owner *folds* the stopped series into one.
//! - The owner *continues* a stopped series: it takes over as its writer.
//!
//! The last two lose charges if the previous writer has in fact not stopped. A standby says when it has retired, but an
//! earlier owner may have crashed or be cut off. So the owner does them only in exclusive slots, where the
//! handoff or the [`ClusterState`] shows that no other owner is left.
//!
//! A second series about doubles a key's size until it is compacted:
//!
//! | Cause | Compacted |
//! | --- | --- |
//! | A node crashes or is cut off, and its id or address returns | Within a minute of that |
//! | A node crashes and is replaced under another id and address | After an hour |
//! | A node is in a minority, which affects all its keys | Within a minute of regaining the majority. If that takes over four minutes and no lost id or address returns, after a day |
//! | A standby or a fallback counted the key | In a settled cluster, within a minute of the last such charge, or two if that standby has crashed. Otherwise after an hour |
//!
//! Rarely, a planned handoff also leaves a second series in a few slots, until the cluster has settled.
//!
//! In the first two cases, a node of the majority also compacts as soon as it would otherwise evict. Once it evicts
//! anyway, it exempts protected quotas and bans, and the limits that hold less than an equal share of the rest.
//!
//! [`apply_state`] decides which slots those are, and [`maintain_shard`] does the work.

use std::sync::atomic::Ordering;

use tollgate_limit::{Nanos, SHARD_COUNT};

use super::{
    Store,
    cell::{
        self, CounterId, Role,
        total::{self, Written},
    },
    replication::{continuation, fold, retirement},
    shard::{Shard, exclusive_slots::MemoryPressure, room},
    slot_mask::SlotMask,
    write,
};
use crate::counter::merge;

/// A failover has ended, and the standby retires its series, once it has not charged the counter for this long.
const FAILOVER_ENDS_AFTER: Nanos = Nanos::from_millis(5_000);

/// What a node knows about the other nodes that may have decided its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterState {
    /// The node has yet to report a state. No series is continued.
    #[default]
    Unknown,
    /// The majority of the cluster is out of reach, and may continue this store's series. This store therefore retires
    /// them, and continues none.
    CutOff,
    /// Another node may be deciding this node's keys, or may have counts that have not arrived. Series are continued
    /// only in slots that were exclusive before, or that a handoff passed on as exclusive.
    Unsettled,
    /// Every node that has decided this node's keys has stopped or is a member, and no slot is moving. All slots that
    /// this store holds become exclusive, once counts have stopped arriving from other owners.
    Settled,
    /// Like `Settled`, but there is no other member whose counts could still arrive.
    Alone,
}

impl Store {
    /// Tells the store the cluster's state. Until the first call, the store continues no series.
    pub fn set_cluster_state(&self, now: Nanos, state: ClusterState) {
        for number in 0..SHARD_COUNT {
            apply_state(&mut self.lock(number), now, state);
        }
    }

    /// Tells the next `shards` shards the cluster's state, and does their background work. If `state` allows, that
    /// leaves each counter one series.
    pub fn compact(&self, now: Nanos, shards: usize, state: ClusterState) {
        let shards = shards.min(SHARD_COUNT);
        let first = self.compact_cursor.fetch_add(shards, Ordering::Relaxed);
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            apply_state(&mut shard, now, state);
            maintain_shard(&mut shard, now, state);
        }
    }

    /// Retires all series that this store has written as a standby, and queues them to be sent to the keys' owners.
    ///
    /// Call it before the node stops. Unlike the background work, it also runs while the state is `Unsettled`. If an
    /// unreachable node has reset a key, that node deletes the series when it gets it. It does nothing in the states
    /// `Unknown` and `CutOff`, in which no counter is continued.
    pub fn end_failovers(&self, now: Nanos) {
        // No charge is later than this, so every counter counts as idle.
        let idle_cutoff = Nanos::MAX;
        for number in 0..SHARD_COUNT {
            let mut shard = self.lock(number);
            if shard.slots.is_continuation_allowed() {
                retire_standby_series(&mut shard, now, idle_cutoff);
            }
        }
    }

    /// Whether the store has *forced* a continuation since the last call. A nearly full store does that to avoid an
    /// eviction: it continues a series although the previous owner may still be writing that series.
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
    shard.cluster_state = state;
    match state {
        ClusterState::Unknown => shard.slots.forbid_continuation(),
        ClusterState::CutOff => {
            // Retire once, when the store leaves a state that allows continuation.
            let was_continuing = shard.slots.is_continuation_allowed();
            if was_continuing {
                shard.schedule_retirement(shard.slots.open_slots());
            }
            shard.slots.forbid_continuation();
        }
        ClusterState::Unsettled => shard.slots.allow_continuation(),
        ClusterState::Settled | ClusterState::Alone => {
            shard.slots.allow_continuation();
            // Counts that still arrive from another owner show that it may not have stopped.
            if state == ClusterState::Alone || !shard.slots.hears_other_owner(now) {
                shard.slots.make_open_slots_exclusive();
            }
        }
    }
}

/// Does one shard's background work, as far as `state` allows.
fn maintain_shard(shard: &mut Shard, now: Nanos, state: ClusterState) {
    // A handoff or a cut-off only schedules the retirement. It runs here, or before the slot's next charge.
    retirement::run_if_pending(shard, now, SlotMask::ALL);
    continue_all(shard, now, room::pressure(shard));

    if matches!(state, ClusterState::Settled | ClusterState::Alone) {
        let idle_cutoff = now.saturating_sub(FAILOVER_ENDS_AFTER);
        retire_standby_series(shard, now, idle_cutoff);
    }
    if shard.needs_trim {
        // Free the memory of the removed series.
        shard.trim();
    }
}

/// Retires each slot in which this store, as a standby, has a counter that was not charged after `idle_cutoff`. Also
/// runs the retirements that handoffs have left pending.
///
/// The whole slot is retired because its keys share a writer id. A busy counter in that slot loses nothing: its next
/// charge starts a series under the new id.
///
/// This should wait until every node is reachable. An unreachable node may have reset the key, which deletes each
/// series up to the version that the node knew. A finalized series has a higher one, so it counts again until it
/// reaches that node.
fn retire_standby_series(shard: &mut Shard, now: Nanos, idle_cutoff: Nanos) {
    // A slot is *open* while this store is its owner. A total in any other slot is taken to be a standby's.
    let open_slots = shard.slots.open_slots();
    if open_slots == SlotMask::ALL || shard.table.total_count() == 0 {
        return;
    }
    if let Some(summary) = shard.table.summary()
        && summary.slots_with_totals.without(open_slots) == SlotMask::NONE
    {
        return retirement::run_if_pending(shard, now, SlotMask::ALL);
    }
    let mut idle_slots = SlotMask::NONE;
    for (_, cell) in shard.table.cells() {
        if cell::role(cell) == Role::Total
            && total::read(cell).is_some_and(|state| state.updated_at <= idle_cutoff)
            && let Some(key) = cell::key_of(cell)
        {
            idle_slots.insert(SlotMask::of(key));
        }
    }
    let standby_slots = idle_slots.without(open_slots);
    shard.slots.pending_retirement.insert(standby_slots);
    retirement::run_if_pending(shard, now, SlotMask::ALL);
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

/// Compacts each counter that has several series, in the slots where that is allowed.
fn continue_all(shard: &mut Shard, now: Nanos, pressure: MemoryPressure) {
    let mut slots = shard.slots.continuable(pressure);
    if let Some(summary) = shard.table.summary() {
        slots = slots.intersection(summary.slots_with_multiple_series);
    }
    // Of several series, at least one is *remote*: a copy of what another store, or this one before retiring, wrote.
    if slots == SlotMask::NONE || shard.table.remote_count() == 0 {
        return;
    }
    for id in shard.table.counters_with(Role::Remote, slots) {
        if shard.table.series_count(id) >= 2 && continuation::is_worth_the_risk(shard, id) {
            compact_counter(shard, now, id, pressure);
        }
    }
}

fn compact_counter(shard: &mut Shard, now: Nanos, id: CounterId, pressure: MemoryPressure) {
    let at = shard.clock(now);
    if fold::fold_stopped(shard, at, id, pressure) {
        shard.slots.record_continuation(id.key);
    }
    let Some(rule) = shard.table.newest_rule(now, id) else {
        return;
    };
    if shard.table.total(id).is_none() {
        continuation::continue_if_allowed(shard, at, id, &rule);
    }
    write::update_total(
        shard,
        now,
        id,
        &rule,
        |total, clock| match merge::apply_unmatched_refunds(&rule, total, clock) {
            0 => Written::Nothing,
            units => Written::Adjustment(units),
        },
    );
}
