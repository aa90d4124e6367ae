//! Computes the key that identifies a check's counter.
//!
//! Say the limit `per-user` counts by `user`, which is then its *key attribute*. For a check with `user = alice`, the
//! key is a hash of the limit's [identity](LimitIdentity), the name `user` and the value `alice`. Values are first made
//! *canonical*, so that all spellings of a value share one counter.
//!
//! A part of the key may have *alternatives*, as in `[["header.apikey", "query.apikey"]]`. The first that is present
//! supplies the value, which is hashed and shown under the list's first name. Addresses keep a name of their own:
//! under `[["user", "ip"]]`, a user called `192.0.2.1` must not get that address's counter or override.

mod masking;

use std::{borrow::Cow, sync::Arc};

use self::masking::Masker;
use super::identity::LimitIdentity;
use crate::{
    key::{HashKey, KeyHash, KeyHasher, LimitId},
    policy::{
        attribute_reader::{AttributeReader, ValueKind},
        route::Routes,
    },
    request::{AttributeRules, Attributes, address, credential_masks::Mask, is_listed, map_cow},
};

#[derive(Debug)]
pub(in crate::policy) struct KeyBuilder {
    /// The part of the hash that is the same for every check, computed once.
    common_part: PartialKey,
    /// The key attributes.
    names: Vec<String>,
    /// For each of `names`, the reader that finds its value in a check and makes it canonical.
    readers: Vec<AttributeReader>,
    /// For each of `names`, the attributes that can supply its value. Empty if none of them has an alternative.
    alternatives: Vec<Alternatives>,
    /// The key attributes and alternatives that hold credentials, which operators see only as masks.
    credentials: Vec<String>,
    /// The limit's route templates, such as `/users/{id}`, which derive `route` and `route.id` from the path.
    routes: Option<Box<Routes>>,
    /// Addresses that share a prefix of this length share a counter.
    ipv4_prefix: u8,
    ipv6_prefix: u8,
    attribute_rules: Arc<AttributeRules>,
    /// The seed of every hash, which is the same on all nodes.
    hash_key: HashKey,
}

#[derive(Debug)]
struct Alternatives {
    names: Vec<String>,
    readers: Vec<AttributeReader>,
}

/// What a limit counts by. [`KeyBuilder`] describes the fields.
pub(super) struct KeySettings<'a> {
    pub(super) names: Vec<String>,
    pub(super) alternatives: &'a [Vec<String>],
    pub(super) routes: Option<&'a Routes>,
    pub(super) ipv4_prefix: u8,
    pub(super) ipv6_prefix: u8,
    pub(super) attribute_rules: Arc<AttributeRules>,
}

/// A key attribute that a check lacks.
pub(super) struct MissingAttribute<'a> {
    pub(super) name: &'a str,
}

impl KeyBuilder {
    pub(super) fn new(
        identity: &LimitIdentity<'_>,
        settings: KeySettings<'_>,
        hash_key: &HashKey,
    ) -> Self {
        let mut builder = Self::seeded(identity.hash(hash_key), settings, hash_key);
        builder.common_part.limit = identity.limit_id();
        builder
    }

    /// A builder that reads other attributes in the same way.
    pub(super) fn for_attributes(&self, names: &[String]) -> Self {
        let settings = KeySettings {
            names: names.to_vec(),
            alternatives: &[],
            routes: self.routes.as_deref(),
            ipv4_prefix: self.ipv4_prefix,
            ipv6_prefix: self.ipv6_prefix,
            attribute_rules: Arc::clone(&self.attribute_rules),
        };
        Self::seeded(self.common_part.hasher.clone(), settings, &self.hash_key)
    }

    fn seeded(hasher: KeyHasher, settings: KeySettings<'_>, hash_key: &HashKey) -> Self {
        let KeySettings {
            names,
            attribute_rules,
            ..
        } = settings;
        let readers_of = |names: &[String]| {
            Vec::from_iter(
                names
                    .iter()
                    .map(|name| AttributeReader::new(name, &attribute_rules)),
            )
        };
        let alternatives = settings.alternatives.iter().map(|names| Alternatives {
            names: names.clone(),
            readers: readers_of(names),
        });
        let all_names = names.iter().chain(settings.alternatives.iter().flatten());
        let credentials = all_names.filter(|name| attribute_rules.is_masked(name));
        // With alternatives, the first name depends on the check.
        let first_name = names.first().filter(|_| settings.alternatives.is_empty());
        Self {
            common_part: PartialKey::new(hasher, first_name),
            readers: readers_of(&names),
            alternatives: alternatives.collect(),
            credentials: credentials.cloned().collect(),
            names,
            routes: settings.routes.cloned().map(Box::new),
            ipv4_prefix: settings.ipv4_prefix,
            ipv6_prefix: settings.ipv6_prefix,
            attribute_rules,
            hash_key: *hash_key,
        }
    }

    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    /// For each key attribute, the attributes that can supply its value.
    pub(super) fn parts(&self) -> impl Iterator<Item = &[String]> {
        let plain = self.names.chunks(1).skip(self.alternatives.len());
        self.alternatives
            .iter()
            .map(|part| part.names.as_slice())
            .chain(plain)
    }

