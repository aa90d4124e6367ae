//! A hash table of an operator's overrides that have the same attribute names, such as all blocks on `user` and `ip`.
//!
//! Each attribute is a *column*, and each override a row, stored under a *fingerprint*: a hash of its
//! values. A check hashes its own values in the same way and looks the result up.
//!
//! - Text is hashed exactly as for a counter's key. A check that already has its key for this limit
//!   therefore need not hash again.
//! - A credential is hashed as its *mask*, the redacted form that overrides store.
//! - A network is mixed in last. The address `10.1.2.3` does not say whether to look for `10.0.0.0/8`
//!   or `10.1.2.0/24`, so a check probes once for each prefix length that the table contains.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use hashbrown::HashTable;
use ipnet::IpNet;
use smallvec::SmallVec;

use super::{Override, OverrideAttribute, OverrideId};
use crate::{
    key::{HashKey, KeyHash, KeyHasher},
    policy::{Limit, attribute_comparison::as_in_http, parse_network, spec::TierNumber},
    request::{Attributes, credentials::Mask, parse_address},
};

/// How a table compares one attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Column {
    Text,
    /// By this many hexadecimal digits of a credential's hash.
    Mask(usize),
    /// At most one column of a table holds networks.
    Network,
}

impl Column {
    pub(super) fn of(attribute: &OverrideAttribute) -> Self {
        let mask = Mask::parse(&attribute.value).filter(|_| attribute.is_masked);
        mask.map_or(Self::Text, |mask| Self::Mask(mask.digits()))
    }
}

