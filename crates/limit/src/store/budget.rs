//! The memory budget that all shards of a store share, and the order in which they give memory back.
//!
//! Any shard may use any free memory, and records its size here after it allocates or frees. The last 1/64 of the
//! budget is *headroom*. Once that is in use, the next write first *reclaims* it: it visits the shards in rotation, and
//! each evicts its least used counters. The write itself then allocates from the headroom, under one lock.
//!
//! Evicting a counter at its rate limit unblocks its key. Such counters are spared until the store is *saturated*:
//! [`SATURATED_AFTER`] shards in a row held nothing else. Keys spread evenly, so those shards are a fair sample.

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
    all_at_limit_streak: AtomicUsize,
}

/// Which counters an eviction may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    /// Empty ones, and those below their limit.
    BelowLimit,
    /// Also those at their limit, if there are no others.
    Any,
}

/// What a visit to a shard says about saturation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReclaimOutcome {
    /// The shard was empty, or freed memory without evicting.
    Inconclusive,
    EvictedBelowLimit,
    /// The shard had only counters at their limit.
    AllAtLimit,
}

/// How much a write matters when memory is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Required,
    /// The store can do without the write. In a saturated store, such a write may not use the headroom, because freeing
    /// the headroom again would evict counters at their limit.
    Optional,
}

impl Budget {
    pub(super) const fn new(max: usize) -> Self {
        Self {
            max,
            reclaim_above: max.saturating_sub(max / HEADROOM_DIVISOR),
            used: AtomicUsize::new(0),
            next_shard: AtomicUsize::new(0),
            all_at_limit_streak: AtomicUsize::new(0),
        }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// The size to which a shard may grow, given the size that it last recorded.
    pub(super) fn available_to(&self, recorded: usize, priority: Priority) -> usize {
        let max = match priority {
            Priority::Optional if self.is_saturated() => self.reclaim_above,
            Priority::Optional | Priority::Required => self.max,
        };
        max.saturating_sub(self.used().saturating_sub(recorded))
    }

    /// Records that a shard's size has changed.
    pub(super) fn record(&self, before: usize, after: usize) {
        if before == after {
            return;
        }
        // Adding the wrapped difference subtracts if the shard has shrunk.
        let used_before = self.used.fetch_add(after.wrapping_sub(before), Relaxed);
        // Saturation ends if more than twice the headroom was free before this change.
        if self.is_saturated() && used_before.saturating_add(self.headroom()) < self.reclaim_above {
            self.reset_saturation();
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
        self.used().saturating_add(self.headroom()) > self.reclaim_above
    }

    /// Calls `evict` with the next shards until the headroom is free, for at most one rotation.
    #[cold]
    pub(super) fn reclaim(&self, mut evict: impl FnMut(usize, Victims) -> ReclaimOutcome) {
        for _ in (0..SHARD_COUNT).take_while(|_| self.needs_reclaim()) {
            let shard = self.next_shard.fetch_add(1, Relaxed) % SHARD_COUNT;
            if self.is_saturated() {
                if evict(shard, Victims::Any) == ReclaimOutcome::EvictedBelowLimit {
                    self.reset_saturation();
                }
                continue;
            }
            match evict(shard, Victims::BelowLimit) {
                ReclaimOutcome::Inconclusive => {}
                ReclaimOutcome::EvictedBelowLimit => self.reset_saturation(),
                ReclaimOutcome::AllAtLimit => _ = self.all_at_limit_streak.fetch_add(1, Relaxed),
            }
        }
    }

    const fn headroom(&self) -> usize {
        self.max / HEADROOM_DIVISOR
    }

    fn reset_saturation(&self) {
        self.all_at_limit_streak.store(0, Relaxed);
    }

    fn is_saturated(&self) -> bool {
        self.all_at_limit_streak.load(Relaxed) >= SATURATED_AFTER
    }
}

#[cfg(test)]
mod tests;
