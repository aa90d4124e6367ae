//! One shard: the counters of 64 *slots* (ranges of keys), behind one of the store's locks.
//!
//! Counters are stored in *cells*. A cell holds a *foreign series* (another store's counts), a *total* (all stores'
//! counts, summed) or a *tombstone* (a deletion). Every new cell goes through the shard, which gives it two things.
//!
//! **Memory.** The shard records its size in the store's [`Budget`]. The store normally frees memory before a write. If
//! a new cell still does not fit, the shard evicts its own cells.
//!
//! **A writer id and a version.** A store replicates its counts under a *writer id*, and a replica keeps only the
//! highest *version* from each writer. Say a counter is evicted here at version 50, and is then charged again. If it
//! restarted at version 1, the replicas would ignore it. So a new total starts above every version of a removed total.
//!
//! A slot is *open* while this store decides its checks. It gets a new writer id after it has been *closed*, because
//! the next owner writes on under the old id. It also gets one when it is *forgotten* (emptied), because counts that
//! restart at zero under the old id would overwrite those that other stores still hold.
//!
//! `INV-BUDGET`: allocated memory stays within the budget, except while an index is resized, or by one cell for each
//! shard that inserts or widens one at the same moment.

use std::sync::Arc;

pub(super) use super::table::slot_bit;
use super::{
    SLOTS_PER_SHARD,
    budget::{Budget, Found, Victims},
    cell::{self, CounterId, ReplicationState, Role, SeriesHeader},
    eviction::{DropCounts, Evictor, victims::VictimCache},
    replication::{
        outbox::{Outbox, QueueBounds, Urgency},
        signals::Signals,
        tenure::{self, Tenure},
    },
    table::Table,
    wall_clock::Corrections,
};
use crate::{algorithm::log, counter::ClockReading, key::KeyHash, units::Nanos};

const NANOS_PER_MICROSECOND: u64 = 1000;
/// The mask of all slots of a shard.
pub(super) const ALL_SLOTS: u64 = u64::MAX;
/// The table's index cannot address the cells of a larger shard.
const MAX_SHARD_BYTES: usize = 64 << 20;

/// The counters of 64 slots.
///
/// The fields that every decision reads come first, so that they share cache lines with the lock.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Shard {
    /// One bit for each slot, set while this store may decide checks in it. See [`slot_bit`].
    pub(super) open_slots: u64,
    /// The Unix time of the monotonic clock's origin.
    unix_origin: Nanos,
    /// The next counters to evict. Present after a scan that left only counters at their limit.
    victim_cache: Option<Box<VictimCache>>,
    pub(super) table: Table,
    /// The slots in which this store may write under an earlier owner's id, and those in which it must stop writing.
    pub(super) tenure: Tenure,
    /// Whether cells have changed their length, which leaves unused capacity.
    pub(super) needs_trim: bool,
    /// The changed keys that wait for replication.
    pub(super) outbox: Outbox,
    budget: Arc<Budget>,
    /// The size that the budget has on record for this shard.
    bytes_in_budget: usize,
    pub(super) dropped: DropCounts,
    /// The past steps of the wall clock, which fixed windows must allow for.
    pub(super) corrections: Corrections,
    /// A slot's writer id is this plus the slot's epoch.
    base_writer: u64,
    /// Each slot's *epoch*: how often its writer id has changed. Allocated on first use.
    epochs: Option<Box<[u32; SLOTS_PER_SHARD]>>,
    /// When the first total was created. Versions count microseconds from here, so a clock with a
    /// distant origin does not use up their 48 bits.
    first_total_at: Option<Nanos>,
    /// For the statistics: how often series were summed, and how many received series were rejected.
    pub(super) compactions: u64,
    pub(super) refused_series: u64,
}

impl Shard {
    /// A shard with a budget of its own.
    #[cfg(test)]
    pub(super) fn new(max_bytes: usize, unix_origin: Nanos) -> Self {
        Self::sharing(Arc::new(Budget::new(max_bytes)), unix_origin)
    }

