//! Metrics for all who ask at once.
//!
//! They are gathered on a thread of its own, one text per format at a time: for thousands of limits that takes longer than a check
//! may. Whoever asks meanwhile shares the next text, so that a thousand who ask, and may be gone again, cost as much as
//! one. Invariant: no text is older than the request that it answers.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use tokio::sync::Mutex;

use super::exposition::Format;

/// The texts of one node.
#[derive(Debug, Default)]
pub(super) struct Scrapes {
    /// How many were begun.
    begun: AtomicU64,
    /// The newest text of each format, locked while the next one is gathered.
    open_metrics: Arc<Mutex<Numbered>>,
    prometheus: Arc<Mutex<Numbered>>,
}

/// A text and its number, from 1.
#[derive(Debug, Default)]
struct Numbered {
    number: u64,
    text: Bytes,
}

impl Scrapes {
    /// A text that `gather` began after this was called, or another's that did. `None` if it panicked.
    pub(super) async fn text(
        &self,
        format: Format,
        gather: impl FnOnce() -> String + Send + 'static,
    ) -> Option<Bytes> {
        let begun = self.begun.load(Ordering::SeqCst);
        let newest = match format {
            Format::OpenMetrics => &self.open_metrics,
            Format::Prometheus => &self.prometheus,
        };
        let mut newest = Arc::clone(newest).lock_owned().await;
        if newest.number > begun {
            return Some(newest.text.clone());
        }
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let gathering = tokio::task::spawn_blocking(move || {
            let text = Bytes::from(gather());
            *newest = Numbered {
                number,
                text: text.clone(),
            };
            text
        });
        gathering.await.ok()
    }
}
