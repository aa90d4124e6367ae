//! Tests of the simulator (determinism, fault injection and the checker), and of whole clusters under faults.
#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "test code: a failure is the test's"
)]

mod actions;
mod adjustments;
mod asking;
mod checker;
mod claims;
mod cluster;
mod congestion;
mod credentials;
mod cut_off;
mod deadline;
mod decided_once;
mod deploys;
mod determinism;
mod direct;
mod distance;
mod fair_share;
mod faults;
mod features;
mod fleet;
mod host_pause;
mod late_replies;
mod leases;
mod ledger;
mod light_load;
mod mass_failure;
mod mesh;
mod mutants;
mod network;
mod next_owner;
mod overrides;
mod ownership;
mod partitions;
mod paused_keys;
mod persistence;
mod rejoin;
mod responses;
mod restarts;
mod runs;
mod sliding_window;
mod small_nodes;
mod standby_refunds;
mod survival;
mod throttling;
mod tokens;
mod tolerance;
mod traces;
mod wall_clock;
