//! Copying counters between nodes.
//!
//! `sender` streams a node's series to one follower, and `receiver` merges them there. `reports`
//! covers the opposite direction: counts made during failover or fallback go back to the owner.

pub(crate) mod receiver;
pub(crate) mod reports;
pub(crate) mod sender;
