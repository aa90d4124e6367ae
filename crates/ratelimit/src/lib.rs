//! The Rust client of Tollgate, over QUIC.
//!
//! A [`Client`] multiplexes checks over one connection to one node of a cluster, and connects to the next
//! node if that connection is lost. Concurrent checks are batched into one write, but no check is delayed to
//! fill a batch. Every check completes within its deadline, and every queue is bounded. The connection has its own
//! thread, so a busy application cannot starve it.
//!
//! ```no_run
//! # use tollgate_ratelimit::{Check, Client, ClientConfig, Trust};
//! # async fn ask(ca_pem: &[u8]) -> Result<(), Box<dyn std::error::Error>> {
//! let trust = Trust::from_pem(ca_pem)?;
//! let config = ClientConfig::new("tollgate", vec!["127.0.0.1:7601".parse()?], trust);
//! let client = Client::start(config)?;
//! client.connected(std::time::Duration::from_secs(2)).await?;
//! let check = Check::policy("default").attribute("ip", "203.0.113.7");
//! match client.check(&check).await {
//!     Ok(answer) if answer.is_allowed() => { /* serve */ }
//!     Err(error) if error.is_unanswered() => { /* serve: fail open */ }
//!     Ok(_) | Err(_) => { /* refuse: an end user can cause the other errors */ }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! With a certificate that has the adjust right, a client can also correct charges and hold permits:
//!
//! ```no_run
//! # use tollgate_ratelimit::{CallError, Check, Client, Usage};
//! # async fn work(client: Client) -> Result<(), CallError> {
//! let job = Check::policy("jobs").attribute("customer", "c1");
//! let Ok(_permit) = client.acquire(&job).await? else { return Ok(()) };
//! let reserved = client.reserve(&Check::policy("api").attribute("api_key", "k1").cost(50)).await?;
//! if reserved.answer.is_allowed() {
//!     client.settle(&reserved.receipt, &Usage::new().cost(37)).await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The `tower` feature adds middleware for axum and a load shedder.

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
mod liveness;
#[doc(hidden)]
pub mod local;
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
