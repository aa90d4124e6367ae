//! The counter store: all counters of a node within a fixed memory budget.
//!
//! A key hashes to one of 65,536 slots, and 64 consecutive slots form a *shard* with its own lock. No counter is used
//! outside that lock, so an eviction or a transfer to another node cannot lose an update (guarantee P1).
//!
//! Stores also send their counts to each other. Say this store has admitted 7 units for a key, and node B admitted 2
//! while the link was down. A key can use three kinds of record:
//!
//! - A *remote series* is a read-only copy of another store's series, here B's 2 units.
//! - The *total* is this store's own counts plus the remote series, here 9. Checks are decided on the total.
//! - A *tombstone* marks a series as deleted, so that a late copy of the series is rejected.
//!
//! This file creates the store, locks its shards and reports statistics.
//!
//! # Modules
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `open_slots`, `bulk_load` | The store's methods for moving slots between nodes, and for loading saved counters |
//! | `atomic_check`, `adjust`, `write` | Checks of one or several limits, adjustments, and the steps that they share |
//! | `replication` | Exporting, merging, combining and deleting series |
//! | `compaction` | Background work that frees surplus series, and the cluster states that allow it |
//! | `copy` | Copying a key to another store, for backtests |
//! | `summary` | Which shards background work can skip |
//! | `shard` | The state behind one lock, and insertion within the budget |
//! | `memory_budget`, `accounts` | The memory that all shards share, and which shard and limit evict next |
//! | `used_receipts` | The compact form and the budget of used receipts |
//! | `eviction`, `clock_steps` | Which counters to drop; fixed windows after a clock correction |
//! | `ban`, `pause` | When a key is banned or paused, for how long, and what its checks get |
//! | `leases` | Renewing and ending the permits that a caller renews |
//! | `fair_share` | How tenants share one bucket |
//! | `table`, `hash_index`, `arena` | A shard's hash table, its index and its memory |
//! | `cell` | The stored form of a total, a remote series or a tombstone |

mod accounts;
mod adjust;
mod arena;
mod atomic_check;
mod ban;
mod bulk_load;
mod cell;
mod clock_steps;
mod compaction;
mod copy;
mod eviction;
mod fair_share;
mod hash_index;
mod leases;
mod memory_budget;
mod open_slots;
mod pause;
mod replication;
mod shard;
mod slot_mask;
mod summary;
mod table;
mod used_receipts;
mod write;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use parking_lot::{Mutex, MutexGuard};
use tollgate_limit::{
    Algorithm, Change, CounterRequest, KeyHash, LimitId, LimitWorth, Nanos, Rule, SHARD_COUNT,
    SLOT_COUNT, Verdict,
};

pub use self::{
    accounts::LimitMemory,
    compaction::ClusterState,
    open_slots::Slots,
    replication::urgency::{MIN_REPLICATED_WINDOW, Rounds, SEND_AFTER},
    used_receipts::{RECEIPT_CLOCK_SKEW, RECEIPT_LIFETIMES, ReceiptMemory, is_packed_receipts},
};
use self::{
    adjust::NO_PERMIT,
    fair_share::ShareBudget,
    memory_budget::{Budget, ReclaimOutcome},
    replication::{
        outbox::{Outbox, Signals},
        retirement,
    },
    shard::{Shard, room},
    slot_mask::SlotMask,
};

const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;

/// The settings of a [`Store`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// The Unix time at which the monotonic clock read zero. Used only to align fixed windows. Default 0.
    pub unix_origin: Nanos,
    /// The store's first writer id; it also uses the ids that follow. Pass the boot id, which is unique to this run of
    /// the process, so that no two stores write the same series. Default 1.
    pub writer: u64,
    /// The first number for a concurrency permit. Pass a random value, so that stores issue different ones. Default 1.
    pub first_permit: u64,
    /// The memory budget in bytes, including indexes and bookkeeping, shared by all shards. Default 256 MiB.
    /// Clamped to [`StoreConfig::MIN_BYTES`] and [`StoreConfig::MAX_BYTES`].
    pub max_bytes: u64,
}

