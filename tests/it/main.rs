//! Integration tests with real processes, real sockets and the repository's files.
//!
//! One binary, so that the program is linked once. Every wait is for a condition, with a deadline.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on has failed"
)]

mod address_families;
mod adjustments;
mod attributes;
mod backtest;
mod bans;
mod broken_frames;
mod broken_input;
mod certificates;
mod client;
mod command_line;
mod configuration;
mod crawlers;
mod dev;
mod disk;
mod embedded;
mod envoy;
mod events;
mod exact;
mod failover;
mod fair_share;
mod fleet;
mod harness;
mod hostile;
mod idle_connections;
mod import_cycles;
mod inspection;
mod key_flood;
mod links;
mod listeners;
mod log;
mod manifests;
mod overrides;
mod owner;
mod ownership;
mod pause;
mod persistence;
mod policy_file;
mod policy_folder;
mod policy_forms;
mod programs;
mod public_site;
mod readme;
mod reference_tables;
mod refunds;
mod refusals;
mod reload;
mod request_budget;
mod setup;
mod small_nodes;
mod statuses;
mod survival;
mod tap;
mod tidy;
mod tiers;
mod tls;
mod tokens;
mod tolerance;
mod traces;
mod warnings;
mod watching;
