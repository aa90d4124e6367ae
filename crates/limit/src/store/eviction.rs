//! Eviction: which counters a shard (one lock's part of the store) drops when its memory is full.
//!
//! Evicting a counter lets its key start again from zero. A client at its limit must not get a fresh start by flooding
//! the store with new keys (P7 in `docs/guarantees.md`). So the counters that lose the least go first:
//!
//! 1. Empty counters, and *tombstones* (records of deleted counts) unless [`EvictionClass`] protects them.
//! 2. Counters below their limit, by the smallest fraction used and then the oldest last charge.
//! 3. Counters at their limit, only when no others are left. They go one at a time, starting with the first to
//!    *recover*: to have room for one more unit.
//!
//! Ranking needs a scan of the shard, so one scan evicts a *batch*: all of group 1, then group 2 until the batch is
//! 1/16 of the shard. Group 3 would need a scan for each victim, so a [`VictimCache`] keeps its ranking. A key written
//! after the scan is *dirty*: it may be new or refunded, and so below its limit. The evictor tries the dirty keys
//! first.
//!
//! The table stores *cells*. A key may have several counters, and a counter several cells. If this node has charged 4
//! units and node B 5, one cell holds the *total* of 9, and another holds B's 5, a *foreign series*. A total is evicted
//! together with its foreign series.

pub(super) mod class;
pub(super) mod victims;

use std::cmp::Ordering;

use self::{
    class::EvictionClass,
    victims::{KeyState, VictimCache},
};
use super::{
    arena::Handle,
    cell::{self, CounterId, Role, total},
    table::Table,
};
use crate::{counter::ClockReading, key::KeyHash, units::Nanos};

const BATCH_DIVISOR: usize = 16;

/// How many cells a shard has dropped, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DropCounts {
    /// Empty, so nothing was lost.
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
    /// The ranking of group 3. Without it, the next eviction scans.
    ///
    /// A method takes the cache out to use it, and puts it back only if it is still valid.
    pub(super) cache: &'a mut Option<Box<VictimCache>>,
    pub(super) dropped: &'a mut DropCounts,
}

