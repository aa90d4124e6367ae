//! Why the QUIC endpoint could not start or dial, and which of those failures may be transient.

use quinn::{ConnectionError, TransportErrorCode};
use thiserror::Error;
use tollgate_limit::NodeId;

use super::{close::CloseCode, tls::TlsError};

/// The endpoint could not be started.
#[derive(Debug, Error)]
pub enum TransportError {
    /// TLS cannot be configured.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The socket does not work.
    #[error("the UDP socket does not work")]
    Socket(#[from] std::io::Error),
}

/// A dial failed. It has no side effects, so a retry is safe, although some causes are permanent.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DialError {
    /// The address cannot be dialled from this socket, or the endpoint is closed.
    #[error("cannot dial: {0}")]
    Cannot(#[from] quinn::ConnectError),
    /// There was no response within [`CONNECT_TIMEOUT`](super::CONNECT_TIMEOUT).
    #[error("the connection attempt timed out")]
    TimedOut,
    /// The handshake failed: the CA or cluster differs, or the remote side refused this node.
    #[error("the handshake failed: {0}")]
    Handshake(#[from] ConnectionError),
    /// Another node is at that address.
    #[error("the node '{found}' answered")]
    OtherNode {
        /// The id in its certificate.
        found: NodeId,
    },
    /// This node is at that address.
    #[error("this node itself answered")]
    Itself,
    /// Another process with this node's id is at that address, which is a configuration error.
    #[error("another node with this node's name answered")]
    SameName,
}

impl DialError {
    /// Whether the error may be transient, as after a network fault, a restart or an overload.
    #[must_use]
    pub fn may_heal(&self) -> bool {
        match self {
            Self::TimedOut | Self::Cannot(_) => true,
            Self::Handshake(error) => may_heal(error),
            Self::OtherNode { .. } | Self::Itself | Self::SameName => false,
        }
    }
}

/// Whether the cause of a closed connection may be transient.
pub(crate) fn may_heal(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::TimedOut
        | ConnectionError::Reset
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => true,
        ConnectionError::ApplicationClosed(_) => {
            let code = CloseCode::of(error);
            code != Some(CloseCode::Refused) && code != Some(CloseCode::Malformed)
        }
        ConnectionError::ConnectionClosed(closed) => TRANSIENT_CODES.contains(&closed.error_code),
        ConnectionError::TransportError(_) | ConnectionError::VersionMismatch => false,
    }
}

/// The codes with which an overloaded or stopping peer aborts a handshake.
const TRANSIENT_CODES: [TransportErrorCode; 4] = [
    TransportErrorCode::NO_ERROR,
    TransportErrorCode::INTERNAL_ERROR,
    TransportErrorCode::CONNECTION_REFUSED,
    TransportErrorCode::APPLICATION_ERROR,
];
