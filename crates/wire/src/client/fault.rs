//! Faults: the error responses of the client protocol.

use std::fmt;

use crate::{client::answer::RawReply, codec::CodecError};

/// The response to a request that is malformed, invalid or cannot be served. Nothing was counted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The kind of fault.
    pub kind: FaultKind,
    /// The invalid field, if any.
    pub field: Option<String>,
    /// A human-readable description of the problem and its remedy.
    pub message: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.field {
            Some(field) => write!(f, "{field}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// The kind of a [`Fault`]. Only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FaultKind {
    /// The request cannot be decoded.
    Malformed,
    /// The node does not support the frame's version or request type: it is older than the client.
    UnsupportedVersion,
    /// A field is missing or out of range.
    BadRequest,
    /// No such policy is configured.
    UnknownPolicy,
    /// Inline limits are disabled on the node.
    InlineOff,
    /// The request exceeds the size limit.
    TooLarge,
    /// The node cannot serve the request now. Retry, or use another node.
    Unavailable,
    /// A kind that this version does not know.
    Other,
}

impl FaultKind {
    pub(super) const fn code(self) -> u8 {
        match self {
            Self::Malformed => 0,
            Self::UnsupportedVersion => 1,
            Self::BadRequest => 2,
            Self::UnknownPolicy => 3,
            Self::InlineOff => 4,
            Self::TooLarge => 5,
            Self::Unavailable => 6,
            Self::Other => u8::MAX,
        }
    }

    pub(super) const fn from_code(code: u8) -> Self {
        match code {
            0 => Self::Malformed,
            1 => Self::UnsupportedVersion,
            2 => Self::BadRequest,
            3 => Self::UnknownPolicy,
            4 => Self::InlineOff,
            5 => Self::TooLarge,
            6 => Self::Unavailable,
            // 7 to 9 are the codes of `Rejection`.
            _ => Self::Other,
        }
    }
}

/// Appends a fault to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] if it does not fit into a frame.
pub fn put_fault(body: &mut Vec<u8>, fault: &Fault) -> Result<(), CodecError> {
    super::put_bounded(
        body,
        &RawReply::Fault {
            kind: fault.kind.code(),
            field: fault.field.as_deref(),
            message: &fault.message,
        },
    )
}
