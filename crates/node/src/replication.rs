//! Replication: the streams that carry slots and their counts between nodes.
//!
//! Each link has a replication stream on which this node follows the peer (`follow`); `source` serves
//! the other end. The [`Pump`] sends changes to followers and reports failover counts to owners.
//!
//! A series is merged before the rebalancer learns of the handoff that it completes. A source
//! forgets nothing that its follower has not acknowledged.

mod follower;
mod pump;
mod reports;
mod source;

pub(crate) use self::{pump::Pump, source::serve_follower};
