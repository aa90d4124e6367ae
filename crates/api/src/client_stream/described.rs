//! Decides an HTTP request that middleware describes, and holds it if it waits for its turn.
//!
//! A first call never waits, so it borrows from its frame and keeps no place among those that wait for peers. Even for a
//! short wait, the node invites the client to repeat it as a waiter.

use std::{borrow::Borrow, sync::Arc};

use tokio::sync::oneshot::{self, error::TryRecvError};
use tollgate_limit::{Decision, Nanos, NowOrLater, SHORT_WAIT, Waiter};
use tollgate_wire::client::{
    self, Check, Declarations, FaultKind, HttpRequest, Pairs, PartialRequest, Request, Subject,
    Wait,
};

use super::{
    pending::NewWaiter,
    request::{Started, cost_of, spec_of},
    response::{HttpOutcome, Response, bad_request, fault, fault_of_check},
};
use crate::{
    fault::Fault,
    http::{
        start_request,
        wait::{MAX_WAITING_BODY, Next, Patience},
        withdrawal::OnClose,
    },
    limiter::Limiter,
    refusal,
};

/// The fields of any request type that describes an HTTP request.
pub(super) struct DescribedCall<'a> {
    check: &'a Check<'a>,
    http: &'a HttpRequest<'a>,
    status: Option<u16>,
    partial: PartialRequest<'a>,
    declared: Declarations<'a>,
}

impl<'a> DescribedCall<'a> {
    /// `None` for the other request types.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`dispatch` lists every request type"
    )]
    pub(super) fn of<'c: 'a>(request: &'a Request<'_, impl Borrow<Check<'c>>>) -> Option<Self> {
        let none = Declarations::default();
        let (check, http, status, partial, declared) = match request {
            Request::PartialHttp(check, http, partial, status) => {
                (check, http, *status, *partial, none)
            }
            Request::DeclaredHttp(check, http, partial, status, declared) => {
                (check, http, *status, *partial, *declared)
            }
            _ => return None,
        };
        let check: &'a Check<'c> = check.borrow();
        Some(Self {
            check,
            http,
            status,
            partial,
            declared,
        })
    }

    #[inline(never)]
    pub(super) fn start<L: Limiter>(
        &self,
        limiter: &Arc<L>,
        now: Nanos,
        id: u64,
    ) -> Result<Started, client::Fault> {
        match (self.declared.wait, self.status) {
            (Wait::Ask, None) => {
                let wait = limiter.waiters().begin(now, Patience::Invitable);
                Ok(match self.attempt(&**limiter, now, Some(&wait))? {
                    NowOrLater::Now(response) => {
                        Started::Now(invite_if_retried(&**limiter, response))
                    }
                    NowOrLater::Later(pending) => {
                        let limiter = Arc::clone(limiter);
                        Started::Later(Box::pin(async move {
                            (id, invite_if_retried(&*limiter, pending.await))
                        }))
                    }
                })
            }
            (Wait::For(nanos), None) => {
                let http = Box::new(*self.http);
                let request =
                    Request::DeclaredHttp(self.check, http, self.partial, None, self.declared);
                let mut body = Vec::new();
                client::put_request(&mut body, &request)
                    .map_err(|error| fault(FaultKind::TooLarge, None, error.to_string()))?;
                let longest = match body.len() > MAX_WAITING_BODY {
                    true => Nanos::new(nanos).min(SHORT_WAIT),
                    false => Nanos::new(nanos),
                };
                let limiter = Arc::clone(limiter);
                let (cancel, cancelled) = oneshot::channel();
                let response =
                    Box::pin(async move { (id, hold(&*limiter, &body, longest, cancelled).await) });
                Ok(Started::Waiter(NewWaiter { response, cancel }))
            }
            (Wait::Never | Wait::Ask | Wait::For(_), _) => {
                Ok(match self.attempt(&**limiter, now, None)? {
                    NowOrLater::Now(response) => Started::Now(response),
                    NowOrLater::Later(pending) => {
                        Started::Later(Box::pin(async move { (id, pending.await) }))
                    }
                })
            }
        }
    }

    fn attempt<L: Limiter>(
        &self,
        limiter: &L,
        now: Nanos,
        waiter: Option<&dyn Waiter>,
    ) -> Result<NowOrLater<Response>, client::Fault> {
        let Self { check, http, .. } = *self;
        if check.peek {
            return Err(bad_request(Fault::new("peek", "true", "a cost of 0")));
        }
        let (policy, inline) = match &check.subject {
            Subject::Policy { name, .. } => (name.to_string(), None),
            Subject::Inline { limit, key } => {
                let given = key.len();
                let mut key: Pairs<'_> =
                    key.iter().filter(|(_, value)| !value.is_empty()).collect();
                if key.len() < given.max(1) && key.iter().all(|(name, _)| name != "ip") {
                    key.push("ip", "");
                }
                let limit = limiter.inline_limit(spec_of(limit, &key)?);
                (String::new(), Some(limit.map_err(fault_of_check)?))
            }
        };
        let accepts_html = accepts_html(http);
        let call = (http, self.status, self.partial, self.declared, waiter);
        let started = match start_request(
            limiter,
            now,
            &check.subject,
            inline,
            cost_of(check.cost)?,
            call,
        ) {
            // Not an `Err`, which the tap would show as a mistake.
            Err(fault) if PartialRequest::fields_of(&fault).is_some() => {
                return Ok(NowOrLater::Now(Response::Fault(fault)));
            }
            started => started?,
        };
        let fields = started.fields;
        let wanted_reports = started.wanted_reports;
        // The last entry of `reading` announces refunds.
        let can_refund = http.reading.ends_with("report=refund");
        let respond = move |outcome: Result<Decision, refusal::Complaint>| {
            let wanted_reports = match &outcome {
                Ok(decision) => wanted_reports.into_header(decision, can_refund),
                Err(_) => wanted_reports.statuses,
            };
            Response::Http(Box::new(HttpOutcome {
                outcome,
                policy,
                accepts_html,
                wanted_reports,
                fields,
            }))
        };
        Ok(match started.checked {
            Ok(NowOrLater::Now(decision)) => NowOrLater::Now(respond(Ok(decision))),
            Ok(NowOrLater::Later(decision)) => {
                NowOrLater::Later(Box::pin(async move { respond(Ok(decision.await)) }))
            }
            Err(error) => match refusal::complaint(&error) {
                Some(complaint) => NowOrLater::Now(respond(Err(complaint))),
                // Not an `Err`, because the tap has seen this check.
                None => NowOrLater::Now(Response::Fault(fault_of_check(error))),
            },
        })
    }
}

