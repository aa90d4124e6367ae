//! Loads the files of the gRPC front end and Envoy's service, and starts watching them.

use std::{io, sync::Arc};

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use tollgate_api::{envoy::Options, grpc::GrpcConfig};
use tollgate_envoy::Config;

use crate::{
    config::{ChargeRefused, ConfigError, Digest, EnvoyTexts, GrpcTlsTexts, NodeFile},
    watch::{EnvoySource, GrpcTlsSource, Watch},
    wiring::Edge,
};

/// The validated files, loaded before any port is bound.
#[derive(Debug, Default)]
pub(super) struct GrpcFiles {
    envoy: Option<(Config, Digest)>,
    tls: Option<(ServerConfig, Digest)>,
}

impl GrpcFiles {
    pub(super) fn load(file: &NodeFile) -> Result<Self, ConfigError> {
        let mut loaded = Self::default();
        if let Some(settings) = &file.envoy {
            let texts = EnvoyTexts::read(&settings.config)?;
            loaded.envoy = Some((texts.parse(settings.merge_domains)?, texts.digest()));
        }
        if let Some(files) = &file.grpc.tls {
            let texts = GrpcTlsTexts::read(files)?;
            loaded.tls = Some((texts.server_config()?, texts.digest()));
        }
        Ok(loaded)
    }

    /// Returns the front end's configuration, and adds the watches that keep it current.
    pub(super) fn activate(
        self,
        file: &NodeFile,
        edge: &Arc<Edge>,
        watches: &mut Vec<Watch>,
    ) -> io::Result<GrpcConfig> {
        let mut grpc = GrpcConfig::default();
        grpc.token.clone_from(&file.grpc.token);
        if let (Some(settings), Some((config, digest))) = (file.envoy.clone(), self.envoy) {
            let mut options = Options::default();
            options.charge_only_exceeded = settings.charge_refused == ChargeRefused::Exceeded;
            options.metadata = settings.metadata;
            options.open_refunds = file.open_refunds;
            let source = EnvoySource::new(settings, options, config, Arc::clone(edge));
            grpc.envoy = Some(Arc::clone(&source.service));
            watches.push(Watch::start(source, digest)?);
        }
        if let (Some(files), Some((config, digest))) = (file.grpc.tls.clone(), self.tls) {
            let active = Arc::new(ArcSwap::from_pointee(config));
            grpc.tls = Some(Arc::clone(&active));
            grpc.verifies_clients = files.authority.is_some();
            watches.push(Watch::start(
                GrpcTlsSource {
                    files,
                    active,
                    edge: Arc::clone(edge),
                },
                digest,
            )?);
        }
        Ok(grpc)
    }
}
