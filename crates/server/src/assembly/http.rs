//! Configures and starts the HTTP front end, and the other protocols, which report their metrics through it.

use std::{mem, sync::Arc};

use rustix::process::{Resource, getrlimit};
use tollgate_api::{Http, HttpConfig};
use tollgate_config::{Listener, NodeSettings};

use super::{front_ends::FrontEnds, protocols::Protocols, sockets::BoundSockets};
use crate::{StartError, service::Service};

/// File descriptors that clients cannot take: for listeners, saved counters, reloads and DNS.
const RESERVED_DESCRIPTORS: u64 = 128;

pub(super) fn start(
    file: &NodeSettings,
    service: &Arc<Service>,
    mut bound: BoundSockets,
    protocols: Protocols,
) -> Result<FrontEnds, StartError> {
    let descriptors = descriptors_for_clients();
    let mut front_ends = FrontEnds::new(descriptors, service.essential_tasks().clone());
    let (defaults, settings) = (HttpConfig::default(), &file.front_ends);
    let config = HttpConfig {
        trusted_proxies: file.http.trusted_proxies.clone(),
        max_wait: file.http.max_wait,
        max_connections: defaults.max_connections.min(descriptors),
        service_token: settings.service_token.clone(),
        tokens: Some(settings.http_tokens.active.clone()),
        require_token: settings.require_token,
        open_on_loopback: settings.open_on_loopback,
        trusts_local_operators: settings.trusts_local_operators,
        token_hint: settings.token_hint.clone(),
        proxy_passes_close: settings.proxy_passes_close,
        grpc_token: file.grpc.token.clone(),
        grpc_tokens: Some(settings.grpc_tokens.active.clone()),
        budget: front_ends.budget.clone(),
        tls: bound.tls.config(Listener::Http),
        unauthenticated: front_ends.unauthenticated.clone(),
        ..defaults
    };
    let http = Arc::new(Http::new(config, Arc::clone(service), Arc::clone(service)));
    let sockets = mem::take(&mut bound.http);
    protocols.start(&mut front_ends, file, service, bound, &http)?;
    // Last, so that every listener accepts by the time `/readyz` responds.
    front_ends.start("HTTP listener", http, sockets)?;
    Ok(front_ends)
}

/// The file descriptors that the connections of all listeners may take together.
fn descriptors_for_clients() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit - RESERVED_DESCRIPTORS.min(limit / 2)).unwrap_or(usize::MAX)
}
