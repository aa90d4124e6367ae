//! The answer to a check: status, body and headers.
//!
//! Nothing of a decision needs escaping: names of limits and nodes are `[A-Za-z0-9._-]{1,64}`, ids are
//! `[A-Za-z0-9_-]`. Knows nothing of requests.

mod headers;

use bytes::BytesMut;
use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use tollgate_limit::{Call, Decision, LimitDecision, Nanos, Outcome, Reason, Verdict};

use super::{Whole, number, problem::PROBLEM_JSON, text, truth};
use crate::{
    header_families::{Draft, Family, HeaderFamilies},
    limiter::Checker,
    receipts::Sealing,
};

const DEGRADED: HeaderName = HeaderName::from_static("tollgate-degraded");

/// Why a decision refuses, and for how long.
#[derive(Clone, Copy)]
struct Refusal<'a> {
    headline: &'a LimitDecision,
    reason: Reason,
    /// `None` where waiting does not help.
    wait: Option<Nanos>,
}

impl<'a> Refusal<'a> {
    /// The refusal of one limit; `None` if it admits.
    fn of(limit: &'a LimitDecision) -> Option<Self> {
        let Outcome::Refuse(reason) = limit.verdict.outcome else {
            return None;
        };
        let wait = match reason {
            // Nobody knows for how long; a second is what the contract says.
            Reason::Undecided => Some(limit.verdict.retry_after.unwrap_or(UNDECIDED_WAIT)),
            Reason::LimitExceeded
            | Reason::CostExceedsLimit
            | Reason::LimitIsZero
            | Reason::QueueFull
            | Reason::SetAside
            | Reason::Banned => limit.verdict.retry_after,
        };
        Some(Self {
            headline: limit,
            reason,
            wait,
        })
    }

    /// The status of the answer, where refusals have this one.
    const fn status(&self, denied: RefusalStatus) -> StatusCode {
        match self.reason {
            Reason::Undecided => denied.undecided,
            Reason::LimitExceeded
            | Reason::CostExceedsLimit
            | Reason::LimitIsZero
            | Reason::QueueFull
            | Reason::SetAside
            | Reason::Banned => denied.decided,
        }
    }

    /// The wait in whole seconds, rounded up, at least 1.
    fn seconds(&self) -> Option<u64> {
        self.wait.map(|wait| wait.ceil_seconds().max(1))
    }
}

/// The status codes of refusals.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RefusalStatus {
    /// A limit refused the check.
    pub(crate) decided: StatusCode,
    /// No owner was reachable, and the fallback is `deny`.
    pub(crate) undecided: StatusCode,
}

/// The status of a refusal, unless a proxy is told another.
const DENIED: RefusalStatus = RefusalStatus {
    decided: StatusCode::TOO_MANY_REQUESTS,
    undecided: StatusCode::SERVICE_UNAVAILABLE,
};

const UNDECIDED_WAIT: Nanos = Nanos::from_millis(1000);

/// The answer to one check that was decided at `now`; of an acquisition it names its permits too.
pub(crate) fn respond<C: Checker>(
    decision: &Decision,
    call: Call,
    families: HeaderFamilies,
    checker: &C,
    now: Nanos,
    is_minimal: bool,
) -> Response<Whole> {
    // A delay is reported only in the body.
    let has_body = !is_minimal || decision.delay() > Nanos::ZERO;
    render(
        decision,
        has_body.then_some(call),
        families,
        checker,
        now,
        DENIED,
    )
}

/// The answer to a proxy: of an admitted check no body, of a refused one this status.
pub(crate) fn respond_to_proxy<C: Checker>(
    decision: &Decision,
    families: HeaderFamilies,
    checker: &C,
    now: Nanos,
    denied: RefusalStatus,
) -> Response<Whole> {
    let body = (!decision.is_allowed()).then_some(Call::Check);
    render(decision, body, families, checker, now, denied)
}

