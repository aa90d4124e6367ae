//! A hash table that finds the overrides that match a check.
//!
//! All overrides in one table have the same attribute names, which are the table's *columns*. An override is stored
//! under a hash of its values. A check hashes its own values in the same way, and looks that hash up. There are two
//! complications:
//!
//! - A check may spell a value as the operator did (`Example.com`), or as it is extracted from an HTTP request
//!   (`example.com`). If the two spellings differ, the override is stored twice, with one row for each.
//! - The address `10.1.2.3` does not say whether to look for `10.0.0.0/8` or `10.1.2.0/24`. So the *value hash* covers
//!   only the other columns. A check mixes its network into that hash once for each prefix length in the table.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use hashbrown::HashTable;
use ipnet::IpNet;
use smallvec::SmallVec;

use super::{
    Override, OverrideAttribute, OverrideId,
    value_forms::{Spelling, lookup_form},
};
use crate::{
    key::{HashKey, KeyHash},
    policy::{
        Limit,
        limit::PartialKey,
        parse_network,
        route::{Case, is_route_attribute},
        spec::TierNumber,
    },
    request::{
        AttributeRules, Attributes,
        credential_masks::{Mask, MaskLength},
        parse_address,
        path::without_trailing_slash,
    },
};

/// The value hash in a table that has no column, or only a network. A constant spares each check a SipHash.
const NO_VALUES: u64 = 0;
/// The expiry of a permanent override.
const NEVER: u64 = u64::MAX;

#[derive(Debug)]
pub(super) struct OverrideTable {
    /// Reads and hashes a check's values. The columns are the attributes that this limit counts by, `limit.key()`.
    pub(super) limit: Arc<Limit>,
    /// Empty for an override without attributes, which applies to every key.
    pub(super) columns: Vec<Column>,
    /// The secret with which a credential is masked.
    hash_key: HashKey,
    /// The lengths that its networks have or have had.
    prefix_lengths: Vec<PrefixLength>,
    rows: HashTable<Row>,
}

/// How a table compares one attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Column {
    Text,
    /// An override never stores a credential, only its mask. The mask's hash is short if the operator copied the mask
    /// from a report, and full if the operator gave the credential.
    Mask(MaskLength),
    /// An address matches a network that contains it. A table has at most one such column.
    Network,
}

impl Column {
    /// The column for an override that changes a limit's number. Such an override names exact values.
    pub(super) fn for_key(attribute: &OverrideAttribute) -> Self {
        match Mask::parse(&attribute.value) {
            Some(mask) if attribute.is_masked => Self::Mask(mask.length()),
            Some(_) | None => Self::Text,
        }
    }

    /// The column for a block, which can also name a network.
    pub(super) fn for_block(attribute: &OverrideAttribute, rules: &AttributeRules) -> Self {
        match Self::for_key(attribute) {
            Self::Text if rules.is_address(&attribute.name) => Self::Network,
            column @ (Self::Text | Self::Mask(_) | Self::Network) => column,
        }
    }
}

/// An override in a table. The row repeats the fields that every matching check reads, which saves a cache miss.
#[derive(Debug)]
pub(super) struct Row {
    hash: u64,
    pub(super) id: OverrideId,
    /// What the override allows: a number of units, or unlimited.
    pub(super) number: TierNumber,
    /// In Unix milliseconds, or [`NEVER`].
    pub(super) expires_at_ms: u64,
    pub(super) entry: Arc<Override>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PrefixLength {
    is_ipv4: bool,
    bits: u8,
}

impl OverrideTable {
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

    /// Its overrides, possibly repeated.
    pub(super) fn overrides(&self) -> impl Iterator<Item = &Override> {
        self.rows.iter().map(|row| &*row.entry)
    }

    pub(super) fn insert(&mut self, entry: &Arc<Override>) {
        if let Some(network) = self.network_of(entry) {
            let length = PrefixLength {
                is_ipv4: network.addr().is_ipv4(),
                bits: network.prefix_len(),
            };
            if !self.prefix_lengths.contains(&length) {
                self.prefix_lengths.push(length);
            }
        }
        for hash in self.row_hashes(entry) {
            let row = Row {
                hash,
                id: entry.id,
                number: entry.value,
                expires_at_ms: entry.expires_at_ms.unwrap_or(NEVER),
                entry: Arc::clone(entry),
            };
            self.rows.insert_unique(hash, row, |row| row.hash);
        }
    }

