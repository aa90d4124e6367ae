//! A forwarded check: a header, and one request per limit.

use serde::{Deserialize, Serialize};
use tollgate_limit::{Cost, KeyHash, Mode};

use crate::{codec::CodecError, identity::BootId};

/// The most limits in one forwarded check.
pub const MAX_PEER_REQUESTS: usize = 64;

/// The header of a check; its requests follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckHead {
    /// How much longer the caller waits for a response, in microseconds.
    pub budget_micros: u32,
    /// Whether the check consumes or peeks.
    pub mode: Mode,
    /// Whether other owners decide the check's other limits, so that its charge may be rolled back.
    /// Ignored for a peek.
    pub is_provisional: bool,
    /// How many requests follow, 1 to [`MAX_PEER_REQUESTS`].
    pub requests: u8,
    /// The role in which the receiver is addressed.
    pub route: Route,
}

/// The role in which a node is addressed. `Owner` has the shortest encoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Route {
    /// As the owner.
    #[default]
    Owner,
    /// As the standby, because the owner did not respond to the caller.
    Standby {
        /// The link number in the caller's [`Hello`](super::Hello) to the owner.
        link: u64,
        /// The id of the request to the owner. Both fields are 0 if none was sent.
        number: u64,
    },
    /// As the owner, relayed for another node. It must not be relayed again.
    Relayed {
        /// The entry node's boot.
        boot: BootId,
        /// The entry node's link to the owner.
        link: u64,
        /// The request id on that link. Together, the three fields identify the check.
        number: u64,
    },
}

/// One limit of a forwarded check: rule, key and cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRequest {
    /// The number of the rule on this stream.
    pub shape: u16,
    key_high: u64,
    key_low: u64,
    cost: u64,
}

impl PeerRequest {
    /// A request for `key` under the rule with the number `shape`.
    #[must_use]
    pub const fn new(shape: u16, key: KeyHash, cost: Cost) -> Self {
        Self {
            shape,
            key_high: key.high(),
            key_low: key.low(),
            cost: cost.units(),
        }
    }

    /// The key.
    #[must_use]
    pub const fn key(&self) -> KeyHash {
        KeyHash::from_halves(self.key_high, self.key_low)
    }

    /// The cost.
    ///
    /// # Errors
    /// [`CodecError::Malformed`] if it is out of range.
    pub fn cost(&self) -> Result<Cost, CodecError> {
        Cost::new(self.cost).map_err(|_error| CodecError::Malformed)
    }
}
