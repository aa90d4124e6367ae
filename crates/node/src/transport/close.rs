//! The application close codes of QUIC connections.
//!
//! The numbers are part of the protocol: they never change their meaning.

use quinn::{Connection, ConnectionError, VarInt};

/// Why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CloseCode {
    /// The closing node is leaving the cluster.
    Leaving,
    /// The remote side is not authorized for this protocol. Redialling will not help.
    Refused,
    /// The remote side sent an invalid message, or named another node as the sender.
    Malformed,
    /// Another connection to the same node has replaced this one.
    Replaced,
    /// There are too many connections: dial again later.
    Busy,
}

impl CloseCode {
    /// The code for a close without an error. The protocol has no separate number for that, so `Replaced` is reused.
    pub(crate) const NORMAL: Self = Self::Replaced;

    /// The number on the wire.
    #[must_use]
    pub const fn code(self) -> VarInt {
        VarInt::from_u32(match self {
            Self::Leaving => 1,
            Self::Refused => 2,
            Self::Malformed => 3,
            Self::Replaced => 4,
            Self::Busy => 5,
        })
    }

    /// The default reason phrase, for logs.
    #[must_use]
    pub const fn reason(self) -> &'static [u8] {
        match self {
            Self::Leaving => b"leaving",
            Self::Refused => b"refused",
            Self::Malformed => b"malformed",
            Self::Replaced => b"replaced",
            Self::Busy => b"busy",
        }
    }

    /// Closes a connection with this code.
    pub fn close(self, connection: &Connection) {
        connection.close(self.code(), self.reason());
    }

    /// Closes a connection with this code and a reason phrase for the remote operator.
    pub fn close_saying(self, connection: &Connection, close_reason: &'static str) {
        connection.close(self.code(), close_reason.as_bytes());
    }

    /// The code with which the remote side closed a connection; `None` if it ended in another way.
    #[must_use]
    pub fn of(error: &ConnectionError) -> Option<Self> {
        let ConnectionError::ApplicationClosed(closed) = error else {
            return None;
        };
        [
            Self::Leaving,
            Self::Refused,
            Self::Malformed,
            Self::Replaced,
            Self::Busy,
        ]
        .into_iter()
        .find(|code| code.code() == closed.error_code)
    }
}
