//! Configures and starts the HTTP front end, and the other protocols, which report their metrics through it.

use std::{mem, sync::Arc};

use rustix::process::{Resource, getrlimit};
use tollgate_api::{Http, HttpConfig, HttpOptions};
use tollgate_config::{Listener, NodeSettings};

use super::{front_ends::FrontEnds, protocols::Protocols, sockets::BoundSockets};
use crate::{StartError, adapter::NodeAdapter};

/// File descriptors that clients cannot take: for listeners, saved counters, reloads and DNS.
const RESERVED_DESCRIPTORS: u64 = 128;

pub(super) fn start(
    file: &NodeSettings,
    adapter: &Arc<NodeAdapter>,
    mut bound: BoundSockets,
    protocols: Protocols,
) -> Result<FrontEnds, StartError> {
    let descriptors = descriptors_for_clients();
    let mut front_ends = FrontEnds::new(descriptors, adapter.essential_tasks().clone());
    let defaults = HttpConfig::default();
    let config = HttpConfig {
        trusted_proxies: file.http.trusted_proxies.clone(),
        max_wait: file.http.max_wait,
        max_connections: defaults.max_connections.min(descriptors),
        ..defaults
    };
    let settings = &file.front_ends;
    let mut options = HttpOptions::default();
    options.service_token.clone_from(&settings.service_token);
    options.tokens = Some(settings.http_tokens.active.clone());
    options.grpc_tokens = Some(settings.grpc_tokens.active.clone());
    options.require_token = settings.require_token;
    options.unloaded_policy_status = settings.unloaded_policy_status;
    options.proxy_passes_close = settings.proxy_passes_close;
    options.grpc_token.clone_from(&file.grpc.token);
    options.tls = bound.tls.config(Listener::Http);
    options.budget = front_ends.budget.clone();
    options.unauthenticated = front_ends.unauthenticated.clone();
    let http = Http::with_options(config, options, Arc::clone(adapter), Arc::clone(adapter));
    let http = Arc::new(http);
    let sockets = mem::take(&mut bound.http);
    protocols.start(&mut front_ends, file, adapter, bound, &http)?;
    // Last, so that every listener accepts by the time `/readyz` responds.
    front_ends.start("HTTP listener", http, sockets)?;
    Ok(front_ends)
}

/// The file descriptors that the connections of all listeners may take together.
fn descriptors_for_clients() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit - RESERVED_DESCRIPTORS.min(limit / 2)).unwrap_or(usize::MAX)
}
