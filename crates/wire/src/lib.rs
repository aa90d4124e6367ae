//! The frames and messages of the peer and client protocols, and the encoding of receipts and saved records.
//!
//! Only `codec` names bincode, so a change of encoding stays in one module. The crate has no sockets or
//! clocks and makes no decisions. Private `Raw*` types define the wire layout of public ones.
//!
//! Invariants:
//!
//! - The frame header never changes.
//! - The version byte determines a message's layout, and enums only gain variants at the end.
//! - Every decode is bounded and must consume all its bytes.
//! - Every message has a test of its exact bytes.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

pub mod client;
mod codec;
pub mod detour;
pub mod frame;
pub mod identity;
pub mod limit_ids;
pub mod name;
pub mod peer;
pub mod receipt;
pub mod replica;
mod rule;
mod verdict;
pub mod version;

pub use self::codec::{CodecError, decode_gossip, encode_gossip};

/// The version byte that [`frame::put`] writes. [`version`] has the range of each protocol.
pub const PROTOCOL_VERSION: u8 = 1;

/// ALPN of the gossip connections between peers.
pub const ALPN_GOSSIP: &[u8] = b"tollgate-gossip/1";
/// ALPN of the oldest version of [`version::CLIENT`].
pub const ALPN_CLIENT: &[u8] = b"tollgate/7";
