//! Remembers which counters the masked keys in this node's reports stand for. It holds hashes, never credentials.

use std::collections::BTreeMap;

use tollgate_limit::KeyHash;

/// The number of most recently reported aliases that are certain to be known. At most twice as many are held.
const GENERATION: usize = 16_384;

/// Counter keys by [alias](tollgate_limit::Limit::alias_of). When the newer half is full, the older half is dropped.
#[derive(Debug, Default)]
pub(super) struct Aliases {
    newer: BTreeMap<KeyHash, KeyHash>,
    older: BTreeMap<KeyHash, KeyHash>,
}

impl Aliases {
    pub(super) fn insert(&mut self, alias: KeyHash, key: KeyHash) {
        if self.newer.len() >= GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(alias, key);
    }

    pub(super) fn key(&self, alias: KeyHash) -> Option<KeyHash> {
        let key = self.newer.get(&alias).or_else(|| self.older.get(&alias));
        key.copied()
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::KeyHash;

    use super::{Aliases, GENERATION};

    #[test]
    fn recent_aliases_are_known_and_memory_is_bounded() {
        let hash = |number: usize| KeyHash::from_halves(number.try_into().unwrap(), 0);
        let mut aliases = Aliases::default();
        let count = 2 * GENERATION + 1;
        for number in 0..count {
            aliases.insert(hash(number), hash(number + 1));
        }
        assert_eq!(aliases.key(hash(0)), None);
        assert!((count - GENERATION..count).all(|it| aliases.key(hash(it)) == Some(hash(it + 1))));
    }
}
