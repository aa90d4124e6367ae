//! Watches configuration files and applies their changes without a restart.
//!
//! Polls the files' content, so it does not matter whether they are edited in place, renamed, or switched by a
//! symbolic link above them, as Kubernetes does. A [`Watcher`] does that on its own threads, because reading and
//! compiling would delay checks.
//!
//! `INV-LAST-GOOD`: the active configuration is the last valid content that was stable over two polls, or that
//! was read after a SIGHUP.

mod certificates;
mod debounce;
#[cfg(feature = "all-protocols")]
mod grpc;
mod listener_tls;
mod policies;
mod secret;
mod tokens;
mod watcher;

use std::{sync::Arc, time::Duration};

use tollgate_config::{ConfigError, DataDir, Digest, Identity, Listener, NodeSettings};

#[cfg(feature = "all-protocols")]
pub(crate) use self::grpc::GrpcFiles;
use self::{
    certificates::CertificateSource,
    debounce::{Content, Debouncer, Poll},
    policies::PolicySource,
    secret::SecretSource,
    tokens::TokenSource,
};
pub(crate) use self::{listener_tls::TlsListeners, watcher::Watcher};
use crate::service::Service;

/// The polling interval while the files are unchanged.
const POLL_INTERVAL: Duration = Duration::from_millis(750);
/// The polling interval after a change, when the files may be half written.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);
// A change applies within the documented two seconds, with one of them left to load it.
const _: () = assert!(POLL_INTERVAL.as_millis() + CONFIRM_INTERVAL.as_millis() <= 1_000);

/// The watches of the tokens, the policies, the listeners' certificates, and the node's certificate or secret.
pub(crate) fn watch_files(
    file: &NodeSettings,
    tls: &TlsListeners,
    service: &Arc<Service>,
    data: Option<&Arc<DataDir>>,
) -> Vec<Watch> {
    let mut watches = Vec::new();
    for (listener, tokens) in [
        (Listener::Http, &file.front_ends.http_tokens),
        (Listener::Grpc, &file.front_ends.grpc_tokens),
        (Listener::Redis, &file.front_ends.redis_tokens),
    ] {
        watches.extend(TokenSource::start(listener, tokens, service));
    }
    watches.extend(tls.watch(service));
    if let Some(path) = &file.policies_path {
        let policies = PolicySource {
            file: path.clone(),
            data: data.cloned(),
            service: Arc::clone(service),
        };
        watches.push(policies.watch(file.policies.digest));
    }
    let service = Arc::clone(service);
    let certificates = match &file.quic.identity {
        Identity::Certificates(texts) => Watch::new(
            CertificateSource::new(texts.files().clone(), service),
            texts.digest(),
        ),
        Identity::Secret { file, lifetime, .. } => {
            let source = SecretSource {
                active: file.clone(),
                lifetime: *lifetime,
                service,
            };
            Watch::new(source, file.digest())
        }
    };
    watches.push(certificates);
    watches
}

/// A set of files that are reloaded together.
pub(crate) trait Source: Send + 'static {
    /// The content of the files at one moment.
    type Text;

    /// Their name in the log.
    const NAME: &'static str;

    fn read(&self) -> Result<Self::Text, ConfigError>;

    /// A hash of the content, for detecting changes.
    fn digest(text: &Self::Text) -> Digest;

    /// Activates new content. If it is unreadable or invalid, reports that and keeps the previous content.
    fn apply(&mut self, read: Result<Self::Text, ConfigError>);

    /// Called after every poll, for work that depends on the time.
    fn after_poll(&mut self) {}
}

/// A [`Source`] of any type, and the state of its polling.
pub(crate) struct Watch {
    name: &'static str,
    /// Reads the files, and returns the time until the next poll. If the argument is true, they are known to be
    /// completely written, and apply without a second poll.
    poll: Box<dyn FnMut(bool) -> Duration + Send>,
}

impl Watch {
    /// `active` is the digest of the content that is already in use.
    pub(crate) fn new<S: Source>(mut source: S, active: Digest) -> Self {
        let mut debouncer = Debouncer::new(Content::Text(active));
        Self {
            name: S::NAME,
            poll: Box::new(move |is_complete| poll(&mut source, &mut debouncer, is_complete)),
        }
    }
}

fn poll<S: Source>(source: &mut S, debouncer: &mut Debouncer, is_complete: bool) -> Duration {
    let read = source.read();
    let content = match &read {
        Ok(text) => Content::Text(S::digest(text)),
        Err(error) => Content::Unreadable(error.clone()),
    };
    let poll = if is_complete {
        debouncer.poll_complete(content)
    } else {
        debouncer.poll(content)
    };
    let pause = match poll {
        Poll::Unchanged => POLL_INTERVAL,
        Poll::Unconfirmed => CONFIRM_INTERVAL,
        Poll::KeepsChanging => {
            let files = S::NAME;
            tracing::warn!(
                files,
                "files change all the time: nothing new of them is taken"
            );
            CONFIRM_INTERVAL
        }
        Poll::Stable => {
            source.apply(read);
            POLL_INTERVAL
        }
    };
    source.after_poll();
    pause
}
