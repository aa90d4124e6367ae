//! The operator state: a last-writer-wins map of overrides and switches, which every node holds in full.
//!
//! An *override* changes a limit for some keys, such as 500 per minute for one user. A *switch*, such as the kill
//! switch, changes how the whole cluster enforces limits.
//!
//! A removed or expired override leaves a *tombstone*, so that an old copy cannot bring it back. Tombstones do not age,
//! because a node may restart from an arbitrarily old disk. Beyond [`MAX_TOMBSTONES`], every node
//! drops the oldest.
//!
//! Each node expires overrides by its own clock, and the tombstone keeps the override's version. An override that has
//! not expired wins over such a tombstone, so a node whose clock is ahead cannot expire it for the others.
//!
//! The ids are divided into *buckets*. A bucket's *digest* is the XOR of the hashes of its entries, so two nodes can
//! find the buckets in which they differ. Each entry also records the digest that its bucket had just before the entry
//! was stored. A peer with that digest lacks only this entry and later ones, so it does not need the whole bucket.
//!
//! INV-STATE-CONVERGES: two maps that have merged the same entries at the same time are equal, whatever the order,
//! unless tombstones were dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hasher as _,
    ops::Bound,
    sync::Arc,
};

use siphasher::sip::SipHasher13;
use tollgate_wire::peer::{StateEntry, StateMessage, StateValue, StateVersion};

/// The most tombstones that a node keeps.
pub const MAX_TOMBSTONES: usize = 200_000;

/// One node's copy of the operator state.
#[derive(Debug)]
pub struct StateMap {
    slots: BTreeMap<u64, Slot>,
    bucket_digests: Vec<u64>,
    /// The XOR of all buckets' digests.
    digest: u64,
    sequence: u64,
    override_count: usize,
    /// The expiry and id of each override that has one.
    expiries: BTreeSet<(u64, u64)>,
    /// The version's time and the id of each tombstone.
    tombstones: BTreeSet<(u64, u64)>,
    max_tombstones: usize,
}

#[derive(Debug)]
struct Slot {
    entry: Arc<StateEntry>,
    /// The number of the change that stored it.
    sequence: u64,
    /// Its bucket's digest before that change.
    digest_before: u64,
}

/// An entry has replaced another, or is new.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StateChange {
    /// The entry that was replaced.
    pub old: Option<Arc<StateEntry>>,
    /// The new entry.
    pub new: Arc<StateEntry>,
}

impl Default for StateMap {
    fn default() -> Self {
        Self {
            slots: BTreeMap::new(),
            bucket_digests: vec![0; StateMessage::BUCKETS],
            digest: 0,
            sequence: 0,
            override_count: 0,
            expiries: BTreeSet::new(),
            tombstones: BTreeSet::new(),
            max_tombstones: MAX_TOMBSTONES,
        }
    }
}

impl StateMap {
    /// Writes a value at a Unix time. It replaces the entry that this node has, even if that is from a clock ahead.
    pub fn write(
        &mut self,
        unix_ms: u64,
        (node, boot): (&str, u64),
        id: u64,
        value: StateValue,
    ) -> Option<StateChange> {
        let next = self.entry(id).map(|it| it.version.millis.saturating_add(1));
        let version = StateVersion::new(next.unwrap_or(1).max(unix_ms), node.to_owned(), boot);
        self.merge(unix_ms, Arc::new(StateEntry::new(id, version, value)))
    }

    /// Merges an entry from a peer or from the disk at a Unix time. Returns `None` if nothing changed.
    pub fn merge(&mut self, unix_ms: u64, mut entry: Arc<StateEntry>) -> Option<StateChange> {
        if entry
            .as_override()
            .is_some_and(|it| it.has_expired(unix_ms))
        {
            entry = tombstone_of(&entry);
        }
        let is_newer = match self.entry(entry.id) {
            Some(held) => (&entry.version, rank(&entry)) > (&held.version, rank(held)),
            None => !self.would_drop(&entry),
        };
        is_newer.then(|| self.store(entry))
    }

    /// Replaces one override that has expired at this Unix time with its tombstone. Call it until it returns `None`.
    pub fn poll_expired(&mut self, unix_ms: u64) -> Option<StateChange> {
        let (_, id) = self.expiries.first().filter(|(at, _)| *at <= unix_ms)?;
        let tombstone = tombstone_of(self.entry(*id)?);
        Some(self.store(tombstone))
    }

    fn would_drop(&self, entry: &StateEntry) -> bool {
        entry.value == StateValue::Tombstone
            && self.tombstones.len() >= self.max_tombstones
            && self.tombstones.first() > Some(&(entry.version.millis, entry.id))
    }

