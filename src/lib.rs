//! The `tollgate` program: its arguments and commands, and the assembly of a node.
//!
//! Rate limiting is in `tollgate-limit`, the cluster in `tollgate-node` and the protocols in `tollgate-api`.
//! This crate is a library only so that the program's tests can use it.

mod adapter;
pub mod arguments;
pub mod command;
mod http3;
pub mod http_client;
mod output;
mod reload;
mod telemetry;
mod warnings;

pub use tollgate_config as config;
pub use tollgate_logs::access_log;