/// `body_of` is the call whose body to write, if any.
fn render<C: Checker>(
    decision: &Decision,
    body_of: Option<Call>,
    families: HeaderFamilies,
    checker: &C,
    now: Nanos,
    denied: RefusalStatus,
) -> Response<Whole> {
    let headline = decision.headline();
    let refusal = headline.and_then(Refusal::of);
    let families = headline.map_or(HeaderFamilies::NONE, |_| families);
    let (body, mut headers) = headers::cut(families, |cuts| {
        if let Some(call) = body_of {
            let sealing = Sealing::at(now, checker);
            write(&mut cuts.buffer, decision, call, sealing, denied);
        }
        cuts.end();
        let Some(headline) = headline else { return };
        if families.contains(Family::XRateLimit) {
            headers::write_x_rate_limit(cuts, headline, checker, now);
        }
        match families.draft() {
            Some(Draft::Six) => headers::write_draft_6(cuts, &decision.limits, headline),
            Some(Draft::Seven) => headers::write_draft_7(cuts, &decision.limits, headline),
            Some(Draft::Ten) => headers::write_draft_10(cuts, &decision.limits),
            Some(Draft::Twelve) => headers::write_draft_12(cuts, &decision.limits, headline),
            None => {}
        }
    });
    if let Some(refusal) = &refusal {
        headers.insert(header::CONTENT_TYPE, PROBLEM_JSON);
        if let Some(seconds) = refusal.seconds() {
            headers.insert(header::RETRY_AFTER, seconds.into());
        }
    }
    if body_of.is_none() {
        headers.remove(header::CONTENT_TYPE);
    }
    if decision.is_degraded() {
        headers.insert(DEGRADED, HeaderValue::from_static("fallback"));
    }
    let mut response = Response::new(Whole::new(body));
    *response.status_mut() = refusal.map_or(StatusCode::OK, |refusal| refusal.status(denied));
    *response.headers_mut() = headers;
    response
}

/// Appends the body of one answer.
pub(crate) fn write_decision(
    out: &mut BytesMut,
    decision: &Decision,
    call: Call,
    sealing: Sealing<'_>,
) {
    write(out, decision, call, sealing, DENIED);
}

/// The same, where refusals have this status.
fn write(
    out: &mut BytesMut,
    decision: &Decision,
    call: Call,
    sealing: Sealing<'_>,
    denied: RefusalStatus,
) {
    let headline = decision.headline();
    let refusal = headline.and_then(Refusal::of);
    text(out, "{\"id\":\"");
    sealing.id(decision, |id| text(out, id));
    text(out, "\"");
    match call {
        Call::Check => {}
        Call::Acquire => sealing.permit_id(decision, |id| {
            text(out, ",\"permit_id\":\"");
            text(out, id);
            text(out, "\"");
        }),
    }
    text(out, ",\"allowed\":");
    truth(out, refusal.is_none());
    if let Some(refusal) = &refusal {
        text(out, ",\"reason\":\"");
        text(out, refusal.reason.as_str());
        text(out, "\",\"denied_by\":");
        write_refusing(out, decision);
    }
    if let Some(headline) = headline {
        text(out, ",\"limit\":");
        number(out, headline.rule.capacity());
        write_numbers(out, headline);
        text(out, ",\"delay_ms\":");
        number(out, decision.delay().ceil_millis());
    }
    text(out, ",\"limits\":[");
    for (place, limit) in decision.limits.iter().enumerate() {
        if place > 0 {
            text(out, ",");
        }
        text(out, "{");
        write_limit_members(out, limit);
        text(out, "}");
    }
    text(out, "]");
    if let Some(refusal) = &refusal {
        write_problem(out, decision, refusal, denied);
    }
    text(out, "}");
}

