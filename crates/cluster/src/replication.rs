//! Copying counters between nodes.
//!
//! `sender` streams *series* (one node's part of a counter) to a member that keeps replicas, and `receiver` merges them
//! there. `reports` sends counts that a node made during failover or fallback back to the key's owner, and
//! `owed_slots` marks where such counts are.

pub(crate) mod owed_slots;
pub(crate) mod receiver;
pub(crate) mod reports;
pub(crate) mod sender;
