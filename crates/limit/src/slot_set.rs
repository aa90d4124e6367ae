//! Sets of slots, as a bitmap with one word for each shard of 64 slots.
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
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct SlotSet {
    words: Words,
}

/// The number of non-zero words determines the variant, so equal sets have equal representations.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Words {
    /// `(shard, word)` for each non-zero word, sorted by shard.
    Sparse(Vec<(usize, u64)>),
    Dense {
        words: Box<[u64]>,
        non_zero_count: usize,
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
                non_zero_count: WORDS,
            },
        }
    }

    /// The slots for which `is_in` returns true. Calls it once for every slot.
    #[must_use]
    pub fn from_fn(is_in: impl Fn(SlotId) -> bool) -> Self {
        let word_at = |first_slot: u16| {
            let bit = |bit: u16| u64::from(is_in(SlotId::new(first_slot | bit))) << bit;
            (0..64).fold(0, |word, index| word | bit(index))
        };
        let words: Box<[u64]> = (0..=u16::MAX).step_by(BITS).map(word_at).collect();
        let non_zero_count = words.iter().filter(|word| **word != 0).count();
        let mut set = Self {
            words: Words::Dense {
                words,
                non_zero_count,
            },
        };
        set.normalize();
        set
    }

    /// Adds a slot and returns whether it is new.
    pub fn insert(&mut self, slot: SlotId) -> bool {
        let bit = bit_of(slot);
        let before = self.replace_word(shard_of(slot), |word| word | bit);
        before & bit == 0
    }

    /// Removes a slot and returns whether it was present.
    pub fn remove(&mut self, slot: SlotId) -> bool {
        let bit = bit_of(slot);
        let before = self.replace_word(shard_of(slot), |word| word & !bit);
        before & bit != 0
    }

    /// Whether the set contains a slot.
    #[must_use]
    pub fn contains(&self, slot: SlotId) -> bool {
        self.shard_bits(shard_of(slot)) & bit_of(slot) != 0
    }

    /// Whether the set is empty.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        matches!(&self.words, Words::Sparse(words) if words.is_empty())
    }

    /// The number of slots.
    #[must_use]
    pub fn len(&self) -> usize {
        let ones = self.non_zero_words().map(|(_, word)| word.count_ones());
        ones.filter_map(|ones| usize::try_from(ones).ok())
            .fold(0, usize::saturating_add)
    }

    /// The slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = SlotId> {
        self.non_zero_words()
            .flat_map(|(shard, word)| slots_in(shard, word))
    }

    /// Adds the slots of another set.
    pub fn extend(&mut self, other: &Self) {
        match (&self.words, &other.words) {
            (_, Words::Sparse(words)) => {
                for (shard, bits) in words {
                    self.replace_word(*shard, |word| word | bits);
                }
            }
            (Words::Sparse(_), Words::Dense { .. }) => {
                let smaller = std::mem::replace(self, other.clone());
                Self::extend(self, &smaller);
            }
            (Words::Dense { .. }, Words::Dense { .. }) => {
                self.combine_with(other, |own, other| own | other);
            }
        }
    }

    /// Removes the slots of another set.
    pub fn subtract(&mut self, other: &Self) {
        match &other.words {
            Words::Sparse(words) if words.len() < self.non_zero_count() => {
                for (shard, bits) in words {
                    self.replace_word(*shard, |word| word & !bits);
                }
            }
            Words::Sparse(_) | Words::Dense { .. } => {
                self.combine_with(other, |own, other| own & !other);
            }
        }
    }

    /// Keeps only the slots that are also in another set.
    pub fn intersect(&mut self, other: &Self) {
        *self = self.intersection(other);
    }

    /// The intersection of two sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        if other.non_zero_count() < self.non_zero_count() {
            return other.intersection(self);
        }
        let mut common = self.clone();
        common.combine_with(other, |own, other| own & other);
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
                let index = words.binary_search_by_key(&shard, |(shard, _)| *shard).ok();
                let entry = index.and_then(|index| words.get(index));
                entry.map_or(0, |(_, word)| *word)
            }
            Words::Dense { words, .. } => words.get(shard).copied().unwrap_or(0),
        }
    }

    /// Replaces the slots of one shard.
    pub fn set_shard(&mut self, shard: usize, slots: u64) {
        if shard < WORDS {
            self.replace_word(shard, |_| slots);
        }
    }

    /// The shards that have a slot in the set, in ascending order.
    pub fn shards(&self) -> impl Iterator<Item = usize> {
        self.non_zero_words().map(|(shard, _)| shard)
    }

    const fn non_zero_count(&self) -> usize {
        match &self.words {
            Words::Sparse(words) => words.len(),
            Words::Dense { non_zero_count, .. } => *non_zero_count,
        }
    }

    /// Each shard that has a slot in the set, with its word.
    fn non_zero_words(&self) -> impl Iterator<Item = (usize, u64)> {
        // One of the two is empty. Chaining them gives both variants the same iterator type.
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
    fn replace_word(&mut self, shard: usize, change: impl FnOnce(u64) -> u64) -> u64 {
        let before = self.shard_bits(shard);
        let after = change(before);
        if after == before {
            return before;
        }
        match &mut self.words {
            Words::Sparse(words) => {
                let index = words.partition_point(|(other, _)| *other < shard);
                if before == 0 {
                    words.insert(index, (shard, after));
                } else if after == 0 {
                    words.remove(index);
                } else if let Some((_, word)) = words.get_mut(index) {
                    *word = after;
                }
            }
            Words::Dense {
                words,
                non_zero_count,
            } => {
                if let Some(word) = words.get_mut(shard) {
                    *word = after;
                    if before == 0 {
                        *non_zero_count = non_zero_count.wrapping_add(1);
                    } else if after == 0 {
                        *non_zero_count = non_zero_count.wrapping_sub(1);
                    }
                }
            }
        }
        self.normalize();
        before
    }

    /// Sets each word to `join(own, other)`. A sparse set skips its zero words, so there `join(0, _)` must be 0.
    fn combine_with(&mut self, other: &Self, join: impl Fn(u64, u64) -> u64) {
        match &mut self.words {
            Words::Sparse(words) => words.retain_mut(|(shard, word)| {
                *word = join(*word, other.shard_bits(*shard));
                *word != 0
            }),
            Words::Dense {
                words,
                non_zero_count,
            } => {
                let mut count = 0_usize;
                for (own, other) in words.iter_mut().zip(other.to_dense().iter()) {
                    *own = join(*own, *other);
                    count = count.wrapping_add((*own != 0).into());
                }
                *non_zero_count = count;
            }
        }
        self.normalize();
    }

    fn to_dense(&self) -> Cow<'_, [u64]> {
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
        let non_zero_count = self.non_zero_count();
        self.words = match self.words {
            Words::Sparse(_) if non_zero_count > MAX_SPARSE => Words::Dense {
                words: self.to_dense().into(),
                non_zero_count,
            },
            Words::Dense { .. } if non_zero_count <= MAX_SPARSE => {
                Words::Sparse(self.non_zero_words().take(non_zero_count).collect())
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

fn shard_of(slot: SlotId) -> usize {
    slot.index() / BITS
}

/// The slot's bit in the word of its shard.
fn bit_of(slot: SlotId) -> u64 {
    1_u64.unbounded_shl(u32::from(slot.number()) % u64::BITS)
}

/// The slots whose bits are set in a shard's `word`, in ascending order.
fn slots_in(shard: usize, mut word: u64) -> impl Iterator<Item = SlotId> {
    let first_slot = shard.saturating_mul(BITS);
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }
        let lowest_bit = usize::try_from(word.trailing_zeros()).ok()?;
        word &= word.wrapping_sub(1);
        let slot = u16::try_from(first_slot.saturating_add(lowest_bit)).ok()?;
        Some(SlotId::new(slot))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::SlotSet;
    use crate::key::{SHARD_COUNT, SlotId};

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
