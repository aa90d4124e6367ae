//! The answer to a check: status, body and headers.
//!
//! Nothing of a decision needs escaping: names of limits and nodes are `[A-Za-z0-9._-]{1,64}`, ids are
//! `[A-Za-z0-9_-]`. Knows nothing of requests.

mod body;
mod cuts;
mod rates;

use http::{HeaderName, HeaderValue, Response, StatusCode, header};
use tollgate_limit::{Call, Decision, LimitDecision, Nanos, Outcome, Reason};

pub(super) use self::body::{number, text, write_decision, write_limit_members};
use crate::{
    checker::Checker,
    families::{Draft, Family, HeaderFamilies},
    http::{problem::PROBLEM_JSON, whole::Whole},
    receipts::Sealing,
};

/// The media type of answers.
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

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
pub(super) struct RefusalStatus {
    /// A limit refused the check.
    pub(super) decided: StatusCode,
    /// No owner was reachable, and the fallback is `deny`.
    pub(super) undecided: StatusCode,
}

/// The status of a refusal, unless a proxy is told another.
const DENIED: RefusalStatus = RefusalStatus {
    decided: StatusCode::TOO_MANY_REQUESTS,
    undecided: StatusCode::SERVICE_UNAVAILABLE,
};
const UNDECIDED_WAIT: Nanos = Nanos::from_millis(1000);

/// The answer to one check that was decided at `now`; of an acquisition it names its permits too.
pub(super) fn respond<C: Checker>(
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
pub(super) fn respond_to_proxy<C: Checker>(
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
    let (body, mut headers) = cuts::cut(families, |cuts| {
        if let Some(call) = body_of {
            let sealing = Sealing::at(now, checker);
            body::write(&mut cuts.buffer, decision, call, sealing, denied);
        }
        cuts.end();
        let Some(headline) = headline else { return };
        if families.contains(Family::XRateLimit) {
            rates::write_x_rate_limit(cuts, headline, checker, now);
        }
        match families.draft() {
            Some(Draft::Six) => rates::write_draft_6(cuts, &decision.limits, headline),
            Some(Draft::Seven) => rates::write_draft_7(cuts, &decision.limits, headline),
            Some(Draft::Ten) => rates::write_draft_10(cuts, &decision.limits),
            Some(Draft::Twelve) => rates::write_draft_12(cuts, &decision.limits, headline),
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