impl StoreConfig {
    /// The smallest budget: room for a few counters of any kind in each shard.
    pub const MIN_BYTES: u64 = 16 * 1024 * 1024;
    /// The largest budget: a shard's index cannot address more counters.
    pub const MAX_BYTES: u64 = 64 * 1024 * 1024 * 1024;
    /// The part of any budget that holds no counters: the shards themselves, and the spare capacity of each size of cell.
    pub const OVERHEAD_BYTES: u64 = 8 * 1024 * 1024;
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            unix_origin: Nanos::ZERO,
            writer: 1,
            first_permit: 1,
            max_bytes: 256 * 1024 * 1024,
        }
    }
}

/// The statistics of a store. The shards are read one after another, not atomically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Counters that this store has decided on or adjusted, without those that it only holds a replica of.
    pub keys: u64,
    /// Bytes allocated for cells, indexes, lists and the shards themselves.
    pub bytes: u64,
    /// The memory budget in bytes.
    pub max_bytes: u64,
    /// Counters dropped because they were empty.
    pub expired: u64,
    /// Counters evicted while below their limit.
    pub evicted: u64,
    /// Counters evicted while at their limit. Each gave a key a new allowance.
    pub evicted_at_limit: u64,
    /// Remote series: the stored copies of other stores' counts.
    pub remote: u64,
    /// Stored tombstones. A tombstone *voids* a deleted series.
    pub tombstones: u64,
    /// Counters that are *due* for replication, and wait in an outbox. One counter may be queued twice.
    pub due: u64,
    /// Compactions: how often several series of a counter were *folded* into one, to save memory.
    pub compactions: u64,
    /// Received series (not checks) that were refused, as malformed or because their counter had too many series.
    pub refused: u64,
}

impl StoreStats {
    fn add(&mut self, shard: &Shard) {
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        let to_u64 = |count: usize| u64::try_from(count).unwrap_or(0);
        add(&mut self.keys, to_u64(shard.table.total_count()));
        add(&mut self.remote, to_u64(shard.table.remote_count()));
        add(&mut self.tombstones, to_u64(shard.table.tombstone_count()));
        add(&mut self.due, to_u64(shard.outbox.len()));
        add(&mut self.compactions, shard.compactions);
        add(&mut self.refused, shard.refused_series);
        add(&mut self.bytes, to_u64(shard.bytes()));
        add(&mut self.expired, shard.dropped.expired);
        add(&mut self.evicted, shard.dropped.evicted);
        add(&mut self.evicted_at_limit, shard.dropped.evicted_at_limit);
    }
}

/// All counters of a node. Threads share it by reference.
#[derive(Debug)]
pub struct Store {
    shards: Box<[PaddedShard]>,
    max_bytes: u64,
    budget: Arc<Budget>,
    share_budget: ShareBudget,
    unix_origin: AtomicU64,
    next_permit: AtomicU64,
    sweep_cursor: AtomicUsize,
    /// The shard at which the next [`Store::compact`] starts.
    compact_cursor: AtomicUsize,
    /// How often this store and another turned out to be writing the same series, which loses the charges of one.
    conflicts: AtomicU64,
    /// The shard at which the next [`Store::take_due`] starts.
    send_cursor: AtomicUsize,
    openings: AtomicU64,
    /// Whether [`Store::load`], which fills the store from disk, may allocate ahead. False once memory runs short.
    may_reserve: bool,
    /// Tells the replication task which shards have changed counters to send.
    signals: Arc<Signals>,
}

/// A shard that shares no cache line with its neighbours.
#[derive(Debug)]
#[repr(align(64))]
struct PaddedShard(Mutex<Shard>);

