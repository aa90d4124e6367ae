//! What is said: frames, and the messages in them.
//!
//! The only crate that names bincode, so that another encoding is a change of `codec` alone. Must not
//! know sockets, time or decisions. Invariants: the frame header never changes; a message's layout
//! belongs to the version byte and its enums only grow at the end; every decode is bounded and
//! must read all bytes; golden bytes of every message are a test.

pub mod client;
mod codec;
pub mod frame;
pub mod identity;
pub mod name;
pub mod peer;
pub mod receipt;
pub mod relay;
pub mod replica;
mod rule;
mod verdict;
pub mod version;

pub use self::codec::{CodecError, decode_gossip, encode_gossip};

/// The version byte that [`frame::put`] writes. [`version`] has the range of each protocol.
pub const PROTOCOL_VERSION: u8 = 1;
/// The oldest version byte that is accepted.
#[deprecated(since = "0.3.0", note = "use `version::PEER` or `version::CLIENT`")]
pub const OLDEST_PROTOCOL_VERSION: u8 = 1;

/// ALPN of version 1 of [`version::PEER`].
pub const ALPN_PEER: &[u8] = b"tollgate-peer/1";
/// ALPN of the gossip connections between peers.
pub const ALPN_GOSSIP: &[u8] = b"tollgate-gossip/1";
/// ALPN of version 1 of [`version::CLIENT`].
pub const ALPN_CLIENT: &[u8] = b"tollgate/1";
