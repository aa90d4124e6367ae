//! One shard: everything that the store keeps for 64 slots, behind one lock.
//!
//! A [`Shard`] joins these parts, and reports their size to the store's memory [`Budget`]:
//!
//! | Part | Holds |
//! | --- | --- |
//! | [`Table`] | The counters, each as one or more cells |
//! | [`Slots`] | Which slots are *open*, meaning that this store decides their checks |
//! | [`WriterIds`] | Each slot's *writer id*, under which this store sends its counts to other stores |
//! | [`Outbox`] | The changed keys that wait to be sent |
//!
//! This file has the operations that span those parts: steps of the wall clock, closing slots, removing cells, queueing
//! changed keys and accounting for memory. [`insert`] adds cells, and [`room`] evicts so that they fit into the budget.
//!
//! # When a slot needs a new writer id
//!
//! Every store keeps only the latest count under each writer id. Say this store has sent "id 7: 50" for a key. It must
//! stop using id 7 in two cases:
//!
//! - It removes the count. Its next charge would be sent as "id 7: 1", and would overwrite the 50 in other stores.
//! - Another store takes over the slot, and goes on with "id 7: 51". The two would overwrite each other's charges.
//!
//! In the first case, the slot gets a new id at once. In the second, the slot is *retired*: its counts become
//! read-only, and it gets a new id. That is slow, so this file only marks the slot. The `retirement` module does the
//! work before the next write to the slot.

pub(super) mod exclusive_slots;
pub(super) mod insert;
pub(super) mod room;
pub(super) mod writer_ids;

use std::sync::Arc;

use tollgate_limit::{
    KeyHash, Nanos,
    series::span::{Author, PlainId, Span, Tick},
};

use self::{exclusive_slots::Slots, writer_ids::WriterIds};
use super::{
    cell::{self, CounterId, total},
    clock_steps::ClockSteps,
    compaction::ClusterState,
    eviction::{DropCounts, Evictor, class::is_unexpired_total, victim_cache::VictimCache},
    fair_share::ShareTables,
    memory_budget::{Budget, Priority},
    replication::{
        export::discard_unsent,
        outbox::{Outbox, QueueBounds},
        urgency::Urgency,
    },
    slot_mask::SlotMask,
    summary::Summary,
    table::Table,
    used_receipts::{self, Fingerprints},
};
use crate::counter::ClockReading;

/// The table's index cannot address the cells of a larger shard.
const MAX_SHARD_BYTES: usize = 64 << 20;
/// Longer than a node takes to notice that a replica is cut off.
const KEEP_REFUNDED_FOR: Nanos = Nanos::from_millis(15_000);

/// The counters of 64 slots.
///
/// The fields that every decision reads come first, so that they share cache lines with the lock.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Shard {
    /// The Unix time of the monotonic clock's origin.
    unix_origin: Nanos,
    /// The next counters to evict, which saves scanning the table for each. It exists only while memory is full and
    /// nearly all counters have reached their rate limit.
    victim_cache: Option<Box<VictimCache>>,
    pub(super) table: Table,
    pub(super) slots: Slots,
    /// Whether removed cells have left unused capacity. If so, background maintenance calls [`trim`](Self::trim).
    pub(super) needs_trim: bool,
    pub(super) outbox: Outbox,
    pub(super) budget: Arc<Budget>,
    /// The size that the budget has on record for this shard.
    bytes_in_budget: usize,
    pub(super) dropped: DropCounts,
    /// The past steps of the wall clock, which fixed windows must allow for.
    pub(super) clock_steps: ClockSteps,
    pub(super) writer_ids: WriterIds,
    /// When this store first counted in the shard, as opposed to receiving counts. [`insert`] sets this once.
    first_counted_at: Option<Nanos>,
    pub(super) cluster_state: ClusterState,
    pub(super) last_refund_at: Nanos,
    /// When a refund last took the oldest counts, because it lacked the position of its charge.
    pub(super) last_unplaced_refund_at: Nanos,
    /// How often series were folded. For statistics only.
    pub(super) compactions: u64,
    /// How often counts from another store were rejected. For statistics only.
    pub(super) refused_series: u64,
    /// The recent use of each tenant of the buckets with `fair_by`.
    pub(super) shares: ShareTables,
    /// One list for each lifetime that has packed claims.
    pub(super) used_receipts: Vec<Fingerprints>,
}

impl Shard {
    /// An empty shard, with all slots open.
    pub(super) fn new(
        budget: Arc<Budget>,
        outbox: Outbox,
        unix_origin: Nanos,
        first_writer: u64,
    ) -> Self {
        budget.record(0, size_of::<Self>());
        Self {
            unix_origin,
            victim_cache: None,
            table: Table::new(Arc::clone(&budget.accounts)),
            slots: Slots::all_open(),
            needs_trim: false,
            outbox,
            budget,
            bytes_in_budget: size_of::<Self>(),
            dropped: DropCounts::default(),
            clock_steps: ClockSteps::NONE,
            writer_ids: WriterIds::starting_at(first_writer),
            first_counted_at: None,
            cluster_state: ClusterState::default(),
            last_refund_at: Nanos::ZERO,
            last_unplaced_refund_at: Nanos::ZERO,
            compactions: 0,
            refused_series: 0,
            shares: ShareTables::default(),
            used_receipts: Vec::new(),
        }
    }

