//! Eviction: which counters a shard (one lock's part of the store) drops when its memory is full.
//!
//! Evicting a counter lets its key start again from zero. A client at its limit must not get a fresh start by flooding
//! the store with new keys. So eviction starts where the least is lost.
//!
//! The unit of eviction is the *cell*, a stored record. A key can have several cells, such as one for its charges and
//! one for its ban. [`EvictionClass`] puts each cell into one of three groups, which are evicted in this order:
//!
//! 1. Cells without usage: empty counters, and most *tombstones* (records that counts were deleted).
//! 2. Cells below their limit, by the smallest fraction used and then the oldest last charge.
//! 3. Cells at their limit, only when no others are left. They go one at a time, starting with the first to *recover*:
//!    to have room for one more unit.
//!
//! A counter's *total* may include counts from other nodes. Copies of those counts, the *foreign series*, are cells
//! too. They belong to no group while the total needs them, and are removed together with it.
//!
//! Ranking needs a scan of the shard, so one scan evicts a *batch*: all of group 1, and then cells of group 2 until the
//! batch is 1/16 of the shard. Group 3 would need a scan for each victim, so a [`VictimCache`] lists the next ones.

pub(super) mod victim_cache;

use std::cmp::Ordering;

use self::victim_cache::{VictimCache, key_state, pop_victim};
use super::{
    arena::Handle,
    ban,
    cell::{
        self, CounterId, Role, foreign,
        tombstone::{Tombstone, TombstoneKind},
        total,
    },
    table::Table,
};
use crate::{
    algorithm::admission::Usage as _,
    counter::{ClockReading, CounterRef, CounterUsage, merge},
    key::KeyHash,
    rule::{Algorithm, Rule},
    series::SeriesRef,
    units::Nanos,
};

const BATCH_DIVISOR: usize = 16;

/// How many cells a shard has dropped, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DropCounts {
    /// Empty cells and tombstones, which held no usage.
    pub(super) expired: u64,
    /// Evicted while below their limit.
    pub(super) evicted: u64,
    /// Evicted while at their limit.
    pub(super) evicted_at_limit: u64,
}

/// Evicts cells at one instant, using borrowed parts of a shard.
pub(super) struct Evictor<'a> {
    pub(super) at: ClockReading,
    pub(super) table: &'a mut Table,
    /// The ranking of group 3, if there is a valid one.
    pub(super) cache: &'a mut Option<Box<VictimCache>>,
    pub(super) dropped: &'a mut DropCounts,
}

