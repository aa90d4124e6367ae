//! Faults on real clusters of containers: `.ci/long containers`.
//!
//! These are black-box tests: they start nodes, inject faults and send checks from outside, on this machine
//! only. The simulator's checker judges the recorded responses. The tests fail without Docker Engine and
//! root.
//!
//! One cluster runs at a time, and its resources are removed even if the test fails.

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
mod stall;
mod stop;
mod timeouts;
mod wait;