impl Store {
    /// Creates an empty store.
    #[must_use]
    pub fn new(config: &StoreConfig) -> Self {
        let max_bytes = config.max_bytes;
        let max_bytes = max_bytes.clamp(StoreConfig::MIN_BYTES, StoreConfig::MAX_BYTES);
        let budget = Budget::new(usize::try_from(max_bytes).unwrap_or(usize::MAX));
        let budget = Arc::new(budget);
        let signals = Arc::new(Signals::default());
        let shards = (0..SHARD_COUNT).map(|number| {
            let outbox = Outbox::new(Arc::clone(&signals), number);
            let shard = Shard::new(
                Arc::clone(&budget),
                outbox,
                config.unix_origin,
                config.writer,
            );
            PaddedShard(Mutex::new(shard))
        });
        Self {
            shards: shards.collect(),
            max_bytes,
            budget,
            share_budget: ShareBudget::default(),
            unix_origin: AtomicU64::new(config.unix_origin.as_nanos()),
            next_permit: AtomicU64::new(config.first_permit),
            sweep_cursor: AtomicUsize::new(0),
            compact_cursor: AtomicUsize::new(0),
            conflicts: AtomicU64::new(0),
            send_cursor: AtomicUsize::new(0),
            openings: AtomicU64::new(0),
            may_reserve: true,
            signals,
        }
    }

    /// Applies an adjustment of `request.cost` units. Returns false if a refund found nothing to subtract.
    pub fn adjust(&self, now: Nanos, request: &CounterRequest, change: Change) -> bool {
        let permit = self.issue_permit(&request.rule);
        let mut shard = self.lock_to_write(now, request.key);
        adjust::apply(&mut shard, now, request, change, permit)
    }

    /// Charges the cost even if it exceeds the limit. Returns its [`Verdict::charged_slice`].
    pub fn force_charge(&self, now: Nanos, request: &CounterRequest) -> u64 {
        let permit = self.issue_permit(&request.rule);
        adjust::charge(
            &mut self.lock_to_write(now, request.key),
            now,
            request,
            permit,
        )
    }

