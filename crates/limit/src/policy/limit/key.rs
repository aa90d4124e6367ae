//! Computes the *key* that identifies a check's counter: a hash of the limit's identity, and of the names and values of
//! the attributes that the limit counts by.
//!
//! Invariant: a limit's numbers are not part of its identity. Changing a number therefore keeps the counters, while
//! changing the window starts new ones.

use std::{borrow::Cow, sync::Arc};

use crate::{
    key::{HashKey, KeyHash, KeyHasher},
    policy::{
        attribute_comparison::{AttributeReader, ValueKind},
        route::Routes,
    },
    request::{AttributeRules, Attributes, address, credentials::Mask, map_cow},
    rule::{Algorithm, Alignment},
};

/// Builds the keys of one limit.
#[derive(Debug)]
pub(in crate::policy) struct KeyBuilder {
    /// The key of every check starts like this.
    start: PartialKey,
    /// The attributes that the limit counts by.
    names: Vec<String>,
    /// A reader for each of `names`.
    readers: Vec<AttributeReader>,
    /// Those of `names` that hold credentials, which reports must mask.
    credentials: Vec<String>,
    /// The limit's route templates, such as `/users/{id}`, which derive `route` and `route.id` from the path.
    routes: Option<Box<Routes>>,
    /// Addresses that share a prefix of this length share a counter.
    ipv4_prefix: u8,
    ipv6_prefix: u8,
    attribute_rules: Arc<AttributeRules>,
    hash_key: HashKey,
}

