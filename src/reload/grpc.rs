//! Loads and reloads the files of the gRPC front end: its certificates and the Envoy rate limit configuration.

use std::{io, sync::Arc};

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use tollgate_api::{
    envoy::{Options, RateLimitService},
    grpc::GrpcConfig,
};
use tollgate_envoy::Config;
use tracing::{error, info, warn};

use super::{Source, Watch};
use crate::{
    adapter::NodeAdapter,
    config::{
        ChargeRefused, ConfigError, Digest, EnvoySettings, EnvoyTexts, GrpcTlsFiles, GrpcTlsTexts,
        NodeFile,
    },
};

/// The validated files, loaded before any port is bound.
#[derive(Debug, Default)]
pub(crate) struct GrpcFiles {
    envoy: Option<(Config, Digest)>,
    tls: Option<(ServerConfig, Digest)>,
}

impl GrpcFiles {
    pub(crate) fn load(file: &NodeFile) -> Result<Self, ConfigError> {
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
    pub(crate) fn activate(
        self,
        file: &NodeFile,
        adapter: &Arc<NodeAdapter>,
        watches: &mut Vec<Watch>,
    ) -> io::Result<GrpcConfig> {
        let mut grpc = GrpcConfig::default();
        grpc.token.clone_from(&file.grpc.token);
        if let (Some(settings), Some((config, digest))) = (file.envoy.clone(), self.envoy) {
            let mut options = Options::default();
            options.charge_only_exceeded = settings.charge_refused == ChargeRefused::Exceeded;
            options.metadata = settings.metadata;
            options.open_refunds = file.open_refunds;
            let source = EnvoySource::new(settings, options, config, Arc::clone(adapter));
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
                    adapter: Arc::clone(adapter),
                },
                digest,
            )?);
        }
        Ok(grpc)
    }
}

#[derive(Debug)]
struct EnvoySource {
    service: Arc<RateLimitService>,
    settings: EnvoySettings,
    adapter: Arc<NodeAdapter>,
    fingerprint: u64,
    domains: usize,
}

impl EnvoySource {
    /// Creates the service with its first configuration.
    fn new(
        settings: EnvoySettings,
        options: Options,
        config: Config,
        adapter: Arc<NodeAdapter>,
    ) -> Self {
        if config.domains().len() == 0 {
            warn!(folder = %settings.config.display(), "the Envoy configuration folder has no files");
        }
        let service = Arc::new(RateLimitService::new(
            Config::default(),
            options,
            adapter.clone(),
        ));
        let mut source = Self {
            service,
            settings,
            adapter,
            fingerprint: 0,
            domains: 0,
        };
        source.activate(config);
        source
    }

    fn parse(&self, texts: &EnvoyTexts) -> Result<Config, ConfigError> {
        // As with an emptied policy file, assume an accident.
        if self.domains > 0 && texts.files().next().is_none() {
            return Err(ConfigError::Emptied {
                file: self.settings.config.clone(),
            });
        }
        texts.parse(self.settings.merge_domains)
    }

    fn activate(&mut self, config: Config) {
        let old = std::mem::replace(&mut self.fingerprint, config.fingerprint());
        self.domains = config.domains().len();
        self.service.replace_config(config);
        self.adapter
            .replace_envoy_fingerprint(old, self.fingerprint);
    }
}

impl Source for EnvoySource {
    type Text = EnvoyTexts;

    const NAME: &'static str = "envoy";

    fn read(&self) -> Result<EnvoyTexts, ConfigError> {
        EnvoyTexts::read(&self.settings.config)
    }

    fn digest(texts: &EnvoyTexts) -> Digest {
        texts.digest()
    }

    fn apply(&mut self, read: Result<EnvoyTexts, ConfigError>) {
        match read.and_then(|texts| self.parse(&texts)) {
            Ok(config) => {
                self.activate(config);
                self.adapter.envoy_reloads.record_success();
                info!(domains = self.domains, "reloaded the Envoy configuration");
            }
            Err(error) => {
                self.adapter.envoy_reloads.record_failure(&error);
                error!(%error, "invalid Envoy configuration; keeping the previous one");
            }
        }
    }
}

#[derive(Debug)]
struct GrpcTlsSource {
    files: GrpcTlsFiles,
    active: Arc<ArcSwap<ServerConfig>>,
    adapter: Arc<NodeAdapter>,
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

    fn apply(&mut self, read: Result<GrpcTlsTexts, ConfigError>) {
        match read.and_then(|texts| texts.server_config()) {
            Ok(config) => {
                self.active.store(Arc::new(config));
                self.adapter.grpc_tls_reloads.record_success();
                info!("reloaded the gRPC certificates");
            }
            Err(error) => {
                self.adapter.grpc_tls_reloads.record_failure(&error);
                error!(%error, "invalid gRPC certificates; keeping the previous ones");
            }
        }
    }
}
