//! Publishes this node's [`Ownership`] to checks, which read it without a lock.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use tollgate_cluster::{Cause, Ownership};
use tollgate_limit::{SHARD_COUNT, SlotId, SlotSet};

#[derive(Debug)]
pub(crate) struct TokenFlags {
    /// One bit for each slot whose holder need not mark its responses.
    unmarked: Box<[AtomicU64; SHARD_COUNT]>,
    /// An index into [`Cause::ALL`].
    cause: AtomicUsize,
    is_established: AtomicBool,
    has_peers: AtomicBool,
}

impl TokenFlags {
    #[inline]
    pub(crate) fn is_unmarked(&self, slot: SlotId) -> bool {
        self.unmarked[slot.index() / 64].load(Ordering::Acquire) & (1 << (slot.index() % 64)) != 0
    }

    /// Why the other slots are marked.
    pub(crate) fn cause(&self) -> Cause {
        Cause::ALL[self.cause.load(Ordering::Relaxed)]
    }

    /// Whether this node has ruled out a separate cluster behind its seeds.
    pub(crate) fn is_established(&self) -> bool {
        self.is_established.load(Ordering::Relaxed)
    }

    /// Whether any other node could decide this node's keys.
    #[inline]
    pub(crate) fn has_peers(&self) -> bool {
        self.has_peers.load(Ordering::Relaxed)
    }

    pub(crate) fn set_has_peers(&self, has_peers: bool) {
        self.has_peers.store(has_peers, Ordering::Relaxed);
    }

    /// Call it before [`set_unmarked`](Self::set_unmarked), so that a new mark has its cause.
    pub(crate) fn set_standing(&self, ownership: &Ownership) {
        self.cause
            .store(ownership.cause() as usize, Ordering::Relaxed);
        self.is_established
            .store(ownership.tokens.is_established(), Ordering::Relaxed);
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
            cause: AtomicUsize::new(Cause::RollCall as usize),
            is_established: AtomicBool::new(false),
            has_peers: AtomicBool::new(false),
        }
    }
}
