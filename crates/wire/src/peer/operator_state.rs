//! The entries of the operator state, the messages that replicate them, and the blocks in which they are saved.
//!
//! A node sends [`StateMessage::Digest`] on its request stream. A peer whose own digest differs opens a new stream, and
//! sends a hello and [`Pull`](StateMessage::Pull). It receives any number of [`Entries`](StateMessage::Entries) and
//! then [`End`](StateMessage::End), and responds with its new digest.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tollgate_limit::{MAX_ATTRIBUTES, Override, OverrideAttribute, OverrideId, TierNumber};

use super::tag;
use crate::codec::{self, CodecError};

/// The first byte of a saved block.
const BLOCK_FORMAT: u8 = 1;

/// One entry of the operator state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateEntry {
    /// An override's id, or a number below [`OverrideId::FIRST`] for a switch.
    pub id: u64,
    /// The write that produced it.
    pub version: StateVersion,
    /// Its value.
    pub value: StateValue,
}

/// Identifies a write. The greater version wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateVersion {
    /// The Unix time of the write in milliseconds, or one more than in the version that it replaced if that is greater.
    pub millis: u64,
    /// The node that wrote it.
    pub node: String,
    /// That node's boot; 0 for a switch.
    pub boot: u64,
}

/// The value of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateValue {
    /// The override was removed or has expired.
    Tombstone,
    /// Whether a switch is on.
    Switch(bool),
    /// An override.
    Override(Arc<Override>),
}

/// A message that replicates the operator state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateMessage {
    /// The digest of the sender's entries; 0 if it has none. It has no response.
    Digest(u64),
    /// Requests the entries that the sender may lack, given the digest of each of its buckets.
    Pull(Vec<u64>),
    /// Part of the response to a pull.
    Entries(Vec<Arc<StateEntry>>),
    /// The end of that response.
    End,
}

/// The wire form of an entry's value. Only append variants. An override is followed by its attributes.
#[derive(Serialize, Deserialize)]
enum RawValue<'a> {
    Tombstone,
    Switch(bool),
    Override {
        #[serde(borrow)]
        policy: Option<&'a str>,
        limit: Option<&'a str>,
        /// `None` is unlimited.
        value: Option<u64>,
        set_at_ms: u64,
        expires_at_ms: Option<u64>,
        note: &'a str,
    },
}

impl StateVersion {
    /// A version with these fields.
    #[must_use]
    pub const fn new(millis: u64, node: String, boot: u64) -> Self {
        Self { millis, node, boot }
    }
}

impl StateEntry {
    /// The most entries in one message or block. That many of the largest valid overrides fit into a frame.
    pub const MAX_BATCH: usize = 256;

    /// An entry with these fields.
    #[must_use]
    pub const fn new(id: u64, version: StateVersion, value: StateValue) -> Self {
        Self { id, version, value }
    }

    /// Its override, if it holds one.
    #[must_use]
    pub const fn as_override(&self) -> Option<&Arc<Override>> {
        match &self.value {
            StateValue::Override(value) => Some(value),
            StateValue::Tombstone | StateValue::Switch(_) => None,
        }
    }

    /// Encodes entries as a block for the disk.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] for more than [`MAX_BATCH`](Self::MAX_BATCH) entries.
    pub fn to_block(entries: &[Arc<Self>]) -> Result<Vec<u8>, CodecError> {
        let mut block = vec![BLOCK_FORMAT];
        codec::put_list(&mut block, Self::MAX_BATCH, entries, put_entry)?;
        Ok(block)
    }

    /// Decodes a block from the disk.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed or has another format.
    pub fn from_block(block: &[u8]) -> Result<Vec<Arc<Self>>, CodecError> {
        let body = block.strip_prefix(&[BLOCK_FORMAT]);
        let mut body = body.ok_or(CodecError::Malformed)?;
        let entries = codec::take_list(&mut body, Self::MAX_BATCH, take_entry)?;
        codec::end(body)?;
        Ok(entries)
    }
}

impl StateMessage {
    /// The version byte of its frame.
    pub const VERSION: u8 = 3;
    /// The number of buckets in a pull. An entry's bucket is the top byte of its id.
    pub const BUCKETS: usize = 256;

