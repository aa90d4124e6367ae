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
//! find the buckets in which they differ.
//!
//! INV-STATE-CONVERGES: two maps that have merged the same entries at the same time are equal, whatever the order,
//! unless tombstones were dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hasher as _,
    ops::{Bound, RangeInclusive},
    sync::Arc,
};

use siphasher::sip::SipHasher13;
use tollgate_wire::peer::{StateEntry, StateMessage, StateValue, StateVersion};

/// The most tombstones that a node keeps.
pub const MAX_TOMBSTONES: usize = 200_000;

/// One node's copy of the operator state.
#[derive(Debug)]
pub struct StateMap {
    entries: BTreeMap<u64, StoredEntry>,
    bucket_digests: Vec<u64>,
    /// The XOR of all buckets' digests.
    digest: u64,
    sequence: u64,
    override_count: usize,
    /// The overrides that expire, by the time of their expiry.
    expiries: BTreeSet<TimedId>,
    /// The tombstones, by the time of their version.
    tombstones: BTreeSet<TimedId>,
    max_tombstones: usize,
}

/// An entry's id, ordered by a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TimedId {
    unix_ms: u64,
    id: u64,
}

impl TimedId {
    /// `None` unless the entry is an override that expires.
    fn of_expiry(entry: &StateEntry) -> Option<Self> {
        let unix_ms = entry.as_override()?.expires_at_ms?;
        Some(Self {
            unix_ms,
            id: entry.id,
        })
    }

    /// `None` unless the entry is a tombstone.
    fn of_tombstone(entry: &StateEntry) -> Option<Self> {
        let is_tombstone = entry.value == StateValue::Tombstone;
        is_tombstone.then_some(Self {
            unix_ms: entry.version.millis,
            id: entry.id,
        })
    }
}

#[derive(Debug)]
struct StoredEntry {
    entry: Arc<StateEntry>,
    /// The number of the change that stored it.
    sequence: u64,
    /// Its bucket's digest before that change.
    digest_before: u64,
}

/// The node that writes an entry. Writes with the same time are ordered by their authors.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Author<'a> {
    node: &'a str,
    boot: u64,
}

