//! The rate limit headers of a response, which match those of the node's HTTP API.
//!
//! No headers are added if no limit applies.

use std::{
    fmt::{self, Write as _},
    time::Duration,
};

use http::{HeaderMap, HeaderName, HeaderValue};
use tollgate_limit::{MAX_HEADER_INTEGER, Nanos, header_window};

use super::{WallClock, header_families::HeaderFamilies, refusal};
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

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RateHeaders {
    x_rate_limit: Option<[HeaderValue; 3]>,
    draft_10: Option<[HeaderValue; 2]>,
}

impl RateHeaders {
    pub(super) fn new(
        answer: &Answer,
        refill_times: &[Nanos],
        families: HeaderFamilies,
        clock: &WallClock,
    ) -> Self {
        let mut headers = Self::default();
        if families.contains(HeaderFamilies::X_RATE_LIMIT) {
            let headline = refusal::headline(answer);
            headers.x_rate_limit = headline.map(|limit| x_rate_limit(limit, clock));
        }
        if families.contains(HeaderFamilies::DRAFT_10) && !answer.limits.is_empty() {
            headers.draft_10 = draft_10(&answer.limits, refill_times);
        }
        headers
    }

    /// Adds the headers, but skips a family that the service has already set, so that their numbers do not mix.
    pub(super) fn put(self, headers: &mut HeaderMap) {
        put_family(headers, X_RATE_LIMIT, self.x_rate_limit);
        put_family(headers, DRAFT_10, self.draft_10);
    }
}

fn put_family<const N: usize>(
    headers: &mut HeaderMap,
    names: [HeaderName; N],
    values: Option<[HeaderValue; N]>,
) {
    let Some(values) = values else { return };
    if names.iter().any(|name| headers.contains_key(name)) {
        return;
    }
    headers.extend(names.into_iter().zip(values));
}

fn x_rate_limit(headline: &LimitAnswer, clock: &WallClock) -> [HeaderValue; 3] {
    let fixed_window = (headline.algorithm == Algorithm::FixedWindow).then_some(headline.window);
    let reset = clock
        .since_epoch()
        .saturating_add(headline.verdict.reset_after);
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
fn draft_10(limits: &[LimitAnswer], refill_times: &[Nanos]) -> Option<[HeaderValue; 2]> {
    let (mut policy, mut rate) = (String::new(), String::new());
    for (index, limit) in limits.iter().enumerate() {
        let window = advertised_window(limit, refill_times.get(index).copied());
        write_limit(limit, window, &mut policy, &mut rate).ok()?;
    }
    let values = [policy, rate].map(|value| HeaderValue::try_from(value).ok());
    let [Some(policy), Some(rate)] = values else {
        return None;
    };
    Some([policy, rate])
}

/// The `w` that makes `q / w` the rate. A bucket has none unless the node sent its refill time.
fn advertised_window(limit: &LimitAnswer, refill_time: Option<Nanos>) -> Option<u64> {
    let is_bucket = matches!(
        limit.algorithm,
        Algorithm::TokenBucket | Algorithm::LeakyBucket
    );
    header_window(match is_bucket {
        true => refill_time?,
        false => limit.window.span(),
    })
}

fn write_limit(
    limit: &LimitAnswer,
    window: Option<u64>,
    policy: &mut String,
    rate: &mut String,
) -> fmt::Result {
    let name = legal_name(limit).ok_or(fmt::Error)?;
    let comma = if policy.is_empty() { "" } else { ", " };
    write!(
        policy,
        "{comma}\"{name}\";q={}",
        limit.capacity.min(MAX_HEADER_INTEGER)
    )?;
    if let Some(window) = window {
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
