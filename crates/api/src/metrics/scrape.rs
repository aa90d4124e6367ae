//! Coalesces concurrent scrapes of `GET /metrics`, and negotiates their format.
//!
//! Rendering thousands of limits takes longer than a check may wait, so it runs on a blocking
//! thread, one rendering per format at a time. Requests that arrive meanwhile share the next
//! rendering, so a thousand scrapes cost as much as one, even if their clients disconnect.
//!
//! Invariant: a request never gets a rendering that started before it arrived.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use tokio::sync::Mutex;

/// The shared renderings of one node.
#[derive(Debug, Default)]
pub(crate) struct Scrapes {
    /// The number of renderings started.
    started: AtomicU64,
    /// The latest rendering in each format. Locked while the next one is in progress.
    open_metrics: Arc<Mutex<Rendering>>,
    prometheus: Arc<Mutex<Rendering>>,
}

/// A rendered text and its sequence number, which starts at 1.
#[derive(Debug, Default)]
struct Rendering {
    number: u64,
    text: Bytes,
}

impl Scrapes {
    /// Returns a rendering that started after this call, and runs `render` if there is none yet.
    /// Returns `None` if `render` panics.
    pub(crate) async fn text(
        &self,
        format: Format,
        render: impl FnOnce() -> String + Send + 'static,
    ) -> Option<Bytes> {
        let started = self.started.load(Ordering::SeqCst);
        let latest = match format {
            Format::OpenMetrics => &self.open_metrics,
            Format::Prometheus => &self.prometheus,
        };
        let mut latest = Arc::clone(latest).lock_owned().await;
        if latest.number > started {
            return Some(latest.text.clone());
        }
        let number = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let rendering = tokio::task::spawn_blocking(move || {
            let text = Bytes::from(render());
            *latest = Rendering {
                number,
                text: text.clone(),
            };
            text
        });
        rendering.await.ok()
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
