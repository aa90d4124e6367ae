//! The `tollgate` program: its arguments and commands.
//!
//! Rate limiting is in `tollgate-limit`, the cluster in `tollgate-node`, the protocols in `tollgate-api` and the
//! assembly of a node in `tollgate-server`. This crate is a library only so that tests and benchmarks can use it.

pub mod arguments;
pub mod command;
pub mod http_client;
pub mod load;
mod log;
mod output;
