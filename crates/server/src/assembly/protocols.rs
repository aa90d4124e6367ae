//! Configures and starts the front ends for gRPC, Redis and HTTP/3.

use std::{mem, sync::Arc};

use tokio::sync::mpsc;
use tollgate_api::{
    Http,
    grpc::{Grpc, GrpcConfig},
    redis::{Redis, RedisConfig},
};
use tollgate_config::{Listener, NodeSettings};
use tollgate_node::{Node, credentials::Credentials, transport::Http3Connection};

use super::{front_ends::FrontEnds, sockets::BoundSockets};
use crate::{
    StartError, http3,
    reload::{GrpcFiles, Watch},
    service::Service,
};

/// Startup calls the methods in their order here.
#[derive(Debug)]
pub(super) struct Protocols {
    files: GrpcFiles,
    http3: Option<mpsc::Receiver<Http3Connection>>,
    grpc: GrpcConfig,
}

impl Protocols {
    pub(super) fn load(file: &NodeSettings) -> Result<Self, StartError> {
        Ok(Self {
            files: GrpcFiles::load(file)?,
            http3: None,
            grpc: GrpcConfig::default(),
        })
    }

    /// Prepares for the clients of a new node. Returns the watches of Envoy's configuration.
    pub(super) fn attach(
        &mut self,
        file: &NodeSettings,
        node: &Arc<Node>,
        service: &Arc<Service>,
        credentials: &Credentials,
    ) -> Result<Vec<Watch>, StartError> {
        if file.quic.http3 && file.http_port.is_some() {
            self.http3 = Some(node.offer_http3(credentials).map_err(StartError::system)?);
        }
        let mut watches = Vec::new();
        self.grpc = mem::take(&mut self.files).activate(file, service, &mut watches);
        Ok(watches)
    }

    pub(super) fn start(
        self,
        front_ends: &mut FrontEnds,
        file: &NodeSettings,
        service: &Arc<Service>,
        bound: BoundSockets,
        http: &Arc<Http<Service, Service>>,
    ) -> Result<(), StartError> {
        let without_policies = &service.front_ends_without_policies;
        let mut config = self.grpc;
        if let Some(envoy) = &config.envoy {
            http.enable_envoy(Arc::clone(envoy));
            without_policies.lock().push("Envoy's rate limit service");
        }
        config.tls = bound.tls.config(Listener::Grpc);
        config.verifies_clients = bound.tls.verifies_clients(Listener::Grpc);
        config.budget = front_ends.budget.clone();
        config.unauthenticated = front_ends.unauthenticated.clone();
        let grpc = Grpc::new(config, service.clone(), http.protocols());
        front_ends.start("gRPC listener", Arc::new(grpc), bound.grpc)?;

        if !bound.redis.is_empty() {
            without_policies.lock().push("the Redis protocol");
        }
        let mut config = RedisConfig::default();
        config.token.clone_from(&file.redis.token);
        config.tokens = Some(file.front_ends.redis_tokens.active.clone());
        config.open_refunds = file.open_refunds;
        config.tls = bound.tls.config(Listener::Redis);
        config.verifies_clients = bound.tls.verifies_clients(Listener::Redis);
        config.budget = front_ends.budget.clone();
        config.unauthenticated = front_ends.unauthenticated.clone();
        let redis = Redis::new(config, service.clone(), http.protocols());
        front_ends.start("Redis listener", Arc::new(redis), bound.redis)?;

        if let Some(connections) = self.http3 {
            front_ends.spawn("HTTP/3 listener", |draining| {
                http3::serve(connections, Arc::clone(http), draining)
            });
        }
        Ok(())
    }
}
