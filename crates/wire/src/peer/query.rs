//! The queries that a node sends to all members for an operator, and their replies.
//!
//! The caller opens a new stream, and sends a hello and one [`Query`]. The peer responds with one [`QueryReply`], or
//! with a fault if it cannot read the query. A new query therefore needs no new protocol version, and a reply that
//! changes needs a new query.

use std::fmt;

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, SeqAccess, Visitor},
};
use tollgate_limit::KeyHash;

use super::{
    TrafficSnapshot,
    as_tuple::{self, AsTuple as _},
    history::{Erasure, HistoryQuery, HistoryReply},
    sharing::TenantSnapshot,
    tag,
};
use crate::codec::{self, CodecError};

/// The whole of [`Query::Health`]. It has the bytes of 0.11.0, so that `status` and `wait` work during an upgrade.
const HEALTH_QUERY: [u8; 2] = [tag::HEALTH, 2];
/// The start of its reply.
const HEALTH_REPLY: [u8; 2] = [tag::HEALTH, 3];

/// What a node asks a member. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// What it contributes to the cluster's warnings.
    Health,
    /// Its recent events.
    Events,
    /// The checks that it has sampled for a tap's filter, which is a JSON object.
    Tap(#[serde(deserialize_with = "codec::text")] String),
    /// The checks that it has received.
    Traffic {
        /// The length of each step of the history.
        step_ms: u32,
        /// How long ago the last complete step ended. This aligns the steps of all nodes without comparing clocks.
        lag_ms: u32,
    },
    /// What it knows of the buckets and tenants of limits with `fair_by`.
    Tenants,
    /// A customer's refusals in its history.
    History(HistoryQuery),
    /// The counters that have these [aliases](tollgate_limit::Limit::alias_of).
    Aliases(
        #[serde(serialize_with = "as_tuple::serialize", deserialize_with = "keys")] Vec<KeyHash>,
    ),
    /// Removes everything from its history that has one of these attributes, each a name and a value. Without
    /// any, it only asks whether earlier erasures are saved.
    Erase(#[serde(deserialize_with = "codec::pairs")] Vec<(String, String)>),
    /// The next page of the sums of its usage records. The request is a JSON object.
    Usage(#[serde(deserialize_with = "codec::text")] String),
}

/// The reply to the [`Query`] of the same name. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// A [`HealthSnapshot`](super::health::HealthSnapshot) as JSON, so that releases can add fields.
    Health(String),
    /// A JSON array, or `null` if the member keeps no events.
    Events(String),
    /// A JSON object.
    Tap(String),
    Traffic(Box<TrafficSnapshot>),
    Tenants(TenantSnapshot),
    /// `None` if the member keeps no history.
    History(Option<Box<HistoryReply>>),
    /// Each alias that the member knows, and its counter's key.
    Aliases(#[serde(with = "as_tuple")] Vec<(KeyHash, KeyHash)>),
    Erase(Erasure),
    /// JSON, which is `null` if the member keeps no events.
    Usage(String),
}

impl Query {
    /// The most keys in one query.
    pub const MAX_KEYS: usize = 256;

    pub(super) fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        match *self == Self::Health {
            true => codec::put(body, &HEALTH_QUERY),
            false => codec::put(body, &(tag::QUERY, self)),
        }
    }

    /// Takes a query and its tag off a body. Returns `None` for a query of another release.
    pub(super) fn take(body: &mut &[u8]) -> Option<Self> {
        if let Some(rest) = body.strip_prefix(&HEALTH_QUERY) {
            *body = rest;
            return Some(Self::Health);
        }
        *body = body.strip_prefix(&[tag::QUERY])?;
        codec::take(body).ok()
    }
}

impl QueryReply {
    /// Appends the reply to a body. A traffic snapshot loses its shadow snapshot if very long keys make both too large.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it does not fit into a frame; part of it may have been appended.
    pub fn put(mut self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        if let Self::Health(json) = &self {
            return codec::put(body, &(HEALTH_REPLY, json));
        }
        let start = body.len();
        let written = codec::put(body, &(tag::QUERY, &self));
        if written.is_err()
            && let Self::Traffic(snapshot) = &mut self
            && snapshot.shadow.take().is_some()
        {
            body.truncate(start);
            return self.put(body);
        }
        written
    }

    /// Reads a reply. Returns `None` if the body is another response, such as a fault.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn read(body: &[u8]) -> Result<Option<Self>, CodecError> {
        if let Some(json) = body.strip_prefix(&HEALTH_REPLY) {
            return Ok(Some(Self::Health(codec::read_owned(json)?)));
        }
        body.strip_prefix(&[tag::QUERY])
            .map(codec::read_owned)
            .transpose()
    }
}

/// Reads at most [`Query::MAX_KEYS`] keys, and allocates nothing for a false length.
fn keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<KeyHash>, D::Error> {
    deserializer.deserialize_seq(KeysVisitor)
}

struct KeysVisitor;

impl<'de> Visitor<'de> for KeysVisitor {
    type Value = Vec<KeyHash>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut keys = Vec::new();
        while let Some(halves) = list.next_element()? {
            if keys.len() == Query::MAX_KEYS {
                return Err(A::Error::custom("too many keys"));
            }
            keys.push(KeyHash::from_tuple(halves));
        }
        Ok(keys)
    }
}
