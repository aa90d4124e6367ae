//! The rate limit headers: values only, each appended to the buffer of the answer.
//!
//! Times are whole seconds, rounded up, so that whoever waits that long has waited long enough.

use std::ptr;

use bytes::BytesMut;
use tollgate_limit::{Algorithm, LimitDecision, Nanos};

use super::{Refusal, body::number, cuts::Cuts};
use crate::checker::Checker;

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
