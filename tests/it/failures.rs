//! Crashes, stalls and restarts of nodes, and blocked disks and logs.

mod disk;
mod essential_tasks;
mod failover;
pub(crate) mod fleet;
mod log;
mod persistence;
mod pod_restart;
pub(crate) mod survival;
mod verdict;
