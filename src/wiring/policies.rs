//! What the policies in force say beside their limits, and how they came to be.

use std::sync::Arc;

use arc_swap::ArcSwap;

use super::reloads::Reloads;
use crate::config::{PolicySettings, Settings};

/// The policies in force, without their limits.
#[derive(Debug)]
pub(super) struct InForce {
    settings: ArcSwap<Settings>,
    pub(super) reloads: Reloads,
}

impl InForce {
    pub(super) fn new(settings: Settings) -> Self {
        log_warnings(&settings);
        Self {
            settings: ArcSwap::from_pointee(settings),
            reloads: Reloads::default(),
        }
    }

    pub(super) fn settings_of(&self, policy: &str) -> PolicySettings {
        self.settings.load().of(policy)
    }

    pub(super) fn replace(&self, settings: Settings) {
        log_warnings(&settings);
        self.settings.store(Arc::new(settings));
        self.reloads.take();
    }
}

fn log_warnings(settings: &Settings) {
    for warning in settings.warnings() {
        tracing::warn!(%warning, "policy may not work as intended");
    }
}
