//! A member's identity, as carried by gossip and in copied member lists.
//!
//! It ends in a length-prefixed tail for later fields, which older nodes pass on unchanged. Decoding
//! validates every bound, and needs the bytes in one contiguous buffer.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use tollgate_limit::NodeId;

use crate::codec::CodecError;

/// The longest tail, in bytes.
pub const MAX_TAIL: usize = 256;

/// A node's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// It owns no slots yet.
    Joining,
    /// It owns its share of slots.
    Active,
    /// It is handing off its slots.
    Leaving,
}

impl Phase {
    /// Its name in responses and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Leaving => "leaving",
        }
    }
}

/// Identifies one run of a node process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BootId(pub u64);

/// A member's name, addresses, weight and phase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Its name, stable over restarts.
    pub node: NodeId,
    /// Its current boot.
    pub boot: BootId,
    /// Increases with every start and every renewal of the identity. The higher generation wins.
    pub generation: u64,
    /// Where peers reach it.
    pub peer: SocketAddr,
    /// Where its HTTP interface listens.
    pub api: SocketAddr,
    /// Its share of slots, relative to the others', at least 1.
    pub weight: u8,
    /// The newest version of the peer protocol that it supports.
    pub newest_version: u8,
    /// The oldest version of the peer protocol that it supports.
    pub oldest_version: u8,
    /// Its lifecycle phase.
    pub phase: Phase,
    /// Fields added by later versions; at most [`MAX_TAIL`] bytes.
    pub tail: Vec<u8>,
}

impl Identity {
    /// The address at which peers reach the member, which is the field [`peer`](Self::peer).
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.peer
    }

    /// The hash of the member's zone, if it has one.
    #[must_use]
    pub fn zone(&self) -> Option<ZoneId> {
        let field = self.tail.strip_prefix(&ZONE_FIELD)?;
        Some(ZoneId(u64::from_le_bytes(*field.first_chunk()?)))
    }

    /// Replaces the tail with one that holds this zone.
    pub fn set_zone(&mut self, zone: ZoneId) {
        self.tail = [ZONE_FIELD.as_slice(), &zone.0.to_le_bytes()].concat();
    }
}

/// The hash of a zone's name. Gossip carries it instead of the name, which may be long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ZoneId(u64);

impl ZoneId {
    /// Wraps a hash.
    #[must_use]
    pub const fn new(hash: u64) -> Self {
        Self(hash)
    }

    /// The hash.
    #[must_use]
    pub const fn hash(self) -> u64 {
        self.0
    }
}

/// The tag and length of the zone. A tail is a list of such fields, in the order of their tags.
const ZONE_FIELD: [u8; 2] = [1, 8];

/// The wire form of an [`Identity`], borrowing its name and tail.
#[derive(Serialize, Deserialize)]
struct RawIdentity<'a> {
    node: &'a str,
    boot: BootId,
    generation: u64,
    peer: SocketAddr,
    api: SocketAddr,
    weight: u8,
    newest_version: u8,
    oldest_version: u8,
    phase: Phase,
    tail: &'a [u8],
}

impl Serialize for Identity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let raw = RawIdentity {
            node: self.node.as_str(),
            boot: self.boot,
            generation: self.generation,
            peer: self.peer,
            api: self.api,
            weight: self.weight,
            newest_version: self.newest_version,
            oldest_version: self.oldest_version,
            phase: self.phase,
            tail: &self.tail,
        };
        raw.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Identity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = RawIdentity::deserialize(deserializer)?;
        raw.try_into().map_err(D::Error::custom)
    }
}

impl TryFrom<RawIdentity<'_>> for Identity {
    type Error = CodecError;

    fn try_from(raw: RawIdentity<'_>) -> Result<Self, CodecError> {
        let is_version_range_valid = raw.oldest_version <= raw.newest_version;
        if raw.weight == 0 || raw.tail.len() > MAX_TAIL || !is_version_range_valid {
            return Err(CodecError::Malformed);
        }
        Ok(Self {
            node: NodeId::new(raw.node).ok_or(CodecError::Malformed)?,
            boot: raw.boot,
            generation: raw.generation,
            peer: raw.peer,
            api: raw.api,
            weight: raw.weight,
            newest_version: raw.newest_version,
            oldest_version: raw.oldest_version,
            phase: raw.phase,
            tail: raw.tail.to_vec(),
        })
    }
}