#[derive(Debug)]
pub(super) struct Table {
    /// The overridden limit or, for blocks, a placeholder. Its key attributes are the columns, and
    /// it normalises a check's values.
    pub(super) limit: Arc<Limit>,
    /// Empty for an override without attributes, which applies to every key.
    pub(super) columns: Vec<Column>,
    hash_key: HashKey,
    /// The lengths that its networks have or have had.
    prefix_lengths: Vec<PrefixLength>,
    rows: HashTable<Row>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PrefixLength {
    is_ipv4: bool,
    bits: u8,
}

/// An override in a table. The row repeats the fields that every matching check reads, which saves a cache miss.
#[derive(Debug)]
pub(super) struct Row {
    fingerprint: u64,
    pub(super) id: OverrideId,
    pub(super) number: TierNumber,
    /// In Unix milliseconds, and `u64::MAX` if it never expires.
    pub(super) expires_at_ms: u64,
    pub(super) source: Arc<Override>,
}

impl Table {
    pub(super) const fn new(limit: Arc<Limit>, columns: Vec<Column>, hash_key: HashKey) -> Self {
        Self {
            limit,
            columns,
            hash_key,
            prefix_lengths: Vec::new(),
            rows: HashTable::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The masks that its overrides store.
    pub(super) fn masks(&self) -> impl Iterator<Item = &str> {
        let attributes = self.rows.iter().flat_map(|row| &row.source.attributes);
        let masked = attributes.filter(|it| it.is_masked);
        masked.map(|it| it.value.as_str())
    }

    pub(super) fn insert(&mut self, source: &Arc<Override>) {
        if let Some(length) = self.network_of(source).map(PrefixLength::of)
            && !self.prefix_lengths.contains(&length)
        {
            self.prefix_lengths.push(length);
        }
        for fingerprint in self.fingerprints(source) {
            let row = Row {
                fingerprint,
                id: source.id,
                number: source.value,
                expires_at_ms: source.expires_at_ms.unwrap_or(u64::MAX),
                source: Arc::clone(source),
            };
            self.rows
                .insert_unique(fingerprint, row, |it| it.fingerprint);
        }
    }

    pub(super) fn remove(&mut self, source: &Override) {
        for fingerprint in self.fingerprints(source) {
            let is_it = |row: &Row| row.fingerprint == fingerprint && row.id == source.id;
            if let Ok(row) = self.rows.find_entry(fingerprint, is_it) {
                row.remove();
            }
        }
    }

    /// An override has two fingerprints if a value has two spellings. A caller of the check API may
    /// pass `Example.com` as the operator wrote it, while an HTTP request yields `example.com`.
    fn fingerprints(&self, source: &Override) -> SmallVec<[u64; 2]> {
        let (mut as_written, mut from_http) = (self.limit.key_prefix(), self.limit.key_prefix());
        for (position, (name, column)) in self.limit.key().iter().zip(&self.columns).enumerate() {
            let text = value_of(source, name);
            let spellings = [text, &as_in_http(name, text, self.limit.attribute_rules())];
            for (hasher, spelling) in [&mut as_written, &mut from_http].into_iter().zip(spellings) {
                match column {
                    Column::Text => {
                        let normalised = self.limit.counted_value(name, spelling);
                        begin_column(hasher, position, name).part(normalised.as_bytes());
                    }
                    Column::Mask(_) => {
                        if let Some(mask) = Mask::parse(text) {
                            mask.hash(begin_column(hasher, position, name));
                        }
                    }
                    Column::Network => {}
                }
            }
        }
        let network = self.network_of(source);
        let fingerprint = |hasher: &KeyHasher| {
            let values = match self.has_hashed_columns() {
                true => hasher.finish().low(),
                false => NO_VALUES,
            };
            network.map_or(values, |it| mix_network(values, it.addr(), it.prefix_len()))
        };
        let mut both = SmallVec::from_buf([fingerprint(&as_written), fingerprint(&from_http)]);
        both.dedup();
        both
    }

    /// Visits the overrides that match a check's attributes and have not expired. `key` is the
    /// check's key under the table's limit, if it is known.
    #[inline]
    pub(super) fn find<'t>(
        &'t self,
        attributes: &Attributes<'_>,
        key: Option<KeyHash>,
        unix_ms: u64,
        mut visit: impl FnMut(&'t Row),
    ) {
        let Some(values) = self.hash_values(attributes, key) else {
            return;
        };
        let rows = |fingerprint| {
            let rows = self.rows.iter_hash(fingerprint);
            rows.filter(move |row| row.fingerprint == fingerprint && row.expires_at_ms > unix_ms)
        };
        let Some(name) = self.network_attribute() else {
            return rows(values).for_each(visit);
        };
        let value = attributes.value(name);
        let Some(address) = value.and_then(|it| parse_address(it.trim_ascii())) else {
            return;
        };
        for length in &self.prefix_lengths {
            if length.is_ipv4 == address.is_ipv4() {
                for row in rows(mix_network(values, address, length.bits)) {
                    // The mix is cheap and can collide.
                    if self
                        .network_of(&row.source)
                        .is_some_and(|it| it.contains(&address))
                    {
                        visit(row);
                    }
                }
            }
        }
    }

    /// Hashes a check's values of all columns but the network. `None` if the check lacks one.
    #[inline]
    fn hash_values(&self, attributes: &Attributes<'_>, key: Option<KeyHash>) -> Option<u64> {
        if !self.has_hashed_columns() {
            return Some(NO_VALUES);
        }
        match key.filter(|_| self.columns.iter().all(|it| *it == Column::Text)) {
            Some(key) => Some(key.low()),
            None => self.hash_values_afresh(attributes),
        }
    }

    fn hash_values_afresh(&self, attributes: &Attributes<'_>) -> Option<u64> {
        let mut hasher = self.limit.key_prefix();
        let normalised = self.limit.counted_key(attributes);
        for (position, ((name, value), column)) in normalised.zip(&self.columns).enumerate() {
            match column {
                _ if value.is_empty() => return None,
                Column::Text => begin_column(&mut hasher, position, name).part(value.as_bytes()),
                Column::Mask(digits) => {
                    let mask = attributes.mask(name);
                    let mask = mask.unwrap_or_else(|| Mask::of(&value, &self.hash_key));
                    mask.shortened(*digits)
                        .hash(begin_column(&mut hasher, position, name));
                }
                Column::Network => {}
            }
        }
        Some(hasher.finish().low())
    }

    fn has_hashed_columns(&self) -> bool {
        !matches!(self.columns.as_slice(), [] | [Column::Network])
    }

    fn network_attribute(&self) -> Option<&str> {
        let position = self.columns.iter().position(|it| *it == Column::Network)?;
        self.limit.key().get(position).map(String::as_str)
    }

    fn network_of(&self, source: &Override) -> Option<IpNet> {
        parse_network(value_of(source, self.network_attribute()?))
    }
}

impl PrefixLength {
    fn of(network: IpNet) -> Self {
        Self {
            is_ipv4: network.addr().is_ipv4(),
            bits: network.prefix_len(),
        }
    }
}

fn value_of<'a>(source: &'a Override, name: &str) -> &'a str {
    let attribute = source.attributes.iter().find(|it| it.name == name);
    attribute.map_or("", |it| it.value.as_str())
}

/// Hashes a column's name, as [`Limit::key_of`] does. The key prefix already ends with the first column's name.
fn begin_column<'h>(hasher: &'h mut KeyHasher, position: usize, name: &str) -> &'h mut KeyHasher {
    if position > 0 {
        hasher.part(name.as_bytes());
    }
    hasher
}

/// Mixes the first `length` bits of an address into a hash.
#[inline]
fn mix_network(hash: u64, address: IpAddr, length: u8) -> u64 {
    let half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
    let prefix = match address {
        IpAddr::V4(it) => {
            let host_bits = Ipv4Addr::BITS.saturating_sub(length.into());
            u64::from(it.to_bits()).unbounded_shr(host_bits)
        }
        IpAddr::V6(it) => {
            let host_bits = Ipv6Addr::BITS.saturating_sub(length.into());
            let prefix = it.to_bits().unbounded_shr(host_bits);
            half(prefix >> 64).swap_bytes() ^ half(prefix)
        }
    };
    let mixed = (prefix ^ u64::from(length).rotate_right(8)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    hash ^ mixed ^ (mixed >> 32)
}

/// The hash of the values in a table that has no text or mask column. A constant spares each check a SipHash.
const NO_VALUES: u64 = 0;
