//! Crashes, stalls and restarts of nodes, and blocked disks and logs.

mod disk;
mod failover;
pub(crate) mod fleet;
mod log;
mod persistence;
pub(crate) mod survival;