impl Evictor<'_> {
    /// Evicts at least one cell, unless the table is empty.
    pub(super) fn evict(&mut self) {
        self.refresh_or_drop_cache();
        if self.evict_from_dirty_keys() || self.evict_first_to_recover() {
            return;
        }
        if self.scan_and_evict_batch() == 0 {
            // Every cell is at its limit, so the scan has built a new cache.
            self.evict_first_to_recover();
        }
    }

    /// Evicts only from groups 1 and 2. Returns false if both are empty.
    pub(super) fn evict_below_limit(&mut self) -> bool {
        self.refresh_or_drop_cache();
        if self.cache.is_some() {
            self.evict_from_dirty_keys()
        } else {
            self.scan_and_evict_batch() > 0
        }
    }

    /// Removes the empty cells, and returns their number. This is routine cleanup, which loses nothing.
    pub(super) fn remove_empty(&mut self) -> usize {
        let empty = self.table.cells().filter_map(|(handle, cell)| {
            EvictionClass::is_empty(self.table, cell, self.at).then_some(handle)
        });
        let empty: Vec<_> = empty.collect();
        let removed = empty.len();
        add(&mut self.dropped.expired, removed);
        self.table.remove_all(empty);
        removed
    }

    // Evicting by a scan.

    /// Evicts one batch from groups 1 and 2, and returns its size. Builds the cache if only group 3 is left.
    fn scan_and_evict_batch(&mut self) -> usize {
        let Scan {
            disposable,
            mut below_limit,
            at_limit,
        } = self.scan();
        let batch = (self.table.len() / BATCH_DIVISOR).max(1);
        let spared = select_victims(&mut below_limit, batch.saturating_sub(disposable.len()));
        let evicted = below_limit.len();
        let removed = disposable.len().saturating_add(evicted);
        add(&mut self.dropped.expired, disposable.len());
        add(&mut self.dropped.evicted, evicted);

        let handles = below_limit.iter().map(|candidate| candidate.handle);
        // A handle is a cell's location, and a removal moves other cells.
        // So the counters with foreign series are looked up first.
        let with_foreign: Vec<_> = handles
            .clone()
            .filter_map(|handle| self.id_if_has_foreign(handle))
            .collect();
        self.table
            .remove_all(disposable.into_iter().chain(handles).collect());
        for id in with_foreign {
            self.table.remove_foreign(id);
        }
        let only_group_3_is_left = spared == 0 && !at_limit.is_empty();
        *self.cache = only_group_3_is_left.then(|| Box::new(VictimCache::new(at_limit, batch)));
        removed
    }

    fn scan(&self) -> Scan {
        let mut scan = Scan::default();
        for (handle, cell) in self.table.cells() {
            // A foreign series that is evicted with its total has no class of its own.
            let Some(class) = EvictionClass::of(self.table, cell, self.at) else {
                continue;
            };
            match class {
                EvictionClass::Empty | EvictionClass::Tombstone => scan.disposable.push(handle),
                EvictionClass::BelowLimit { .. } => {
                    scan.below_limit.extend(Candidate::new(handle, class));
                }
                EvictionClass::AtLimit { recovers_after } => {
                    let recovers_at = self.at.now.saturating_add(recovers_after);
                    let key = cell::key_of(cell);
                    scan.at_limit.extend(key.map(|key| (recovers_at, key)));
                }
            }
        }
        scan
    }

    // Evicting from the cache.

    /// Marks a key as dirty in the victim cache, because a write may have taken it below its limit.
    pub(super) fn mark_dirty(&mut self, key: KeyHash) {
        let Some(cache) = self.cache.as_deref_mut() else {
            return;
        };
        if cache.is_dirty_list_full() {
            // This takes every key off the list that is not below its limit.
            cache.refresh(|key| key_state(self.table, self.at, key));
        }
        if cache.is_dirty_list_full() {
            // A whole batch of keys is below its limit, so a scan is worthwhile again.
            *self.cache = None;
        } else {
            cache.mark_dirty(key);
        }
    }

    /// Drops the cache if it is empty or one of its keys has recovered. Otherwise, moves the dirty keys that have
    /// reached their limit into its ranking.
    fn refresh_or_drop_cache(&mut self) {
        let Some(cache) = self.cache.as_deref_mut() else {
            return;
        };
        if cache.is_stale(self.at.now) {
            *self.cache = None;
        } else {
            cache.refresh(|key| key_state(self.table, self.at, key));
        }
    }

    /// Evicts the least used cell of the dirty keys. Returns false if there is no cache, or no cell below its limit.
    fn evict_from_dirty_keys(&mut self) -> bool {
        let Some(cache) = self.cache.as_deref() else {
            return false;
        };
        let candidates = cache
            .dirty()
            .filter_map(|key| least_used_cell(self.table, self.at, key));
        let Some(victim) = candidates.min_by(Candidate::rank) else {
            return false;
        };
        if victim.used == 0 {
            add(&mut self.dropped.expired, 1);
        } else {
            add(&mut self.dropped.evicted, 1);
        }
        self.remove_with_foreign(victim.handle);
        true
    }

    /// Evicts the first cell of group 3. Returns false if there is no cache, or if the cache has no victim left.
    fn evict_first_to_recover(&mut self) -> bool {
        let Some(cache) = self.cache.as_deref_mut() else {
            return false;
        };
        let Some((victim, key)) = pop_victim(self.table, self.at, cache) else {
            *self.cache = None;
            return false;
        };
        add(&mut self.dropped.evicted_at_limit, 1);
        self.remove_with_foreign(victim);
        // The key's other cells may have no entry in the cache. If the key is dirty, the next refresh ranks it again.
        if self.table.any_handle_of_key(key).is_some() {
            self.mark_dirty(key);
        }
        true
    }

    // Removal.

    /// Removes a cell. If the cell is a total, this also removes the foreign series that the total includes.
    fn remove_with_foreign(&mut self, handle: Handle) {
        let id = self.id_if_has_foreign(handle);
        self.table.remove(handle);
        if let Some(id) = id {
            self.table.remove_foreign(id);
        }
    }

    /// The cell's counter, if the cell is a total that includes foreign series.
    fn id_if_has_foreign(&self, handle: Handle) -> Option<CounterId> {
        let cell = self.table.cell(handle)?;
        let has_foreign = cell::role(cell) == Role::Total && total::includes_foreign(cell);
        CounterId::of_cell(cell).filter(|_| has_foreign)
    }
}