/// What a limit counts by. [`KeyBuilder`] describes the fields.
pub(super) struct KeySettings<'a> {
    pub(super) names: Vec<String>,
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
        let KeySettings {
            names,
            attribute_rules,
            ..
        } = settings;
        let readers = names
            .iter()
            .map(|name| AttributeReader::new(name, &attribute_rules));
        let credentials = names.iter().filter(|name| attribute_rules.is_masked(name));
        Self {
            start: PartialKey::new(identity.hash(hash_key), names.first()),
            readers: readers.collect(),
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

    pub(super) const fn attribute_rules(&self) -> &Arc<AttributeRules> {
        &self.attribute_rules
    }

    /// The key of a check.
    #[inline]
    pub(super) fn hash(
        &self,
        attributes: &Attributes<'_>,
    ) -> Result<KeyHash, MissingAttribute<'_>> {
        let mut key = self.start();
        for reader in &self.readers {
            let name = &reader.name;
            let value = self
                .raw_value(reader, attributes)
                .ok_or(MissingAttribute { name })?;
            key.add_value(name, &self.canonicalize_with(reader, &value));
        }
        Ok(key.finish())
    }

    /// A key with no values yet.
    #[inline]
    pub(in crate::policy) fn start(&self) -> PartialKey {
        self.start.clone()
    }

    /// The name and canonical value of each key attribute. A missing value is empty.
    pub(super) fn values(
        &self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = (&str, String)> {
        self.readers.iter().map(|reader| {
            let raw = self.raw_value(reader, attributes).unwrap_or_default();
            let canonical = map_cow(raw, |raw| self.canonicalize_with(reader, raw));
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

    /// The check's own value, or else one that a route template takes from its path.
    #[inline]
    fn raw_value<'a>(
        &self,
        reader: &AttributeReader,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        reader.raw_key_value(attributes).or_else(|| {
            let derived = self.routes.as_ref()?.derive(&reader.name, attributes)?;
            Some(derived.into())
        })
    }

    /// A hash of everything in the keys except a check's values.
    pub(super) fn counters_id(&self) -> u64 {
        let mut hasher = self.start().hasher;
        for name in &self.names {
            hasher.part(name.as_bytes());
        }
        hasher.finish().low()
    }

    /// The redacted form in which reports show a credential, such as `***0001#fbaafe90`.
    pub(super) fn mask(&self, secret: &str) -> String {
        Mask::of(secret, &self.hash_key).short().to_string()
    }

    /// As [`values`](Self::values), with each credential masked.
    pub(super) fn masked_values(
        &self,
        attributes: &Attributes<'_>,
    ) -> impl Iterator<Item = (&str, String)> {
        self.values(attributes).map(|(name, value)| {
            let is_credential = self.credentials.iter().any(|it| it == name);
            (
                name,
                if is_credential {
                    self.mask(&value)
                } else {
                    value
                },
            )
        })
    }

    /// A hash like the key, with each credential replaced by its mask. A check and an operator's query that has only
    /// the mask yield the same one. `None` if the key has no credential.
    pub(super) fn alias(&self, attributes: &Attributes<'_>) -> Option<KeyHash> {
        if self.credentials.is_empty() {
            return None;
        }
        let mut hasher = self.start().hasher;
        for (name, value) in self.values(attributes) {
            hasher.part(name.as_bytes());
            if self.attribute_rules.is_masked(name) {
                let given = attributes.mask(name);
                let mask = given.unwrap_or_else(|| Mask::of(&value, &self.hash_key));
                // Reports show the short form, so that is all that a query may have.
                mask.short().write_to(&mut hasher);
            } else {
                hasher.part(value.as_bytes());
            }
        }
        Some(hasher.finish())
    }
}

/// A key that is being hashed. Add or skip each key attribute, in the limit's order.
#[derive(Clone, Debug)]
pub(in crate::policy) struct PartialKey {
    hasher: KeyHasher,
    /// Whether the next attribute's name is hashed already. The first one is, which saves each check that work.
    has_next_name: bool,
}

impl PartialKey {
    fn new(mut hasher: KeyHasher, first_name: Option<&String>) -> Self {
        if let Some(name) = first_name {
            hasher.part(name.as_bytes());
        }
        Self {
            hasher,
            has_next_name: true,
        }
    }

    #[inline]
    pub(in crate::policy) fn add_value(&mut self, name: &str, canonical_value: &str) {
        self.add_name(name);
        self.hasher.part(canonical_value.as_bytes());
    }

    pub(in crate::policy) fn add_mask(&mut self, name: &str, mask: Mask<'_>) {
        self.add_name(name);
        mask.write_to(&mut self.hasher);
    }

    pub(in crate::policy) const fn skip_attribute(&mut self) {
        self.has_next_name = false;
    }

    #[inline]
    fn add_name(&mut self, name: &str) {
        if !self.has_next_name {
            self.hasher.part(name.as_bytes());
        }
        self.has_next_name = false;
    }

    #[inline]
    pub(in crate::policy) fn finish(&self) -> KeyHash {
        self.hasher.finish()
    }
}

/// What keeps the counters of one limit apart from those of all others.
pub(super) struct LimitIdentity<'a> {
    pub(super) origin: Origin,
    pub(super) policy: &'a str,
    pub(super) name: &'a str,
    /// Only its kind and window count. `None` for a limit that counts nothing.
    pub(super) algorithm: Option<&'a Algorithm>,
}

/// Where a limit is defined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// In the policy file.
    Configured,
    /// In a check, or in the node's own code.
    Inline,
}

impl LimitIdentity<'_> {
    fn hash(&self, hash_key: &HashKey) -> KeyHasher {
        let mut hasher = KeyHasher::new(hash_key);
        hasher.part(match self.origin {
            Origin::Configured => b"configured",
            Origin::Inline => b"inline",
        });
        hasher.part(self.policy.as_bytes());
        hasher.part(self.name.as_bytes());
        if let Some(algorithm) = self.algorithm {
            hash_algorithm(&mut hasher, algorithm);
        }
        hasher
    }
}

fn hash_algorithm(hasher: &mut KeyHasher, algorithm: &Algorithm) {
    hasher.part(algorithm.name().as_bytes());
    match algorithm {
        Algorithm::SlidingWindow(rule) => {
            hasher.part(&rule.window.span().as_nanos().to_le_bytes());
            hasher.part(&[rule.slices]);
        }
        Algorithm::FixedWindow(rule) => match rule.alignment {
            Alignment::Epoch(window) => hasher.part(&window.span().as_nanos().to_le_bytes()),
            Alignment::Calendar(unit, zone) => {
                hasher.part(unit.name().as_bytes());
                hasher.part(zone.name().as_bytes());
            }
        },
        Algorithm::SlidingLog(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_)
        | Algorithm::Concurrency(_) => {
            hasher.part(&algorithm.window().span().as_nanos().to_le_bytes());
        }
    }
}
