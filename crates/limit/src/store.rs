//! The counter store: all counters of a node within a fixed memory budget, and atomic checks of several limits.
//!
//! A key hashes to one of 65,536 *slots*, and 64 consecutive slots form a *shard* with its own lock. No counter is used
//! outside that lock, so an eviction or a transfer to another node cannot lose an update (guarantee P1). A check of
//! several limits locks all their shards, tests every limit, and then charges all of them or none (guarantee P4).
//!
//! Stores replicate their counters. A store *writes* its own charges to a counter as a *series*: versioned counts under
//! a writer id. The series that it receives from other stores are *foreign*. Say that A counts 7 and then hands the key
//! off to B. A *retires* its series, which makes A's copy read-only. B *continues* the series: it writes 8 under the
//! same id. So a series should have one writer at a time.
//!
//! A *tombstone* records that a series was deleted. A *cell* stores one counter, foreign series or tombstone.
//!
//! Each module imports only from the rows below it:
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `decide` | Checks and adjustments on one shard |
//! | `restore` | Loading saved series into a store, and taking over its tables |
//! | `replication` | Exporting, merging, compacting and deleting series; which slots this store decides |
//! | `shard` | The state behind one lock: insertion within the budget, writer ids and versions |
//! | `budget` | The memory that all shards share, and which of them evicts next |
//! | `eviction`, `wall_clock` | Which counters to drop; fixed windows after a clock correction |
//! | `ban` | The length and escalation of bans |
//! | `table` | Finding, adding and removing cells |
//! | `cell`, `index`, `arena` | The layout of a counter; the hash index; memory for cells |
//! | `replication::outbox`, `replication::tenure` | When a changed counter is sent; when a series may be continued |

mod arena;
mod ban;
mod budget;
mod cell;
mod decide;
mod eviction;
mod index;
mod replication;
mod restore;
mod shard;
mod table;
mod wall_clock;

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;

pub use self::replication::{
    outbox::{MIN_REPLICATED_WINDOW, SEND_AFTER},
    tenure::ClusterState,
};
use self::{
    budget::Budget,
    cell::{Identity, Part},
    replication::signals::Signals,
    shard::{ALL_SLOTS, Shard},
};
use crate::{
    key::{KeyHash, SLOT_COUNT},
    rule::{Algorithm, Rule},
    units::{Cost, MAX_UNITS, Nanos},
    verdict::{Mode, Verdict},
};

/// The number of shards in a store.
pub const SHARD_COUNT: usize = 1024;
const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;
/// A check of up to this many limits is decided without allocating.
const INLINE_ASKS: usize = 4;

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

/// A request to charge one counter. A check has one ask for each limit that applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ask {
    /// The counter's key.
    pub key: KeyHash,
    /// The algorithm and its parameters.
    pub rule: Rule,
    /// The units to charge. A check of [`Cost::ZERO`] is admitted and not counted.
    pub cost: Cost,
}

impl Ask {
    fn shares_counter_with(&self, other: &Self) -> bool {
        let identity = |ask: &Self| Identity::of(&ask.rule.algorithm, Part::Charges);
        self.key == other.key && identity(self) == identity(other)
    }
}

/// An *adjustment*: a change to a counter other than a check. [`Store::adjust`] applies it.
///
/// A refund should return only what its charge still adds to the counter. Say that a charge of 10 goes into an empty
/// bucket that drains 1 unit per second. After 4 s only 6 are left, and refunding 10 could erase later charges. The
/// three refunds differ in how much the caller knows about the charge:
///
/// | Variant | The caller knows |
/// | --- | --- |
/// | `GiveBack` | That this store made the charge, where in the counter it went, and how long ago |
/// | `RefundOf` | Only how long ago the charge was made |
/// | `Refund` | Nothing, so the whole cost is subtracted |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Rolls back one charge of this store, down to zero, or releases a permit. Does nothing once the charge expired.
    ///
    /// A bucket refunds only the part of the charge that has not drained; older charges drain first. Where it cannot
    /// tell that part exactly, it refunds less, but at least the cost minus what can drain in `age`.
    GiveBack {
        /// Where in the counter the charge went, such as a window's time slice: its [`Verdict::charged_slice`].
        slice: u64,
        /// An upper bound on the time since the charge.
        age: Nanos,
    },
    /// Refunds the cost from the oldest counts, down to zero. Releases no permit.
    Refund,
    /// Like `Refund`, for a charge that another store made, whose [`Verdict::charged_slice`] means nothing here.
    ///
    /// A bucket refunds the cost minus what can drain in `age`: possibly too little, never too much.
    RefundOf {
        /// The time since the charge.
        age: Nanos,
    },
    /// Charges the cost even if that exceeds the limit.
    Charge,
    /// Counts the cost as failures. If the rule has a ban, reaching the limit bans the key.
    Failure,
    /// Deletes all counts of the key, and its ban.
    Reset,
}

