//! Reloads the folder of Envoy rate limit configuration.

use std::sync::Arc;

use tollgate_api::envoy::{Options, RateLimitService};
use tollgate_envoy::Config;
use tracing::{error, info, warn};

use super::Source;
use crate::{
    config::{ConfigError, Digest, EnvoySettings, EnvoyTexts},
    wiring::Edge,
};

#[derive(Debug)]
pub(crate) struct EnvoySource {
    pub(crate) service: Arc<RateLimitService>,
    settings: EnvoySettings,
    edge: Arc<Edge>,
    fingerprint: u64,
    domains: usize,
}

impl EnvoySource {
    /// Creates the service with its first configuration.
    pub(crate) fn new(
        settings: EnvoySettings,
        options: Options,
        config: Config,
        edge: Arc<Edge>,
    ) -> Self {
        if config.domains().len() == 0 {
            warn!(folder = %settings.config.display(), "the Envoy configuration folder has no files");
        }
        let service = Arc::new(RateLimitService::new(
            Config::default(),
            options,
            edge.clone(),
        ));
        let mut source = Self {
            service,
            settings,
            edge,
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
        self.edge.replace_envoy_fingerprint(old, self.fingerprint);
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

    fn take(&mut self, read: Result<EnvoyTexts, ConfigError>) {
        match read.and_then(|texts| self.parse(&texts)) {
            Ok(config) => {
                self.activate(config);
                self.edge.envoy_reloads.take();
                info!(domains = self.domains, "reloaded the Envoy configuration");
            }
            Err(error) => {
                self.edge.envoy_reloads.reject(&error);
                error!(%error, "invalid Envoy configuration; keeping the previous one");
            }
        }
    }
}
