//! The rate limit headers of a response, which match those of the node's HTTP API.
//!
//! No headers are added if no limit applies.

use std::{
    fmt::{self, Write as _},
    time::Duration,
};

use http::{HeaderMap, HeaderName, HeaderValue};
use tollgate_limit::{MAX_HEADER_INTEGER, Nanos, header_window};

use super::refusal;
use crate::{Algorithm, Answer, LimitAnswer};

const X_RATE_LIMIT: [HeaderName; 3] = [
    HeaderName::from_static("x-ratelimit-limit"),
    HeaderName::from_static("x-ratelimit-remaining"),
    HeaderName::from_static("x-ratelimit-reset"),
];
const DRAFT_10: [HeaderName; 2] = [
    HeaderName::from_static("ratelimit-policy"),
    HeaderName::from_static("ratelimit"),
];

/// Adds the default families of headers. `now` is the time since the epoch.
pub(super) fn put(headers: &mut HeaderMap, answer: &Answer, now: Nanos) {
    if let Some(headline) = refusal::headline(answer) {
        headers.extend(X_RATE_LIMIT.into_iter().zip(x_rate_limit(headline, now)));
    }
    if !answer.limits.is_empty()
        && let Some(values) = draft_10(&answer.limits)
    {
        headers.extend(DRAFT_10.into_iter().zip(values));
    }
}

fn x_rate_limit(headline: &LimitAnswer, now: Nanos) -> [HeaderValue; 3] {
    let fixed_window = (headline.algorithm == Algorithm::FixedWindow).then_some(headline.window);
    let reset = now.saturating_add(headline.verdict.reset_after);
    let rounding = headline.verdict.reset_rounding(fixed_window);
    [
        headline.capacity.into(),
        headline.verdict.remaining.into(),
        (Duration::from(reset) + Duration::from(rounding))
            .as_secs()
            .into(),
    ]
}

/// Lists every limit in both headers. Returns `None` if a name is not valid in a header.
fn draft_10(limits: &[LimitAnswer]) -> Option<[HeaderValue; 2]> {
    let (mut policy, mut rate) = (String::new(), String::new());
    for limit in limits {
        write_limit(limit, &mut policy, &mut rate).ok()?;
    }
    let values = [policy, rate].map(|value| HeaderValue::try_from(value).ok());
    let [Some(policy), Some(rate)] = values else {
        return None;
    };
    Some([policy, rate])
}

/// The `w` that makes `q / w` the rate. A bucket has none, because an answer lacks its refill time.
fn advertised_window(limit: &LimitAnswer) -> Option<u64> {
    let is_bucket = matches!(
        limit.algorithm,
        Algorithm::TokenBucket | Algorithm::LeakyBucket
    );
    header_window(limit.window.span()).filter(|_| !is_bucket)
}

fn write_limit(limit: &LimitAnswer, policy: &mut String, rate: &mut String) -> fmt::Result {
    let name = legal_name(limit).ok_or(fmt::Error)?;
    let comma = if policy.is_empty() { "" } else { ", " };
    write!(
        policy,
        "{comma}\"{name}\";q={}",
        limit.capacity.min(MAX_HEADER_INTEGER)
    )?;
    if let Some(window) = advertised_window(limit) {
        write!(policy, ";w={window}")?;
    }
    let remaining = limit.verdict.remaining.min(MAX_HEADER_INTEGER);
    write!(rate, "{comma}\"{name}\";r={remaining}")?;
    if let Some(seconds) = limit.verdict.seconds_until_more() {
        write!(rate, ";t={seconds}")?;
    }
    Ok(())
}

/// Returns the name only if it is a valid limit name, which makes it safe in a header.
fn legal_name(limit: &LimitAnswer) -> Option<&str> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    limit.name.bytes().all(legal).then_some(&limit.name)
}