    /// The attributes that determine a check's key. Those after the alternative that counts do not.
    pub(super) fn names_read(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = &String> {
        self.parts().enumerate().flat_map(|(position, names)| {
            let alternatives = self.alternatives.get(position);
            let mut readers = alternatives.into_iter().flat_map(|part| &part.readers);
            let counted = readers.position(|it| self.find_value(it, attributes).is_some());
            names
                .iter()
                .take(counted.map_or(names.len(), |at| at.saturating_add(1)))
        })
    }

    /// The name under which an attribute's value is hashed and shown.
    pub(in crate::policy) fn counted_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.counting_reader(name)
            .map_or(name, |reader| &reader.name)
    }

    /// The reader of an alternative's [counted name](Self::counted_name); `None` for any other attribute.
    fn counting_reader(&self, name: &str) -> Option<&AttributeReader> {
        let mut parts = self.readers.iter().zip(&self.alternatives);
        let (own, part) = parts.find(|(_, part)| is_listed(&part.names, name))?;
        let is_address = self.attribute_rules.is_address(name);
        let mut readers = std::iter::once(own).chain(&part.readers);
        readers.find(|reader| (reader.kind == ValueKind::Address) == is_address)
    }

    pub(super) const fn attribute_rules(&self) -> &Arc<AttributeRules> {
        &self.attribute_rules
    }

    #[inline]
    pub(super) fn hash(
        &self,
        attributes: &Attributes<'_>,
    ) -> Result<KeyHash, MissingAttribute<'_>> {
        let mut key = self.start_key();
        for (position, reader) in self.readers.iter().enumerate() {
            let missing = MissingAttribute { name: &reader.name };
            let (reader, value) = self
                .find_part(position, reader, attributes)
                .ok_or(missing)?;
            key.add_value(&reader.name, &self.canonicalize_with(reader, &value));
        }
        Ok(key.finish())
    }

    /// As [`Self::hash`], but a missing value is empty. Also returns whether any attribute has a value.
    pub(super) fn hash_allowing_missing(&self, attributes: &Attributes<'_>) -> (KeyHash, bool) {
        let mut key = self.start_key();
        let mut has_value = false;
        for reader in &self.readers {
            let value = self.find_value(reader, attributes).unwrap_or_default();
            has_value |= !value.is_empty();
            key.add_value(&reader.name, &self.canonicalize_with(reader, &value));
        }
        (key.finish(), has_value)
    }

    /// The value of any attribute, found and made canonical as for the key.
    #[inline]
    pub(in crate::policy) fn read<'a>(
        &self,
        reader: &AttributeReader,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        let value = self.find_value(reader, attributes)?;
        Some(map_cow(value, |value| {
            self.canonicalize_with(reader, value)
        }))
    }

    /// The key that stands for one value of an attribute within a counter.
    pub(super) fn key_within(&self, counter: KeyHash, name: &str, value: &str) -> KeyHash {
        let mut hasher = KeyHasher::new(&self.hash_key);
        hasher.part(&counter.high().to_le_bytes());
        hasher.part(&counter.low().to_le_bytes());
        hasher.part(name.as_bytes());
        hasher.part(value.as_bytes());
        hasher.finish()
    }

    /// The lengths of the IPv4 and the IPv6 networks that share a counter.
    pub(in crate::policy) const fn prefixes(&self) -> [u8; 2] {
        [self.ipv4_prefix, self.ipv6_prefix]
    }

    /// Starts a key, to which the caller adds the values.
    #[inline]
    pub(in crate::policy) fn start_key(&self) -> PartialKey {
        self.common_part.clone()
    }

    /// The name and canonical value of each key attribute. A missing value is empty.
    pub(in crate::policy) fn canonical_values(
        &self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = (&str, String)> {
        self.readers.iter().enumerate().map(|(position, reader)| {
            let found = self.find_part(position, reader, attributes);
            let (reader, found) = found.unwrap_or((reader, Cow::Borrowed("")));
            let canonical = map_cow(found, |value| self.canonicalize_with(reader, value));
            (reader.name.as_str(), canonical.into_owned())
        })
    }

    /// The form in which a value enters the key, whatever its spelling. An address becomes its network.
    pub(super) fn canonicalize<'v>(&self, name: &str, value: &'v str) -> Cow<'v, str> {
        self.canonicalize_with(&AttributeReader::new(name, &self.attribute_rules), value)
    }

    #[inline]
    fn canonicalize_with<'v>(&self, reader: &AttributeReader, value: &'v str) -> Cow<'v, str> {
        match reader.kind {
            ValueKind::Address => {
                address::key_text(value.trim_ascii(), self.ipv4_prefix, self.ipv6_prefix)
            }
            ValueKind::Path | ValueKind::Text => reader.canonicalize(value),
        }
    }

    /// The value of one part of the key, not yet canonical, and the reader of its counted name.
    #[inline]
    fn find_part<'s, 'a>(
        &'s self,
        position: usize,
        own: &'s AttributeReader,
        attributes: &'a Attributes<'_>,
    ) -> Option<(&'s AttributeReader, Cow<'a, str>)> {
        match self.alternatives.get(position) {
            None => Some((own, self.find_value(own, attributes)?)),
            Some(part) => self.find_alternative(part, attributes),
        }
    }

    #[inline(never)]
    fn find_alternative<'a>(
        &self,
        part: &Alternatives,
        attributes: &'a Attributes<'_>,
    ) -> Option<(&AttributeReader, Cow<'a, str>)> {
        part.readers.iter().find_map(|reader| {
            let value = self.find_value(reader, attributes)?;
            Some((self.counting_reader(&reader.name)?, value))
        })
    }

    /// The value of a key attribute, not yet canonical. If the check lacks the attribute, a route template may take
    /// the value from the check's path.
    #[inline]
    fn find_value<'a>(
        &self,
        reader: &AttributeReader,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        let Some(value) = reader.raw_value_for_key(attributes) else {
            let derived = self.routes.as_ref()?.derive(&reader.name, attributes)?;
            return Some(derived.into());
        };
        match attributes.folding_router() {
            Some(router) if reader.kind == ValueKind::Path => Some(router.fold(value)),
            Some(_) | None => Some(value),
        }
    }

    /// A hash of everything in the keys except a check's values.
    pub(super) fn counters_id(&self) -> u64 {
        let mut hasher = self.common_part.hasher.clone();
        // The common part has the first name already. Hashing it again is harmless: an id is never compared with a key.
        for name in &self.names {
            hasher.part(name.as_bytes());
        }
        hasher.finish().low()
    }

    pub(in crate::policy) const fn masker(&self) -> Masker<'_> {
        Masker { key: self }
    }
}

