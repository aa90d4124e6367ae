//! A top-k summary of keys in fixed memory: the Space-Saving algorithm of Metwally, Agrawal and El Abbadi (2005).
//!
//! Any key with more than `1 / CAPACITY` of all checks is present, and no key is overcounted by more than that share.

use std::sync::Arc;

use tollgate_limit::{KeyHash, Limit};

use super::key_name::KeyName;

/// The most keys that a sketch tracks.
pub(super) const CAPACITY: usize = 128;

#[derive(Clone, Debug)]
pub(super) struct KeyCount {
    pub(super) key: KeyHash,
    pub(super) limit: Arc<Limit>,
    pub(super) name: KeyName,
    pub(super) checks: u64,
    /// Never overcounted: unlike `checks`, it is not inherited from an evicted key.
    pub(super) refused: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sketch {
    keys: Vec<KeyCount>,
    /// The low half of each entry's key. Searching this dense copy avoids most cache misses.
    hashes: Vec<u64>,
    /// A dense copy of each entry's `checks`, for the same reason.
    checks: Vec<u64>,
    /// The checks of all keys that were ever added, including evicted keys.
    total: u64,
}

impl Sketch {
    /// Adds to a key's counts. If the sketch is full, a new key replaces the rarest one and inherits its checks.
    pub(super) fn add(&mut self, entry: KeyCount) {
        self.total = self.total.saturating_add(entry.checks);
        let hash = entry.key.low();
        let mut positions = 0..self.keys.len();
        if let Some(at) =
            positions.find(|at| self.hashes[*at] == hash && self.keys[*at].key == entry.key)
        {
            let known = &mut self.keys[at];
            known.checks = known.checks.saturating_add(entry.checks);
            known.refused = known.refused.saturating_add(entry.refused);
            known.name = entry.name;
            self.checks[at] = known.checks;
        } else if self.keys.len() < CAPACITY {
            self.hashes.push(hash);
            self.checks.push(entry.checks);
            self.keys.push(entry);
        } else if let Some(at) = (0..CAPACITY).min_by_key(|at| self.checks[*at]) {
            let checks = self.checks[at].saturating_add(entry.checks);
            (self.hashes[at], self.checks[at]) = (hash, checks);
            self.keys[at] = KeyCount { checks, ..entry };
        }
    }

    pub(super) const fn total(&self) -> u64 {
        self.total
    }

    /// The tracked keys, unordered.
    pub(super) fn keys(&self) -> &[KeyCount] {
        &self.keys
    }

    pub(super) fn into_keys(self) -> Vec<KeyCount> {
        self.keys
    }
}
