//! Caches the next eviction victims of a shard in which every counter of one account is exhausted.
//!
//! Such counters are evicted one at a time, starting with the first to *recover*: to have room for one more unit.
//! Without the cache, each insert would scan the shard. The cache has two bounded lists: a *queue* of the keys that
//! recover first, and the *dirty* keys, which were written after the scan and may be below their limit. It stores keys
//! rather than locations, because a counter's storage cells move.
//!
//! The *horizon* is the latest recovery time in the queue.
//!
//! Invariant: a key that is not dirty stays at its limit until its time in the queue. If it is not queued, it stays at
//! its limit at least until the horizon.

use tollgate_limit::{KeyHash, Nanos};

use crate::store::cell::Account;

const MIN_CAPACITY: usize = 4;

#[derive(Debug)]
pub(in crate::store) struct VictimCache {
    /// The account of all counters in the cache.
    pub(in crate::store) account: Account,
    /// May contain duplicates.
    dirty: Vec<KeyHash>,
    /// Recovery times and keys in descending order: the horizon first, the next victim last.
    queue: Vec<(Nanos, KeyHash)>,
    /// The bound on each list.
    capacity: usize,
}

/// The current state of a dirty key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyState {
    Removed,
    BelowLimit,
    AtLimit { recovers_at: Nanos },
}

impl VictimCache {
    /// Queues the `capacity` keys that recover first, out of the recovery times and keys that a scan has found.
    pub(super) fn new(
        account: Account,
        mut at_limit: Vec<(Nanos, KeyHash)>,
        capacity: usize,
    ) -> Self {
        let capacity = capacity.max(MIN_CAPACITY);
        if capacity < at_limit.len() {
            at_limit.select_nth_unstable(capacity);
            at_limit.truncate(capacity);
        }
        at_limit.sort_unstable_by(|a, b| b.cmp(a));
        let mut queue = Vec::with_capacity(capacity);
        queue.extend(at_limit);
        Self {
            account,
            dirty: Vec::with_capacity(capacity),
            queue,
            capacity,
        }
    }

    /// The bytes allocated, including this struct.
    pub(in crate::store) const fn bytes(&self) -> usize {
        let dirty = self.dirty.capacity().saturating_mul(size_of::<KeyHash>());
        let queue = self.queue.capacity();
        let queue = queue.saturating_mul(size_of::<(Nanos, KeyHash)>());
        dirty
            .saturating_add(queue)
            .saturating_add(size_of::<Self>())
    }

    /// Whether a new scan is needed, because the queue is empty or one of its keys has recovered.
    pub(super) fn is_stale(&self, now: Nanos) -> bool {
        self.queue
            .last()
            .is_none_or(|(recovers_at, _)| *recovers_at <= now)
    }

    /// Adds a dirty key. The caller must first check that the list is not full.
    pub(super) fn mark_dirty(&mut self, key: KeyHash) {
        if self.dirty.last() != Some(&key) {
            self.dirty.push(key);
        }
    }

    pub(super) const fn is_dirty_list_full(&self) -> bool {
        self.dirty.len() >= self.capacity
    }

    pub(super) fn dirty(&self) -> impl Iterator<Item = KeyHash> {
        self.dirty.iter().copied()
    }

    /// Re-examines the dirty keys. Those below their limit stay dirty, and those at their limit move to the queue.
    pub(super) fn refresh(&mut self, mut state_of: impl FnMut(KeyHash) -> KeyState) {
        self.dirty.sort_unstable();
        self.dirty.dedup();
        let mut dirty = std::mem::take(&mut self.dirty);
        dirty.retain(|key| match state_of(*key) {
            KeyState::Removed => false,
            KeyState::BelowLimit => true,
            KeyState::AtLimit { recovers_at } => {
                self.enqueue(recovers_at, *key);
                false
            }
        });
        self.dirty = dirty;
    }

    /// Takes the entry that recovers first. A key that was queued again keeps its old entry too, so the caller must
    /// check that the entry is still true.
    pub(super) fn pop(&mut self) -> Option<(Nanos, KeyHash)> {
        self.queue.pop()
    }

    /// Inserts a key in order, unless it recovers at or beyond the horizon.
    fn enqueue(&mut self, recovers_at: Nanos, key: KeyHash) {
        let entry = (recovers_at, key);
        // Beyond the horizon the order is unknown: keys that are not queued may recover sooner.
        if self.queue.first().is_none_or(|horizon| *horizon <= entry) {
            return;
        }
        let at = self.queue.partition_point(|other| *other > entry);
        if self.queue.len() < self.capacity {
            self.queue.insert(at, entry);
        } else if let Some(later) = self.queue.get_mut(..at) {
            // The queue is full, so the entry at the horizon makes way.
            later.rotate_left(1);
            if let Some(place) = later.last_mut() {
                *place = entry;
            }
        }
    }
}