/// Appends what one limit said, without the braces.
pub(crate) fn write_limit_members(out: &mut BytesMut, limit: &LimitDecision) {
    let rule = &limit.rule;
    text(out, "\"name\":\"");
    text(out, limit.limit.name());
    text(out, "\",\"algorithm\":\"");
    text(out, rule.algorithm.name());
    text(out, "\",\"limit\":");
    number(out, rule.capacity());
    text(out, ",\"window_ms\":");
    number(out, rule.window().span().ceil_millis());
    text(out, ",\"used\":");
    number(out, limit.verdict.used);
    write_numbers(out, limit);
    text(out, ",\"allowed\":");
    truth(out, limit.verdict.is_allowed());
    text(out, ",\"decided_by\":\"");
    text(out, limit.decided_by.as_str());
    text(out, "\",\"node\":\"");
    text(out, limit.node.as_str());
    text(out, "\",\"degraded\":");
    truth(out, limit.degraded);
    text(out, ",\"shadow\":");
    truth(out, !rule.is_enforced());
}

fn write_numbers(out: &mut BytesMut, limit: &LimitDecision) {
    let Verdict {
        remaining,
        retry_after,
        reset_after,
        ..
    } = &limit.verdict;
    let wait = Refusal::of(limit).map_or(*retry_after, |refusal| refusal.wait);
    text(out, ",\"remaining\":");
    number(out, *remaining);
    text(out, ",\"retry_after_ms\":");
    match wait {
        Some(wait) => number(out, wait.ceil_millis()),
        None => text(out, "null"),
    }
    text(out, ",\"reset_after_ms\":");
    number(out, reset_after.ceil_millis());
}

/// The members that make a refusal a problem.
fn write_problem(
    out: &mut BytesMut,
    decision: &Decision,
    refusal: &Refusal<'_>,
    denied: RefusalStatus,
) {
    let (error, kind, title) = match refusal.reason {
        Reason::Undecided => (
            "temporarily_undecided",
            "temporary-reduced-capacity",
            "Request cannot be decided at the moment",
        ),
        Reason::Banned => (
            "banned",
            "abnormal-usage-detected",
            "Banned for too many failures",
        ),
        Reason::LimitExceeded
        | Reason::CostExceedsLimit
        | Reason::LimitIsZero
        | Reason::QueueFull
        | Reason::SetAside => ("rate_limit_exceeded", "quota-exceeded", "Quota exceeded"),
    };
    text(out, ",\"error\":\"");
    text(out, error);
    text(out, "\",\"message\":\"");
    write_message(out, refusal);
    text(
        out,
        "\",\"type\":\"https://iana.org/assignments/http-problem-types#",
    );
    text(out, kind);
    text(out, "\",\"title\":\"");
    text(out, title);
    text(out, "\",\"status\":");
    number(out, u64::from(refusal.status(denied).as_u16()));
    text(out, ",\"detail\":\"Limit ");
    text(out, refusal.headline.limit.name());
    text(out, ": ");
    write_message(out, refusal);
    text(out, "\",\"violated-policies\":");
    write_refusing(out, decision);
}

fn write_message(out: &mut BytesMut, refusal: &Refusal<'_>) {
    let (what, never) = match refusal.reason {
        Reason::LimitExceeded => ("Too many requests", "waiting does not help"),
        Reason::CostExceedsLimit => ("The cost is above the limit", "waiting does not help"),
        Reason::LimitIsZero => ("The limit is zero", "waiting does not help"),
        Reason::Undecided => ("No node could decide in time", "retry later"),
        Reason::QueueFull => ("The queue is full", "waiting does not help"),
        Reason::SetAside => (
            "The remaining quota is reserved for other requests",
            "waiting does not help",
        ),
        Reason::Banned => ("Banned after too many failures", "waiting does not help"),
    };
    text(out, what);
    let Some(seconds) = refusal.seconds() else {
        text(out, ", ");
        return text(out, never);
    };
    text(out, ", retry in ");
    number(out, seconds);
    text(out, if seconds == 1 { " second" } else { " seconds" });
}

fn write_refusing(out: &mut BytesMut, decision: &Decision) {
    text(out, "[");
    let refusing = decision.limits.iter().filter(|limit| limit.refuses());
    for (place, limit) in refusing.enumerate() {
        text(out, if place == 0 { "\"" } else { ",\"" });
        text(out, limit.limit.name());
        text(out, "\"");
    }
    text(out, "]");
}