    pub(super) fn sharing(budget: Arc<Budget>, unix_origin: Nanos) -> Self {
        budget.record(0, size_of::<Self>());
        Self {
            open_slots: ALL_SLOTS,
            unix_origin,
            victim_cache: None,
            table: Table::default(),
            tenure: Tenure::default(),
            needs_trim: false,
            outbox: Outbox::default(),
            budget,
            bytes_in_budget: size_of::<Self>(),
            dropped: DropCounts::default(),
            corrections: Corrections::NONE,
            base_writer: 1,
            epochs: None,
            first_total_at: None,
            compactions: 0,
            refused_series: 0,
        }
    }

    /// Attaches the shard to a store as shard `number`, with `writer` as its first writer id.
    pub(super) fn in_store(self, signals: Arc<Signals>, number: usize, writer: u64) -> Self {
        Self {
            outbox: Outbox::new(signals, number),
            base_writer: writer,
            ..self
        }
    }

    pub(super) const fn moment(&self, now: Nanos) -> ClockReading {
        ClockReading {
            now,
            unix_origin: self.unix_origin,
        }
    }

    /// Applies a step of the wall clock, and moves the counts of fixed windows that the step would strand.
    pub(super) fn set_unix_origin(&mut self, now: Nanos, origin: Nanos) {
        let old_origin = std::mem::replace(&mut self.unix_origin, origin);
        // The cached victims were ranked by when their windows end, which has now changed.
        self.victim_cache = None;
        let at = self.moment(now);
        self.corrections.record(at, old_origin, self.first_total_at);
        let corrections = self.corrections;
        for (key, urgency) in corrections.carry_counts(&mut self.table, at, old_origin) {
            self.schedule_send(now, key, urgency);
        }
    }

    // Slots and writers.

    #[inline]
    pub(super) fn is_open(&self, key: KeyHash) -> bool {
        self.open_slots & slot_bit(key) != 0
    }

    /// The writer id under which this store currently counts for a key.
    pub(super) fn local_writer(&self, key: KeyHash) -> u64 {
        let at = key.slot().index() % SLOTS_PER_SHARD;
        let epochs = self.epochs.as_ref();
        let epoch = epochs.and_then(|epochs| epochs.get(at)).copied();
        self.base_writer.wrapping_add(u64::from(epoch.unwrap_or(0)))
    }

    /// The writer id of this store's counts in a total: the current one, unless the total names another.
    pub(super) fn writer_of(&self, key: KeyHash, total: &[u64]) -> u64 {
        cell::named_writer(total).unwrap_or_else(|| self.local_writer(key))
    }

    /// The writer id under which this store counts as a standby, or `None` if the key's slot is open.
    pub(super) fn failover_writer(&self, key: KeyHash) -> Option<u64> {
        (!self.is_open(key)).then(|| tenure::failover_writer(self.local_writer(key)))
    }

    /// Closes the slots in the mask `slots`.
    pub(super) const fn close(&mut self, slots: u64) {
        self.schedule_retirement(slots & self.open_slots);
        self.open_slots &= !slots;
    }

    /// Marks slots for *retirement*, which runs before their next write: it makes this store's counts there read-only,
    /// and advances the slots' epochs. A shard that has never counted has nothing to retire.
    pub(super) const fn schedule_retirement(&mut self, slots: u64) {
        if self.first_total_at.is_some() {
            self.tenure.closing |= slots;
        }
    }

