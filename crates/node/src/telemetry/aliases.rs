//! Lets an operator look up a counter whose key contains a credential, knowing only the credential's mask.
//!
//! A limit may count by API key. Reports of the busiest keys never show that secret, only its *mask*: at most its last
//! four characters, and a hash. An operator may paste the mask into a query for that customer's usage. But the counter
//! is stored under a hash of the real credential, which the mask does not yield.
//!
//! An [*alias*](tollgate_limit::Limit::alias_of) bridges the two: it is a second hash of the key,
//! which both the credential and its mask yield. A node remembers the alias of each key that it
//! reports. It holds hashes, never credentials.

use std::collections::BTreeMap;

use tollgate_limit::KeyHash;

/// The number of most recently reported aliases that are certain to be known. At most twice as many are held.
const HALF_CAPACITY: usize = 16_384;

/// Maps an alias to its counter's key. When the newer half is full, the older half is dropped.
#[derive(Debug, Default)]
pub(super) struct Aliases {
    newer: BTreeMap<KeyHash, KeyHash>,
    older: BTreeMap<KeyHash, KeyHash>,
}

impl Aliases {
    pub(super) fn insert(&mut self, alias: KeyHash, key: KeyHash) {
        if self.newer.len() >= HALF_CAPACITY {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(alias, key);
    }

    /// `None` if this node has not reported the key lately. If no node knows the alias, the
    /// operator needs the credential.
    pub(super) fn key(&self, alias: KeyHash) -> Option<KeyHash> {
        let key = self.newer.get(&alias).or_else(|| self.older.get(&alias));
        key.copied()
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::KeyHash;

    use super::{Aliases, HALF_CAPACITY};

    #[test]
    fn recent_aliases_are_known_and_memory_is_bounded() {
        let hash = |number: usize| KeyHash::from_halves(number.try_into().unwrap(), 0);
        let mut aliases = Aliases::default();
        let count = 2 * HALF_CAPACITY + 1;
        for number in 0..count {
            aliases.insert(hash(number), hash(number + 1));
        }
        assert_eq!(aliases.key(hash(0)), None);
        assert!(
            (count - HALF_CAPACITY..count).all(|it| aliases.key(hash(it)) == Some(hash(it + 1)))
        );
    }
}
