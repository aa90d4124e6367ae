//! Loads and reloads the certificates of the HTTP, gRPC and Redis listeners.

use std::{io, sync::Arc};

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use tracing::{error, info};

use super::{Source, Watch};
use crate::{
    adapter::NodeAdapter,
    config::{ConfigError, Digest, Listener, ListenerTls, NodeSettings, TlsTexts},
};

/// The listeners that use TLS, loaded before any port is bound.
#[derive(Clone, Debug)]
pub(crate) struct TlsListeners(Vec<Arc<Loaded>>);

#[derive(Debug)]
struct Loaded {
    settings: ListenerTls,
    active: Arc<ArcSwap<ServerConfig>>,
    first_digest: Digest,
}

impl TlsListeners {
    pub(crate) fn load(file: &NodeSettings) -> Result<Self, ConfigError> {
        let mut loaded = Vec::new();
        for settings in Listener::ALL
            .iter()
            .filter_map(|it| ListenerTls::of(file, *it))
        {
            let texts = settings.read()?;
            loaded.push(Arc::new(Loaded {
                active: Arc::new(ArcSwap::from_pointee(settings.server_config(&texts)?)),
                first_digest: texts.digest(),
                settings,
            }));
        }
        Ok(Self(loaded))
    }

    /// Starts the watches that keep each [`Self::config`] current.
    pub(crate) fn watch(&self, adapter: &Arc<NodeAdapter>) -> io::Result<Vec<Watch>> {
        let watches = self.0.iter().cloned().map(|loaded| {
            let (adapter, digest) = (Arc::clone(adapter), loaded.first_digest);
            Watch::start(TlsSource { loaded, adapter }, digest)
        });
        watches.collect()
    }

    pub(crate) fn config(&self, listener: Listener) -> Option<Arc<ArcSwap<ServerConfig>>> {
        self.find(listener).map(|it| Arc::clone(&it.active))
    }

    pub(crate) fn verifies_clients(&self, listener: Listener) -> bool {
        self.find(listener)
            .is_some_and(|it| it.settings.verifies_clients())
    }

    fn find(&self, listener: Listener) -> Option<&Arc<Loaded>> {
        self.0.iter().find(|it| it.settings.listener == listener)
    }
}

struct TlsSource {
    loaded: Arc<Loaded>,
    adapter: Arc<NodeAdapter>,
}

impl Source for TlsSource {
    type Text = TlsTexts;

    const NAME: &'static str = "listener-tls";

    fn read(&self) -> Result<TlsTexts, ConfigError> {
        self.loaded.settings.read()
    }

    fn digest(texts: &TlsTexts) -> Digest {
        texts.digest()
    }

    fn apply(&mut self, read: Result<TlsTexts, ConfigError>) {
        let settings = &self.loaded.settings;
        let reloads = &self.adapter.tls_reloads[settings.listener as usize];
        let name = settings.listener.name();
        match read.and_then(|texts| settings.server_config(&texts)) {
            Ok(config) => {
                self.loaded.active.store(Arc::new(config));
                reloads.record_success();
                info!("reloaded the {name} certificates");
            }
            Err(error) => {
                reloads.record_failure(&error);
                error!(%error, "invalid {name} certificates; keeping the previous ones");
            }
        }
    }
}
