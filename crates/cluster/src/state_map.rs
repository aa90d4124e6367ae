//! Merges the operator state: a last-writer-wins map of overrides and switches, which every node holds in full.
//!
//! A removed or expired override leaves a tombstone, so that an old copy cannot bring it back. Tombstones do not age,
//! because a node may restart from an arbitrarily old disk. Beyond [`MAX_TOMBSTONES`], every node drops the oldest.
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
    /// The id of each entry, by the number of the change that stored it.
    ids_by_sequence: BTreeMap<u64, u64>,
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
pub struct Author<'a> {
    node: &'a str,
    boot: u64,
}

impl<'a> Author<'a> {
    /// The node of this name, in this boot.
    #[must_use]
    pub const fn new(node: &'a str, boot: u64) -> Self {
        Self { node, boot }
    }
}

/// An entry has replaced another, or is new.
#[derive(Clone, Debug)]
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
            ids_by_sequence: BTreeMap::new(),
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
        self.ids_by_sequence.insert(self.sequence, entry.id);
        if self.tombstones.len() > self.max_tombstones
            && let Some(&oldest) = self.tombstones.first()
        {
            self.remove(oldest.id);
        }
        StateChange { old, new: entry }
    }

    fn remove(&mut self, id: u64) -> Option<Arc<StateEntry>> {
        let StoredEntry {
            entry, sequence, ..
        } = self.entries.remove(&id)?;
        self.ids_by_sequence.remove(&sequence);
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

    /// The entries that were stored after the change with this [`sequence`](Self::sequence) number, in the order of the
    /// changes and with the number of each. It reads no other entries.
    pub fn changes_after(&self, sequence: u64) -> impl Iterator<Item = (u64, &Arc<StateEntry>)> {
        let later = (Bound::Excluded(sequence), Bound::Unbounded);
        let ids = self.ids_by_sequence.range(later);
        ids.filter_map(|(sequence, id)| Some((*sequence, self.entry(*id)?)))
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
mod tests {
    use std::sync::Arc;

    use proptest::{prelude::*, test_runner::RngSeed};
    use tollgate_limit::{Override, OverrideId};
    use tollgate_wire::peer::{StateEntry, StateValue};

    use super::{Author, StateMap};

    fn block(id: u64, expires_at_ms: Option<u64>) -> StateValue {
        let mut value = Override::new(OverrideId::new(id));
        value.expires_at_ms = expires_at_ms;
        StateValue::Override(Arc::new(value))
    }

    /// Pulls into `to` at a time, and returns the number of entries sent.
    fn pull(to: &mut StateMap, from: &StateMap, unix_ms: u64) -> usize {
        let buckets = (0..=u8::MAX).zip(to.bucket_digests());
        let missing = buckets.flat_map(|(bucket, digest)| from.missing_from(bucket, *digest));
        let missing: Vec<_> = missing.collect();
        for entry in &missing {
            to.merge(unix_ms, Arc::clone(entry));
        }
        missing.len()
    }

    fn entries(map: &StateMap) -> Vec<Arc<StateEntry>> {
        map.entries_after(None).cloned().collect()
    }

    #[test]
    fn a_peer_that_is_behind_receives_only_the_later_changes() {
        let (mut one, mut other) = (StateMap::default(), StateMap::default());
        for id in 1_000..2_000 {
            one.write(5, Author::new("a", 1), id, block(id, None));
        }
        assert_eq!(pull(&mut other, &one, 5), 1_000);
        one.write(6, Author::new("a", 1), 1_500, StateValue::Tombstone);
        one.write(6, Author::new("a", 1), 3_000, block(3_000, None));
        assert_eq!(pull(&mut other, &one, 6), 2);
        assert_eq!(pull(&mut other, &one, 6), 0);
        assert_eq!(
            (other.override_count(), other.tombstone_count()),
            (1_000, 1)
        );
        assert_eq!(other.digest(), one.digest());
    }

    #[test]
    fn a_write_replaces_one_from_a_clock_that_is_ahead() {
        let (mut ahead, mut other) = (StateMap::default(), StateMap::default());
        ahead.write(9_000, Author::new("z", 1), 300, block(300, None));
        pull(&mut other, &ahead, 5);
        other.write(5, Author::new("a", 2), 300, StateValue::Tombstone);
        pull(&mut ahead, &other, 9_000);
        assert_eq!((ahead.override_count(), other.override_count()), (0, 0));
    }

    #[test]
    fn a_clock_that_is_ahead_expires_an_override_only_on_its_own_node() {
        let (mut right, mut ahead) = (StateMap::default(), StateMap::default());
        right.write(5, Author::new("a", 1), 300, block(300, Some(100)));
        pull(&mut ahead, &right, 9_000);
        pull(&mut right, &ahead, 6);
        assert_eq!((right.override_count(), ahead.override_count()), (1, 0));
        pull(&mut ahead, &right, 7);
        assert_eq!(ahead.override_count(), 1, "its clock was corrected");
    }

    #[test]
    fn an_expired_override_does_not_restore_its_permanent_predecessor() {
        let (mut live, mut old) = (StateMap::default(), StateMap::default());
        live.write(5, Author::new("a", 1), 300, block(300, None));
        pull(&mut old, &live, 5);
        live.write(6, Author::new("a", 1), 300, block(300, Some(100)));
        assert!(live.poll_expired(99).is_none());
        assert!(live.poll_expired(100).is_some() && live.poll_expired(100).is_none());
        pull(&mut live, &old, u64::MAX);
        pull(&mut old, &live, u64::MAX);
        assert_eq!((live.override_count(), old.override_count()), (0, 0));
    }

    #[test]
    fn nodes_keep_the_same_newest_tombstones() {
        let small = || StateMap {
            max_tombstones: 3,
            ..StateMap::default()
        };
        let (mut one, mut other) = (small(), small());
        for id in 300..310 {
            let map = if id % 2 == 0 { &mut one } else { &mut other };
            map.write(id, Author::new("a", 1), id, StateValue::Tombstone);
        }
        pull(&mut one, &other, 0);
        pull(&mut other, &one, 0);
        let ids: Vec<_> = entries(&one).iter().map(|it| it.id).collect();
        assert_eq!(ids, [307, 308, 309]);
        assert_eq!(one.digest(), other.digest());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 64, ..ProptestConfig::default() })]

        /// INV-STATE-CONVERGES, with a skewed clock at every step.
        #[test]
        fn nodes_converge_on_the_greatest_version(
            steps in prop::collection::vec((0_usize..3, 0_usize..3, 0_u64..6, 0_u8..5, 0_u64..50), 0..60),
        ) {
            let mut maps: [StateMap; 3] = Default::default();
            let mut all = StateMap::default();
            let pull_at = |maps: &mut [StateMap; 3], to: usize, from: usize, now| {
                if let Ok([to, from]) = maps.get_disjoint_mut([to, from]) {
                    pull(to, from, now);
                }
            };
            for (node, peer, id, kind, now) in steps {
                let id = 300 + id + ((id % 2) << 60);
                let value = match kind {
                    0 => block(id, None),
                    1 => block(id, Some(now + 10)),
                    2 => StateValue::Tombstone,
                    _ => {
                        maps[node].poll_expired(now);
                        pull_at(&mut maps, node, peer, now);
                        continue;
                    }
                };
                let author = Author::new("n", u64::try_from(node).unwrap());
                let change = maps[node].write(now, author, id, value.clone()).unwrap();
                prop_assert_eq!(&change.new.value, &value, "a write applies at once");
                all.merge(100, change.new);
            }
            for map in &mut maps {
                while map.poll_expired(100).is_some() {}
            }
            for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
                pull_at(&mut maps, to, from, 100);
            }
            for map in &maps {
                prop_assert_eq!(entries(map), entries(&all));
                prop_assert_eq!((map.digest(), map.override_count()), (all.digest(), all.override_count()));
            }
        }
    }
}
