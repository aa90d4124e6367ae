//! Describes a counter's key for reports, from the attributes of a check that used it. Credentials appear only masked.

use std::{collections::BTreeMap, sync::Arc};

use tollgate_limit::{Attributes, KeyHash, LimitCheck, MAX_VALUE_LENGTH};

use crate::key_text::{MAX_VALUE_CHARS, text_of};

/// The most bytes of attributes that are kept in full for one key. An operator's override accepts no more.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;
/// The most attributes of other keys that are reported with a refused key.
const MAX_OTHER_ATTRIBUTES: usize = 4;

/// What a snapshot says about a key.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyName {
    /// The key for display, such as `user=alice, path=/search`.
    pub(super) text: String,
    /// The names and values from which an operator can make an override. Empty if that override would be rejected.
    pub(super) attributes: Vec<(String, String)>,
    /// The name and value of the attribute that selects the limit's tier, such as a plan.
    pub(super) tier: Option<(String, String)>,
    /// The refusal, if the key is that of a block. Its placeholder limit does not name the policy.
    pub(super) block: Option<Box<LimitCheck>>,
    /// Each counter of the sampled check whose key has a credential. With them, an operator can read all limits of a
    /// customer who is reported under only one.
    pub(super) aliases: Arc<[AliasedKey]>,
}

/// A key that contains a credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AliasedKey {
    /// A second hash of the key, which can also be computed from the masked credential. An operator who has only the
    /// mask finds `key` through it.
    pub(super) alias: KeyHash,
    pub(super) key: KeyHash,
}

impl KeyName {
    pub(super) fn new(
        check: &LimitCheck,
        given: &Attributes<'_>,
        aliases: Arc<[AliasedKey]>,
    ) -> Self {
        let limit = &check.limit;
        // `display_key` masks the credentials.
        let pairs = limit.display_key(given);
        let mut attributes: Vec<_> = pairs
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let text = text_of(&attributes);
        if !are_valid_in_override(&attributes) {
            attributes = Vec::new();
        }
        Self {
            text,
            attributes,
            tier: tier_of(check, given).map(|(name, value)| (name.to_owned(), value.to_owned())),
            block: check.is_block().then(|| Box::new(check.clone())),
            aliases,
        }
    }

    /// Whether this name also describes a later check of its key. The key does not determine the tier or the aliases.
    pub(super) fn fits(
        &self,
        check: &LimitCheck,
        given: &Attributes<'_>,
        aliases: &[AliasedKey],
    ) -> bool {
        let tier = self.tier.as_ref().map(|(name, value)| (&**name, &**value));
        self.block.is_none()
            && !check.is_block()
            && *self.aliases == *aliases
            && tier == tier_of(check, given)
    }

    /// The short attributes that `others` have and this key lacks, such as the customer who owns an API key.
    pub(super) fn other_attributes<'a>(
        &self,
        others: impl Iterator<Item = &'a Self>,
    ) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for pair @ (name, value) in others.flat_map(|it| &it.attributes) {
            let mut known = self.attributes.iter().chain(&found);
            let is_new = !known.any(|(it, _)| it == name);
            if is_new && value.len() <= MAX_VALUE_CHARS && found.len() < MAX_OTHER_ATTRIBUTES {
                found.push(pair.clone());
            }
        }
        found
    }
}

fn tier_of<'a>(check: &'a LimitCheck, given: &'a Attributes<'_>) -> Option<(&'a str, &'a str)> {
    let limit = &check.limit;
    let name = limit.tier_attribute().filter(|it| !limit.masks(it))?;
    let value = given.value(name).filter(|it| is_valid_in_override(it))?;
    check.overridden.is_none().then_some((name, value))
}

fn are_valid_in_override(attributes: &[(String, String)]) -> bool {
    let lengths = attributes
        .iter()
        .map(|(name, value)| name.len() + value.len());
    lengths.sum::<usize>() <= MAX_ATTRIBUTE_BYTES
        && attributes
            .iter()
            .all(|(_, value)| is_valid_in_override(value))
}

/// Whether an operator's request accepts this value. A proxied request may have any value.
fn is_valid_in_override(value: &str) -> bool {
    value.len() <= MAX_VALUE_LENGTH && !value.contains(char::is_control)
}

/// The number of most recently reported aliases that are certain to be known. At most twice as many are held.
const HALF_CAPACITY: usize = 16_384;

/// Lets an operator look up a counter whose key contains a credential, knowing only the credential's mask.
///
/// A limit may count by API key. Reports of the busiest keys never show that secret, only its mask. An operator may
/// paste the mask into a query for that customer's usage. But the counter is stored under a hash of the real
/// credential, which the mask does not yield.
///
/// An [alias](tollgate_limit::Limit::alias_of) bridges the two. A node remembers the alias of each key that it reports.
/// It holds hashes, never credentials.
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
