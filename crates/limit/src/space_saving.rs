//! Finds the most frequent keys of a stream in fixed memory, by the Space-Saving algorithm of Metwally, Agrawal and
//! El Abbadi (2005).
//!
//! Counts are exact until the sketch is full. After that, a new key replaces the one with the lowest count and inherits
//! that count. Any key with more than `total / capacity` is present, and none is overcounted by more than that.

use std::collections::{BTreeSet, HashMap};

use crate::KeyHash;

/// The most frequent keys, each with a `T`.
#[derive(Clone, Debug)]
pub struct SpaceSaving<T> {
    capacity: usize,
    keys: HashMap<KeyHash, Tracked<T>>,
    by_count: BTreeSet<(u64, KeyHash)>,
}

/// What a [`SpaceSaving`] knows of one key.
#[derive(Clone, Debug)]
pub struct Tracked<T> {
    pub key: KeyHash,
    pub count: u64,
    /// The part of `count` that belongs to evicted keys, and so the most by which it is too high.
    pub inherited: u64,
    pub value: T,
}

impl<T> SpaceSaving<T> {
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            keys: HashMap::new(),
            by_count: BTreeSet::new(),
        }
    }

    /// Adds to a key's count, and returns its value. Calls `new_value` only if the key is not present.
    pub fn add(&mut self, key: KeyHash, weight: u64, new_value: impl FnOnce() -> T) -> &mut T {
        let mut inherited = 0;
        if self.keys.len() >= self.capacity
            && !self.keys.contains_key(&key)
            && let Some((lowest, evicted)) = self.by_count.pop_first()
        {
            self.keys.remove(&evicted);
            inherited = lowest;
        }
        let tracked = self.keys.entry(key).or_insert_with(|| Tracked {
            key,
            count: inherited,
            inherited,
            value: new_value(),
        });
        self.by_count.remove(&(tracked.count, key));
        tracked.count = tracked.count.saturating_add(weight);
        self.by_count.insert((tracked.count, key));
        &mut tracked.value
    }

    #[must_use]
    pub fn get(&self, key: KeyHash) -> Option<&T> {
        self.keys.get(&key).map(|tracked| &tracked.value)
    }

    /// The keys, with the highest count first.
    pub fn iter(&self) -> impl Iterator<Item = &Tracked<T>> {
        let descending = self.by_count.iter().rev();
        descending.filter_map(|(_, key)| self.keys.get(key))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::SpaceSaving;
    use crate::KeyHash;

    proptest! {
        #[test]
        fn frequent_keys_are_tracked_with_a_bounded_overcount(
            stream in prop::collection::vec((prop_oneof![0_u8..8, any::<u8>()], 1_u64..4), 0..1_000)
        ) {
            let key = |number: u8| KeyHash::from_halves(number.into(), 0);
            let mut sketch = SpaceSaving::new(32);
            let mut exact = [0; 256];
            for (number, weight) in stream {
                *sketch.add(key(number), weight, || 0) += weight;
                exact[usize::from(number)] += weight;
            }
            let share = exact.iter().sum::<u64>() / 32;
            prop_assert!(sketch.keys.len() <= 32 && sketch.by_count.len() == sketch.keys.len());
            prop_assert!(sketch.iter().is_sorted_by(|one, next| one.count >= next.count));
            for (number, count) in (0..=255).zip(exact) {
                let Some(tracked) = sketch.keys.get(&key(number)) else {
                    prop_assert!(count <= share, "{number} came {count} times of {share}");
                    continue;
                };
                prop_assert_eq!(tracked.value, tracked.count - tracked.inherited);
                prop_assert!(tracked.inherited <= share);
                prop_assert!((tracked.value..=tracked.count).contains(&count));
            }
        }
    }
}
