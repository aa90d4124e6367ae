//! What became of newer contents of files that are in force.
//!
//! Invariant: what is told is about the content that was looked at last.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use arc_swap::ArcSwapOption;
use tollgate_api::ReloadMetrics;

use crate::config::ConfigError;

/// The contents that came after the first.
#[derive(Debug, Default)]
pub(crate) struct Reloads {
    /// Why the newest is not in force, in one line.
    rejection: ArcSwapOption<String>,
    taken: AtomicU64,
    failures: AtomicU64,
}

impl Reloads {
    /// The newest is in force.
    pub(crate) fn take(&self) {
        self.rejection.store(None);
        self.taken.fetch_add(1, Ordering::Relaxed);
    }

    /// The newest is not.
    pub(crate) fn reject(&self, error: &ConfigError) {
        let text = error.to_string();
        let line = text.lines().next().unwrap_or_default();
        self.rejection.store(Some(Arc::new(line.to_owned())));
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    /// The current error of these files, or else of `other`, which are reported under the same name.
    pub(super) fn rejection(&self, other: &Self) -> Option<String> {
        [self, other]
            .iter()
            .find_map(|files| files.rejection.load().as_deref().cloned())
    }

    /// The totals of these files and `other`.
    pub(super) fn metrics(&self, other: &Self) -> ReloadMetrics {
        let sum =
            |a: &AtomicU64, b: &AtomicU64| a.load(Ordering::Relaxed) + b.load(Ordering::Relaxed);
        ReloadMetrics {
            reloads: sum(&self.taken, &other.taken),
            failures: sum(&self.failures, &other.failures),
            is_rejected: self.rejection(other).is_some(),
        }
    }
}
