//! Body and header values of an answer, written into one buffer and cut out of it.
//!
//! Each thread keeps its buffer: the answers before have left by the time that it is full, so that as a
//! rule nothing is allocated. Headers are copied from those of an answer of the same families, which
//! costs a fraction of what a map that is filled name by name does; the values are then put in their
//! places.

use std::{cell::RefCell, ptr, sync::LazyLock};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use tollgate_limit::{Algorithm, LimitDecision, Nanos};

use super::Refusal;
use crate::{
    header_families::{Draft, Family, HeaderFamilies},
    http::response::{JSON, number},
    limiter::Checker,
};

/// Bytes that the usual answer fits in, header values included.
const USUAL_LENGTH: usize = 768;
/// Bytes of a thread's buffer.
const BUFFER_LENGTH: usize = 8 * USUAL_LENGTH;

static X_RATE_LIMIT: [HeaderName; 3] = [
    HeaderName::from_static("x-ratelimit-limit"),
    HeaderName::from_static("x-ratelimit-remaining"),
    HeaderName::from_static("x-ratelimit-reset"),
];

const DRAFT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

static DRAFT_6: [HeaderName; 4] = [
    DRAFT_POLICY,
    HeaderName::from_static("ratelimit-limit"),
    HeaderName::from_static("ratelimit-remaining"),
    HeaderName::from_static("ratelimit-reset"),
];

/// Of revision 7 and of all later ones.
static DRAFT_7: [HeaderName; 2] = [DRAFT_POLICY, HeaderName::from_static("ratelimit")];

thread_local! {
    static BUFFER: RefCell<BytesMut> = RefCell::new(BytesMut::with_capacity(BUFFER_LENGTH));
}

/// The headers of an answer, by its families, with `Content-Type` alone filled in.
static TEMPLATES: LazyLock<[HeaderMap; HeaderFamilies::SETS]> =
    LazyLock::new(|| HeaderFamilies::all().map(template));

fn template(families: HeaderFamilies) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(12);
    headers.insert(header::CONTENT_TYPE, JSON);
    let x_rate_limit = families
        .contains(Family::XRateLimit)
        .then_some(Family::XRateLimit);
    let draft = families.draft().map(Draft::family);
    for name in x_rate_limit.into_iter().chain(draft).flat_map(names_of) {
        headers.insert(name, HeaderValue::from_static(""));
    }
    headers
}

/// The headers of a family, in the order that their values are written in.
fn names_of(family: Family) -> &'static [HeaderName] {
    match family {
        Family::XRateLimit => &X_RATE_LIMIT,
        Family::Draft6 => &DRAFT_6,
        Family::Draft7 | Family::Draft10 => &DRAFT_7,
    }
}

/// Lets `write` write the pieces of an answer: its body, then the header values of its families, in
/// their order. Gives body and headers.
pub(super) fn cut(families: HeaderFamilies, write: impl FnOnce(&mut Cuts)) -> (Bytes, HeaderMap) {
    let mut cuts = Cuts {
        buffer: BUFFER.take(),
        ends: [0; Cuts::MAX_PIECES],
        count: 0,
    };
    cuts.buffer.reserve(USUAL_LENGTH);
    write(&mut cuts);
    let bytes = cuts.buffer.split().freeze();
    BUFFER.set(cuts.buffer);
    let mut headers = TEMPLATES[families.index()].clone();
    let mut start = cuts.ends[0];
    let body = bytes.slice(..start);
    // `Content-Type` stands first.
    let values = headers.values_mut().skip(1);
    let ends = cuts.ends.iter().take(cuts.count).skip(1);
    debug_assert_eq!(values.size_hint().0, ends.len(), "a value for each name");
    let mut has_empty_value = false;
    for (value, end) in values.zip(ends) {
        has_empty_value |= start == *end;
        match HeaderValue::from_maybe_shared(bytes.slice(start..*end)) {
            Ok(written) => *value = written,
            Err(error) => debug_assert!(false, "{error}"),
        }
        start = *end;
    }
    if has_empty_value {
        // Only this list can be empty, and an empty structured list is not sent (RFC 9651, 4.1).
        headers.remove(DRAFT_POLICY);
    }
    (body, headers)
}

