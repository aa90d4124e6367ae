//! A set of the 64 slots of one shard. A [`SlotSet`] covers the whole store, with one mask per shard.

use tollgate_limit::{KeyHash, SlotSet};

use super::SLOTS_PER_SHARD;

/// One bit for each slot of a shard. Keys that are passed to a mask must belong to that shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotMask(u64);

impl SlotMask {
    pub(super) const NONE: Self = Self(0);
    pub(super) const ALL: Self = Self(u64::MAX);

    /// Only the key's slot.
    #[inline]
    pub(super) fn of(key: KeyHash) -> Self {
        Self::at(position_in_shard(key))
    }

    /// Only the slot at this position in the shard.
    #[inline]
    pub(super) fn at(position: usize) -> Self {
        Self(1_u64.unbounded_shl(u32::try_from(position).unwrap_or(0)))
    }

    /// The index and the mask of each shard that has a slot in `slots`.
    pub(super) fn per_shard(slots: &SlotSet) -> impl Iterator<Item = (usize, Self)> {
        slots
            .shards()
            .map(|shard| (shard, Self::in_set(slots, shard)))
    }

    /// The mask of those `slots` that belong to this shard.
    pub(super) fn in_set(slots: &SlotSet, shard: usize) -> Self {
        Self(slots.shard_bits(shard))
    }

    /// The mask in the form that [`SlotSet::set_shard`] takes.
    pub(super) const fn bits(self) -> u64 {
        self.0
    }

    #[inline]
    pub(super) fn contains(self, key: KeyHash) -> bool {
        self.overlaps(Self::of(key))
    }

    #[inline]
    pub(super) const fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub(super) const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub(super) const fn insert(&mut self, other: Self) {
        self.0 |= other.0;
    }

    pub(super) const fn remove(&mut self, other: Self) {
        self.0 &= !other.0;
    }
}

/// Which of its shard's slots a key belongs to.
#[inline]
pub(super) fn position_in_shard(key: KeyHash) -> usize {
    key.slot().index() % SLOTS_PER_SHARD
}
