//! The rate limit headers of a response, which match those of the node's HTTP API.
//!
//! Times are rounded up to whole seconds, so that a caller never retries too early. No headers are added if
//! no limit applies.

use std::fmt::{self, Write as _};

use http::{HeaderMap, HeaderName, HeaderValue};
use tollgate_limit::{Nanos, Outcome, Reason};

use super::{
    WallClock,
    header_families::HeaderFamilies,
    refusal::{self, Refusal},
};
use crate::{Algorithm, Answer, LimitAnswer};

/// The largest integer of a structured field: 15 digits.
const MAX_INTEGER: u64 = 999_999_999_999_999;
/// Shorter windows are omitted, because the draft supports only whole seconds.
const MIN_WINDOW: Nanos = Nanos::from_millis(1000);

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
    let reset = clock.since_epoch();
    let reset = reset.saturating_add(headline.verdict.reset_after);
    // A fixed window that ends on a whole second must have one reset time, however late the answer arrives.
    let ends_on_a_second = headline.algorithm == Algorithm::FixedWindow
        && headline
            .window
            .span()
            .as_nanos()
            .is_multiple_of(1_000_000_000)
        && headline.verdict.reset_after > Nanos::ZERO
        && !matches!(
            headline.verdict.outcome,
            Outcome::Refuse(Reason::Banned | Reason::Undecided)
        );
    let reset = match ends_on_a_second {
        true => reset.saturating_sub(Nanos::from_millis(500)),
        false => reset,
    };
    [
        headline.capacity.into(),
        headline.verdict.remaining.into(),
        reset.ceil_seconds().into(),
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
fn advertised_window(limit: &LimitAnswer, refill_time: Option<Nanos>) -> Option<Nanos> {
    let is_bucket = matches!(
        limit.algorithm,
        Algorithm::TokenBucket | Algorithm::LeakyBucket
    );
    let window = if is_bucket {
        refill_time?
    } else {
        limit.window.span()
    };
    (window >= MIN_WINDOW).then_some(window)
}

fn write_limit(
    limit: &LimitAnswer,
    window: Option<Nanos>,
    policy: &mut String,
    rate: &mut String,
) -> fmt::Result {
    let name = legal_name(limit).ok_or(fmt::Error)?;
    let comma = if policy.is_empty() { "" } else { ", " };
    write!(
        policy,
        "{comma}\"{name}\";q={}",
        limit.capacity.min(MAX_INTEGER)
    )?;
    if let Some(window) = window {
        write!(policy, ";w={}", window.ceil_seconds())?;
    }
    let remaining = limit.verdict.remaining.min(MAX_INTEGER);
    write!(rate, "{comma}\"{name}\";r={remaining}")?;
    if let Some(seconds) = seconds_until_more(limit) {
        write!(rate, ";t={seconds}")?;
    }
    Ok(())
}

/// Equals `Retry-After` for a refusal, and is `None` if the whole quota is available.
fn seconds_until_more(limit: &LimitAnswer) -> Option<u64> {
    match Refusal::of(limit) {
        Some(refusal) => refusal.seconds(),
        None if limit.verdict.more_after == Nanos::ZERO => None,
        None => Some(limit.verdict.more_after.ceil_seconds()),
    }
}

/// Returns the name only if it is a valid limit name, which makes it safe in a header.
fn legal_name(limit: &LimitAnswer) -> Option<&str> {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    limit.name.bytes().all(legal).then_some(&limit.name)
}