fn least_used_cell(table: &Table, at: ClockReading, key: KeyHash) -> Option<Candidate> {
    let mut least: Option<Candidate> = None;
    visit_classes(table, at, key, |handle, class| {
        if let Some(candidate) = Candidate::new(handle, class)
            && least.is_none_or(|least| candidate.rank(&least).is_lt())
        {
            least = Some(candidate);
        }
    });
    least
}

/// Visits each cell of a key that can be evicted on its own.
fn visit_classes(
    table: &Table,
    at: ClockReading,
    key: KeyHash,
    mut visit: impl FnMut(Handle, EvictionClass),
) {
    table.visit_key(key, |handle, cell| {
        if let Some(class) = EvictionClass::of(table, cell, at) {
            visit(handle, class);
        }
    });
}

/// A table's cells in the three groups of the eviction order.
#[derive(Default)]
struct Scan {
    disposable: Vec<Handle>,
    below_limit: Vec<Candidate>,
    /// The time of recovery and the key.
    at_limit: Vec<(Nanos, KeyHash)>,
}

/// A cell that is not at its limit.
#[derive(Clone, Copy)]
struct Candidate {
    handle: Handle,
    used: u64,
    limit: u64,
    updated_at: Nanos,
}

impl Candidate {
    fn new(handle: Handle, class: EvictionClass) -> Option<Self> {
        let (used, limit, updated_at) = match class {
            EvictionClass::Empty | EvictionClass::Tombstone => (0, 1, Nanos::ZERO),
            EvictionClass::BelowLimit {
                used,
                limit,
                updated_at,
            } => (used, limit, updated_at),
            EvictionClass::AtLimit { .. } => return None,
        };
        Some(Self {
            handle,
            used,
            limit,
            updated_at,
        })
    }

    /// Orders by `used / limit`, then by the last charge. The smallest is evicted first.
    fn rank(&self, other: &Self) -> Ordering {
        // Cross-multiplying compares the two fractions exactly.
        let ours = u128::from(self.used).saturating_mul(u128::from(other.limit));
        let theirs = u128::from(other.used).saturating_mul(u128::from(self.limit));
        ours.cmp(&theirs)
            .then(self.updated_at.cmp(&other.updated_at))
    }
}

/// Cuts `candidates` down to the `wanted` least used ones. Returns how many were cut, and so are spared.
fn select_victims(candidates: &mut Vec<Candidate>, wanted: usize) -> usize {
    let spared = candidates.len().saturating_sub(wanted);
    if wanted > 0 && spared > 0 {
        candidates.select_nth_unstable_by(wanted.saturating_sub(1), Candidate::rank);
    }
    candidates.truncate(wanted);
    spared
}

fn add(count: &mut u64, cells: usize) {
    *count = count.saturating_add(u64::try_from(cells).unwrap_or(u64::MAX));
}

