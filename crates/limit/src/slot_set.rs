//! Sets of slots (the 65,536 partitions of the key space), as a bitmap with one word for each *shard* of 64 slots.
//!
//! A node keeps several sets for each peer, and in a large cluster each has only a few slots. Such a set stores
//! just its non-zero words, so memory and time follow its size. A large set takes 8 KiB.

use std::borrow::Cow;

use crate::key::{SLOT_COUNT, SlotId};

const BITS: usize = 64;
const WORDS: usize = SLOT_COUNT / BITS;
/// The most non-zero words of a sparse set. Beyond this, a vectorised pass over all words is faster.
const MAX_SPARSE: usize = 64;

/// A set of slots.
#[derive(Clone, PartialEq, Eq)]
pub struct SlotSet {
    words: Words,
}

/// The number of non-zero words determines the variant, so equal sets have equal representations.
#[derive(Clone, PartialEq, Eq)]
enum Words {
    /// The non-zero words, sorted by shard.
    Sparse(Vec<(usize, u64)>),
    Dense {
        words: Box<[u64]>,
        non_zero: usize,
    },
}

impl SlotSet {
    /// The empty set. Does not allocate.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            words: Words::Sparse(Vec::new()),
        }
    }

    /// The set of all slots.
    #[must_use]
    pub fn all() -> Self {
        Self {
            words: Words::Dense {
                words: vec![u64::MAX; WORDS].into(),
                non_zero: WORDS,
            },
        }
    }

    /// The slots for which `is_in` returns true. Calls it once for every slot.
    #[must_use]
    pub fn from_fn(is_in: impl Fn(SlotId) -> bool) -> Self {
        let mut set = Self::new();
        for (shard, first) in (0..=u16::MAX).step_by(BITS).enumerate() {
            let word = (0..64).fold(0, |word, bit| {
                word | u64::from(is_in(SlotId::new(first | bit))).rotate_left(bit.into())
            });
            set.set_shard(shard, word);
        }
        set
    }

    /// Adds a slot and returns whether it is new.
    pub fn insert(&mut self, slot: SlotId) -> bool {
        let (shard, bit) = locate(slot);
        self.update(shard, |word| word | bit) & bit == 0
    }

    /// Removes a slot and returns whether it was present.
    pub fn remove(&mut self, slot: SlotId) -> bool {
        let (shard, bit) = locate(slot);
        self.update(shard, |word| word & !bit) & bit != 0
    }

    /// Whether the set contains a slot.
    #[must_use]
    pub fn contains(&self, slot: SlotId) -> bool {
        let (shard, bit) = locate(slot);
        self.shard_bits(shard) & bit != 0
    }

    /// Whether the set is empty.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        matches!(&self.words, Words::Sparse(words) if words.is_empty())
    }

    /// The number of slots.
    #[must_use]
    pub fn len(&self) -> usize {
        let ones = self.non_zero().map(|(_, word)| word.count_ones());
        ones.filter_map(|ones| usize::try_from(ones).ok())
            .fold(0, usize::saturating_add)
    }

    /// The slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = SlotId> {
        self.non_zero().flat_map(|(shard, mut word)| {
            let first = shard.saturating_mul(BITS);
            std::iter::from_fn(move || {
                let bit = usize::try_from(word.trailing_zeros()).ok()?;
                // Clears the lowest bit, or ends the iteration at zero.
                word &= word.checked_sub(1)?;
                let slot = u16::try_from(first.saturating_add(bit)).ok()?;
                Some(SlotId::new(slot))
            })
        })
    }

    /// Adds the slots of another set.
    pub fn extend(&mut self, other: &Self) {
        match (&self.words, &other.words) {
            (_, Words::Sparse(words)) => {
                for (shard, bits) in words {
                    self.update(*shard, |word| word | bits);
                }
            }
            (Words::Sparse(_), Words::Dense { .. }) => {
                let smaller = std::mem::replace(self, other.clone());
                Self::extend(self, &smaller);
            }
            (Words::Dense { .. }, Words::Dense { .. }) => self.zip(other, |own, other| own | other),
        }
    }

    /// Removes the slots of another set.
    pub fn subtract(&mut self, other: &Self) {
        match &other.words {
            Words::Sparse(words) if words.len() < self.shard_count() => {
                for (shard, bits) in words {
                    self.update(*shard, |word| word & !bits);
                }
            }
            Words::Sparse(_) | Words::Dense { .. } => self.zip(other, |own, other| own & !other),
        }
    }

    /// Keeps only the slots that are also in another set.
    pub fn intersect(&mut self, other: &Self) {
        *self = self.intersection(other);
    }

    /// The intersection of two sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        if other.shard_count() < self.shard_count() {
            return other.intersection(self);
        }
        let mut common = self.clone();
        common.zip(other, |own, other| own & other);
        common
    }

    /// The slots of this set that are not in another.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        rest.subtract(other);
        rest
    }

    /// The set's word for one of the 1,024 shards: bit `i` stands for slot `64 * shard + i`.
    #[must_use]
    pub fn shard_bits(&self, shard: usize) -> u64 {
        match &self.words {
            Words::Sparse(words) => {
                let found = words.binary_search_by_key(&shard, |(shard, _)| *shard);
                found
                    .ok()
                    .and_then(|at| words.get(at))
                    .map_or(0, |(_, word)| *word)
            }
            Words::Dense { words, .. } => words.get(shard).copied().unwrap_or(0),
        }
    }

    /// Replaces the slots of one shard.
    pub fn set_shard(&mut self, shard: usize, slots: u64) {
        if shard < WORDS {
            self.update(shard, |_| slots);
        }
    }

    /// The shards that have a slot in the set, in ascending order.
    pub fn shards(&self) -> impl Iterator<Item = usize> {
        self.non_zero().map(|(shard, _)| shard)
    }

    const fn shard_count(&self) -> usize {
        match &self.words {
            Words::Sparse(words) => words.len(),
            Words::Dense { non_zero, .. } => *non_zero,
        }
    }

    fn non_zero(&self) -> impl Iterator<Item = (usize, u64)> {
        let (sparse, dense): (&[(usize, u64)], &[u64]) = match &self.words {
            Words::Sparse(words) => (words, &[]),
            Words::Dense { words, .. } => (&[], words),
        };
        let dense = dense.iter().copied().enumerate();
        sparse
            .iter()
            .copied()
            .chain(dense.filter(|(_, word)| *word != 0))
    }

    /// Changes the word of one shard and returns its previous value.
    fn update(&mut self, shard: usize, change: impl FnOnce(u64) -> u64) -> u64 {
        let before = self.shard_bits(shard);
        let after = change(before);
        if after == before {
            return before;
        }
        match &mut self.words {
            Words::Sparse(words) => {
                let at = words.partition_point(|(other, _)| *other < shard);
                if before == 0 {
                    words.insert(at, (shard, after));
                } else if after == 0 {
                    words.remove(at);
                } else if let Some((_, word)) = words.get_mut(at) {
                    *word = after;
                }
            }
            Words::Dense { words, non_zero } => {
                if let Some(word) = words.get_mut(shard) {
                    *word = after;
                    *non_zero = non_zero
                        .wrapping_add((before == 0).into())
                        .wrapping_sub((after == 0).into());
                }
            }
        }
        self.normalize();
        before
    }

    /// Sets each word to `join(own, other)`. A sparse set skips its zero words, so there `join(0, _)` must be 0.
    fn zip(&mut self, other: &Self, join: impl Fn(u64, u64) -> u64) {
        match &mut self.words {
            Words::Sparse(words) => words.retain_mut(|(shard, word)| {
                *word = join(*word, other.shard_bits(*shard));
                *word != 0
            }),
            Words::Dense { words, non_zero } => {
                let mut count = 0_usize;
                for (own, other) in words.iter_mut().zip(other.dense().iter()) {
                    *own = join(*own, *other);
                    count = count.wrapping_add((*own != 0).into());
                }
                *non_zero = count;
            }
        }
        self.normalize();
    }

    fn dense(&self) -> Cow<'_, [u64]> {
        match &self.words {
            Words::Sparse(sparse) => {
                let mut words = vec![0; WORDS];
                for (shard, bits) in sparse {
                    if let Some(word) = words.get_mut(*shard) {
                        *word = *bits;
                    }
                }
                Cow::Owned(words)
            }
            Words::Dense { words, .. } => Cow::Borrowed(words),
        }
    }

    /// Switches to the representation that fits the set's size.
    fn normalize(&mut self) {
        let non_zero = self.shard_count();
        self.words = match self.words {
            Words::Sparse(_) if non_zero > MAX_SPARSE => Words::Dense {
                words: self.dense().into(),
                non_zero,
            },
            Words::Dense { .. } if non_zero <= MAX_SPARSE => {
                Words::Sparse(self.non_zero().take(non_zero).collect())
            }
            Words::Sparse(_) | Words::Dense { .. } => return,
        };
    }
}