    /// A shard outside any store, with a budget of its own.
    #[cfg(test)]
    pub(super) fn standalone(max_bytes: usize, unix_origin: Nanos) -> Self {
        let budget = Arc::new(Budget::new(max_bytes));
        Self::new(budget, Outbox::new(Arc::default(), 0), unix_origin, 1)
    }

    // The clock.

    pub(super) const fn clock(&self, now: Nanos) -> ClockReading {
        ClockReading {
            now,
            unix_origin: self.unix_origin,
        }
    }

    /// Applies a step of the wall clock, to which fixed windows are aligned.
    ///
    /// A step from 12:05 back to 12:00 would leave a key's count in the minute of 12:05, and could lock the key out
    /// until then. Such counts move into the current window, and are sent to the replicas again.
    pub(super) fn set_unix_origin(&mut self, now: Nanos, origin: Nanos) {
        let old_origin = std::mem::replace(&mut self.unix_origin, origin);
        // The cached victims were ranked by when their windows end, which has now changed.
        self.victim_cache = None;
        self.table.set_summary(None);
        let clock = self.clock(now);
        let moved_keys =
            self.clock_steps
                .apply(&mut self.table, clock, old_origin, self.first_counted_at);
        for (key, urgency) in moved_keys {
            self.schedule_send(now, key, urgency);
        }
    }

    // Slots.

    /// The id for a series that this store begins now, or `None` for the slot's id.
    pub(super) fn new_writer(&mut self, now: Nanos, id: CounterId) -> Option<u64> {
        if !id.identity.can_combine_series() && self.slots.is_open(id.key) {
            return None;
        }
        let mut plain = self.plain_id(id.key);
        plain.tick = Tick::at(self.unix_origin.saturating_add(now));
        if self.slots.is_exclusive(id.key) && self.slots.is_open(id.key) {
            plain.tick = self.writer_ids.shared_tick(plain.tick);
        }
        if self.table.remote_count() > 0 || self.table.tombstone_count() > 0 {
            // A clock that is behind must not put the series into the span of a sum.
            while let Some(taken) = (self.table.superseding(id, plain.writer()))
                .or_else(|| self.table.writer_cell(id, plain.writer()))
                && let next = Span::of(cell::writer(taken)).last.next()
                && next > plain.tick
            {
                plain.tick = next;
            }
        }
        Some(plain.writer())
    }

    /// This store's id for a key, apart from its tick. A store charges a key in a closed slot only as a standby.
    pub(super) fn plain_id(&self, key: KeyHash) -> PlainId {
        PlainId {
            author: match self.slots.is_open(key) {
                true => Author::Owner,
                false => Author::Standby,
            },
            tick: Tick::default(),
            is_of_minority: self.cluster_state == ClusterState::CutOff,
            salt: self.writer_ids.salt(key),
        }
    }

    /// Stops deciding `slots`, and retires those that were open, because their next owner takes over the writer ids.
    pub(super) const fn close(&mut self, slots: SlotMask) {
        self.schedule_retirement(slots.intersection(self.slots.open_slots()));
        self.slots.close(slots);
    }

    /// Marks slots for retirement. A shard that has never counted has nothing to retire.
    pub(super) const fn schedule_retirement(&mut self, slots: SlotMask) {
        if self.first_counted_at.is_some() {
            self.slots.pending_retirement.insert(slots);
        }
    }

    // Removal.

    /// Removes all cells of `slots`, and gives new writer ids to the slots that had any. Returns the number removed.
    pub(super) fn forget(&mut self, slots: SlotMask) -> usize {
        used_receipts::remove_slots(self, slots);
        let mut handles = Vec::new();
        let mut occupied_slots = SlotMask::NONE;
        for (handle, cell) in self.table.cells() {
            if let Some(key) = cell::key_of(cell)
                && slots.contains(key)
            {
                handles.push(handle);
                occupied_slots.insert(SlotMask::of(key));
            }
        }
        let removed = handles.len();
        if removed > 0 {
            self.table.remove_all(handles);
            self.writer_ids.advance(occupied_slots);
            self.trim();
        }
        removed
    }

    /// Removes all cells, and changes the writer id of every slot.
    pub(super) fn clear(&mut self) {
        used_receipts::remove_slots(self, SlotMask::ALL);
        self.table.clear();
        self.victim_cache = None;
        self.outbox.clear();
        self.compactions = 0;
        self.refused_series = 0;
        self.writer_ids.advance_all();
        self.record_size();
    }