/// What the eviction of a cell would lose. The classes are evicted in this order.
///
/// A cell is judged under the rule that last charged it. A cell without a rule holds a ban. The parameter `local` is
/// the time on this store's clock. A cell that keeps its times on another clock has its usage computed on that clock,
/// but the times in its class are local.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EvictionClass {
    /// Removing the cell changes no decision, so it may go at any time.
    Empty,
    /// A tombstone that is still of use. It stays until memory is full.
    Tombstone,
    BelowLimit {
        used: u64,
        limit: u64,
        /// The time of the last charge, by which equally used cells are ranked.
        updated_at: Nanos,
    },
    /// A counter at its limit, which is evicted only as a last resort. An active ban ranks here too, and so does a
    /// tombstone that the replicas must still receive.
    AtLimit {
        /// The time until the counter has room for one unit, the ban ends, or the tombstone expires.
        recovers_after: Nanos,
    },
}

impl EvictionClass {
    /// The class of any cell, or `None` if it cannot be evicted on its own.
    pub(super) fn of(table: &Table, cell: &[u64], local: ClockReading) -> Option<Self> {
        match cell::role(cell) {
            Role::Total => Some(Self::of_total(cell, local)),
            Role::Tombstone => Some(Self::of_tombstone(cell, local.now)),
            Role::Foreign => {
                let class = Self::of_foreign(cell, local);
                let id = CounterId::of_cell(cell)?;
                // A total includes the counts of its foreign series, so they are evicted together. An empty series adds
                // nothing to the total any more, so it may go alone.
                let goes_with_total = class != Self::Empty && table.total(id).is_some();
                (!goes_with_total).then_some(class)
            }
        }
    }

    fn of_tombstone(cell: &[u64], now: Nanos) -> Self {
        let Some(tombstone) = Tombstone::read(cell) else {
            return Self::Empty;
        };
        match tombstone.kind {
            // A reset deleted the series. The tombstone expires after the deleted counts, so it is then of no use.
            TombstoneKind::Lasting if tombstone.expiry <= now => Self::Empty,
            TombstoneKind::Lasting => Self::Tombstone,
            // To save memory, this store took B's 5 units into its own counts, and now sends 9 instead of 4. A replica
            // that received the 9 without the tombstone would keep B's 5 too, and count 14.
            TombstoneKind::Brief if cell::is_unsent(cell) => Self::AtLimit {
                recovers_after: tombstone.expiry.saturating_sub(now),
            },
            // This kind expires after 30 s, long before B's counts would. A node that is down could still bring them
            // back. Only a background task knows whether a node is down, so that task removes the expired tombstone.
            TombstoneKind::Brief => Self::Tombstone,
        }
    }

    /// Whether [`of`](Self::of) gives `Empty`. This is faster for a foreign series, where only the expiry matters.
    pub(super) fn is_empty(table: &Table, cell: &[u64], local: ClockReading) -> bool {
        if let Some(series) = foreign::read(cell)
            && let Some(rule) = cell::rule_of(cell)
        {
            return merge::expires_at(&rule, local, series) <= local.now;
        }
        Self::of(table, cell, local) == Some(Self::Empty)
    }

    pub(super) fn of_total(cell: &[u64], local: ClockReading) -> Self {
        let Some(state) = total::read(cell) else {
            return Self::Empty;
        };
        let Some(rule) = cell::rule_of(cell) else {
            return Self::of_ban(state.words, local.now);
        };
        // A total that holds a sliding window from another store runs its clock ahead, by its *clock lead*. That keeps
        // the boundaries of the window's slices. For all other totals the lead is zero.
        let total_clock = total::clock(cell, local);
        let usage = CounterUsage::at(&rule, state, total_clock);
        if usage.used() == 0 && !may_hide_a_refund(cell, &rule, state, total_clock) {
            return Self::Empty;
        }
        let clock_lead = Nanos::new(total::clock_lead(cell));
        let local_updated_at = state.updated_at.saturating_sub(clock_lead);
        Self::of_usage(&usage, rule.capacity(), local_updated_at)
    }

