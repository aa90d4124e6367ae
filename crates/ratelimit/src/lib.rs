//! The Rust client of Tollgate, a distributed rate limiter, over QUIC.
//!
//! A [`Client`] keeps one connection to each node that you list. A check goes to the first node that is up, and to the
//! next if that one rejects its policy. Concurrent checks are batched into one write, but no check is delayed to fill a
//! batch. Every check has a deadline, and every queue is bounded. The connections have their own thread, so a busy
//! application cannot starve them.
//!
//! The feature `tower` adds the module `tower`, with middleware for axum and a load shedder. The crate
//! `tollgate-embedded` runs a node inside your process, and offers the same client.
//!
//! ```toml
//! tollgate-ratelimit = { git = "file:///path/to/tollgate", features = ["tower"] }
//! ```
//!
//! Depend on it by path or Git URL. **The `tollgate-client` that `cargo add` finds belongs to an unrelated project**,
//! although this crate's log targets start with `tollgate_client`.
//!
//! # Check a request
//!
//! The client needs a certificate, which takes the place of the other libraries' token. Issue one from the cluster's
//! secret, which a single node keeps in `tollgate-data/secret`:
//!
//! ```sh
//! tollgate certs issue --secret-file secret --client billing --out clients
//! ```
//!
//! That writes the three files below to `clients`, and the cluster's name is `tollgate`. With an external CA, pass
//! `--authority DIR` instead of the secret, and use the name in `cluster.toml`.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use tollgate_ratelimit::{Check, Client, ClientConfig};
//!
//! # async fn ask() -> Result<bool, Box<dyn std::error::Error>> {
//! let config = ClientConfig::from_files("tollgate", "authority.pem", "billing.pem", "billing.key")?;
//!
//! // This needs a tokio runtime. The client connects on its own thread, and keeps trying.
//! let client = Client::start(config)?;
//! if let Err(error) = client.connected(Duration::from_secs(2)).await {
//!     eprintln!("rate limits are not enforced yet: {error}");
//! }
//!
//! let check = Check::policy("default").attribute("ip", "203.0.113.7");
//! let is_allowed = match client.check(&check).await {
//!     Ok(answer) => answer.is_allowed(),
//!     Err(error) if error.is_unanswered() => {
//!         eprintln!("admitting a request unchecked: {error}");
//!         true
//!     }
//!     // The check is invalid, or the client is overloaded.
//!     Err(error) => return Err(error.into()),
//! };
//! # Ok(is_allowed)
//! # }
//! ```
//!
//! **Do not fail open on every error.** The node rejects a value with control characters or of over 1,024 bytes, so an
//! end user could lift the limit with a newline. The client logs its first invalid check. To count such a value
//! instead, pass it through [`fit_value`].
//!
//! [`ClientConfig::from_files`] takes the nodes from `TOLLGATE_URL`. The client reads the files for each connection,
//! and resolves a name again after a failed one, so a renewed certificate or a moved node needs no restart. It logs a
//! rejected certificate as an error. In tests, `TOLLGATE_URL=off` admits every check without a node or the files.
//!
//! On a [`Check`], add `.cost(5)` to charge more than 1, or `.peek()` to charge nothing. For an [`InlineLimit`], start
//! with [`Check::inline`]; the attributes then form the key.
//!
//! # Reserve and settle
//!
//! Calls that can lift a limit need a certificate that was issued with `--allow-adjust`. This reserves 2,000 tokens,
//! and then settles the actual number, or refunds them if the work fails:
//!
//! ```no_run
//! # use tollgate_ratelimit::{CallError, Check, Client, Usage};
//! # async fn generate() -> Result<u64, ()> { Ok(1372) }
//! # async fn work(client: Client) -> Result<(), CallError> {
//! let estimate = Check::policy("model").attribute("customer", "c1").attribute("tokens", "2000");
//! let reserved = client.reserve(&estimate).await?;
//! if reserved.answer.is_allowed() {
//!     match generate().await {
//!         Ok(tokens) => client.settle(&reserved.receipt, &Usage::new().attribute("tokens", tokens)).await?,
//!         Err(_) => client.refund(&reserved.receipt).await?,
//!     };
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A [`Receipt`] holds a decision ID. A plain check returns none, so use [`Client::check_with_receipt`] if you will
//! refund or report it.
//!
//! If no node takes a `settle`, `refund` or `report`, as during a restart, the call succeeds without limits, and the
//! client queues it. It repeats up to 1,000 of them every second, each for five minutes. With a full queue, the call
//! returns its error. The client logs what it gives up, and its middleware tells the cluster with a later check. Call
//! [`Client::flush`] before the process exits.
//!
//! After an error, you can safely repeat these three, `release` and `pause`. [`Rejection::ReceiptUsed`] may then mean
//! that the first attempt worked. The other calls can take effect twice.
//!
//! # Hold a permit
//!
//! [`Client::acquire`] takes a permit from the policy's concurrency limits, or returns the refusal:
//!
//! ```no_run
//! # use tollgate_ratelimit::{CallError, Check, Client};
//! # async fn run_job() {}
//! # async fn work(client: Client) -> Result<(), CallError> {
//! match client.acquire(&Check::policy("jobs").attribute("customer", "c1")).await? {
//!     Ok(_permit) => run_job().await, // released at the end of this arm
//!     Err(refusal) => eprintln!("retry after {:?}", refusal.retry_after()),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Dropping a [`Permit`] releases it in the background, so call [`Permit::release`] before the process exits. The client
//! renews a permit while you hold it, so one that is never released is free within 20 s of the process's end. A limit's
//! `ttl` ends a permit even if it is still held. A node of 0.11.0 renews nothing, and keeps each permit for its `ttl`.
//!
//! # The TLS provider
//!
//! The crate uses rustls with its default provider, aws-lc-rs, which has post-quantum key exchange. It never installs
//! a provider for the process. Nodes and clients with different providers work together.
//!
//! **If your service uses rustls with ring, choose the feature `ring`.** rustls selects its provider from Cargo's
//! features, so your own call of `rustls::ClientConfig::builder()` panics if both are on. If `cargo tree --invert ring`
//! lists `rustls`, write:
//!
//! ```toml
//! tollgate-ratelimit = { git = "file:///path/to/tollgate", default-features = false, features = ["ring", "tower"] }
//! ```
//!
//! A manifest with `default-features = false` must name `ring` or `aws-lc-rs`. If other dependencies turn both on, call
//! `rustls::crypto::aws_lc_rs::default_provider().install_default()` at the start of `main`.

#![warn(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc)]

mod backoff;
mod bounds;
mod calls;
mod client;
mod clock;
mod config;
mod credentials;
mod error;
mod link;
#[doc(hidden)]
pub mod local;
mod nodes;
mod pending;
mod receipt;
mod shared;
#[cfg(feature = "tower")]
pub mod tower;

pub use rustls;
pub use rustls_pki_types::{CertificateDer, PrivateKeyDer};
pub use tollgate_limit::{CheckId, DecidedBy, Ending, Nanos, Outcome, Reason, Verdict, Window};
pub use tollgate_wire::CodecError;
pub use tollgate_wire::client::{
    AdjustedLimit, Algorithm, Answer, CalendarUnit, Check, Fallback, Fault, FaultKind,
    InlineAlgorithm, InlineLimit, LimitAnswer, Pairs, Rejection, Subject,
};

pub use self::{
    backoff::{Backoff, Next, RetryPolicy, Setback},
    bounds::fit_value,
    client::{Client, Permit},
    config::{ClientConfig, ConfigError},
    credentials::{Credentials, PemError, Trust},
    error::{CallError, CheckError},
    receipt::{Decision, Receipt, Usage},
};
