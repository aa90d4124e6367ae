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
//! The crate installs no signal handler, allocator, log subscriber or rustls provider, and never exits the process. It
//! logs with `tracing`, under the targets of `tollgate node`.
//!
//! # Features
//!
//! All but `tower` and `aws-lc-rs` are on by default. A setting for a part that is off is a [`StartError`].
//!
//! | Feature | Adds |
//! | --- | --- |
//! | `ring` or `aws-lc-rs` | The provider of rustls. One is required. If your service uses rustls, choose the same one. |
//! | `tower` | The layers in `client::tower` |
//! | `http` | The HTTP listener, for the status page, the commands, metrics and other callers |
//! | `all-protocols` | Also gRPC and Envoy's service, Redis, HTTP/3 and `/openapi.json` |
//! | `persistence` | Saved counters, overrides and switches |
//! | `events` | Event files and the webhook |
//! | `traces` | Trace export over OTLP |

#![warn(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc)]

mod builder;
mod local_calls;
mod node;
mod warning_log;

pub use tollgate_config::ConfigError;
pub use tollgate_ratelimit as client;
pub use tollgate_server::StartError;

pub use self::{builder::Builder, node::Node};
