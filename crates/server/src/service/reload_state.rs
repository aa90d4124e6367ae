//! The active policy settings and certificate, and the results of reloading their files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use tollgate_api::{RefusalStyle, ReloadMetrics};
use tollgate_config::{Identity, PolicyFolder, PolicySettings, RejectedFile, Settings};
use tollgate_node::{TokioClock, credentials::Lifetime};

/// Counts the reloads of a set of files, and keeps the error of the latest one.
#[derive(Debug, Default)]
pub(crate) struct Reloads {
    /// The first line of the error, if the latest reload failed.
    rejection: ArcSwapOption<String>,
    successes: AtomicU64,
    failures: AtomicU64,
}

impl Reloads {
    pub(crate) fn record_success(&self) {
        self.rejection.store(None);
        self.successes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_failure(&self, error: &impl ToString) {
        let text = error.to_string();
        let line = text.lines().next().unwrap_or_default();
        self.rejection.store(Some(Arc::new(line.to_owned())));
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// The current errors of these files and of `others`, which are reported under the same name.
    pub(super) fn rejection<'a>(
        &'a self,
        others: impl IntoIterator<Item = &'a Self>,
    ) -> Option<String> {
        let all = std::iter::once(self).chain(others);
        all.filter_map(|files| files.rejection.load().as_deref().cloned())
            .reduce(|errors, next| format!("{errors}; {next}"))
    }

    /// The totals of these files and `others`.
    pub(super) fn metrics<'a>(
        &'a self,
        others: impl IntoIterator<Item = &'a Self>,
    ) -> ReloadMetrics {
        let mut total = ReloadMetrics::default();
        for files in std::iter::once(self).chain(others) {
            total.reloads += files.successes.load(Ordering::Relaxed);
            total.failures += files.failures.load(Ordering::Relaxed);
            total.is_rejected |= files.rejection.load().is_some();
        }
        total
    }
}

/// The settings of the active policies. The node holds their limits.
#[derive(Debug)]
pub(super) struct ActivePolicies {
    settings: ArcSwap<Settings>,
    pub(super) rejected: ArcSwap<Vec<RejectedFile>>,
    pub(super) reloads: Reloads,
}

impl ActivePolicies {
    pub(super) fn new(mut settings: Settings) -> Self {
        log_warnings(&settings);
        let rejected = std::mem::take(&mut settings.rejected_at_startup);
        let active = Self {
            settings: ArcSwap::from_pointee(settings),
            rejected: ArcSwap::default(),
            reloads: Reloads::default(),
        };
        if !rejected.is_empty() {
            active.record_reload(rejected);
        }
        active
    }

    pub(super) fn record_reload(&self, rejected: Vec<RejectedFile>) {
        let rejected = Arc::new(rejected);
        self.rejected.store(Arc::clone(&rejected));
        match rejected.as_slice() {
            [] => self.reloads.record_success(),
            [only] => self.reloads.record_failure(&only.error),
            [RejectedFile { error, .. }, ..] => {
                let names =
                    Vec::from_iter(rejected.iter().filter_map(|file| file.path.file_name()));
                self.reloads
                    .record_failure(&format!("{names:?} are invalid; the first: {error}"));
            }
        }
        for RejectedFile {
            path,
            error,
            is_missing,
            ..
        } in &*rejected
        {
            tracing::error!(
                %error,
                "the new policies are wrong: the last good ones stay in force; fix the file"
            );
            if *is_missing {
                tracing::error!(
                    file = %path.display(),
                    "a rejected policy file has no last good version; its limits do not apply \
                     until you fix it"
                );
            }
        }
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        self.settings.load_full()
    }

    pub(super) fn settings_of(&self, policy: &str) -> PolicySettings {
        self.settings.load().of(policy)
    }

    pub(super) fn refusal_style(&self, policy: &str) -> Option<Arc<RefusalStyle>> {
        self.settings.load().refusal_style(policy).cloned()
    }

    pub(super) fn folder(&self) -> Option<PolicyFolder> {
        self.settings.load().folder.clone()
    }

    pub(super) fn replace(&self, settings: Settings) {
        log_warnings(&settings);
        self.settings.store(Arc::new(settings));
    }
}

fn log_warnings(settings: &Settings) {
    for warning in settings.warnings() {
        tracing::warn!(%warning, "policy may not work as intended");
    }
    for note in &settings.notes {
        tracing::info!(%note, "info about a policy");
    }
}

/// The validity period of the active certificate, and the results of its reloads.
#[derive(Debug)]
pub(super) struct ActiveCertificate {
    pub(super) lifetime: ArcSwap<Lifetime>,
    pub(super) reloads: Reloads,
    pub(super) renews: bool,
}

impl ActiveCertificate {
    pub(super) fn new(lifetime: Lifetime, identity: &Identity) -> Self {
        Self {
            lifetime: ArcSwap::from_pointee(lifetime),
            reloads: Reloads::default(),
            renews: matches!(identity, Identity::Secret { .. }),
        }
    }

    /// The seconds until the certificate expires; negative once it has.
    pub(super) fn remaining_seconds(&self) -> i64 {
        let until = self.lifetime.load().until_unix_seconds;
        until.cast_signed() - TokioClock::system_unix_seconds().cast_signed()
    }

    /// The time until the certificate expires; zero once it has.
    pub(super) fn remaining(&self) -> Duration {
        Duration::from_secs(u64::try_from(self.remaining_seconds()).unwrap_or(0))
    }
}
