//! A hash table of overrides that have the same attribute names, so that one lookup finds those that match a check.
//!
//! An *override* changes a limit for checks with given attribute values. A value is text, an IP
//! network, or a *mask* (a credential's hash). The override is stored under its *fingerprint*, a
//! keyed hash of its values. If all are text, that is the low half of the counter's key, which a
//! check has computed already. An address does not say which network to look up, so a table of
//! networks is probed once for each prefix length that it contains.

use std::sync::Arc;

use hashbrown::HashTable;
use ipnet::IpNet;
use smallvec::SmallVec;

use super::{Override, OverrideAttribute};
use crate::{
    key::{HashKey, KeyHash},
    policy::{Limit, attribute_comparison::Field, parse_network},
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
    /// The limit whose key attributes are the columns. It also normalises a check's values.
    pub(super) limit: Arc<Limit>,
    /// Empty if the table holds the override of all keys.
    pub(super) columns: Vec<Column>,
    hash_key: HashKey,
    /// Whether each prefix length in use is for IPv4, and the length.
    prefixes: Vec<(bool, u8)>,
    rows: HashTable<Row>,
}

#[derive(Debug)]
struct Row {
    fingerprint: u64,
    network: Option<IpNet>,
    value: Arc<Override>,
}

impl Table {
    pub(super) const fn new(limit: Arc<Limit>, columns: Vec<Column>, hash_key: HashKey) -> Self {
        Self {
            limit,
            columns,
            hash_key,
            prefixes: Vec::new(),
            rows: HashTable::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The masks that its overrides store.
    pub(super) fn masks(&self) -> impl Iterator<Item = &str> {
        let attributes = self.rows.iter().flat_map(|row| &row.value.attributes);
        let masked = attributes.filter(|it| it.is_masked);
        masked.map(|it| it.value.as_str())
    }

    pub(super) fn insert(&mut self, value: &Arc<Override>) {
        for (fingerprint, network) in self.fingerprints(value) {
            let prefix = network.map(|it| (it.addr().is_ipv4(), it.prefix_len()));
            let unknown = prefix.filter(|it| !self.prefixes.contains(it));
            self.prefixes.extend(unknown);
            let row = Row {
                fingerprint,
                network,
                value: Arc::clone(value),
            };
            self.rows
                .insert_unique(fingerprint, row, |it| it.fingerprint);
        }
    }

    pub(super) fn remove(&mut self, value: &Override) {
        for (fingerprint, _) in self.fingerprints(value) {
            let is_it = |row: &Row| row.fingerprint == fingerprint && row.value.id == value.id;
            if let Ok(row) = self.rows.find_entry(fingerprint, is_it) {
                row.remove();
            }
        }
    }

    /// The fingerprints of an override's values as written, and as normalised in an HTTP request if that differs.
    fn fingerprints(&self, value: &Override) -> SmallVec<[(u64, Option<IpNet>); 2]> {
        let mut hashers = [(); 2].map(|()| self.limit.key_hasher());
        let mut network = None;
        for (at, (name, column)) in self.limit.key().iter().zip(&self.columns).enumerate() {
            let attribute = value.attributes.iter().find(|it| it.name == *name);
            let text = attribute.map_or("", |it| it.value.as_str());
            match (column, Mask::parse(text)) {
                (Column::Network, _) => network = parse_network(text),
                (Column::Mask(_), Some(mask)) => {
                    hashers.iter_mut().for_each(|it| mask.hash(it.at(at)));
                }
                (Column::Text | Column::Mask(_), _) => {
                    let spellings = Field::new(name, self.limit.rules()).spellings(text);
                    for (hasher, spelling) in hashers.iter_mut().zip(spellings) {
                        hasher
                            .at(at)
                            .part(self.limit.counted_value(name, &spelling).as_bytes());
                    }
                }
            }
        }
        let finish = |fingerprint| match self.columns.as_slice() {
            [] | [Column::Network] => 0,
            _ => fingerprint,
        };
        let mut all: SmallVec<_> = hashers
            .iter()
            .map(|it| (with_network(finish(it.fingerprint()), network), network))
            .collect();
        all.dedup();
        all
    }

    /// Visits the overrides that match a check's attributes, whether or not they have expired. `key` is the
    /// check's key under the table's limit, if it is known.
    pub(super) fn find<'t>(
        &'t self,
        attributes: &Attributes<'_>,
        key: Option<KeyHash>,
        mut visit: impl FnMut(&'t Arc<Override>),
    ) {
        let Some(values) = self.hash_values(attributes, key) else {
            return;
        };
        let mut probe = |network| {
            let fingerprint = with_network(values, network);
            for row in self.rows.iter_hash(fingerprint) {
                if row.fingerprint == fingerprint && row.network == network {
                    visit(&row.value);
                }
            }
        };
        let mut columns = self.limit.key().iter().zip(&self.columns);
        let Some((name, _)) = columns.find(|(_, it)| **it == Column::Network) else {
            return probe(None);
        };
        let value = attributes.value(name);
        let Some(address) = value.and_then(|it| parse_address(it.trim_ascii())) else {
            return;
        };
        for &(is_ipv4, length) in &self.prefixes {
            if is_ipv4 == address.is_ipv4() {
                probe(IpNet::new(address, length).ok().map(|it| it.trunc()));
            }
        }
    }

    /// Hashes a check's values of all columns but the network. `None` if the check lacks one.
    fn hash_values(&self, attributes: &Attributes<'_>, key: Option<KeyHash>) -> Option<u64> {
        if matches!(self.columns.as_slice(), [] | [Column::Network]) {
            return Some(0);
        }
        if let Some(key) = key.filter(|_| self.columns.iter().all(|it| *it == Column::Text)) {
            return Some(key.low());
        }
        let mut hasher = self.limit.key_hasher();
        let values = self.limit.counted_key(attributes);
        for (at, ((name, value), column)) in values.zip(&self.columns).enumerate() {
            match column {
                _ if value.is_empty() => return None,
                Column::Text => hasher.at(at).part(value.as_bytes()),
                Column::Mask(digits) => {
                    let mask = attributes.mask(name);
                    let mask = mask.unwrap_or_else(|| Mask::of(&value, &self.hash_key));
                    mask.shortened(*digits).hash(hasher.at(at));
                }
                Column::Network => {}
            }
        }
        Some(hasher.fingerprint())
    }
}

/// Mixes a network into a fingerprint. This hash is cheap and can collide, so a row also stores its network.
fn with_network(fingerprint: u64, network: Option<IpNet>) -> u64 {
    let half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
    let (bits, length) = match network {
        None => return fingerprint,
        Some(IpNet::V4(it)) => (u64::from(it.addr().to_bits()), it.prefix_len()),
        Some(IpNet::V6(it)) => {
            let bits = it.addr().to_bits();
            (half(bits >> 64).swap_bytes() ^ half(bits), it.prefix_len())
        }
    };
    let mixed = (bits ^ u64::from(length).rotate_right(8)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    fingerprint ^ mixed ^ (mixed >> 32)
}