    /// The counters in the mask `slots` that have a cell of this role.
    pub(super) fn counters_with(&self, role: Role, slots: u64) -> Vec<CounterId> {
        let cells = self.table.cells().map(|(_, cell)| cell);
        let ids = cells.filter(|cell| cell::role(cell) == role);
        let ids = ids.filter_map(CounterId::of_cell);
        let mut ids: Vec<_> = ids.filter(|id| slots & slot_bit(id.key) != 0).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Removes all cells of the slots in the mask `slots`. Returns the number removed.
    pub(super) fn forget(&mut self, slots: u64) -> usize {
        let (mut handles, mut occupied_slots) = (Vec::new(), 0);
        for (handle, cell) in self.table.cells() {
            let bit = cell::key_of(cell).map_or(0, slot_bit);
            if slots & bit != 0 {
                handles.push(handle);
                occupied_slots |= bit;
            }
        }
        let removed = handles.len();
        if removed > 0 {
            self.table.remove_all(handles);
            // An empty slot keeps its writer id: it has no live counts that others could hold.
            self.advance_epochs(occupied_slots);
            self.trim();
        }
        removed
    }

    /// Gives the slots in the mask `slots` new writer ids.
    pub(super) fn advance_epochs(&mut self, slots: u64) {
        let epochs = self
            .epochs
            .get_or_insert_with(|| Box::new([0; SLOTS_PER_SHARD]));
        for (bit, epoch) in (0..u64::BITS).zip(epochs.iter_mut()) {
            if slots & 1_u64.unbounded_shl(bit) != 0 {
                *epoch = epoch.wrapping_add(1);
            }
        }
    }

    /// Removes all cells, and changes the writer id of every slot.
    pub(super) fn clear(&mut self) {
        self.table.clear();
        self.victim_cache = None;
        self.outbox.clear();
        self.compactions = 0;
        self.refused_series = 0;
        self.base_writer = self.base_writer.wrapping_add(1);
        self.record_size();
    }

    // Insertion.

    /// Adds an empty total with a body of `words`, evicting if necessary. `recorded_capacity` and `latest` are the
    /// capacity and the time of the last charge. The version is the number of microseconds since `first_total_at`, or
    /// one more than the highest version of a removed total if that is greater.
    pub(super) fn insert_total(
        &mut self,
        now: Nanos,
        id: CounterId,
        (recorded_capacity, latest): (u64, Nanos),
        words: usize,
    ) -> &mut [u64] {
        let writer = self.failover_writer(id.key);
        self.insert_total_as(now, id, (recorded_capacity, latest), words, writer)
    }

    /// Like [`insert_total`](Self::insert_total), for `writer`, or else the local writer.
    pub(super) fn insert_total_as(
        &mut self,
        now: Nanos,
        id: CounterId,
        (recorded_capacity, latest): (u64, Nanos),
        words: usize,
        writer: Option<u64>,
    ) -> &mut [u64] {
        let writer = writer.filter(|it| *it != self.local_writer(id.key));
        let length = cell::total_length(id, recorded_capacity, words, writer);
        // Evicting a total may raise the version floor, so eviction comes before the version is chosen.
        self.make_room(now, length);
        let age = now.saturating_sub(*self.first_total_at.get_or_insert(now));
        let microseconds = age.as_nanos() / NANOS_PER_MICROSECOND;
        let unused_version = self.table.version_floor().saturating_add(1);
        let version = unused_version.max(microseconds);
        let handle = self
            .table
            .insert(id.key, length, self.table_budget(), |cell| {
                cell::init_total(cell, id, (recorded_capacity, latest), version, writer);
            });
        self.record_size();
        self.table.cell_mut(handle).unwrap_or_default()
    }

    /// Adds a foreign series or a tombstone, which `init` writes, evicting other cells if necessary.
    pub(super) fn insert_cell(
        &mut self,
        now: Nanos,
        key: KeyHash,
        length: usize,
        init: impl FnOnce(&mut [u64]),
    ) {
        self.make_room(now, length);
        self.table.insert(key, length, self.table_budget(), init);
        self.record_size();
    }

    /// Adds a foreign series that this store has derived itself: a counter's initial usage, or the sum of two series.
    pub(super) fn insert_series(
        &mut self,
        now: Nanos,
        id: CounterId,
        header: &SeriesHeader,
        words: &[u64],
    ) {
        let length = cell::fixed_series_length(id, header, words.len());
        self.insert_cell(now, id.key, length, |cell| {
            cell::init_foreign(cell, id, header, words);
        });
    }

    /// Moves a total's ring (the entries of a sliding log or a concurrency limit) to a cell with a body of `words`.
    ///
    /// Never evicts a counter at its limit. A ring that cannot grow merges its two oldest entries at the next charge.
    pub(super) fn grow_ring(&mut self, now: Nanos, id: CounterId, words: usize) {
        let words = words.min(cell::MAX_RING_WORDS);
        let Some(total) = self.table.total(id) else {
            return;
        };
        let Some(ring) = cell::read(total) else {
            return;
        };
        let writer = cell::named_writer(total);
        let length = cell::total_length(id, ring.recorded_capacity, words, writer);
        if words <= ring.words.len() || !self.could_ever_fit(length) {
            return;
        }
        let mut copy = vec![0; words];
        log::copy_to(ring.words, &mut copy);
        let (last_charge, old_words) =
            ((ring.recorded_capacity, ring.updated_at), ring.words.len());
        let replication_state = ReplicationState::of(total);
        self.table.remove_total(id);
        let fits = self.try_make_room(now, length);
        let words = if fits { words } else { old_words };
        let total = self.insert_total_as(now, id, last_charge, words, writer);
        replication_state.restore(total);
        log::copy_to(&copy, cell::counter_words(total));
    }

    /// Moves a total to a longer cell if `capacity` is too large for its header. Returns whether the total moved.
    #[inline]
    pub(super) fn widen_for(&mut self, id: CounterId, capacity: u64) -> bool {
        cell::needs_wide_cell(capacity) && self.widen(id)
    }

    /// Evicts nothing, because the caller is about to write this counter. The next write reclaims the memory.
    #[cold]
    fn widen(&mut self, id: CounterId) -> bool {
        let Some(wide) = self.table.total(id).and_then(cell::widened) else {
            return false;
        };
        self.table.remove_total(id);
        self.trim_unless_room(wide.len());
        let init = |cell: &mut [u64]| cell.copy_from_slice(&wide);
        self.table
            .insert(id.key, wide.len(), self.table_budget(), init);
        self.record_size();
        true
    }

    // Bookkeeping after a write.

    /// Tells the evictor that a key's usage has changed.
    #[inline]
    pub(super) fn note_write(&mut self, now: Nanos, key: KeyHash) {
        if self.victim_cache.is_some() {
            self.evictor(now).note_write(key);
        }
    }

    #[inline]
    pub(super) fn schedule_send(&mut self, now: Nanos, key: KeyHash, urgency: Urgency) {
        if urgency != Urgency::None {
            self.push_to_outbox(now, key, urgency);
        }
    }

    /// Queues a counter whose foreign series or tombstones have changed, unless its window is too short to replicate.
    pub(super) fn schedule_if_replicated(&mut self, now: Nanos, id: CounterId, urgency: Urgency) {
        if id.identity.is_replicated() {
            self.schedule_send(now, id.key, urgency);
        }
    }

    fn push_to_outbox(&mut self, now: Nanos, key: KeyHash, urgency: Urgency) {
        // Summing the shard's bytes is only worthwhile if the queue has to grow.
        let must_grow = !self.outbox.has_room(urgency);
        let spare_bytes = if must_grow {
            self.max_bytes().saturating_sub(self.bytes())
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

    // The memory budget.

    /// The bytes allocated, including this struct.
    pub(super) fn bytes(&self) -> usize {
        self.table.bytes().saturating_add(self.overhead_bytes())
    }

    /// The bytes allocated outside the table's heap memory.
    fn overhead_bytes(&self) -> usize {
        let victim_cache = self.victim_cache.as_deref().map_or(0, VictimCache::bytes);
        let epochs = self.epochs.as_deref().map_or(0, size_of_val);
        size_of::<Self>()
            .saturating_add(victim_cache)
            .saturating_add(self.outbox.bytes())
            .saturating_add(epochs)
    }

    /// Tells the budget the shard's current size.
    fn record_size(&mut self) {
        let bytes = self.bytes();
        self.budget.record(self.bytes_in_budget, bytes);
        self.bytes_in_budget = bytes;
    }

    /// The most bytes that the shard may take now.
    fn max_bytes(&self) -> usize {
        let available = self.budget.available_to(self.bytes_in_budget, Victims::Any);
        available.min(MAX_SHARD_BYTES)
    }

    /// Like `max_bytes`, for an *optional* cell: a tombstone or a longer ring. Such a cell must not take memory that
    /// the store could only win back by evicting a counter at its limit.
    fn max_bytes_for_optional(&self) -> usize {
        let available = self
            .budget
            .available_to(self.bytes_in_budget, Victims::BelowLimit);
        available.min(MAX_SHARD_BYTES)
    }

    fn table_budget(&self) -> usize {
        self.max_bytes().saturating_sub(self.overhead_bytes())
    }

    /// Whether the shard can take this many more bytes without causing an eviction, now or at the next write.
    pub(super) fn can_grow_by(&self, bytes: usize) -> bool {
        self.budget.has_free(bytes) && self.bytes().saturating_add(bytes) <= MAX_SHARD_BYTES
    }

    /// Replaces the table with one that holds the same cells and more.
    pub(super) fn replace_table(&mut self, table: Table) {
        (self.table, self.victim_cache) = (table, None);
        self.trim();
    }

    /// Whether a cell of `length` words fits without eviction.
    pub(super) fn has_room(&self, length: usize) -> bool {
        self.bytes_with(length) <= self.max_bytes()
    }

    fn has_room_for_optional(&self, length: usize) -> bool {
        self.bytes_with(length) <= self.max_bytes_for_optional()
    }

    /// The shard's size with one more cell of `length` words.
    fn bytes_with(&self, length: usize) -> usize {
        let more = self.table.bytes_for_one_more(length);
        self.bytes().saturating_add(more)
    }

    /// Whether the store will soon have to evict.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.budget.is_nearly_full()
    }

    /// Call this after removing cells, and before inserting one of `length` words in their place. If the new cell does
    /// not fit, this frees the removed cells' memory now, so that the insertion need not evict.
    pub(super) fn trim_unless_room(&mut self, length: usize) {
        self.needs_trim = true;
        if !self.has_room(length) {
            self.trim();
        }
    }

    /// Whether a cell of `length` words would fit if all others were evicted.
    fn could_ever_fit(&self, length: usize) -> bool {
        let table = self.table.bytes_if_alone(length);
        table.saturating_add(size_of::<Self>()) <= self.max_bytes_for_optional()
    }

    /// Evicts until a cell of `length` words fits, including counters at their limit.
    pub(super) fn make_room(&mut self, now: Nanos, length: usize) {
        while !self.has_room(length) && self.table.len() > 0 {
            let before = self.table.len();
            self.evictor(now).evict();
            debug_assert!(self.table.len() < before, "an eviction frees a cell");
            if self.table.len() == 0 {
                self.victim_cache = None;
            }
            if !self.has_room(length) {
                self.trim();
            }
        }
    }

    /// Like `make_room` for an optional cell, so it spares counters at their limit. Returns whether the cell fits.
    pub(super) fn try_make_room(&mut self, now: Nanos, length: usize) -> bool {
        while !self.has_room_for_optional(length) {
            if !self.evictor(now).evict_below_limit() {
                self.trim();
                return self.has_room_for_optional(length);
            }
            if !self.has_room_for_optional(length) {
                self.trim();
            }
        }
        true
    }

    /// Evicts one batch of counters and returns their memory to the budget. The result says what kind of counters the
    /// shard had. If all were at their limit, they are evicted only under [`Victims::Any`].
    pub(super) fn reclaim(&mut self, now: Nanos, victims: Victims) -> Found {
        if self.table.len() == 0 {
            self.victim_cache = None;
            self.trim();
            return Found::Nothing;
        }
        let before = self.bytes();
        let has_evicted = self.evictor(now).evict_below_limit();
        self.trim();
        if has_evicted {
            return Found::BelowLimit;
        }
        // The scan may have allocated a victim cache, for which the evictions must also make up.
        while victims == Victims::Any && self.table.len() > 0 && self.bytes() >= before {
            self.evictor(now).evict();
            self.trim();
        }
        Found::OnlyAtLimit
    }

    /// Removes the empty counters and expired tombstones. Returns the number of cells removed.
    pub(super) fn expire(&mut self, now: Nanos) -> usize {
        let removed = self.evictor(now).remove_empty();
        if removed > 0 {
            self.trim();
        }
        // Removals by other operations are recorded here at the latest.
        self.record_size();
        removed
    }

    /// Returns unused capacity to the budget.
    pub(super) fn trim(&mut self) {
        self.needs_trim = false;
        self.table.trim();
        self.outbox.trim();
        self.record_size();
    }

    const fn evictor(&mut self, now: Nanos) -> Evictor<'_> {
        Evictor {
            at: self.moment(now),
            table: &mut self.table,
            victims: &mut self.victim_cache,
            dropped: &mut self.dropped,
        }
    }
}

#[cfg(test)]
mod tests;