    /// Removes the cells that no longer affect any decision. Returns the number removed.
    pub(super) fn remove_expired(&mut self, now: Nanos) -> usize {
        if self.table.summary().is_some_and(|it| now < it.next_expiry) {
            self.record_size();
            return 0;
        }
        // A replica that has missed a refund would bring the charge back, unless the emptied total is still here.
        let may_replica_lag = match self.cluster_state {
            ClusterState::CutOff | ClusterState::Unsettled => true,
            ClusterState::Settled => now < self.last_refund_at.saturating_add(KEEP_REFUNDED_FOR),
            ClusterState::Alone | ClusterState::Unknown => false,
        };
        let clock = self.clock(now);
        let must_stay = |cell: &[u64]| may_replica_lag && is_unexpired_total(cell, clock);
        let removed = self
            .evictor(now, cell::Account::default())
            .remove_empty(must_stay);
        if removed > 0 {
            self.trim();
        }
        // A summary takes a second scan, which a busy shard would waste.
        let is_idle = removed == 0 && !self.table.is_written();
        let summary = is_idle.then(|| Summary::of(&self.table, clock));
        self.table.set_summary(summary);
        // Removals by other operations are recorded here at the latest.
        self.record_size();
        removed
    }

    /// Installs a table that was restored from saved counters. The caller has copied the current cells into it.
    pub(super) fn replace_table(&mut self, mut table: Table) {
        self.table.clear();
        table.move_to(Arc::clone(&self.budget.accounts));
        self.table = table;
        self.victim_cache = None;
        self.trim();
    }

    const fn evictor(&mut self, now: Nanos, account: cell::Account) -> Evictor<'_> {
        Evictor {
            account,
            at: self.clock(now),
            table: &mut self.table,
            cache: &mut self.victim_cache,
            dropped: &mut self.dropped,
        }
    }

    // Telling the evictor and the replicas about a write.

    /// Tells the evictor that a key was written, so the key's place in the order of eviction is out of date.
    #[inline]
    pub(super) fn notify_evictor(&mut self, now: Nanos, key: KeyHash) {
        if let Some(cache) = &self.victim_cache {
            self.evictor(now, cache.account).mark_dirty(key);
        }
    }

    /// Whether a replica, the disk or the key's owner needs the key's changes.
    #[inline]
    pub(super) fn must_send(&self, key: KeyHash) -> bool {
        self.outbox.is_replicated() || !self.slots.is_open(key)
    }

    /// Queues a key for replication. An `Urgent` key is sent at once, and a `Due` key at the end of the round.
    #[inline]
    pub(super) fn schedule_send(&mut self, now: Nanos, key: KeyHash, urgency: Urgency) {
        if urgency != Urgency::None {
            self.push_to_outbox(now, key, urgency);
        }
    }

    /// Queues a counter's key, unless its window is too short to replicate.
    pub(super) fn schedule_if_replicated(&mut self, now: Nanos, id: CounterId, urgency: Urgency) {
        if id.identity.is_replicated() {
            self.schedule_send(now, id.key, urgency);
        }
    }

    /// Queues a counter whose version has changed without a write, so that the replicas receive that version.
    pub(super) fn resend(&mut self, now: Nanos, id: CounterId) {
        let Some(cell) = self.table.total_mut(id) else {
            return;
        };
        cell::mark_unsent(cell);
        let urgency = if total::is_urgent(cell) {
            Urgency::Urgent
        } else {
            Urgency::Due
        };
        self.schedule_if_replicated(now, id, urgency);
    }

    fn push_to_outbox(&mut self, now: Nanos, key: KeyHash, urgency: Urgency) {
        if !self.must_send(key) {
            return discard_unsent(&mut self.table, key);
        }
        // Summing the shard's bytes is only worthwhile if the queue has to grow.
        let must_grow = !self.outbox.has_room(urgency);
        let spare_bytes = if must_grow {
            self.max_bytes(Priority::Required)
                .saturating_sub(self.bytes())
        } else {
            0
        };
        let bounds = QueueBounds {
            cells: self.table.len(),
            spare_bytes,
        };
        match urgency {
            Urgency::None => {}
            Urgency::Due => self.outbox.push_due(now, key.low(), bounds),
            Urgency::Urgent => self.outbox.push_urgent(key.low(), bounds),
        }
        if must_grow {
            self.record_size();
        }
    }

    // Size.

    /// The bytes allocated, including this struct.
    pub(super) fn bytes(&self) -> usize {
        self.table
            .bytes()
            .saturating_add(self.bytes_outside_table())
    }

    fn bytes_outside_table(&self) -> usize {
        let victim_cache = self.victim_cache.as_deref().map_or(0, VictimCache::bytes);
        size_of::<Self>()
            .saturating_add(victim_cache)
            .saturating_add(self.outbox.bytes())
            .saturating_add(self.writer_ids.bytes())
    }

    /// The size to which the shard may grow now, for a write of this priority.
    fn max_bytes(&self, priority: Priority) -> usize {
        let available = self.budget.available_to(self.bytes_in_budget, priority);
        available.min(MAX_SHARD_BYTES)
    }

    /// Returns unused capacity to the budget.
    pub(super) fn trim(&mut self) {
        self.needs_trim = false;
        self.table.trim();
        self.outbox.trim();
        self.record_size();
    }

    /// Tells the budget the shard's current size.
    fn record_size(&mut self) {
        let bytes = self.bytes();
        self.budget.record(self.bytes_in_budget, bytes);
        self.bytes_in_budget = bytes;
    }
}

#[cfg(test)]
mod tests;
