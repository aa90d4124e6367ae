//! The messages about slot tokens on a replication stream.
//!
//! `tollgate_cluster::SlotTokens` explains the protocol.

use serde::{Deserialize, Serialize};
use tollgate_limit::SlotSet;

use super::slots::{put_slots, read_slots};
use crate::codec::{self, CodecError};

/// The version byte of these frames.
pub const VERSION: u8 = 6;

/// A message from a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenOrder {
    /// Precedes a `Take`: the epoch that grants must name from now on. Without one, the follower gets no tokens.
    Epoch(Option<u64>),
    RollCall(RollCallRequest),
}

/// A message from the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenDelivery {
    /// The tokens that come with the next `Final`.
    Grant(Grant),
    RollCall(RollCallResponse),
}

/// Tokens on their way to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Grant {
    /// The recipient's epoch, as the sender knew it when it gave the tokens up.
    pub epoch: u64,
    pub slots: SlotSet,
}

/// Asks a member which of these slots it claims.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RollCallRequest {
    /// A number that the response repeats.
    pub round: u64,
    /// A digest of the caller's members.
    pub members: u64,
    /// In the second round: the version in this member's first response.
    pub first_version: Option<u64>,
    pub slots: SlotSet,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RollCallResponse {
    pub round: u64,
    /// Changes whenever the sender's members or slots do.
    pub version: u64,
    pub standing: Standing,
    /// The requested slots for which the caller may not create tokens.
    pub claimed: SlotSet,
}

/// A node's evidence that its members are the whole cluster. Only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Standing {
    /// One of its seeds is silent, or it is in a minority.
    Unproven,
    /// All its seeds are members.
    SeedsMet,
    /// It belongs to a cluster that has had tokens.
    Established,
}

impl TokenOrder {
    /// Appends the message to a body.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        match self {
            Self::Epoch(epoch) => codec::put(body, &(0_u8, epoch)),
            Self::RollCall(request) => {
                let head = (1_u8, request.round, request.members, request.first_version);
                codec::put(body, &head)?;
                put_slots(body, &request.slots)
            }
        }
    }

    pub fn read(mut body: &[u8]) -> Result<Self, CodecError> {
        let body = &mut body;
        let order = match codec::take(body)? {
            0_u8 => Self::Epoch(codec::take(body)?),
            1 => Self::RollCall(RollCallRequest {
                round: codec::take(body)?,
                members: codec::take(body)?,
                first_version: codec::take(body)?,
                slots: read_slots(body)?,
            }),
            _ => return Err(CodecError::Malformed),
        };
        codec::end(body)?;
        Ok(order)
    }
}

impl TokenDelivery {
    /// Appends the message to a body.
    pub fn put(&self, body: &mut Vec<u8>) -> Result<(), CodecError> {
        match self {
            Self::Grant(grant) => {
                codec::put(body, &(0_u8, grant.epoch))?;
                put_slots(body, &grant.slots)
            }
            Self::RollCall(response) => {
                let head = (1_u8, response.round, response.version, response.standing);
                codec::put(body, &head)?;
                put_slots(body, &response.claimed)
            }
        }
    }

    pub fn read(mut body: &[u8]) -> Result<Self, CodecError> {
        let body = &mut body;
        let delivery = match codec::take(body)? {
            0_u8 => Self::Grant(Grant {
                epoch: codec::take(body)?,
                slots: read_slots(body)?,
            }),
            1 => Self::RollCall(RollCallResponse {
                round: codec::take(body)?,
                version: codec::take(body)?,
                standing: codec::take(body)?,
                claimed: read_slots(body)?,
            }),
            _ => return Err(CodecError::Malformed),
        };
        codec::end(body)?;
        Ok(delivery)
    }
}