/// Gauges and totals of a store. The shards are read one after another, not atomically.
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
    /// Stored series of other writers.
    pub foreign: u64,
    /// Stored tombstones (records of deleted series).
    pub voids: u64,
    /// Counters in the outbox, the queue for replication, possibly with duplicates.
    pub due: u64,
    /// Compactions: how often two series were replaced by their sum.
    pub folded: u64,
    /// Received series that were rejected as malformed or because their counter had too many.
    pub refused: u64,
}

/// All counters of a node. Threads share it by reference.
#[derive(Debug)]
pub struct Store {
    shards: Box<[PaddedShard]>,
    max_bytes: u64,
    budget: Arc<Budget>,
    unix_origin: AtomicU64,
    next_permit: AtomicU64,
    /// The shard at which the next `sweep` starts.
    next_sweep: AtomicUsize,
    /// The shard at which the next `compact` starts.
    next_compact: AtomicUsize,
    /// How often this store and another turned out to be writing the same series, which loses the charges of one.
    conflicts: AtomicU64,
    /// The shard at which the next `take_due` starts.
    next_due: AtomicUsize,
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
            let shard = Shard::sharing(Arc::clone(&budget), config.unix_origin);
            let shard = shard.in_store(Arc::clone(&signals), number, config.writer);
            PaddedShard(Mutex::new(shard))
        });
        Self {
            shards: shards.collect(),
            max_bytes,
            budget,
            unix_origin: AtomicU64::new(config.unix_origin.as_nanos()),
            next_permit: AtomicU64::new(config.first_permit),
            next_sweep: AtomicUsize::new(0),
            next_compact: AtomicUsize::new(0),
            conflicts: AtomicU64::new(0),
            next_due: AtomicUsize::new(0),
            may_reserve: true,
            signals,
        }
    }

    /// Decides one limit. A refusal or a peek charges nothing, and reports the current usage.
    pub fn decide(&self, now: Nanos, ask: &Ask, mode: Mode) -> Verdict {
        let permit = self.permit_for(&ask.rule);
        let mut shard = self.lock_to_write(now, ask.key);
        shard.decide(now, ask, mode, permit)
    }

    /// Decides all limits of one check atomically, and appends one verdict for each ask, in order.
    ///
    /// If an enforced limit refuses, nothing is charged, and the other verdicts report the usage without this check. A
    /// shadow (unenforced) limit that refuses skips only its own charge. The costs of asks for the same counter add up.
    /// Allocates only for checks of more than four limits.
    pub fn decide_all(&self, now: Nanos, asks: &[Ask], mode: Mode, out: &mut impl Extend<Verdict>) {
        if let [ask] = asks {
            out.extend([self.decide(now, ask, mode)]);
            return;
        }
        let mut locked = LockedShards::new(self, now, asks);
        self.decide_locked(&mut locked, now, (asks, mode), out);
    }

    /// Two passes: the first tests whether every enforced limit admits, and the second charges them or only previews.
    fn decide_locked(
        &self,
        locked: &mut LockedShards<'_>,
        now: Nanos,
        (asks, mode): (&[Ask], Mode),
        out: &mut impl Extend<Verdict>,
    ) {
        let admits = |(at, ask): (usize, &Ask)| {
            let pending = pending_before(asks, at);
            let shard = locked.shard(ask.key);
            !ask.rule.is_enforced()
                || shard.is_some_and(|shard| shard.would_admit(now, ask, pending))
        };
        let charges = mode == Mode::Consume && asks.iter().enumerate().all(admits);
        for (at, ask) in asks.iter().enumerate() {
            let permit = self.permit_for(&ask.rule);
            let Some(shard) = locked.shard_mut(ask.key) else {
                continue;
            };
            let verdict = if charges {
                shard.decide(now, ask, mode, permit)
            } else {
                shard.preview(now, ask, pending_before(asks, at))
            };
            out.extend([verdict]);
        }
    }

    /// Applies an adjustment of `ask.cost` units. Returns false if a refund found nothing to subtract.
    pub fn adjust(&self, now: Nanos, ask: &Ask, change: Change) -> bool {
        let permit = self.permit_for(&ask.rule);
        self.lock_to_write(now, ask.key)
            .adjust(now, ask, change, permit)
    }

    /// A new number that identifies a permit (one holder of a concurrency limit), or 0 for any other algorithm.
    fn permit_for(&self, rule: &Rule) -> u64 {
        match rule.algorithm {
            Algorithm::Concurrency(_) => self.next_permit.fetch_add(1, Ordering::Relaxed).max(1),
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_) => 0,
        }
    }

    /// Starts a new counter at `used` units that another store has counted. They apply here but are never exported.
    pub fn set_baseline(&self, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
        self.lock_to_write(now, key).seed(now, key, rule, used);
    }

    /// The verdict of a peek for one unit, or `None` if the key has no usage and no ban.
    #[must_use]
    pub fn read(&self, now: Nanos, key: KeyHash, rule: &Rule) -> Option<Verdict> {
        self.lock(shard_of(key)).read(now, key, rule)
    }

    /// Drops the empty counters of the next `shards` shards, visiting each at most once. Returns the number dropped.
    pub fn sweep(&self, now: Nanos, shards: usize) -> usize {
        let shards = shards.min(SHARD_COUNT);
        let first = self.next_sweep.fetch_add(shards, Ordering::Relaxed);
        let mut dropped = 0_usize;
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            dropped = dropped.saturating_add(shard.expire(now));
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
            // After a handoff, a shard puts off retiring its series until its next write. The correction is a write,
            // and must not change a series that the new owner continues.
            shard.retire_if_pending(now, ALL_SLOTS);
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
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        let wide = |count: usize| u64::try_from(count).unwrap_or(0);
        for shard in &self.shards {
            let shard = shard.0.lock();
            // A "total" is a counter that this store writes, so `total_count` leaves out the next two kinds of cell.
            add(&mut stats.keys, wide(shard.table.total_count()));
            add(&mut stats.foreign, wide(shard.table.foreign_count()));
            add(&mut stats.voids, wide(shard.table.tombstone_count()));
            add(&mut stats.due, wide(shard.outbox.len()));
            add(&mut stats.folded, shard.compactions);
            add(&mut stats.refused, shard.refused_series);
            add(&mut stats.bytes, wide(shard.bytes()));
            add(&mut stats.expired, shard.dropped.expired);
            add(&mut stats.evicted, shard.dropped.evicted);
            add(&mut stats.evicted_at_limit, shard.dropped.evicted_at_limit);
        }
        stats
    }

    /// The counters in the slots that this store decides, whether it has charged them or only received their counts.
    #[must_use]
    pub fn owned_keys(&self) -> u64 {
        let counts = self.shards.iter().map(|shard| {
            let mut shard = shard.0.lock();
            let open_slots = shard.open_slots;
            shard.table.counters_in(open_slots)
        });
        u64::try_from(counts.fold(0, usize::saturating_add)).unwrap_or(u64::MAX)
    }

    /// Like [`StoreStats::bytes`], but costs one atomic load and may lag behind removals until the next sweep.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        u64::try_from(self.budget.used()).unwrap_or(u64::MAX)
    }

    /// Locks a key's shard for an operation that may allocate.
    #[inline]
    fn lock_to_write(&self, now: Nanos, key: KeyHash) -> MutexGuard<'_, Shard> {
        self.reclaim(now);
        self.lock(shard_of(key))
    }

    /// Compacts or evicts counters if the budget is nearly used. The caller must not hold a shard's lock.
    #[inline]
    fn reclaim(&self, now: Nanos) {
        if self.budget.needs_reclaim() {
            self.budget.reclaim(|shard, victims| {
                let mut shard = self.lock(shard);
                if replication::continuation::compact_for_room(&mut shard, now) {
                    // Memory was freed without looking for counters to evict.
                    return budget::Found::Nothing;
                }
                shard.reclaim(now, victims)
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

/// The locks on all shards that one check needs. `INV-LOCK-ORDER`: each shard is locked once, in ascending order, so
/// that checks which share several shards cannot deadlock.
struct LockedShards<'a> {
    guards: SmallVec<[(usize, MutexGuard<'a, Shard>); INLINE_ASKS]>,
}

impl<'a> LockedShards<'a> {
    fn new(store: &'a Store, now: Nanos, asks: &[Ask]) -> Self {
        store.reclaim(now);
        let mut shards: SmallVec<[usize; INLINE_ASKS]> =
            asks.iter().map(|ask| shard_of(ask.key)).collect();
        shards.sort_unstable();
        shards.dedup();
        let guards = shards.into_iter().map(|shard| (shard, store.lock(shard)));
        Self {
            guards: guards.collect(),
        }
    }

    fn shard(&self, key: KeyHash) -> Option<&Shard> {
        let (_, guard) = self.guards.get(self.position(key)?)?;
        Some(guard)
    }

    fn shard_mut(&mut self, key: KeyHash) -> Option<&mut Shard> {
        let at = self.position(key)?;
        let (_, guard) = self.guards.get_mut(at)?;
        Some(guard)
    }

    fn position(&self, key: KeyHash) -> Option<usize> {
        let wanted = shard_of(key);
        self.guards.iter().position(|(shard, _)| *shard == wanted)
    }
}

/// The shard of a key: the top ten bits of its slot.
fn shard_of(key: KeyHash) -> usize {
    key.slot().index() / SLOTS_PER_SHARD
}

/// The units that the asks before `asks[at]` will charge to the same counter.
fn pending_before(asks: &[Ask], at: usize) -> Cost {
    let Some((before, [ask, ..])) = asks.split_at_checked(at) else {
        return Cost::ZERO;
    };
    let same = before.iter().filter(|other| other.shares_counter_with(ask));
    let units = same.fold(0_u64, |sum, other| sum.saturating_add(other.cost.units()));
    // No limit exceeds `MAX_UNITS`, so clamping cannot change the outcome.
    Cost::new(units.min(MAX_UNITS)).unwrap_or(Cost::ZERO)
}

#[cfg(test)]
mod tests;
