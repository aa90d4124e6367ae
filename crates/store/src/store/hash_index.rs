//! A shard's hash index: maps the low 64 bits of a key to the *handles* (locations) of the key's stored cells.
//!
//! It uses open addressing with linear probing from a hash's *home*: its low bits, taken as a position. An entry has
//! 32 bits: a handle in the upper 26, and a *tag* in the lower 6. The tag is a copy of the hash's top bits. A lookup
//! thus touches one cache line, where separate control bytes would take two. Removal shifts later entries back instead
//! of leaving a marker. Full hashes are not stored, so callers pass a function from a handle to its hash.
//!
//! Invariants: the number of entries, empty or not, is zero or a power of two. At most three quarters are occupied.
//! There is no empty entry between a hash's home position and the entry that holds it.

use smallvec::SmallVec;

use super::arena::Handle;

/// The hash bits kept in an entry. They rule out most other keys without reading their cells.
const TAG_BITS: u32 = 6;
const TAG_MASK: u32 = (1 << TAG_BITS) - 1;
/// Marks an empty entry. No handle has all of its bits set, so no real entry has this value.
const EMPTY: u32 = u32::MAX;
const MIN_ENTRIES: usize = 8;
/// A resize moves this many entries at a time.
const RESIZE_GROUP: usize = 64;

/// A multimap from hashes to handles.
#[derive(Debug, Default)]
pub(super) struct Index {
    entries: Box<[u32]>,
    occupied: usize,
}

impl Index {
    pub(super) const fn len(&self) -> usize {
        self.occupied
    }

    pub(super) const fn bytes(&self) -> usize {
        bytes_of(self.entries.len())
    }

    /// The additional bytes that `insert` would allocate.
    pub(super) const fn bytes_for_one_more(&self) -> usize {
        if self.has_room() {
            return 0;
        }
        bytes_of(self.grown_size()).saturating_sub(self.bytes())
    }

    /// The first handle in the probe sequence of `hash` that `matches` accepts.
    #[inline]
    pub(super) fn find(
        &self,
        hash: u64,
        mut matches: impl FnMut(Handle) -> bool,
    ) -> Option<Handle> {
        let tag = tag_of(hash);
        let mut at = self.home(hash);
        loop {
            let entry = *self.entries.get(at)?;
            if entry == EMPTY {
                return None;
            }
            if entry & TAG_MASK == tag {
                let handle = Handle::from_bits(entry >> TAG_BITS);
                if matches(handle) {
                    return Some(handle);
                }
            }
            at = self.after(at);
        }
    }

    /// Reads the entry at which a lookup of `hash` starts, so that it is in the cache.
    #[inline]
    pub(super) fn prefetch(&self, hash: u64) {
        std::hint::black_box(self.entries.get(self.home(hash)).copied());
    }

    /// Adds a handle that is not in the index yet.
    pub(super) fn insert(&mut self, hash: u64, handle: Handle, hash_of: impl Fn(Handle) -> u64) {
        if !self.has_room() {
            self.resize(self.grown_size(), hash_of);
        }
        self.put(hash, handle);
        self.occupied = self.occupied.saturating_add(1);
    }

    /// Replaces a handle after its cell has moved. Returns whether `old` was present.
    pub(super) fn replace(&mut self, hash: u64, old: Handle, new: Handle) -> bool {
        let Some(at) = self.position_of(hash, old) else {
            return false;
        };
        self.set(at, entry(hash, new));
        true
    }

    /// Removes a handle. Returns whether it was present.
    pub(super) fn remove(
        &mut self,
        hash: u64,
        handle: Handle,
        hash_of: impl Fn(Handle) -> u64,
    ) -> bool {
        let Some(mut hole) = self.position_of(hash, handle) else {
            return false;
        };
        let mut at = self.after(hole);
        while let Some(&next) = self.entries.get(at).filter(|entry| **entry != EMPTY) {
            let home = self.home(hash_of(Handle::from_bits(next >> TAG_BITS)));
            // An entry can move back into the hole unless its home lies after the hole.
            if self.distance(home, at) >= self.distance(hole, at) {
                self.set(hole, next);
                hole = at;
            }
            at = self.after(at);
        }
        self.set(hole, EMPTY);
        self.occupied = self.occupied.saturating_sub(1);
        true
    }

    /// Halves the index for as long as the handles fit.
    pub(super) fn trim(&mut self, hash_of: impl Fn(Handle) -> u64) {
        if self.occupied == 0 {
            self.entries = Box::default();
            return;
        }
        let mut entries = self.entries.len();
        while entries > MIN_ENTRIES && fits(self.occupied, entries / 2) {
            entries /= 2;
        }
        if entries < self.entries.len() {
            self.resize(entries, hash_of);
        }
    }

    /// All handles, in no particular order.
    #[cfg(test)]
    pub(super) fn iter(&self) -> impl Iterator<Item = Handle> {
        let occupied = self.entries.iter().filter(|entry| **entry != EMPTY);
        occupied.map(|entry| Handle::from_bits(entry >> TAG_BITS))
    }

    const fn has_room(&self) -> bool {
        fits(self.occupied.saturating_add(1), self.entries.len())
    }

    const fn grown_size(&self) -> usize {
        if self.entries.is_empty() {
            MIN_ENTRIES
        } else {
            self.entries.len().saturating_mul(2)
        }
    }