    pub(super) fn remove(&mut self, entry: &Override) {
        for hash in self.row_hashes(entry) {
            let is_its_row = |row: &Row| row.hash == hash && row.id == entry.id;
            if let Ok(row) = self.rows.find_entry(hash, is_its_row) {
                row.remove();
            }
        }
    }

    /// Visits the overrides that match a check's attributes and have not expired. `known_key` is the key of the check's
    /// counter under the table's limit, if the caller has it.
    #[inline]
    pub(super) fn for_each_match<'t>(
        &'t self,
        attributes: &Attributes<'_>,
        known_key: Option<KeyHash>,
        unix_ms: u64,
        visit: impl FnMut(&'t Row),
    ) {
        if let Some(value_hash) = self.value_hash_of_check(attributes, known_key) {
            self.for_each_row(value_hash, attributes, unix_ms, visit);
        }
    }

    /// Visits the blocks that match another reading of a check's path or method than the one in its key.
    #[inline]
    pub(super) fn for_each_match_of_other_readings<'t>(
        &'t self,
        attributes: &Attributes<'_>,
        unix_ms: u64,
        mut visit: impl FnMut(&'t Row),
    ) {
        let is_routed =
            |name: &String| name == "path" || name == "method" || is_route_attribute(name);
        if !attributes.are_proxied() || !self.limit.key_parts().flatten().any(is_routed) {
            return;
        }
        let readings = attributes.each_reading();
        for reading in &readings {
            self.for_each_match(reading, None, unix_ms, &mut visit);
        }
        if attributes.may_ignore_case() {
            let hashes = readings
                .iter()
                .map(|it| self.hash_attributes(it, Case::Ignored));
            let as_sent = self.hash_attributes(attributes, Case::Ignored);
            for value_hash in hashes.chain([as_sent]).flatten() {
                self.for_each_row(value_hash, attributes, unix_ms, &mut visit);
            }
        }
    }

    /// Visits the unexpired rows with this value hash whose network, if they have one, contains the check's address.
    #[inline]
    fn for_each_row<'t>(
        &'t self,
        value_hash: u64,
        attributes: &Attributes<'_>,
        unix_ms: u64,
        mut visit: impl FnMut(&'t Row),
    ) {
        let Some(network_attribute) = self.network_attribute() else {
            self.unexpired_rows(value_hash, unix_ms).for_each(visit);
            return;
        };
        let text = attributes.value(network_attribute);
        let Some(address) = text.and_then(|it| parse_address(it.trim_ascii())) else {
            return;
        };
        let lengths = self.prefix_lengths.iter();
        for length in lengths.filter(|it| it.is_ipv4 == address.is_ipv4()) {
            let hash = mix_network(value_hash, address, length.bits);
            for row in self.unexpired_rows(hash, unix_ms) {
                // The value hash is a keyed SipHash, and is trusted. The cheap mix can collide, so test the network.
                let network = self.network_of(&row.entry);
                if network.is_some_and(|it| it.contains(&address)) {
                    visit(row);
                }
            }
        }
    }

    #[inline]
    fn unexpired_rows(&self, hash: u64, unix_ms: u64) -> impl Iterator<Item = &Row> {
        let candidates = self.rows.iter_hash(hash);
        candidates.filter(move |row| row.hash == hash && row.expires_at_ms > unix_ms)
    }

    /// The hashes under which an override is stored: one for each distinct [`Spelling`], and one for a router that
    /// ignores the case of a `path`.
    fn row_hashes(&self, entry: &Override) -> SmallVec<u64, 2> {
        let row_hash = |spelling, case| {
            let value_hash = self.value_hash_of_override(entry, spelling, case);
            match self.network_of(entry) {
                Some(network) => mix_network(value_hash, network.addr(), network.prefix_len()),
                None => value_hash,
            }
        };
        let mut hashes = SmallVec::from([
            row_hash(Spelling::Stored, Case::Sensitive),
            row_hash(Spelling::Http, Case::Sensitive),
        ]);
        if entry.attribute("path").is_some() {
            hashes.push(row_hash(Spelling::Http, Case::Ignored));
        }
        hashes.dedup();
        hashes
    }