    /// A new number that identifies a permit, if the rule is a concurrency limit.
    fn issue_permit(&self, rule: &Rule) -> u64 {
        match rule.algorithm {
            Algorithm::Concurrency(_) => self.next_permit.fetch_add(1, Ordering::Relaxed).max(1),
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_) => NO_PERMIT,
        }
    }

    /// Starts a new counter at `used` units that another store has counted. They apply here but are never exported.
    pub fn set_baseline(&self, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
        let mut shard = self.lock_to_write(now, key);
        adjust::set_baseline(&mut shard, now, key, rule, used);
    }

    /// As [`set_baseline`](Self::set_baseline), but also replaces a baseline from before `counted_at`, unless this
    /// store has charged the counter. A concurrent check never finds the counter missing.
    pub fn renew_baseline(
        &self,
        now: Nanos,
        key: KeyHash,
        rule: &Rule,
        used: u64,
        counted_at: Nanos,
    ) {
        let mut shard = self.lock_to_write(now, key);
        adjust::remove_old_baseline(&mut shard, now, key, rule, counted_at);
        adjust::set_baseline(&mut shard, now, key, rule, used);
    }

    /// The verdict of a peek for one unit, or `None` if the key has no usage and no ban.
    #[must_use]
    pub fn read(&self, now: Nanos, key: KeyHash, rule: &Rule) -> Option<Verdict> {
        self.lock(shard_of(key)).read(now, key, rule)
    }

    /// Drops the empty counters of the next `shards` shards, visiting each at most once. Returns the number dropped.
    pub fn sweep(&self, now: Nanos, shards: usize) -> usize {
        let shards = shards.min(SHARD_COUNT);
        let first = self.sweep_cursor.fetch_add(shards, Ordering::Relaxed);
        let mut dropped = 0_usize;
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            dropped = dropped.saturating_add(shard.remove_expired(now));
            used_receipts::sweep(&mut shard, now);
            shard.shares.remove_idle(&self.share_budget, now);
        }
        dropped
    }

    /// The Unix time of the clock's origin, which aligns fixed windows.
    #[must_use]
    pub fn unix_origin(&self) -> Nanos {
        Nanos::new(self.unix_origin.load(Ordering::Relaxed))
    }

    /// Applies a correction of the wall clock, without giving any key a new allowance. Once the clock has been set
    /// back, each call visits every counter, one shard at a time.
    pub fn set_unix_origin(&self, now: Nanos, origin: Nanos) {
        self.unix_origin.store(origin.as_nanos(), Ordering::Relaxed);
        for shard in &self.shards {
            let mut shard = shard.0.lock();
            // The correction may change counts. Counts that this store has handed off to another node must not change
            // any more, so first finish making them read-only.
            retirement::run_if_pending(&mut shard, now, SlotMask::ALL);
            shard.set_unix_origin(now, origin);
        }
    }

    /// Removes all counters of a key, without leaving tombstones. Returns whether it had any.
    pub fn remove(&self, key: KeyHash) -> bool {
        self.lock(shard_of(key)).table.remove_key(key)
    }

    /// Removes all counters.
    pub fn clear(&self) {
        for shard in &self.shards {
            shard.0.lock().clear();
        }
    }

    /// The current statistics. Locks each shard briefly, one at a time.
    #[must_use]
    pub fn stats(&self) -> StoreStats {
        let mut stats = StoreStats {
            max_bytes: self.max_bytes,
            ..StoreStats::default()
        };
        for shard in &self.shards {
            stats.add(&shard.0.lock());
        }
        stats
    }

    /// The number of counters in the *open* slots, those whose checks this store decides. It includes counters that
    /// this store has never charged, but has received from another store.
    #[must_use]
    pub fn owned_keys(&self) -> u64 {
        let counts = self.shards.iter().map(|shard| {
            let mut shard = shard.0.lock();
            let open_slots = shard.slots.open_slots();
            // The table caches this number, and counts again only when the open slots have changed.
            shard.table.track_counters_in(open_slots)
        });
        u64::try_from(counts.fold(0, usize::saturating_add)).unwrap_or(u64::MAX)
    }

    /// Like [`StoreStats::bytes`], but costs one atomic load and may lag behind removals until the next sweep.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        u64::try_from(self.budget.used()).unwrap_or(u64::MAX)
    }

    /// The limits that hold memory or have lost counters.
    #[must_use]
    pub fn memory_by_limit(&self) -> BTreeMap<LimitId, LimitMemory> {
        self.budget.accounts.by_limit()
    }

    /// Sets what eviction knows of the configured limits.
    pub fn set_limit_worths(&self, worths: BTreeMap<LimitId, LimitWorth>) {
        self.budget.accounts.set_worths(worths);
    }

    /// The bytes of the quotas and bans that eviction protects.
    #[must_use]
    pub fn lasting_bytes(&self) -> usize {
        self.budget.accounts.lasting_bytes()
    }

    /// Whether the store holds a counter of a quota that eviction protects.
    #[must_use]
    pub fn has_quotas(&self) -> bool {
        self.budget.accounts.has_quotas()
    }

    /// Locks a key's shard for an operation that may allocate.
    #[inline]
    fn lock_to_write(&self, now: Nanos, key: KeyHash) -> MutexGuard<'_, Shard> {
        self.reclaim(now);
        self.lock(shard_of(key))
    }

    /// Frees memory if the budget is nearly used. The caller must not hold a shard's lock.
    #[inline]
    fn reclaim(&self, now: Nanos) {
        if self.budget.needs_reclaim() {
            self.budget.reclaim(|number, account, victims| {
                let mut shard = self.lock(number);
                // Packing claims and adding up the series of a counter lose no counts, so try both before evicting.
                let bytes_before = shard.bytes();
                used_receipts::pack_if_full(&mut shard, now);
                if shard.bytes() < bytes_before
                    || compaction::continue_to_free_memory(&mut shard, now)
                {
                    // The outcome tells the budget whether a shard has only counters at their limit. No eviction was
                    // tried, so that is still unknown.
                    return ReclaimOutcome::Inconclusive;
                }
                room::reclaim(&mut shard, now, account, victims)
            });
        }
    }

    #[expect(
        clippy::indexing_slicing,
        reason = "a shard's number is below SHARD_COUNT"
    )]
    fn lock(&self, shard: usize) -> MutexGuard<'_, Shard> {
        self.shards[shard].0.lock()
    }
}

/// The shard of a key: the top ten bits of its slot.
fn shard_of(key: KeyHash) -> usize {
    key.slot().index() / SLOTS_PER_SHARD
}

#[cfg(test)]
mod tests;