    fn resize(&mut self, entries: usize, hash_of: impl Fn(Handle) -> u64) {
        let old = std::mem::replace(&mut self.entries, vec![EMPTY; entries].into_boxed_slice());
        for group in old.chunks(RESIZE_GROUP) {
            let occupied = group.iter().filter(|entry| **entry != EMPTY);
            let handles = occupied.map(|entry| Handle::from_bits(entry >> TAG_BITS));
            let handles: SmallVec<Handle, RESIZE_GROUP> = handles.collect();
            // Reading each hash is likely to miss the CPU cache. Reading them all in one loop lets the misses overlap.
            let hashes: SmallVec<u64, RESIZE_GROUP> =
                handles.iter().map(|handle| hash_of(*handle)).collect();
            for (hash, handle) in hashes.iter().zip(&handles) {
                self.put(*hash, *handle);
            }
        }
    }

    fn put(&mut self, hash: u64, handle: Handle) {
        let mut at = self.home(hash);
        while self.entries.get(at).is_some_and(|entry| *entry != EMPTY) {
            at = self.after(at);
        }
        self.set(at, entry(hash, handle));
    }

    fn position_of(&self, hash: u64, handle: Handle) -> Option<usize> {
        let wanted = entry(hash, handle);
        let mut at = self.home(hash);
        loop {
            match *self.entries.get(at)? {
                EMPTY => return None,
                entry if entry == wanted => return Some(at),
                _ => at = self.after(at),
            }
        }
    }

    fn set(&mut self, at: usize, value: u32) {
        if let Some(entry) = self.entries.get_mut(at) {
            *entry = value;
        }
    }

    fn home(&self, hash: u64) -> usize {
        usize::try_from(hash & u64::from(u32::MAX)).unwrap_or(0) & self.mask()
    }

    fn after(&self, at: usize) -> usize {
        at.wrapping_add(1) & self.mask()
    }

    /// The number of probe steps from one position to another, wrapping around.
    fn distance(&self, from: usize, to: usize) -> usize {
        to.wrapping_sub(from) & self.mask()
    }

    fn mask(&self) -> usize {
        self.entries.len().wrapping_sub(1)
    }
}

fn entry(hash: u64, handle: Handle) -> u32 {
    handle.bits() << TAG_BITS | tag_of(hash)
}

fn tag_of(hash: u64) -> u32 {
    u32::try_from(hash >> (u64::BITS - TAG_BITS)).unwrap_or(0)
}

/// Whether the load factor is at most 3/4.
const fn fits(occupied: usize, entries: usize) -> bool {
    occupied.saturating_mul(4) <= entries.saturating_mul(3)
}

const fn bytes_of(entries: usize) -> usize {
    entries.saturating_mul(size_of::<u32>())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::{Handle, Index, TAG_BITS};

    #[derive(Clone, Copy, Debug)]
    enum Call {
        Insert { number: usize },
        Remove { number: usize },
        Replace { number: usize, by: usize },
        Trim,
    }

    fn call() -> impl Strategy<Value = Call> {
        let number = 0_usize..120;
        prop_oneof![
            5 => number.clone().prop_map(|number| Call::Insert { number }),
            3 => number.clone().prop_map(|number| Call::Remove { number }),
            1 => (number.clone(), number).prop_map(|(number, by)| Call::Replace { number, by }),
            1 => Just(Call::Trim),
        ]
    }

    /// Forces collisions: few home positions, some of which wrap around, and few tags.
    fn hash_of_number(number: usize) -> u64 {
        let number = number as u64;
        (number % 3) << (u64::BITS - TAG_BITS)
            | (number % 7).wrapping_mul(37).wrapping_sub(3) & 0xffff
    }

    /// One of 200 handles that share the hash of `number`.
    fn handle(number: usize, version: usize) -> Handle {
        Handle::new(number % 5, number * 200 + version)
    }

    fn hash_of(handle: Handle) -> u64 {
        hash_of_number(handle.index() / 200)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(300))]

        #[test]
        fn lookups_match_a_reference_map(calls in prop::collection::vec(call(), 1..400)) {
            let mut index = Index::default();
            let mut model: HashMap<usize, Handle> = HashMap::new();
            let mut version = 0;
            for call in calls {
                version = (version + 1) % 200;
                match call {
                    Call::Insert { number } => {
                        if let std::collections::hash_map::Entry::Vacant(entry) = model.entry(number) {
                            let predicted = index.bytes() + index.bytes_for_one_more();
                            let handle = *entry.insert(handle(number, version));
                            index.insert(hash_of(handle), handle, hash_of);
                            prop_assert_eq!(index.bytes(), predicted);
                        }
                    }
                    Call::Remove { number } => {
                        let known = model.remove(&number);
                        let handle = known.unwrap_or_else(|| handle(number, version));
                        prop_assert_eq!(index.remove(hash_of(handle), handle, hash_of), known.is_some());
                    }
                    Call::Replace { number, by } => {
                        let new = handle(number, by);
                        let old = model.get(&number).copied();
                        let known = old.unwrap_or(new);
                        prop_assert_eq!(index.replace(hash_of(new), known, new), old.is_some());
                        if let Some(known) = model.get_mut(&number) {
                            *known = new;
                        }
                    }
                    Call::Trim => index.trim(hash_of),
                }
                prop_assert_eq!(index.len(), model.len());
                prop_assert!(model.len() * 4 <= index.entries.len() * 3);
            }
            for number in 0..120 {
                let found = index.find(hash_of_number(number), |handle| handle.index() / 200 == number);
                prop_assert_eq!(found, model.get(&number).copied());
            }
            prop_assert_eq!(index.iter().count(), model.len());
        }
    }
}
