//! Tower layers: rate limiting through a node, and local load shedding with [`ShedLayer`].
//!
//! Use [`RateLimitLayer`], which lets the node read each request, so that all of a policy's settings apply. The rest
//! of this page describes the layer that builds its own checks.
//!
//! [`TollgateLayer`] wraps any service of `http` requests, and builds a check from each request's head with a
//! [`Question`]. An admitted request reaches the service, and its response gets rate limit headers. A refused
//! request does not: the layer responds with 429, or with 503 if the limit refused because no node could
//! decide. It also responds with 503 if too many checks are waiting.
//!
//! The layer fails open: a request passes if the node responds to nothing for [`LayerConfig::deadline`], or
//! if the check is misconfigured. A sender cannot use this to bypass a limit. Oversized values are shortened,
//! and a request gets 400 if the node rejects one of its attributes, such as a non-numeric cost or a missing
//! required attribute. The layer does not apply a leaky bucket's delay.
//!
//! ```no_run
//! # use std::net::SocketAddr;
//! # use axum::{Router, extract::ConnectInfo, routing::get};
//! use tollgate_ratelimit::{
//!     Client,
//!     tower::{Description, LayerConfig, TollgateLayer},
//! };
//!
//! # fn serve(client: Client) -> Result<Router, Box<dyn std::error::Error>> {
//! let described = Description::new("api")
//!     .with_headers([http::HeaderName::from_static("x-api-key")])?
//!     .with_peer(|extensions| {
//!         let peer = extensions.get::<ConnectInfo<SocketAddr>>()?;
//!         Some(peer.0.ip())
//!     })
//!     .with_cost(|request| if request.uri.path() == "/export" { 10 } else { 1 });
//! let config = LayerConfig { question: described.into(), ..LayerConfig::default() };
//! let layer = TollgateLayer::new(client, config)?;
//! let router = Router::new().route("/", get(|| async { "served" })).layer(layer.clone());
//! let statistics = layer.statistics(); // allowed, refused, passed without a decision
//! # drop(statistics);
//! # Ok(router)
//! # }
//! ```

mod clock;
mod config;
mod counted_warning;
mod gate;
mod header_families;
mod middleware;
mod question;
mod rate_headers;
mod refusal;
mod service;
mod shed;
mod statistics;

use std::sync::Arc;

use tower_layer::Layer;

use self::gate::Gate;
pub use bytes::Bytes;
pub use http;
pub use tollgate_limit::{AttributeError, Repeated};

pub use self::{
    clock::WallClock,
    config::{LayerConfig, LayerError},
    header_families::HeaderFamilies,
    middleware::{OptionError, RateLimitLayer, RateLimitService, RequestDecision},
    question::{Description, DescriptionError, Question},
    service::TollgateService,
    shed::{
        ClassStatistics, Priority, ShedConfig, ShedConfigError, ShedLayer, ShedService,
        ShedStatistics,
    },
    statistics::Statistics,
};
use crate::Client;

/// Wraps a service in a [`TollgateService`]. Clones are cheap. All clones and their services share one client
/// and one set of [`Statistics`].
#[derive(Clone, Debug)]
pub struct TollgateLayer(Arc<Gate>);

impl TollgateLayer {
    /// Creates a layer that sends its checks through `client`. Requests pass until the client is connected.
    ///
    /// # Errors
    /// [`LayerError`] names the setting that is out of range.
    pub fn new(client: Client, config: LayerConfig) -> Result<Self, LayerError> {
        config.validate()?;
        Ok(Self(Arc::new(Gate::new(client, config))))
    }

    /// Returns the number of requests so far, by outcome.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.0.statistics()
    }
}

impl<S> Layer<S> for TollgateLayer {
    type Service = TollgateService<S>;

    fn layer(&self, inner: S) -> TollgateService<S> {
        TollgateService::new(inner, Arc::clone(&self.0))
    }
}
