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
use http::{HeaderMap, HeaderValue, header};
use tokio::sync::Mutex;

/// The texts of one node.
#[derive(Debug, Default)]
pub(crate) struct Scrapes {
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
    pub(crate) async fn text(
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

/// A text format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    OpenMetrics,
    /// The Prometheus text format, version 0.0.4.
    Prometheus,
}

impl Format {
    /// OpenMetrics, unless the `Accept` header prefers `text/plain`.
    pub(crate) fn negotiate(headers: &HeaderMap) -> Self {
        let plain = preference(headers, ["*/*", "text/*", "text/plain"]);
        let open = preference(
            headers,
            ["*/*", "application/*", "application/openmetrics-text"],
        );
        if plain.quality > 0.0 && plain > open {
            Self::Prometheus
        } else {
            Self::OpenMetrics
        }
    }

    pub(crate) const fn content_type(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
        })
    }
}

/// How much a client wants a media type. At equal quality, a named type beats a wildcard.
#[derive(Default, PartialEq, PartialOrd)]
struct Preference {
    quality: f32,
    specificity: usize,
}

/// `ranges` match one media type, least specific first. The most specific one in `Accept` applies.
fn preference(headers: &HeaderMap, ranges: [&str; 3]) -> Preference {
    let lines = headers.get_all(header::ACCEPT).iter();
    let items = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    let matching = items.filter_map(|item| {
        let mut parts = item.split(';').map(str::trim);
        let range = parts.next()?;
        let specificity = ranges
            .iter()
            .position(|it| it.eq_ignore_ascii_case(range))?;
        let weight = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('='));
        let quality = weight.unwrap_or("1").parse().ok()?;
        Some(Preference {
            quality,
            specificity,
        })
    });
    matching
        .max_by(|a, b| {
            a.specificity
                .cmp(&b.specificity)
                .then(a.quality.total_cmp(&b.quality))
        })
        .unwrap_or_default()
}
