//! Assembles a node from its settings: the front ends, reloading, warnings, events and traces.
//!
//! The program and `tollgate-embedded` both run a [`Startup`] on its [`Runtimes`]. This crate installs no signal
//! handler, allocator or log subscriber.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![cfg_attr(
    not(feature = "default"),
    allow(dead_code, unused_imports, reason = "the full build reports these")
)]

mod assembly;
mod background_writer;
mod cgroup;
mod cpu_limit;
mod error;
#[cfg(feature = "all-protocols")]
mod http3;
mod reload;
mod service;
#[cfg(feature = "traces")]
mod traces;
mod warnings;

pub use self::{
    assembly::{ABSENT_SETTINGS, Preflight, Running, Runtimes, Startup},
    error::StartError,
    service::{DroppedLogLines, Service},
};