    fn store(&mut self, entry: Arc<StateEntry>) -> StateChange {
        let digest_before = self
            .bucket_digests
            .get(bucket_of(entry.id))
            .copied()
            .unwrap_or(0);
        let old = self.take(entry.id);
        self.toggle(&entry);
        if let Some(value) = entry.as_override() {
            self.override_count = self.override_count.saturating_add(1);
            self.expiries
                .extend(value.expires_at_ms.map(|at| (at, entry.id)));
        } else if entry.value == StateValue::Tombstone {
            self.tombstones.insert((entry.version.millis, entry.id));
        }
        self.sequence = self.sequence.saturating_add(1);
        let slot = Slot {
            entry: Arc::clone(&entry),
            sequence: self.sequence,
            digest_before,
        };
        self.slots.insert(entry.id, slot);
        if self.tombstones.len() > self.max_tombstones
            && let Some(&(_, oldest)) = self.tombstones.first()
        {
            self.take(oldest);
        }
        StateChange { old, new: entry }
    }

    fn take(&mut self, id: u64) -> Option<Arc<StateEntry>> {
        let entry = self.slots.remove(&id)?.entry;
        self.toggle(&entry);
        if let Some(value) = entry.as_override() {
            self.override_count = self.override_count.saturating_sub(1);
            self.expiries
                .remove(&(value.expires_at_ms.unwrap_or(0), id));
        }
        self.tombstones.remove(&(entry.version.millis, id));
        Some(entry)
    }

    /// Adds an entry to the digests, or removes it.
    fn toggle(&mut self, entry: &StateEntry) {
        let StateVersion { millis, boot, .. } = entry.version;
        let mut hasher = SipHasher13::new();
        for number in [entry.id, millis, boot, rank(entry)] {
            hasher.write(&number.to_le_bytes());
        }
        hasher.write(entry.version.node.as_bytes());
        self.digest ^= hasher.finish();
        if let Some(digest) = self.bucket_digests.get_mut(bucket_of(entry.id)) {
            *digest ^= hasher.finish();
        }
    }

    /// The entry with this id.
    #[must_use]
    pub fn entry(&self, id: u64) -> Option<&Arc<StateEntry>> {
        self.slots.get(&id).map(|slot| &slot.entry)
    }

    /// The entries in the order of their ids, starting after `id`.
    pub fn entries_after(&self, id: Option<u64>) -> impl Iterator<Item = &Arc<StateEntry>> {
        let start = id.map_or(Bound::Unbounded, Bound::Excluded);
        let slots = self.slots.range((start, Bound::Unbounded));
        slots.map(|(_, slot)| &slot.entry)
    }

    /// The entries that were stored after the change with this [`sequence`](Self::sequence) number.
    pub fn changed_since(&self, sequence: u64) -> impl Iterator<Item = &Arc<StateEntry>> {
        let slots = self.slots.values();
        slots.filter_map(move |slot| (slot.sequence > sequence).then_some(&slot.entry))
    }

    /// The entries of a bucket that a peer may lack, given the peer's digest of it.
    #[must_use]
    pub fn missing_from(&self, bucket: u8, digest: u64) -> Vec<Arc<StateEntry>> {
        if self.bucket_digests.get(usize::from(bucket)) == Some(&digest) {
            return Vec::new();
        }
        // An id's top byte is its bucket.
        let first_id = u64::from(bucket) << 56;
        let last_id = first_id | (u64::MAX >> 8);
        let slots = self.slots.range(first_id..=last_id).map(|(_, slot)| slot);
        // The peer's bucket is as this node's was just before it stored such an entry.
        let first_missing = slots.clone().filter(|slot| slot.digest_before == digest);
        let since = first_missing.map(|slot| slot.sequence).max().unwrap_or(0);
        let missing = slots.filter(|slot| slot.sequence >= since);
        missing.map(|slot| Arc::clone(&slot.entry)).collect()
    }

    /// The digest of all entries; 0 if there are none.
    #[must_use]
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// The digest of each bucket.
    #[must_use]
    pub fn bucket_digests(&self) -> &[u64] {
        &self.bucket_digests
    }

    /// The number of changes so far.
    #[must_use]
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The number of overrides.
    #[must_use]
    pub const fn override_count(&self) -> usize {
        self.override_count
    }

    /// The number of tombstones.
    #[must_use]
    pub fn tombstone_count(&self) -> usize {
        self.tombstones.len()
    }
}

/// Orders entries of equal version: an override beats its tombstone, and a switch that is on beats
/// one that is off (a restarted node may reuse a switch's version).
fn rank(entry: &StateEntry) -> u64 {
    u64::from(entry.as_override().is_some() || entry.value == StateValue::Switch(true))
}

fn tombstone_of(entry: &StateEntry) -> Arc<StateEntry> {
    let version = entry.version.clone();
    Arc::new(StateEntry::new(entry.id, version, StateValue::Tombstone))
}

fn bucket_of(id: u64) -> usize {
    let [top, ..] = id.to_be_bytes();
    top.into()
}

#[cfg(test)]
mod tests;
