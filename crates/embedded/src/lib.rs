//! Runs a Tollgate node inside your process. It is a full member of its cluster, on threads of its own.
//!
//! There is no sidecar to run, and a check of a key that the node owns needs no system call. Embedded and ordinary
//! nodes can share a cluster. Embed a node if your service is long-lived, can reach its peers over UDP, and can bear
//! [the costs](#what-embedding-costs). Otherwise run a sidecar, and use `tollgate-ratelimit`, which is this crate's
//! module [`client`].
//!
//! With policies alone, the node is a cluster of its own, in memory. It needs no files and opens no TCP port, which
//! suits tests:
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
//! # A service with replicas
//!
//! `examples/embedded.rs` in the repository is a whole axum service, with the commands that run two replicas of it. It
//! needs these dependencies:
//!
//! ```toml
//! [dependencies]
//! axum = "0.8"
//! tokio = { version = "1", features = ["full"] }
//! tollgate-embedded = { git = "file:///path/to/tollgate", default-features = false, features = ["aws-lc-rs", "tower"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! This is the lean build, which has none of the optional [features](#features). **If your service uses rustls with
//! ring, write `ring` in place of `aws-lc-rs`**; the documentation of [`client`] says why.
//!
//! Each replica joins the cluster, serves requests through `RateLimitLayer::new(node.client(), "default")`, and then
//! leaves:
//!
//! ```no_run
//! # use tollgate_embedded::{Builder, StartError, client::Client};
//! # async fn serve_until_sigterm(_: Client) {}
//! # async fn run() -> Result<(), StartError> {
//! let node = Builder::from_file("policies.toml")
//!     .secret_file("cluster.secret")
//!     .seeds(["10.0.0.1:7601", "10.0.0.2:7601", "10.0.0.3:7601"])
//!     .start()
//!     .await?;
//! serve_until_sigterm(node.client()).await;
//! node.leave().await;
//! # Ok(())
//! # }
//! ```
//!
//! - **Stop serving before you call [`Node::leave`]**, because the layer admits requests once its node has stopped.
//! - Let your readiness probe return [`Node::is_ready`], so that a rolling deploy waits for each handoff.
//! - Build with `--release`, and take the seeds from DNS, as `dns:NAME`, if the replicas' addresses change.
//! - Keep a `tracing` subscriber installed. The node logs each of the cluster's warnings when it appears, as
//!   `the cluster has a warning` with the fields `kind`, `warning`, `members` and `advice`. It looks for new ones every
//!   five seconds, multiplied by the number of members.
//! - Call [`Builder::http`] to serve the status page, the commands and the metrics. They show degraded checks, which
//!   the layer's statistics do not.
//!
//! # Features
//!
//! All but `tower` and `ring` are on by default. A setting for a part that is off is a [`StartError`] that names
//! the feature. The tables belong in the `node.toml` of [`Builder::config_file`].
//!
//! | Feature | Adds | Settings |
//! | --- | --- | --- |
//! | `ring` or `aws-lc-rs` | The provider of rustls. One is required. | |
//! | `tower` | The layers in `client::tower` | |
//! | `http` | The HTTP listener, for the status page, the commands, metrics and other callers | [`Builder::http`], `[http]` |
//! | `all-protocols` | Also gRPC and Envoy's service, Redis, HTTP/3 and `/openapi.json` | `[grpc]`, `[envoy]`, `[redis]`, `quic.http3` |
//! | `persistence` | Saved counters, overrides and switches | `[persistence]` |
//! | `events` | Event files and the webhook, which `meter` and `notify_at` need, and saving the history of refusals | `[events]` |
//! | `traces` | Trace export over OTLP | `[traces]` |
//!
//! Without `traces`, the node ignores the `OTEL_*` variables, because they are usually meant for your service.
//!
//! Members of one cluster may have different features. The status page and the commands of any member with HTTP cover
//! the lean ones too. Each node records only the usage of the checks that it receives, so it rejects policies with
//! `meter` unless it has `events` and a `config_file`, which gives it a data directory.
//!
//! # What embedding costs
//!
//! - **Each deploy of the service moves counters.** A graceful stop hands them to a peer that responds, and warns if
//!   there is none. A crash of the service is the crash of a node, so a bug that crashes every replica loses most
//!   counts, unless you turn on persistence.
//! - **Run at least three members**, of which some may be ordinary nodes. If one of two crashes, responses can be
//!   degraded until it returns, and a limit with `fallback = "deny"` refuses for up to five minutes.
//! - **The service needs the UDP port and the cluster's secret**, which gives it full control of the cluster.
//! - The service holds its share of all counters, and uses its CPU for its peers' checks. You upgrade Tollgate by
//!   rebuilding it.
//! - The lean build adds about 100 crates to an axum service, and all features together add nearly twice as many.

#![warn(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc)]

mod builder;
mod local_calls;
mod node;
mod warning_log;

pub use tollgate_config::ConfigError;
pub use tollgate_ratelimit as client;
pub use tollgate_server::StartError;

pub use self::{builder::Builder, node::Node};
