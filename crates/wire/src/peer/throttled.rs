//! The request by which a node tells a peer that its CPU limit has throttled it.
//!
//! It has no response. Releases before 0.7.0 respond "unsupported", which the sender ignores.

/// The version byte of its frame.
pub const VERSION: u8 = 3;
/// Its whole body: a variant number that no other request has.
pub const BODY: [u8; 1] = [47];
