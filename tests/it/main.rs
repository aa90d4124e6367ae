//! Integration tests with real processes, real sockets and the repository's files.
//!
//! One binary, so that the program is linked once. Every wait is for a condition, with a deadline.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

mod abuse;
mod access;
mod bounds;
mod commands;
mod counting;
mod failures;
mod harness;
mod monitoring;
mod policies;
mod programs;
mod protocols;
mod repository;