impl<'a> Author<'a> {
    /// The node of this name, in the run of its process that `boot` identifies.
    #[must_use]
    pub const fn new(node: &'a str, boot: u64) -> Self {
        Self { node, boot }
    }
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
            entries: BTreeMap::new(),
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
    /// Writes a value at a Unix time. The write always replaces the entry that this node has, even if a node with a
    /// faster clock gave that entry a later time.
    pub fn write(
        &mut self,
        unix_ms: u64,
        author: Author<'_>,
        id: u64,
        value: StateValue,
    ) -> Option<StateChange> {
        let replaced_ms = self.entry(id).map_or(0, |it| it.version.millis);
        let millis = unix_ms.max(replaced_ms.saturating_add(1));
        let version = StateVersion::new(millis, author.node.to_owned(), author.boot);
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
            Some(stored) => {
                (&entry.version, tie_break(&entry)) > (&stored.version, tie_break(stored))
            }
            None => !self.is_too_old_to_keep(&entry),
        };
        is_newer.then(|| self.store(entry))
    }

    /// Replaces one override that has expired at this Unix time with its tombstone. Call it until it returns `None`.
    pub fn poll_expired(&mut self, unix_ms: u64) -> Option<StateChange> {
        let expired = self.expiries.first().filter(|it| it.unix_ms <= unix_ms)?;
        let tombstone = tombstone_of(self.entry(expired.id)?);
        Some(self.store(tombstone))
    }

    /// Whether the entry is a tombstone that would be dropped as soon as it was stored.
    fn is_too_old_to_keep(&self, entry: &StateEntry) -> bool {
        let (Some(tombstone), Some(oldest)) =
            (TimedId::of_tombstone(entry), self.tombstones.first())
        else {
            return false;
        };
        self.tombstones.len() >= self.max_tombstones && tombstone < *oldest
    }

    fn store(&mut self, entry: Arc<StateEntry>) -> StateChange {
        let bucket_digest = self.bucket_digests.get(bucket_of(entry.id));
        let digest_before = bucket_digest.copied().unwrap_or(0);
        let old = self.remove(entry.id);
        self.xor_into_digests(&entry);
        if entry.as_override().is_some() {
            self.override_count = self.override_count.saturating_add(1);
        }
        self.expiries.extend(TimedId::of_expiry(&entry));
        self.tombstones.extend(TimedId::of_tombstone(&entry));
        self.sequence = self.sequence.saturating_add(1);
        let stored = StoredEntry {
            entry: Arc::clone(&entry),
            sequence: self.sequence,
            digest_before,
        };
        self.entries.insert(entry.id, stored);
        if self.tombstones.len() > self.max_tombstones
            && let Some(&oldest) = self.tombstones.first()
        {
            self.remove(oldest.id);
        }
        StateChange { old, new: entry }
    }

    fn remove(&mut self, id: u64) -> Option<Arc<StateEntry>> {
        let entry = self.entries.remove(&id)?.entry;
        self.xor_into_digests(&entry);
        if entry.as_override().is_some() {
            self.override_count = self.override_count.saturating_sub(1);
        }
        if let Some(expiry) = TimedId::of_expiry(&entry) {
            self.expiries.remove(&expiry);
        }
        if let Some(tombstone) = TimedId::of_tombstone(&entry) {
            self.tombstones.remove(&tombstone);
        }
        Some(entry)
    }

    /// Adds an entry to the digests, or removes it if it is in them.
    fn xor_into_digests(&mut self, entry: &StateEntry) {
        let StateVersion { millis, boot, .. } = entry.version;
        let mut hasher = SipHasher13::new();
        for number in [entry.id, millis, boot, tie_break(entry)] {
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
        self.entries.get(&id).map(|stored| &stored.entry)
    }

    /// The entries in the order of their ids, starting after `id`.
    pub fn entries_after(&self, id: Option<u64>) -> impl Iterator<Item = &Arc<StateEntry>> {
        let start = id.map_or(Bound::Unbounded, Bound::Excluded);
        let entries = self.entries.range((start, Bound::Unbounded));
        entries.map(|(_, stored)| &stored.entry)
    }

    /// The entries that were stored after the change with this [`sequence`](Self::sequence) number.
    pub fn changed_since(&self, sequence: u64) -> impl Iterator<Item = &Arc<StateEntry>> {
        let entries = self.entries.values();
        entries.filter_map(move |stored| (stored.sequence > sequence).then_some(&stored.entry))
    }

    /// The entries of a bucket that a peer may lack, given the peer's digest of it.
    #[must_use]
    pub fn missing_from(&self, bucket: u8, digest: u64) -> Vec<Arc<StateEntry>> {
        if self.bucket_digests.get(usize::from(bucket)) == Some(&digest) {
            return Vec::new();
        }
        let in_bucket = self.entries.range(ids_of(bucket)).map(|(_, stored)| stored);
        // If the bucket had the peer's digest just before some entry was stored, the peer lacks only that entry and
        // later ones. Otherwise it gets the whole bucket.
        let stored_after_peers_digest = in_bucket
            .clone()
            .filter(|stored| stored.digest_before == digest);
        let since = stored_after_peers_digest
            .map(|stored| stored.sequence)
            .max()
            .unwrap_or(0);
        let missing = in_bucket.filter(|stored| stored.sequence >= since);
        missing.map(|stored| Arc::clone(&stored.entry)).collect()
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
fn tie_break(entry: &StateEntry) -> u64 {
    u64::from(entry.as_override().is_some() || entry.value == StateValue::Switch(true))
}

fn tombstone_of(entry: &StateEntry) -> Arc<StateEntry> {
    let version = entry.version.clone();
    Arc::new(StateEntry::new(entry.id, version, StateValue::Tombstone))
}

/// An id's top byte is its bucket.
fn bucket_of(id: u64) -> usize {
    let [top, ..] = id.to_be_bytes();
    top.into()
}

fn ids_of(bucket: u8) -> RangeInclusive<u64> {
    let first = u64::from_be_bytes([bucket, 0, 0, 0, 0, 0, 0, 0]);
    let last = u64::from_be_bytes([bucket, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]);
    first..=last
}

#[cfg(test)]
mod tests;
