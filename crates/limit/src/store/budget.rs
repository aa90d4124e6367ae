//! The memory budget that all shards of a store share, and the order in which they give memory back.
//!
//! Any shard may use any free memory, and records its size here after it allocates or frees. The last 1/64 of the
//! budget is *headroom*. Once that is in use, the next write first *reclaims* it: it visits the shards in rotation, and
//! each evicts its least used counters. The headroom lets a write allocate without locking a second shard.
//!
//! Counters at their limit are spared (guarantee P7) until the store is *saturated*: [`SATURATED_AFTER`] shards in a
//! row held nothing else. Keyed hashing spreads keys evenly, so those shards are a sample of the whole store.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::SHARD_COUNT;

const HEADROOM_DIVISOR: usize = 64;
const SATURATED_AFTER: usize = 64;

#[derive(Debug)]
pub(super) struct Budget {
    max: usize,
    /// `max` without the headroom.
    reclaim_above: usize,
    used: AtomicUsize,
    next_shard: AtomicUsize,
    /// How many of the latest visits in a row found only counters at their limit.
    exhausted_visits: AtomicUsize,
}

/// Which counters an eviction may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    /// Empty ones, and those below their limit.
    BelowLimit,
    /// Also those at their limit, if there are no others.
    Any,
}

/// What a visit found in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The shard was empty, or freed memory without evicting. That says nothing about saturation.
    Nothing,
    BelowLimit,
    OnlyAtLimit,
}

impl Budget {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            max,
            reclaim_above: max.saturating_sub(max / HEADROOM_DIVISOR),
            used: AtomicUsize::new(0),
            next_shard: AtomicUsize::new(0),
            exhausted_visits: AtomicUsize::new(0),
        }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// The size to which a shard may grow, given the size that it last recorded.
    ///
    /// A write that the store can do without, such as a tombstone, passes [`Victims::BelowLimit`]. It gets no headroom
    /// in a saturated store, where only the eviction of counters at their limit could free the headroom again.
    pub(super) fn available_to(&self, recorded: usize, victims: Victims) -> usize {
        let max = match victims {
            Victims::BelowLimit if self.is_saturated() => self.reclaim_above,
            Victims::BelowLimit | Victims::Any => self.max,
        };
        max.saturating_sub(self.used().saturating_sub(recorded))
    }

    /// Records that a shard's size has changed.
    pub(super) fn record(&self, before: usize, after: usize) {
        if before == after {
            return;
        }
        let used = self.used.fetch_add(after.wrapping_sub(before), Relaxed);
        // With twice the headroom free, the store is no longer saturated.
        let headroom = self.max / HEADROOM_DIVISOR;
        if self.is_saturated() && used.saturating_add(headroom) < self.reclaim_above {
            self.exhausted_visits.store(0, Relaxed);
        }
    }

    /// Whether this many bytes are free besides the headroom.
    pub(super) fn has_free(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.reclaim_above
    }

    #[inline]
    pub(super) fn needs_reclaim(&self) -> bool {
        self.used() > self.reclaim_above
    }

    /// Whether less than twice the headroom is free.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.used().saturating_add(self.max / HEADROOM_DIVISOR) > self.reclaim_above
    }

    /// Calls `evict` with the next shards until the headroom is free, for at most one rotation.
    #[cold]
    pub(super) fn reclaim(&self, mut evict: impl FnMut(usize, Victims) -> Found) {
        for _ in (0..SHARD_COUNT).take_while(|_| self.needs_reclaim()) {
            let shard = self.next_shard.fetch_add(1, Relaxed) % SHARD_COUNT;
            if self.is_saturated() {
                if evict(shard, Victims::Any) == Found::BelowLimit {
                    self.exhausted_visits.store(0, Relaxed);
                }
                continue;
            }
            match evict(shard, Victims::BelowLimit) {
                Found::Nothing => {}
                Found::BelowLimit => self.exhausted_visits.store(0, Relaxed),
                Found::OnlyAtLimit => _ = self.exhausted_visits.fetch_add(1, Relaxed),
            }
        }
    }

    fn is_saturated(&self) -> bool {
        self.exhausted_visits.load(Relaxed) >= SATURATED_AFTER
    }
}

#[cfg(test)]
mod tests;
