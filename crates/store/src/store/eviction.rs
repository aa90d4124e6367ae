//! Decides which counters a shard drops when its memory is full.
//!
//! Evicting a counter lets its key start again from zero. A client at its limit must not get a fresh start by flooding
//! the store with new keys. So eviction starts where the least is lost. It takes live counters of only one account, which
//! the caller chooses, and empty ones of any.
//!
//! The unit of eviction is the cell. A key can have several cells, such as one for its charges and one for its ban.
//! [`EvictionClass`] puts each cell into one of three groups, which are evicted in this order:
//!
//! 1. Cells without usage: empty counters, and most tombstones.
//! 2. Cells below their limit, by the fewest units used and then the oldest last charge.
//! 3. Cells at their limit, only when no others are left. They go one at a time, starting with the first to *recover*:
//!    to have room for one more unit.
//!
//! Remote series belong to no group while their counter's total needs them, and are removed together with it.
//!
//! Ranking needs a scan of the shard, so one scan evicts a *batch*: all of group 1, and then cells of group 2 until the
//! batch is 1/16 of the shard, or a quarter of the account's cells there.
//!
//! # The victim cache
//!
//! Group 3 would need a scan for each victim. So a scan that leaves only group 3 saves the first keys to recover in a
//! [`VictimCache`]. At that moment every key is at its limit. Only two things can change that:
//!
//! - A write, which may add a key or refund one. The cache lists the written keys as *dirty*. Each eviction first
//!   *refreshes* the cache: it ranks the dirty keys that are at their limit, and takes them off the list. The keys that
//!   stay dirty are below their limit, so they are evicted first.
//! - Time. The cache is dropped as soon as its first key recovers.
//!
//! The cache is also dropped when it runs out of victims, or when its dirty list overflows.

pub(super) mod class;
pub(super) mod victim_cache;

use tollgate_limit::{KeyHash, Nanos};

use self::{
    class::{EvictionClass, is_unexpired_total},
    victim_cache::{KeyState, VictimCache},
};
use super::{
    accounts::Balance,
    arena::Handle,
    cell::{self, Account, CounterId, Role, total},
    table::Table,
};
use crate::counter::ClockReading;

const BATCH_DIVISOR: usize = 16;
const ACCOUNT_BATCH_DIVISOR: usize = 4;

/// How many cells a shard has dropped, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DropCounts {
    /// Empty cells and tombstones, which held no usage.
    pub(super) expired: u64,
    /// Evicted while below their limit.
    pub(super) evicted: u64,
    pub(super) evicted_at_limit: u64,
}

/// Evicts cells at one instant, using borrowed parts of a shard.
pub(super) struct Evictor<'a> {
    pub(super) at: ClockReading,
    /// The account whose live counters may be evicted.
    pub(super) account: Account,
    pub(super) table: &'a mut Table,
    /// The ranking of group 3, if there is a valid one. It may be that of another account.
    pub(super) cache: &'a mut Option<Box<VictimCache>>,
    pub(super) dropped: &'a mut DropCounts,
}

