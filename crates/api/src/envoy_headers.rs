//! A setting of Envoy's service, which the configuration needs even in a build without that service.

use bytes::Bytes;

/// The names of the headers that describe the most restrictive limit. The defaults are ratelimit's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderNames {
    /// For the requests per unit. Default `RateLimit-Limit`.
    pub limit: Bytes,
    /// For the hits that remain. Default `RateLimit-Remaining`.
    pub remaining: Bytes,
    /// For the seconds until the window ends. Default `RateLimit-Reset`.
    pub reset: Bytes,
}

impl Default for HeaderNames {
    fn default() -> Self {
        Self {
            limit: "RateLimit-Limit".into(),
            remaining: "RateLimit-Remaining".into(),
            reset: "RateLimit-Reset".into(),
        }
    }
}
