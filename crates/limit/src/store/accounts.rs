//! Records how much of a store's memory each limit holds, so that a full store can evict from the largest.
//!
//! The largest limit holds at least an equal share. A limit with less therefore loses no live counter (guarantee P7).
//! Used receipts have a budget of their own, and never take part in that choice.

use std::{
    collections::BTreeMap,
    panic::RefUnwindSafe,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use parking_lot::Mutex;

use crate::key::LimitId;

/// The memory of one limit's counters in a store, including replicas.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LimitMemory {
    /// The bytes of its cells, without indexes and spare capacity.
    pub bytes: usize,
    /// The live counters that it has lost to eviction.
    pub evicted: u64,
    /// The bytes that those counters held.
    pub evicted_bytes: usize,
    /// How many visits of the evictor in a row found all its counters in a shard exhausted.
    pub(super) all_at_limit_streak: usize,
}

/// Shared by the tables of all shards. Take its lock last.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    /// The limits that hold memory or have lost counters.
    limits: Mutex<BTreeMap<LimitId, LimitMemory>>,
    receipt_cell_bytes: AtomicUsize,
}

// Keeps `Store` unwind safe. Nothing panics while it holds the lock.
impl RefUnwindSafe for Accounts {}

impl Accounts {
    /// Adds to a limit's bytes, or subtracts if `change` is negative.
    pub(super) fn record(&self, limit: LimitId, change: isize) {
        if limit == LimitId::USED_RECEIPTS {
            self.receipt_cell_bytes
                .fetch_add(change.cast_unsigned(), Relaxed);
        } else {
            self.update(limit, |memory| {
                memory.bytes = memory.bytes.saturating_add_signed(change);
            });
        }
    }

    pub(super) fn update(&self, limit: LimitId, change: impl FnOnce(&mut LimitMemory)) {
        let mut limits = self.limits.lock();
        let memory = limits.entry(limit).or_default();
        change(memory);
        if memory.bytes == 0 && memory.evicted == 0 {
            limits.remove(&limit);
        }
    }

    /// The limit that holds the most memory.
    pub(super) fn largest(&self) -> (LimitId, LimitMemory) {
        let limits = self.limits.lock();
        let all = limits.iter().map(|(limit, memory)| (*limit, *memory));
        all.max_by_key(|(_, memory)| memory.bytes)
            .unwrap_or_default()
    }

    /// Whether the store makes room at another limit's cost: it has begun to evict, and `limit` is below an equal share.
    pub(super) fn is_spared(&self, limit: LimitId) -> bool {
        let limits = self.limits.lock();
        let sizes = || {
            limits
                .values()
                .map(|memory| memory.bytes)
                .filter(|bytes| *bytes > 0)
        };
        let own = limits.get(&limit).map_or(0, |memory| memory.bytes);
        own.saturating_mul(sizes().count()) < sizes().sum()
            && limits.values().any(|memory| memory.evicted > 0)
    }

    pub(super) fn reset_streaks(&self) {
        for memory in self.limits.lock().values_mut() {
            memory.all_at_limit_streak = 0;
        }
    }

    pub(super) fn snapshot(&self) -> BTreeMap<LimitId, LimitMemory> {
        self.limits.lock().clone()
    }

    pub(super) fn receipt_cell_bytes(&self) -> usize {
        self.receipt_cell_bytes.load(Relaxed)
    }
}