impl Default for SlotSet {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for SlotSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SlotSet({} slots)", self.len())
    }
}

impl Extend<SlotId> for SlotSet {
    fn extend<T: IntoIterator<Item = SlotId>>(&mut self, slots: T) {
        for slot in slots {
            self.insert(slot);
        }
    }
}

impl FromIterator<SlotId> for SlotSet {
    fn from_iter<T: IntoIterator<Item = SlotId>>(slots: T) -> Self {
        let mut set = Self::new();
        Extend::extend(&mut set, slots);
        set
    }
}

/// The shard of a slot, and the slot's bit in that shard's word.
fn locate(slot: SlotId) -> (usize, u64) {
    let bit = u32::from(slot.number()) % u64::BITS;
    (slot.index() / BITS, 1_u64.rotate_left(bit))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::SlotSet;
    use crate::{key::SlotId, store::SHARD_COUNT};

    fn set(slots: &BTreeSet<u16>) -> SlotSet {
        slots.iter().copied().map(SlotId::new).collect()
    }

    fn numbers(set: &SlotSet) -> BTreeSet<u16> {
        set.iter().map(SlotId::number).collect()
    }

    /// Sets on both sides of the size at which the representation changes.
    fn overlapping_slots() -> impl Strategy<Value = BTreeSet<u16>> {
        let slot = (0..200_u16, 0..2_u16).prop_map(|(group, bit)| group * 329 + bit);
        prop::collection::btree_set(slot, 0..200)
    }

    proptest! {
        #[test]
        fn operations_match_a_btree_set(
            one in overlapping_slots(),
            other in overlapping_slots(),
            slot: u16,
        ) {
            let (first, second) = (set(&one), set(&other));
            prop_assert_eq!(&numbers(&first), &one);
            prop_assert_eq!(first.len(), one.len());
            prop_assert_eq!(first.is_empty(), one.is_empty());
            prop_assert_eq!(first.contains(SlotId::new(slot)), one.contains(&slot));
            prop_assert_eq!(&SlotSet::from_fn(|slot| one.contains(&slot.number())), &first);
            let both = |join: fn(&mut SlotSet, &SlotSet)| {
                let mut joined = first.clone();
                join(&mut joined, &second);
                assert_eq!(joined, set(&numbers(&joined)));
                numbers(&joined)
            };
            prop_assert_eq!(both(SlotSet::extend), one.union(&other).copied().collect());
            prop_assert_eq!(both(SlotSet::subtract), one.difference(&other).copied().collect());
            prop_assert_eq!(both(SlotSet::intersect), one.intersection(&other).copied().collect());
            prop_assert_eq!(both(|one, other| *one = one.without(other)), both(SlotSet::subtract));
            prop_assert_eq!(both(|one, other| *one = one.intersection(other)), both(SlotSet::intersect));
            let mut by_shard = SlotSet::new();
            for shard in first.shards() {
                by_shard.set_shard(shard, first.shard_bits(shard));
            }
            prop_assert_eq!(&by_shard, &first);
            for slot in first.iter() {
                prop_assert!(!by_shard.is_empty() && by_shard.remove(slot));
            }
            prop_assert!(by_shard.is_empty());
            prop_assert!(first.without(&first).is_empty());
        }
    }

    #[test]
    fn the_full_set_contains_every_slot() {
        let mut all = SlotSet::all();
        assert_eq!(all.len(), 65_536);
        assert_eq!(all.shards().count(), SHARD_COUNT);
        assert!(all.remove(SlotId::new(65_535)));
        assert!(!all.remove(SlotId::new(65_535)));
        assert!(all.insert(SlotId::new(65_535)));
        assert_eq!(all, SlotSet::all());
    }
}
