//! Publishes this node's [tokens](tollgate_cluster::SlotTokens) to checks, which read them without a lock.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollgate_limit::{SHARD_COUNT, SlotId, SlotSet};

#[derive(Debug)]
pub(crate) struct TokenFlags {
    /// One bit for each slot whose holder need not mark its responses.
    unmarked: Box<[AtomicU64; SHARD_COUNT]>,
    /// Whether this node has ruled out a separate cluster behind its seeds.
    pub(crate) is_established: AtomicBool,
    pub(crate) has_peers: AtomicBool,
}

impl TokenFlags {
    #[inline]
    pub(crate) fn is_unmarked(&self, slot: SlotId) -> bool {
        self.unmarked[slot.index() / 64].load(Ordering::Acquire) & (1 << (slot.index() % 64)) != 0
    }

    pub(crate) fn set_unmarked(&self, slots: &SlotSet) {
        for (shard, word) in self.unmarked.iter().enumerate() {
            word.store(slots.shard_bits(shard), Ordering::Release);
        }
    }
}

impl Default for TokenFlags {
    fn default() -> Self {
        Self {
            unmarked: Box::new([const { AtomicU64::new(0) }; SHARD_COUNT]),
            is_established: AtomicBool::new(false),
            has_peers: AtomicBool::new(false),
        }
    }
}