    /// Appends the message to a body.
    ///
    /// # Errors
    /// [`CodecError::TooLarge`] if it exceeds a bound; part of it may have been appended.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        let start = body.len();
        match self {
            Self::Digest(digest) => codec::put(body, &(tag::OPERATOR_STATE, 0_u8, digest))?,
            Self::Pull(digests) => {
                body.extend([tag::OPERATOR_STATE, 1]);
                codec::put_list(body, Self::BUCKETS, digests, codec::put)?;
            }
            Self::Entries(entries) => {
                body.extend([tag::OPERATOR_STATE, 2]);
                codec::put_list(body, StateEntry::MAX_BATCH, entries, put_entry)?;
            }
            Self::End => body.extend([tag::OPERATOR_STATE, 3]),
        }
        codec::fits(body.len().saturating_sub(start))
    }

    /// Reads a message. Returns `None` if the body is another kind of request.
    ///
    /// # Errors
    /// [`CodecError`] if it is malformed.
    pub fn read(body: &[u8]) -> Result<Option<Self>, CodecError> {
        let Some(mut body) = body.strip_prefix(&[tag::OPERATOR_STATE]) else {
            return Ok(None);
        };
        let message = Self::take(&mut body)?;
        codec::end(body)?;
        Ok(Some(message))
    }

    /// Takes a message off a body that starts after its tag.
    pub(super) fn take(body: &mut &[u8]) -> Result<Self, CodecError> {
        Ok(match codec::take::<u8>(body)? {
            0 => Self::Digest(codec::take(body)?),
            1 => Self::Pull(codec::take_list(body, Self::BUCKETS, |it| codec::take(it))?),
            2 => Self::Entries(codec::take_list(body, StateEntry::MAX_BATCH, take_entry)?),
            3 => Self::End,
            _ => return Err(CodecError::Malformed),
        })
    }
}

fn put_entry(body: &mut Vec<u8>, entry: &Arc<StateEntry>) -> Result<(), CodecError> {
    let StateVersion { millis, node, boot } = &entry.version;
    codec::put(body, &(entry.id, millis, node, boot))?;
    let value = match &entry.value {
        StateValue::Tombstone => return codec::put(body, &RawValue::Tombstone),
        StateValue::Switch(on) => return codec::put(body, &RawValue::Switch(*on)),
        StateValue::Override(value) => value,
    };
    let raw = RawValue::Override {
        policy: value.policy.as_deref(),
        limit: value.limit.as_deref(),
        value: match value.value {
            TierNumber::Units(units) => Some(units),
            TierNumber::Unlimited => None,
        },
        set_at_ms: value.set_at_ms,
        expires_at_ms: value.expires_at_ms,
        note: &value.note,
    };
    codec::put(body, &raw)?;
    codec::put_list(body, MAX_ATTRIBUTES, &value.attributes, |body, it| {
        codec::put(body, &(&it.name, &it.value, it.is_masked))
    })
}

fn take_entry(body: &mut &[u8]) -> Result<Arc<StateEntry>, CodecError> {
    let (id, millis, node, boot, raw): (u64, u64, &str, u64, RawValue<'_>) = codec::take(body)?;
    let is_switch = matches!(raw, RawValue::Switch(_));
    if node.len() > tollgate_limit::NodeId::MAX_LENGTH || is_switch != (id < OverrideId::FIRST) {
        return Err(CodecError::Malformed);
    }
    let value = match raw {
        RawValue::Tombstone => StateValue::Tombstone,
        RawValue::Switch(on) => StateValue::Switch(on),
        RawValue::Override {
            policy,
            limit,
            value,
            set_at_ms,
            expires_at_ms,
            note,
        } => {
            let mut new = Override::new(OverrideId::new(id));
            (new.policy, new.limit) = (policy.map(str::to_owned), limit.map(str::to_owned));
            new.value = value.map_or(TierNumber::Unlimited, TierNumber::Units);
            (new.set_at_ms, new.expires_at_ms) = (set_at_ms, expires_at_ms);
            note.clone_into(&mut new.note);
            new.attributes = codec::take_list(body, MAX_ATTRIBUTES, |body| {
                let (name, value, is_masked): (&str, &str, bool) = codec::take(body)?;
                Ok(OverrideAttribute::new(name.into(), value.into(), is_masked))
            })?;
            new.attributes.shrink_to_fit();
            StateValue::Override(Arc::new(new))
        }
    };
    let version = StateVersion::new(millis, node.to_owned(), boot);
    Ok(Arc::new(StateEntry { id, version, value }))
}
