//! Faults on real clusters of containers: `cargo test -p tollgate-chaos -- --ignored`.
//!
//! Black box: nodes are started, hit and asked from outside, through ports of this machine alone. What clients
//! heard is written down and judged by the checker of the simulator. Needs Docker Engine and root; without them
//! the tests fail. Must not know how nodes work, nor touch what it did not start.
//!
//! Invariants: one cluster at a time; all that was started is removed by its id, also when a test fails; what is
//! waited for is a condition with a deadline.

#![cfg(test)]
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "these are tests"
)]

mod cluster;
mod compose;
mod engine;
mod faults;
mod load;
mod node;
mod record;
mod run;
mod scenarios;
mod sidecars;
mod stall;
mod stop;
mod timeouts;
mod wait;