fn invite_if_retried(limiter: &impl Limiter, response: Response) -> Response {
    if let Response::Http(http) = &response
        && let Ok(decision) = &http.outcome
        && decision.will_be_retried()
    {
        return Response::Wait(limiter.waiters().invite(limiter.now(), decision));
    }
    response
}

/// Repeats the request in `body` until its turn. A cancellation never interrupts an attempt, but rolls it back.
async fn hold<L: Limiter>(
    limiter: &L,
    body: &[u8],
    longest: Nanos,
    mut cancelled: oneshot::Receiver<()>,
) -> Response {
    let request = client::read_request(body);
    let Some(call) = request.as_ref().ok().and_then(DescribedCall::of) else {
        debug_assert!(false, "`start` has written this request");
        return Response::CANCELLED;
    };
    let mut wait = limiter
        .waiters()
        .begin(limiter.now(), Patience::Invited(longest));
    while cancelled.try_recv() == Err(TryRecvError::Empty) {
        let started = call.attempt(limiter, wait.now(), Some(&wait));
        let response = match started {
            Ok(response) => response.resolve().await,
            Err(fault) => Response::Fault(fault),
        };
        let Response::Http(mut http) = response else {
            return response;
        };
        let Ok(decision) = http.outcome else {
            return Response::Http(http);
        };
        if cancelled.try_recv() != Err(TryRecvError::Empty) {
            if decision.is_allowed() {
                limiter.withdraw(wait.now(), decision);
            }
            break;
        }
        tokio::select! {
            biased;
            next = wait.next(limiter, decision, OnClose::default()) => {
                if let Next::Respond(decision) = next {
                    http.outcome = Ok(decision);
                    return Response::Http(http);
                }
            }
            _ = &mut cancelled => break,
        }
    }
    Response::CANCELLED
}

fn accepts_html(http: &HttpRequest<'_>) -> bool {
    client::header_pairs(http.headers)
        .any(|(name, value)| name.eq_ignore_ascii_case("accept") && refusal::accepts_html(value))
}
