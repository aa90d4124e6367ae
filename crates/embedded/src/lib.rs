//! Runs a Tollgate node inside your process. It is a full member of its cluster, on threads of its own.
//!
//! ```
//! use tollgate_embedded::{Builder, client::Check};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let policies = "limit = [{ name = 'per-user', key = ['user'], limit = 1, window = '1h' }]";
//! let node = Builder::from_text(policies).start().await?;
//! let check = Check::policy("default").attribute("user", "ada");
//! assert!(node.check(&check).await?.is_allowed());
//! assert!(!node.check(&check).await?.is_allowed());
//! node.leave().await;
//! # Ok(())
//! # }
//! ```
//!
//! The crate installs no signal handler, allocator or log subscriber, and never exits the process. It logs with
//! `tracing`, under the targets of `tollgate node`, which is built on it.

mod adapter;
#[doc(hidden)]
pub mod assembly;
mod builder;
mod cgroup;
mod cpu_limit;
mod error;
mod http3;
mod local_calls;
mod node;
mod reload;
mod traces;
mod warning_log;
#[doc(hidden)]
pub mod warnings;

pub use tollgate_config::ConfigError;
pub use tollgate_ratelimit as client;

pub use self::{builder::Builder, error::StartError, node::Node};
