//! Masks the credentials in a key, for operators and events.
//!
//! An operator may paste a mask into a query, but the key cannot be computed from it. So a counter whose key has a
//! credential also has an [alias](Masker::alias).

use super::KeyBuilder;
use crate::{
    key::KeyHash,
    request::{Attributes, WHOLE_QUERY, credential_masks::Mask, is_listed},
};

/// Masks the values that one [`KeyBuilder`] reads.
#[derive(Clone, Copy, Debug)]
pub(in crate::policy) struct Masker<'k> {
    pub(super) key: &'k KeyBuilder,
}

impl<'k> Masker<'k> {
    /// The redacted form of a credential, such as `***0001#fbaafe90`.
    pub(in crate::policy) fn mask(self, secret: &str) -> String {
        Mask::of(secret, &self.key.hash_key).short().to_string()
    }

    /// Masks a decoded query from its first credential on. The mask has its full hash, because a bill's subject must
    /// tell all customers apart.
    pub(in crate::policy) fn mask_query(self, query: String) -> String {
        let Some((head, secret)) = self.key.attribute_rules.split_at_credential(&query) else {
            return query;
        };
        let mask = Mask::of(secret, &self.key.hash_key).without_suffix();
        format!("{head}{mask}")
    }

    /// As [`KeyBuilder::canonical_values`], with each credential masked.
    pub(in crate::policy) fn masked_values(
        self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = (&'k str, String)> {
        self.key
            .canonical_values(attributes)
            .map(move |(name, value)| {
                let is_credential = self.key.credentials.iter().any(|it| it == name);
                if !is_credential {
                    return (name, self.mask_if_query(name, value, attributes));
                }
                let pasted = self
                    .pasted_mask(name, attributes)
                    .filter(|_| !self.key.alternatives.is_empty());
                (
                    name,
                    pasted.map_or_else(|| self.mask(&value), |mask| mask.to_string()),
                )
            })
    }

    /// A hash of the key attributes in which each credential is replaced by its mask. A check with the credential and
    /// an operator's query with the mask yield the same alias. `None` if no key attribute can hold a credential.
    pub(in crate::policy) fn alias(self, attributes: &Attributes<'_>) -> Option<KeyHash> {
        let key = self.key;
        if key.credentials.is_empty() && key.parts().flatten().all(|name| name != WHOLE_QUERY) {
            return None;
        }
        let mut hasher = key.common_part.hasher.clone();
        // As in `counters_id`, the first name is hashed twice. An alias is only compared with other aliases.
        for (name, value) in key.canonical_values(attributes) {
            hasher.part(name.as_bytes());
            if key.attribute_rules.is_masked(name) {
                // In an operator's query, the value may be a mask already.
                let pasted_mask = self.pasted_mask(name, attributes);
                let mask = pasted_mask.unwrap_or_else(|| Mask::of(&value, &key.hash_key));
                // Operators see a shortened hash, so a query may have only the short form.
                mask.short().write_to(&mut hasher);
            } else {
                hasher.part(self.mask_if_query(name, value, attributes).as_bytes());
            }
        }
        Some(hasher.finish())
    }

    /// The mask that an operator gave for a [counted name](KeyBuilder::counted_name), in any of its alternatives.
    pub(in crate::policy) fn pasted_mask<'a>(
        self,
        name: &str,
        attributes: &'a Attributes<'_>,
    ) -> Option<Mask<'a>> {
        let mut parts = self.key.alternatives.iter();
        let Some(part) = parts.find(|part| is_listed(&part.names, name)) else {
            return attributes.mask(name);
        };
        let mut names = part.names.iter();
        attributes.mask(names.find(|name| attributes.value(name).is_some())?)
    }

    /// A whole query is not itself a credential, but may hold one.
    fn mask_if_query(self, name: &str, value: String, attributes: &Attributes<'_>) -> String {
        match name == self.key.counted_name(WHOLE_QUERY) && !attributes.is_masked_query(WHOLE_QUERY)
        {
            true => self.mask_query(value),
            false => value,
        }
    }
}