impl Evictor<'_> {
    /// Evicts at least one cell unless the table is empty. Uses the cache if it is valid, and scans otherwise.
    pub(super) fn evict(&mut self) {
        if self.evict_cached() {
            return;
        }
        let BatchOutcome { removed, cache } = self.evict_batch();
        let Some(cache) = cache else { return };
        if removed == 0 {
            // The scan found only cells at their limit.
            self.evict_at_limit(cache);
        } else {
            *self.cache = Some(cache);
        }
    }

    /// Evicts only cells that are empty or below their limit. Returns false if there are none.
    pub(super) fn evict_below_limit(&mut self) -> bool {
        if let Some(cache) = self.take_current_cache() {
            let removed = self.evict_dirty(&cache);
            *self.cache = Some(cache);
            return removed;
        }
        let BatchOutcome { removed, cache } = self.evict_batch();
        *self.cache = cache;
        removed > 0
    }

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

    /// Marks a key as dirty in the victim cache, because a write may have taken it below its limit.
    pub(super) fn mark_dirty(&mut self, key: KeyHash) {
        let Some(mut cache) = self.cache.take() else {
            return;
        };
        if cache.is_dirty_list_full() {
            self.refresh(&mut cache);
        }
        // The list holds one batch, and `refresh` leaves only keys below their limit. If it is still
        // full, a whole batch is evictable, so drop the cache to force a scan.
        if !cache.is_dirty_list_full() {
            cache.mark_dirty(key);
            *self.cache = Some(cache);
        }
    }

    /// Scans the table, removes all empty cells and tombstones, and fills the batch with the least used counters.
    fn evict_batch(&mut self) -> BatchOutcome {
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
        let with_foreign = handles.clone().filter_map(|it| self.id_if_has_foreign(it));
        let with_foreign: Vec<_> = with_foreign.collect();
        self.table
            .remove_all(disposable.into_iter().chain(handles).collect());
        for id in with_foreign {
            self.table.remove_foreign(id);
        }
        let only_at_limit = spared == 0 && !at_limit.is_empty();
        let cache = only_at_limit.then(|| Box::new(VictimCache::new(at_limit, batch)));
        BatchOutcome { removed, cache }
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
                EvictionClass::Protected { recovers_after } => {
                    let recovers_at = self.at.now.saturating_add(recovers_after);
                    let key = cell::key_of(cell);
                    scan.at_limit.extend(key.map(|key| (recovers_at, key)));
                }
            }
        }
        scan
    }

    /// Takes the cache out and brings it up to date. Drops it instead if it is *stale*: it is empty, or one of its keys
    /// has recovered.
    fn take_current_cache(&mut self) -> Option<Box<VictimCache>> {
        let mut cache = self.cache.take()?;
        if cache.is_stale(self.at.now) {
            return None;
        }
        self.refresh(&mut cache);
        Some(cache)
    }

    /// Evicts one cell without a scan. Returns false if the cache is missing, stale or exhausted.
    fn evict_cached(&mut self) -> bool {
        let Some(cache) = self.take_current_cache() else {
            return false;
        };
        if !self.evict_dirty(&cache) {
            return self.evict_at_limit(cache);
        }
        *self.cache = Some(cache);
        true
    }

    /// Evicts the least used cell of the dirty keys. Returns false if all are at their limit.
    fn evict_dirty(&mut self, cache: &VictimCache) -> bool {
        let candidates = cache.dirty().filter_map(|key| self.least_used_cell(key));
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

    /// Evicts the cell that recovers first. Drops the cache and returns false if it is exhausted.
    fn evict_at_limit(&mut self, mut cache: Box<VictimCache>) -> bool {
        let Some((victim, key)) = self.first_to_recover(&mut cache) else {
            return false;
        };
        add(&mut self.dropped.evicted_at_limit, 1);
        self.remove_with_foreign(victim);
        *self.cache = Some(cache);
        // The cache may have listed only this one of the key's cells, so the rest need ranking.
        if self.table.any_handle_of_key(key).is_some() {
            self.mark_dirty(key);
        }
        true
    }

    /// Finds the next victim in the cache. Skips entries that are outdated: no cell of the key recovers at that time.
    fn first_to_recover(&self, cache: &mut VictimCache) -> Option<(Handle, KeyHash)> {
        while let Some((recovers_at, key)) = cache.pop() {
            let mut found = None;
            self.visit_classes(key, |handle, class| {
                if let EvictionClass::Protected { recovers_after } = class
                    && self.at.now.saturating_add(recovers_after) == recovers_at
                {
                    found = Some(handle);
                }
            });
            if let Some(handle) = found {
                return Some((handle, key));
            }
        }
        None
    }

    /// Moves the dirty keys that are at their limit into the ranking. Only keys below their limit stay dirty.
    fn refresh(&self, cache: &mut VictimCache) {
        cache.refresh(|key| self.key_state(key));
    }

    /// A key is below its limit if any of its cells is. Otherwise its earliest recovery counts.
    fn key_state(&self, key: KeyHash) -> KeyState {
        let mut state = KeyState::Removed;
        self.visit_classes(key, |_, class| {
            let EvictionClass::Protected { recovers_after } = class else {
                state = KeyState::BelowLimit;
                return;
            };
            let recovers_at = self.at.now.saturating_add(recovers_after);
            match &mut state {
                KeyState::Removed => state = KeyState::AtLimit { recovers_at },
                KeyState::AtLimit { recovers_at: first } => *first = recovers_at.min(*first),
                KeyState::BelowLimit => {}
            }
        });
        state
    }

    fn least_used_cell(&self, key: KeyHash) -> Option<Candidate> {
        let mut least: Option<Candidate> = None;
        self.visit_classes(key, |handle, class| {
            if let Some(candidate) = Candidate::new(handle, class)
                && least.is_none_or(|least| candidate.rank(&least).is_lt())
            {
                least = Some(candidate);
            }
        });
        least
    }

    /// Visits each cell of a key that can be evicted on its own.
    fn visit_classes(&self, key: KeyHash, mut visit: impl FnMut(Handle, EvictionClass)) {
        self.table.visit_key(key, |handle, cell| {
            if let Some(class) = EvictionClass::of(self.table, cell, self.at) {
                visit(handle, class);
            }
        });
    }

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

struct BatchOutcome {
    /// The number of cells removed.
    removed: usize,
    /// The ranking of the remaining cells, if all of them are at their limit.
    cache: Option<Box<VictimCache>>,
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
            EvictionClass::Protected { .. } => return None,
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

#[cfg(test)]
mod tests;