    /// Must equal [`Self::hash_attributes`] of a matching check. Both add each column's canonical value or its mask.
    fn value_hash_of_override(&self, entry: &Override, spelling: Spelling, case: Case) -> u64 {
        if !self.has_value_columns() {
            return NO_VALUES;
        }
        let mut key = self.limit.key_builder().start_key();
        for (attribute, column) in entry.key_attributes(&self.limit).iter().zip(&self.columns) {
            let name = self.limit.key_builder().counted_name(&attribute.name);
            let stored = attribute.value.as_str();
            match column {
                Column::Text => {
                    let value = lookup_form(name, stored, spelling, &self.limit);
                    add_text(&mut key, name, &value, case);
                }
                Column::Mask(_) => match Mask::parse(stored) {
                    Some(mask) => key.add_mask(name, mask),
                    // Unreachable: an override gets a mask column only if its mask parses.
                    None => key.skip_attribute(),
                },
                Column::Network => key.skip_attribute(),
            }
        }
        key.finish().low()
    }

    /// `None` if the check lacks the attribute of a column.
    #[inline]
    fn value_hash_of_check(
        &self,
        attributes: &Attributes<'_>,
        known_key: Option<KeyHash>,
    ) -> Option<u64> {
        if !self.has_value_columns() {
            return Some(NO_VALUES);
        }
        // An override of `/Reports/` must find the key `/reports`.
        if attributes.folding_router().is_some() && self.limit.key().iter().any(|it| it == "path") {
            return self.hash_attributes(attributes, Case::Ignored);
        }
        match known_key {
            // If all columns are text, the value hash is part of the counter's key, and need not be computed again.
            Some(key) if self.columns.iter().all(|it| *it == Column::Text) => Some(key.low()),
            Some(_) | None => self.hash_attributes(attributes, Case::Sensitive),
        }
    }

    fn hash_attributes(&self, attributes: &Attributes<'_>, case: Case) -> Option<u64> {
        let builder = self.limit.key_builder();
        let mut key = builder.start_key();
        for ((name, value), column) in builder.canonical_values(attributes).zip(&self.columns) {
            if value.is_empty() {
                return None;
            }
            match column {
                Column::Text => add_text(&mut key, name, &value, case),
                Column::Mask(length) => {
                    // A real check has the credential. An operator who inspects a key may pass its mask instead.
                    let given = builder.masker().pasted_mask(name, attributes);
                    let mask = given.unwrap_or_else(|| Mask::of(&value, &self.hash_key));
                    match length {
                        MaskLength::Short => key.add_mask(name, mask.short()),
                        MaskLength::Full => key.add_mask(name, mask),
                    }
                }
                Column::Network => key.skip_attribute(),
            }
        }
        Some(key.finish().low())
    }

    fn has_value_columns(&self) -> bool {
        !matches!(self.columns.as_slice(), [] | [Column::Network])
    }

    fn network_attribute(&self) -> Option<&str> {
        let position = self.columns.iter().position(|it| *it == Column::Network)?;
        self.limit.key().get(position).map(String::as_str)
    }

    fn network_of(&self, entry: &Override) -> Option<IpNet> {
        parse_network(&entry.attribute(self.network_attribute()?)?.value)
    }
}

/// Adds a text column. A path whose case is ignored also loses its trailing slash. It is hashed in two parts, so that it
/// never equals one whose case counts.
fn add_text(key: &mut PartialKey, name: &str, value: &str, case: Case) {
    if case == Case::Ignored && name == "path" {
        key.add_value(name, "");
        key.add_value(name, &without_trailing_slash(value).to_ascii_lowercase());
    } else {
        key.add_value(name, value);
    }
}

/// Mixes the network of this length around `address` into a hash, by Fibonacci hashing.
#[inline]
fn mix_network(hash: u64, address: IpAddr, length: u8) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let length_in_top_byte = u64::from(length).rotate_right(8);
    let mixed = (network_bits(address, length) ^ length_in_top_byte).wrapping_mul(GOLDEN_RATIO);
    hash ^ mixed ^ (mixed >> 32)
}

/// The first `length` bits of an address. If there are more than 64, XOR combines the two halves.
#[inline]
fn network_bits(address: IpAddr, length: u8) -> u64 {
    match address {
        IpAddr::V4(address) => {
            let host_bits = Ipv4Addr::BITS.saturating_sub(length.into());
            u64::from(address.to_bits()).unbounded_shr(host_bits)
        }
        IpAddr::V6(address) => {
            let host_bits = Ipv6Addr::BITS.saturating_sub(length.into());
            let bits = address.to_bits().unbounded_shr(host_bits);
            let low_half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
            low_half(bits >> 64).swap_bytes() ^ low_half(bits)
        }
    }
}