/// One buffer with the body first, then one header value after the other.
pub(super) struct Cuts {
    pub(super) buffer: BytesMut,
    /// Where each piece ends; the first is the body.
    ends: [usize; Self::MAX_PIECES],
    count: usize,
}

impl Cuts {
    /// The body, and the header values of the largest set of families.
    const MAX_PIECES: usize = 8;

    /// Ends a piece.
    pub(super) fn end(&mut self) {
        if let Some(end) = self.ends.get_mut(self.count) {
            *end = self.buffer.len();
            self.count = self.count.saturating_add(1);
        }
    }
}

/// The largest integer of a structured field: 15 digits.
const MAX_INTEGER: u64 = 999_999_999_999_999;
/// The shortest window that is told; the draft knows whole seconds only.
const MIN_WINDOW: Nanos = Nanos::from_millis(1000);
/// Added to an instant before it is cut to whole seconds, so that it is rounded up.
const ALMOST_A_SECOND: Nanos = Nanos::new(999_999_999);

/// `X-RateLimit-*`, of the limit that makes the headline.
pub(super) fn write_x_rate_limit<C: Checker>(
    cuts: &mut Cuts,
    headline: &LimitDecision,
    checker: &C,
    now: Nanos,
) {
    number(&mut cuts.buffer, headline.rule.capacity());
    cuts.end();
    number(&mut cuts.buffer, headline.verdict.remaining);
    cuts.end();
    let reset = now.saturating_add(headline.verdict.reset_after);
    let reset = checker.wall_seconds(reset.saturating_add(ALMOST_A_SECOND));
    number(&mut cuts.buffer, reset);
    cuts.end();
}

/// Revision 6: `RateLimit-Policy` of each limit, then `RateLimit-Limit`, `-Remaining` and `-Reset` of the
/// one that makes the headline.
pub(super) fn write_draft_6(cuts: &mut Cuts, limits: &[LimitDecision], headline: &LimitDecision) {
    write_unnamed_policies(cuts, limits, headline);
    for value in old_numbers(headline) {
        number(&mut cuts.buffer, value);
        cuts.end();
    }
}

/// Revision 7: `RateLimit-Policy` of each limit, and `RateLimit` of the one that makes the headline.
pub(super) fn write_draft_7(cuts: &mut Cuts, limits: &[LimitDecision], headline: &LimitDecision) {
    write_unnamed_policies(cuts, limits, headline);
    let names: [&[u8]; 3] = [b"limit=", b", remaining=", b", reset="];
    for (name, value) in names.into_iter().zip(old_numbers(headline)) {
        cuts.buffer.extend_from_slice(name);
        number(&mut cuts.buffer, value);
    }
    cuts.end();
}

/// Limit, remaining and reset. The reset of a refusal is that of `Retry-After`, which must not be earlier.
fn old_numbers(headline: &LimitDecision) -> [u64; 3] {
    let wait = Refusal::of(headline).and_then(|refusal| refusal.seconds());
    let reset = wait.unwrap_or_else(|| headline.verdict.reset_after.ceil_seconds());
    [headline.rule.capacity(), headline.verdict.remaining, reset]
        .map(|value| value.min(MAX_INTEGER))
}

/// `10;w=60, 1000;w=86400`. Revisions 6 and 7 require `w` and forbid two members with the same quota.
fn write_unnamed_policies(cuts: &mut Cuts, limits: &[LimitDecision], headline: &LimitDecision) {
    let windowed = enforced(limits).filter(|limit| window_seconds(limit).is_some());
    let members = distinct(windowed, headline, |a, b| quota(a) == quota(b));
    for (place, limit) in members.enumerate() {
        if place > 0 {
            cuts.buffer.extend_from_slice(b", ");
        }
        number(&mut cuts.buffer, quota(limit));
        write_parameter(&mut cuts.buffer, b'w', window_seconds(limit));
    }
    cuts.end();
}

