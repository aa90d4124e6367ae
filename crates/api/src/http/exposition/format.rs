//! Content negotiation for `GET /metrics`.

use http::{HeaderMap, HeaderValue, header};

/// A text format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum Format {
    OpenMetrics,
    /// The Prometheus text format, version 0.0.4.
    Prometheus,
}

impl Format {
    /// OpenMetrics, unless the `Accept` header prefers `text/plain`.
    pub(in crate::http) fn negotiate(headers: &HeaderMap) -> Self {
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

    pub(in crate::http) const fn content_type(self) -> HeaderValue {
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