impl Evictor<'_> {
    /// Evicts at least one cell. Returns false if the table has none that may be evicted.
    pub(super) fn evict(&mut self) -> bool {
        self.refresh_or_drop_cache();
        if self.has_cache() && (self.evict_from_dirty_keys() || self.evict_first_to_recover()) {
            return true;
        }
        // If the scan finds only cells at their limit, it builds a new cache.
        self.evict_batch(self.scan()) > 0 || (self.has_cache() && self.evict_first_to_recover())
    }

    /// Evicts only from groups 1 and 2. Returns false if both are empty.
    pub(super) fn evict_below_limit(&mut self) -> bool {
        self.refresh_or_drop_cache();
        if self.has_cache() {
            self.evict_from_dirty_keys()
        } else {
            self.evict_batch(self.scan()) > 0
        }
    }

    /// Evicts a batch of counters that have used a single unit. Returns false if there are too few, so that new keys
    /// have the time to reach their second.
    pub(super) fn evict_single_use(&mut self) -> bool {
        let scan = self.scan();
        let single_use = scan
            .below_limit
            .iter()
            .filter(|candidate| candidate.used <= 1);
        single_use.count() > self.table.len() / BATCH_DIVISOR && self.evict_batch(scan) > 0
    }

    /// Removes the empty cells that need not stay, and returns their number. This routine cleanup loses nothing.
    pub(super) fn remove_empty(&mut self, must_stay: impl Fn(&[u64]) -> bool) -> usize {
        let empty = self.table.cells().filter_map(|(handle, cell)| {
            (EvictionClass::is_empty(self.table, cell, self.at) && !must_stay(cell))
                .then_some(handle)
        });
        let empty: Vec<_> = empty.collect();
        let removed = empty.len();
        add(&mut self.dropped.expired, removed);
        self.table.remove_all(empty);
        removed
    }

    // Evicting by a scan.

    /// Evicts one batch from groups 1 and 2, and returns its size. Builds the cache if only group 3 is left.
    fn evict_batch(&mut self, scan: Scan) -> usize {
        let batch = (self.table.len() / BATCH_DIVISOR)
            .min(scan.cells_of_account / ACCOUNT_BATCH_DIVISOR)
            .max(1);
        let Scan {
            disposable,
            mut below_limit,
            at_limit,
            ..
        } = scan;
        let spared = select_victims(&mut below_limit, batch.saturating_sub(disposable.len()));
        let evicted = below_limit.len();
        let removed = disposable.len().saturating_add(evicted);
        add(&mut self.dropped.expired, disposable.len());
        add(&mut self.dropped.evicted, evicted);

        let handles = below_limit.iter().map(|candidate| candidate.handle);
        self.record_evictions(handles.clone());
        // A handle is a cell's location, and a removal moves other cells.
        // So the counters with remote series are looked up first.
        let with_remote: Vec<_> = handles
            .clone()
            .filter_map(|handle| self.id_if_has_remote(handle))
            .collect();
        self.table
            .remove_all(disposable.into_iter().chain(handles).collect());
        for id in with_remote {
            self.table.remove_remote(id);
        }
        let only_group_3_is_left = spared == 0 && !at_limit.is_empty();
        self.cache.take_if(|cache| cache.account == self.account);
        if only_group_3_is_left {
            *self.cache = Some(Box::new(VictimCache::new(self.account, at_limit, batch)));
        }
        removed
    }

    fn scan(&self) -> Scan {
        let mut scan = Scan::default();
        for (handle, cell) in self.table.cells() {
            if cell::account_of(cell) != self.account {
                // The sweep knows how long an empty total must stay to override a replica that has missed its refund.
                if EvictionClass::is_empty(self.table, cell, self.at)
                    && !is_unexpired_total(cell, self.at)
                {
                    scan.disposable.push(handle);
                }
                continue;
            }
            scan.cells_of_account = scan.cells_of_account.saturating_add(1);
            // A remote series that is evicted with its total has no class of its own.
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

    fn has_cache(&self) -> bool {
        self.cache
            .as_ref()
            .is_some_and(|cache| cache.account == self.account)
    }

    /// Marks a key as dirty in the victim cache, because a write may have taken it below its limit.
    pub(super) fn mark_dirty(&mut self, key: KeyHash) {
        let cache = self.cache.as_deref_mut();
        let Some(cache) = cache.filter(|cache| cache.account.limit == key.limit()) else {
            return;
        };
        if cache.is_dirty_list_full() {
            // This takes every key off the list that is not below its limit.
            let account = cache.account;
            cache.refresh(|key| key_state(self.table, self.at, account, key));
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
            let account = cache.account;
            cache.refresh(|key| key_state(self.table, self.at, account, key));
        }
    }

    /// Evicts the least used cell of the dirty keys. Returns false if there is no cache, or no cell below its limit.
    fn evict_from_dirty_keys(&mut self) -> bool {
        let Some(cache) = self.cache.as_deref() else {
            return false;
        };
        let candidates = cache
            .dirty()
            .filter_map(|key| least_used_cell(self.table, self.at, cache.account, key));
        let Some(victim) = candidates.min_by_key(Candidate::rank) else {
            return false;
        };
        if victim.used == 0 {
            add(&mut self.dropped.expired, 1);
        } else {
            add(&mut self.dropped.evicted, 1);
            self.record_evictions([victim.handle]);
        }
        self.remove_with_remote(victim.handle);
        true
    }

    /// Evicts the first cell of group 3. Returns false if there is no cache, or if the cache has no victim left.
    pub(super) fn evict_first_to_recover(&mut self) -> bool {
        let Some(cache) = self.cache.as_deref_mut() else {
            return false;
        };
        let Some((victim, key)) = pop_victim(self.table, self.at, cache) else {
            *self.cache = None;
            return false;
        };
        add(&mut self.dropped.evicted_at_limit, 1);
        self.record_evictions([victim]);
        self.remove_with_remote(victim);
        // The key's other cells may have no entry in the cache. If the key is dirty, the next refresh ranks it again.
        if self.table.any_handle_of_key(key).is_some() {
            self.mark_dirty(key);
        }
        true
    }

    // Removal.

    fn record_evictions(&self, victims: impl IntoIterator<Item = Handle>) {
        self.table
            .accounts()
            .update(self.account, |Balance { memory, .. }| {
                for cell in victims
                    .into_iter()
                    .filter_map(|victim| self.table.cell(victim))
                {
                    add(&mut memory.evicted, 1);
                    memory.evicted_bytes = memory.evicted_bytes.saturating_add(size_of_val(cell));
                }
            });
    }

    /// Removes a cell. If the cell is a total, this also removes the remote series that the total includes.
    fn remove_with_remote(&mut self, handle: Handle) {
        let id = self.id_if_has_remote(handle);
        self.table.remove(handle);
        if let Some(id) = id {
            self.table.remove_remote(id);
        }
    }

    /// The cell's counter, if the cell is a total that includes remote series.
    fn id_if_has_remote(&self, handle: Handle) -> Option<CounterId> {
        let cell = self.table.cell(handle)?;
        let has_remote = cell::role(cell) == Role::Total && total::includes_remote(cell);
        CounterId::of_cell(cell).filter(|_| has_remote)
    }
}

/// Takes entries from the cache until one still describes a cell, and returns that cell and its key.
fn pop_victim(
    table: &Table,
    at: ClockReading,
    cache: &mut VictimCache,
) -> Option<(Handle, KeyHash)> {
    let account = cache.account;
    while let Some((recovers_at, key)) = cache.pop() {
        // If the key was written or removed since it was ranked, none of its cells may recover at that time any more.
        let mut found = None;
        visit_classes(table, at, account, key, |handle, class| {
            if let EvictionClass::AtLimit { recovers_after } = class
                && at.now.saturating_add(recovers_after) == recovers_at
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

/// Sums up a key's cells for the cache. The key is below its limit if any of its cells is. Otherwise the key recovers
/// when its first cell does.
fn key_state(table: &Table, at: ClockReading, account: Account, key: KeyHash) -> KeyState {
    let mut state = KeyState::Removed;
    visit_classes(table, at, account, key, |_, class| {
        let EvictionClass::AtLimit { recovers_after } = class else {
            state = KeyState::BelowLimit;
            return;
        };
        let recovers_at = at.now.saturating_add(recovers_after);
        match &mut state {
            KeyState::Removed => state = KeyState::AtLimit { recovers_at },
            KeyState::AtLimit { recovers_at: first } => *first = recovers_at.min(*first),
            KeyState::BelowLimit => {}
        }
    });
    state
}

fn least_used_cell(
    table: &Table,
    at: ClockReading,
    account: Account,
    key: KeyHash,
) -> Option<Candidate> {
    let mut least: Option<Candidate> = None;
    visit_classes(table, at, account, key, |handle, class| {
        if let Some(candidate) = Candidate::new(handle, class)
            && least.is_none_or(|least| candidate.rank() < least.rank())
        {
            least = Some(candidate);
        }
    });
    least
}

/// Visits each cell of a key in `account` that can be evicted on its own.
fn visit_classes(
    table: &Table,
    at: ClockReading,
    account: Account,
    key: KeyHash,
    mut visit: impl FnMut(Handle, EvictionClass),
) {
    table.visit_key(key, |handle, cell| {
        if cell::account_of(cell) == account
            && let Some(class) = EvictionClass::of(table, cell, at)
        {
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
    cells_of_account: usize,
}

/// A cell that is not at its limit.
#[derive(Clone, Copy)]
struct Candidate {
    handle: Handle,
    used: u64,
    updated_at: Nanos,
}

impl Candidate {
    fn new(handle: Handle, class: EvictionClass) -> Option<Self> {
        let (used, updated_at) = match class {
            EvictionClass::Empty | EvictionClass::Tombstone => (0, Nanos::ZERO),
            EvictionClass::BelowLimit { used, updated_at } => (used, updated_at),
            EvictionClass::AtLimit { .. } => return None,
        };
        Some(Self {
            handle,
            used,
            updated_at,
        })
    }

    /// The smallest is evicted first. By the fraction used, a free tier's invented keys would outrank large customers.
    const fn rank(&self) -> (u64, Nanos) {
        (self.used, self.updated_at)
    }
}

/// Cuts `candidates` down to the `wanted` least used ones. Returns how many were cut, and so are spared.
fn select_victims(candidates: &mut Vec<Candidate>, wanted: usize) -> usize {
    let spared = candidates.len().saturating_sub(wanted);
    if wanted > 0 && spared > 0 {
        candidates.select_nth_unstable_by_key(wanted.saturating_sub(1), Candidate::rank);
    }
    candidates.truncate(wanted);
    spared
}

fn add(count: &mut u64, cells: usize) {
    *count = count.saturating_add(u64::try_from(cells).unwrap_or(u64::MAX));
}

#[cfg(test)]
mod tests;