    /// The class of a foreign series, ignoring the counter's other series. Counts are `Empty` only once expired.
    pub(super) fn of_foreign(cell: &[u64], local: ClockReading) -> Self {
        let Some(series) = foreign::read(cell) else {
            return Self::Empty;
        };
        let writer_now = to_writer_clock(series, local.now);
        let Some(rule) = cell::rule_of(cell) else {
            return Self::of_ban(series.words, writer_now);
        };
        if merge::expires_at(&rule, local, series) <= local.now {
            return Self::Empty;
        }
        let local_updated_at = to_local_clock(series, series.updated_at);
        // If B refunds a charge that C made, B's series has a negative count. That is no usage, so it ranks lowest.
        if has_negative_count(&rule, series) {
            return Self::BelowLimit {
                used: 0,
                limit: 1,
                updated_at: local_updated_at,
            };
        }
        let (updated_at, now) = match &rule.algorithm {
            // A fixed window is aligned to Unix time, which can be derived only from local times.
            Algorithm::FixedWindow(_) => (local_updated_at, local.now),
            // The other algorithms store times on the writer's clock.
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => (series.updated_at, writer_now),
        };
        let state = CounterRef {
            recorded_capacity: rule.recorded_capacity(),
            updated_at,
            words: series.words,
        };
        let usage = CounterUsage::at(&rule, state, ClockReading { now, ..local });
        Self::of_usage(&usage, rule.capacity(), local_updated_at)
    }

    /// An active ban ranks like a counter at its limit. An ended ban still has a *level*: the number of recent bans,
    /// which makes the next ban longer. The level counts as usage until it has decayed to zero.
    pub(super) fn of_ban(words: &[u64], now: Nanos) -> Self {
        let recovers_after = ban::remaining(words, now);
        if recovers_after > Nanos::ZERO {
            return Self::AtLimit { recovers_after };
        }
        match ban::level(words, now) {
            0 => Self::Empty,
            used => Self::BelowLimit {
                used,
                limit: ban::MAX_LEVEL.saturating_add(1),
                updated_at: ban::end(words),
            },
        }
    }

    fn of_usage(usage: &CounterUsage<'_>, limit: u64, updated_at: Nanos) -> Self {
        let used = usage.used();
        if used < limit {
            return Self::BelowLimit {
                used,
                limit,
                updated_at,
            };
        }
        Self::AtLimit {
            recovers_after: usage.wait_until_within(limit.saturating_sub(1)),
        }
    }
}

/// Whether a total of zero may hold a refund that must not be lost. There are two such cases:
///
/// - B charged 5 and this store refunded them. Without the total, B's charge would count again.
/// - This store charged 5 and refunded them, but has not sent the refund yet. The replicas would keep the charge.
///
/// In both cases, the total is needed only until the charge would have expired.
fn may_hide_a_refund(
    cell: &[u64],
    rule: &Rule,
    state: CounterRef<'_>,
    total_clock: ClockReading,
) -> bool {
    let counts = SeriesRef::from_total(state.updated_at, state.words);
    (total::includes_foreign(cell) || cell::is_unsent(cell))
        && total_clock.now < merge::expires_at(rule, total_clock, counts)
}

/// Converts a local time to the clock of the store that wrote a series. The offset may be negative, so this wraps.
const fn to_writer_clock(series: SeriesRef<'_>, local_time: Nanos) -> Nanos {
    Nanos::new(local_time.as_nanos().wrapping_sub(series.clock_offset))
}

const fn to_local_clock(series: SeriesRef<'_>, writer_time: Nanos) -> Nanos {
    Nanos::new(writer_time.as_nanos().wrapping_add(series.clock_offset))
}

/// Whether a series has a count below zero. Only the words of a window are plain counts that can be tested.
fn has_negative_count(rule: &Rule, series: SeriesRef<'_>) -> bool {
    let counts: &[u64] = match &rule.algorithm {
        Algorithm::SlidingWindow(_) => series.words,
        // The first two words are the window's start and end.
        Algorithm::FixedWindow(_) => series.words.get(2..).unwrap_or_default(),
        Algorithm::SlidingLog(_)
        | Algorithm::Concurrency(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => &[],
    };
    counts.iter().any(|count| count.cast_signed() < 0)
}

#[cfg(test)]
mod tests;
