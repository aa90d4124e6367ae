//! Loads and reloads the Envoy rate limit configuration of the gRPC front end.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use tollgate_api::{
    envoy::{Options, RateLimitService},
    grpc::GrpcConfig,
};
use tollgate_config::{
    ChargeRefused, ConfigError, Digest, EnvoySettings, EnvoyTexts, NodeSettings, SkippedFile,
    unsupported_ratelimit_variables,
};
use tollgate_envoy::{Config, Unit};
use tracing::{error, info, warn};

use super::{Source, Watch};
use crate::service::Service;

/// The validated files, loaded before any port is bound.
#[derive(Debug, Default)]
pub(crate) struct GrpcFiles {
    envoy: Option<(EnvoyFolder, Digest)>,
}

impl GrpcFiles {
    pub(crate) fn load(file: &NodeSettings) -> Result<Self, ConfigError> {
        let mut loaded = Self::default();
        if let Some(settings) = &file.envoy {
            let texts = EnvoyTexts::read(&settings.config)?;
            loaded.envoy = Some((EnvoyFolder::parse(&texts, settings)?, texts.digest()));
        }
        Ok(loaded)
    }

    /// Returns the front end's configuration, and adds the watches that keep it current.
    pub(crate) fn activate(
        self,
        file: &NodeSettings,
        service: &Arc<Service>,
        watches: &mut Vec<Watch>,
    ) -> GrpcConfig {
        let mut grpc = GrpcConfig::default();
        grpc.token.clone_from(&file.grpc.token);
        grpc.tokens = Some(file.front_ends.grpc_tokens.active.clone());
        grpc.max_connection_age = Some(file.front_ends.grpc_connection_age);
        if let (Some(settings), Some((folder, digest))) = (file.envoy.clone(), self.envoy) {
            let envoy = envoy(file, &settings, service);
            let source = EnvoySource::new(settings, envoy, folder, Arc::clone(service));
            grpc.envoy = Some(Arc::clone(&source.envoy));
            watches.push(Watch::new(source, digest));
        }
        grpc
    }
}

/// Envoy's service, still without rules.
fn envoy(
    file: &NodeSettings,
    settings: &EnvoySettings,
    service: &Arc<Service>,
) -> RateLimitService {
    for variable in unsupported_ratelimit_variables() {
        warn!(
            variable,
            "ignoring a variable of envoyproxy/ratelimit; Tollgate has no such setting, so remove \
             it"
        );
    }
    let options = Options {
        charge_only_exceeded: settings.charge_refused == ChargeRefused::Exceeded,
        metadata: settings.metadata,
        open_refunds: file.open_refunds,
        shadow_mode: file.front_ends.envoy_shadow_mode,
        near_limit_ratio: file.front_ends.envoy_near_limit_ratio,
    };
    if options.shadow_mode {
        warn!("envoy.shadow_mode is on: this node refuses no request of Envoy");
    }
    RateLimitService::new(Config::default(), options, service.clone())
        .with_response_headers(file.front_ends.envoy_headers.clone())
}

/// The parsed folder.
#[derive(Debug)]
struct EnvoyFolder {
    config: Config,
    loaded: Vec<PathBuf>,
    skipped: Vec<SkippedFile>,
}

impl EnvoyFolder {
    fn parse(texts: &EnvoyTexts, settings: &EnvoySettings) -> Result<Self, ConfigError> {
        let (config, skipped) = texts.parse_and_report(settings.merge_domains)?;
        let paths = texts.files().map(|(path, _)| path.to_owned());
        let loaded = paths.filter(|path| skipped.iter().all(|file| file.path != *path));
        Ok(Self {
            config,
            loaded: loaded.collect(),
            skipped,
        })
    }
}

#[derive(Debug)]
struct EnvoySource {
    envoy: Arc<RateLimitService>,
    settings: EnvoySettings,
    service: Arc<Service>,
    fingerprint: u64,
    domains: usize,
    /// The files of the active configuration.
    loaded: Vec<PathBuf>,
}

impl EnvoySource {
    /// Gives the service its first configuration.
    fn new(
        settings: EnvoySettings,
        envoy: RateLimitService,
        folder: EnvoyFolder,
        service: Arc<Service>,
    ) -> Self {
        if folder.loaded.is_empty() {
            warn!(
                folder = %settings.config.display(),
                "the Envoy configuration folder has no files; no request of Envoy is limited, so \
                 check envoy.config"
            );
        }
        let mut source = Self {
            envoy: Arc::new(envoy),
            settings,
            service,
            fingerprint: 0,
            domains: 0,
            loaded: Vec::new(),
        };
        source.activate(folder);
        source
    }

    fn parse(&self, texts: &EnvoyTexts) -> Result<EnvoyFolder, ConfigError> {
        let folder = EnvoyFolder::parse(texts, &self.settings)?;
        // Skipping a file that is active would lift its limits.
        let is_in_force =
            |file: &&SkippedFile| self.loaded.iter().any(|path| path.starts_with(&file.path));
        if let Some(file) = folder.skipped.iter().find(is_in_force) {
            return Err(file.error.clone());
        }
        // As with an emptied policy file, assume an accident.
        if self.domains > 0 && folder.loaded.is_empty() {
            return Err(ConfigError::Emptied {
                file: self.settings.config.clone(),
            });
        }
        Ok(folder)
    }

    fn activate(&mut self, folder: EnvoyFolder) {
        for SkippedFile { error, .. } in folder.skipped {
            warn!(
                %error,
                "skipping an invalid file in a subfolder of the Envoy configuration; its limits \
                 do not apply until you fix it"
            );
        }
        self.loaded = folder.loaded;
        let config = folder.config;
        let old = std::mem::replace(&mut self.fingerprint, config.fingerprint());
        self.domains = config.domains().len();
        self.service.replace_long_envoy_rules(long_rules(&config));
        self.envoy.replace_config(config);
        self.service
            .replace_envoy_fingerprint(old, self.fingerprint);
    }
}

/// The rules with a window of an hour or more, as `DOMAIN/PATH per UNIT`. Changing any of these restarts the counters.
fn long_rules(config: &Config) -> BTreeSet<String> {
    let rules = config.domains().flat_map(|domain| {
        domain.rules().iter().filter_map(move |rule| {
            let unit = rule.rate_limit.as_ref()?.unit?;
            let is_long = !matches!(unit, Unit::Second | Unit::Minute);
            is_long.then(|| format!("{}/{} per {}", domain.name(), rule.path, unit.name()))
        })
    });
    rules.collect()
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
            Ok(folder) => {
                self.activate(folder);
                self.service.envoy_reloads.record_success();
                info!(domains = self.domains, "reloaded the Envoy configuration");
            }
            Err(error) => {
                self.service.envoy_reloads.record_failure(&error);
                error!(
                    %error,
                    "invalid Envoy configuration; keeping the previous one; fix the file"
                );
            }
        }
    }
}