/// A key that is being hashed. The caller adds or skips each key attribute, in the limit's order.
///
/// [`KeyBuilder::hash`] only adds values. Adding a mask and skipping are for the tables that look up an operator's
/// run-time overrides, which hash their rows in the same way as keys.
#[derive(Clone, Debug)]
pub(in crate::policy) struct PartialKey {
    hasher: KeyHasher,
    /// True until an attribute is added or skipped. The first attribute's name is hashed in advance, by `new`, which
    /// saves each check that work. Always false for a key with alternatives.
    is_at_first_attribute: bool,
    limit: LimitId,
}

impl PartialKey {
    fn new(mut hasher: KeyHasher, first_name: Option<&String>) -> Self {
        if let Some(name) = first_name {
            hasher.part(name.as_bytes());
        }
        Self {
            hasher,
            is_at_first_attribute: first_name.is_some(),
            limit: LimitId::UNKNOWN,
        }
    }

    #[inline]
    pub(in crate::policy) fn add_value(&mut self, name: &str, canonical_value: &str) {
        self.add_name(name);
        self.hasher.part(canonical_value.as_bytes());
    }

    /// Adds a credential by its mask, which is all that an override stores of it.
    pub(in crate::policy) fn add_mask(&mut self, name: &str, mask: Mask<'_>) {
        self.add_name(name);
        mask.write_to(&mut self.hasher);
    }

    /// Leaves out an attribute that the caller compares in another way, as it compares an address by prefix. If it is
    /// the first attribute, its name stays in the hash. That is harmless, because rows and lookups skip alike.
    pub(in crate::policy) const fn skip_attribute(&mut self) {
        self.is_at_first_attribute = false;
    }

    #[inline]
    fn add_name(&mut self, name: &str) {
        if !self.is_at_first_attribute {
            self.hasher.part(name.as_bytes());
        }
        self.is_at_first_attribute = false;
    }

    #[inline]
    pub(in crate::policy) fn finish(&self) -> KeyHash {
        self.hasher.finish().with_limit(self.limit)
    }
}
