//! Reloads the certificates of the gRPC listener.

use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use tracing::{error, info};

use super::Source;
use crate::{
    config::{ConfigError, Digest, GrpcTlsFiles, GrpcTlsTexts},
    wiring::Edge,
};

#[derive(Debug)]
pub(crate) struct GrpcTlsSource {
    pub(crate) files: GrpcTlsFiles,
    pub(crate) active: Arc<ArcSwap<ServerConfig>>,
    pub(crate) edge: Arc<Edge>,
}

impl Source for GrpcTlsSource {
    type Text = GrpcTlsTexts;

    const NAME: &'static str = "grpc-tls";

    fn read(&self) -> Result<GrpcTlsTexts, ConfigError> {
        GrpcTlsTexts::read(&self.files)
    }

    fn digest(texts: &GrpcTlsTexts) -> Digest {
        texts.digest()
    }

    fn take(&mut self, read: Result<GrpcTlsTexts, ConfigError>) {
        match read.and_then(|texts| texts.server_config()) {
            Ok(config) => {
                self.active.store(Arc::new(config));
                self.edge.grpc_tls_reloads.take();
                info!("reloaded the gRPC certificates");
            }
            Err(error) => {
                self.edge.grpc_tls_reloads.reject(&error);
                error!(%error, "invalid gRPC certificates; keeping the previous ones");
            }
        }
    }
}
