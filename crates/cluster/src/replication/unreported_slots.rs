//! Lets threads that decide checks tell the reporting task, without a lock, which *slots* (partitions of the keys) have
//! counts that their owner has yet to receive. This node makes such counts while the owner is unreachable.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollgate_limit::{SLOT_COUNT, SlotId, SlotSet};

/// A *shard* is a run of slots that fills one word of a bitmap.
pub(super) const SLOTS_PER_SHARD: usize = 64;

/// An atomic bitmap of slots with unreported counts. INV-OWED-UNTIL-ACKNOWLEDGED: mark a slot after
/// counting in it, so that the reporting task finds the count when it takes the mark.
#[derive(Debug)]
pub struct UnreportedSlots {
    words: Box<[AtomicU64]>,
    /// Set after each mark, so that `words` need not be scanned while no slot is marked.
    any: AtomicBool,
}

impl UnreportedSlots {
    /// Marks a slot that another node owns. Costs two atomic writes.
    pub fn mark(&self, slot: SlotId) {
        let (at, bit) = word_and_bit(slot);
        if let Some(word) = self.words.get(at) {
            // Write even if the bit is set, to publish the new count to the thread that takes the mark.
            word.fetch_or(bit, Ordering::AcqRel);
            self.any.store(true, Ordering::Release);
        }
    }

    /// Marks each of these slots.
    pub fn mark_all(&self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.mark(slot);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    pub(super) fn contains(&self, slot: SlotId) -> bool {
        let (at, bit) = word_and_bit(slot);
        let word = self.words.get(at);
        word.is_some_and(|word| word.load(Ordering::Acquire) & bit != 0)
    }

    pub(super) fn snapshot(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        if !self.is_empty() {
            for (shard, word) in self.words.iter().enumerate() {
                slots.set_shard(shard, word.load(Ordering::Acquire));
            }
        }
        slots
    }

    /// Moves all marks into `slots`.
    pub(super) fn take_into(&self, slots: &mut SlotSet) {
        if !self.any.swap(false, Ordering::AcqRel) {
            return;
        }
        for (shard, word) in self.words.iter().enumerate() {
            if word.load(Ordering::Relaxed) != 0 {
                let marked = word.swap(0, Ordering::AcqRel);
                slots.set_shard(shard, slots.shard_bits(shard) | marked);
            }
        }
    }
}

impl Default for UnreportedSlots {
    fn default() -> Self {
        Self {
            words: (0..SLOT_COUNT / SLOTS_PER_SHARD)
                .map(|_| AtomicU64::new(0))
                .collect(),
            any: AtomicBool::new(false),
        }
    }
}

fn word_and_bit(slot: SlotId) -> (usize, u64) {
    let bit = u32::from(slot.number()) % u64::BITS;
    (slot.index() / SLOTS_PER_SHARD, 1_u64.rotate_left(bit))
}