/// Revision 10: `RateLimit-Policy` and `RateLimit`, one member for each limit.
pub(super) fn write_draft_10(cuts: &mut Cuts, limits: &[LimitDecision]) {
    write_named(cuts, enforced(limits), b'r', b't');
}

/// Revision 12 renames two parameters of revision 10 and forbids names that differ only in case.
pub(super) fn write_draft_12(cuts: &mut Cuts, limits: &[LimitDecision], headline: &LimitDecision) {
    let members = distinct(enforced(limits), headline, |a, b| {
        a.limit.name().eq_ignore_ascii_case(b.limit.name())
    });
    write_named(cuts, members, b'a', b'w');
}

fn write_named<'a>(
    cuts: &mut Cuts,
    limits: impl Iterator<Item = &'a LimitDecision> + Clone,
    remaining_key: u8,
    seconds_key: u8,
) {
    for (place, limit) in limits.clone().enumerate() {
        let out = &mut cuts.buffer;
        write_name(out, place, limit);
        write_parameter(out, b'q', Some(quota(limit)));
        if matches!(limit.rule.algorithm, Algorithm::Concurrency(_)) {
            out.extend_from_slice(b";qu=\"concurrent-requests\"");
        }
        write_parameter(out, b'w', window_seconds(limit));
    }
    cuts.end();
    for (place, limit) in limits.enumerate() {
        let out = &mut cuts.buffer;
        write_name(out, place, limit);
        let remaining = limit.verdict.remaining.min(MAX_INTEGER);
        write_parameter(out, remaining_key, Some(remaining));
        write_parameter(out, seconds_key, seconds_until_more(limit));
    }
    cuts.end();
}

/// Shadow limits cannot refuse a request, so they appear in no header.
fn enforced(limits: &[LimitDecision]) -> impl Iterator<Item = &LimitDecision> + Clone {
    limits.iter().filter(|limit| limit.rule.is_enforced())
}

/// Of limits that a client could not tell apart, keeps the headline limit, or else the first.
fn distinct<'a>(
    limits: impl Iterator<Item = &'a LimitDecision> + Clone,
    headline: &'a LimitDecision,
    is_same: fn(&LimitDecision, &LimitDecision) -> bool,
) -> impl Iterator<Item = &'a LimitDecision> + Clone {
    limits.clone().filter(move |limit| {
        let mut candidates = std::iter::once(headline).chain(limits.clone());
        let kept = candidates.find(|other| is_same(limit, other));
        kept.is_some_and(|kept| ptr::eq(kept, *limit))
    })
}

fn quota(limit: &LimitDecision) -> u64 {
    limit.rule.capacity().min(MAX_INTEGER)
}

/// The window, unless it is shorter than a second. Concurrency limits have none.
fn window_seconds(limit: &LimitDecision) -> Option<u64> {
    let window = limit.rule.algorithm.refill();
    let has_window = !matches!(limit.rule.algorithm, Algorithm::Concurrency(_));
    (has_window && window >= MIN_WINDOW).then(|| window.ceil_seconds())
}

fn write_parameter(out: &mut BytesMut, key: u8, value: Option<u64>) {
    if let Some(value) = value {
        out.extend_from_slice(&[b';', key, b'=']);
        number(out, value);
    }
}

/// Of a refusal the same as `Retry-After`; of a full quota nothing, since no more will come.
fn seconds_until_more(limit: &LimitDecision) -> Option<u64> {
    match Refusal::of(limit) {
        Some(refusal) => refusal.seconds(),
        None if limit.verdict.more_after == Nanos::ZERO => None,
        None => Some(limit.verdict.more_after.ceil_seconds()),
    }
}

fn write_name(out: &mut BytesMut, place: usize, limit: &LimitDecision) {
    out.extend_from_slice(if place == 0 { b"\"" } else { b", \"" });
    out.extend_from_slice(limit.limit.name().as_bytes());
    out.extend_from_slice(b"\"");
}
