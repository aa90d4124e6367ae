//! The middleware's calls to its node: a request's check, and the report of its outcome.
//!
//! Invariant: a request passes without a decision only for a failure that no request can cause.

use std::{
    borrow::Cow,
    net::IpAddr,
    sync::{
        Arc, Once,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{Response, StatusCode, request::Parts};
use parking_lot::RwLock;
use tokio::time;
use tollgate_limit::{MAX_ATTRIBUTES, MAX_UNITS};
use tollgate_wire::client::{
    self as wire, Declarations, FIELDS_HEADER, HttpRequest, PartialRequest, Request, Wait,
    header_pairs,
};
use tracing::error;

use super::{
    RequestDecision,
    description::{self, Fields},
    upload::Upload,
};
use crate::{
    Check, CheckError, Client, Fault, FaultKind, Pairs, Receipt, Rejection, Subject,
    client::{Adjustment, HeldPermit, unexpected_response},
    nodes::CallResult,
    tower::{Statistics, counted_warning::CountedWarning, statistics::Counters},
};

pub(super) const LOG_TARGET: &str = "tollgate_client::tower::middleware";
const NO_PEER: &str = "a request has no peer address, so limits by `ip` skip it unless it has a forwarded one; \
    serve `into_make_service_with_connect_info::<SocketAddr>()`, or set the layer's `peer`";
/// Each repeat has a longer list, so only nodes whose policies differ cause a second one.
const MAX_FIELD_REPEATS: usize = 4;
/// How long a response waits for its report, which then continues in the background.
const MAX_REPORT_WAIT: Duration = Duration::from_millis(500);

type RequestFn<T> = dyn Fn(&Parts) -> T + Send + Sync;
type DecisionFn<T> = dyn Fn(&Parts, &RequestDecision) -> T + Send + Sync;

#[derive(Clone)]
pub(super) struct Limiter {
    client: Client,
    /// The policy or inline limit, without attributes.
    pub(super) check: Check<'static>,
    /// The trusted proxies as the node reads them, if the application has stated any or none.
    pub(super) trusted: Option<String>,
    /// The last list of [`Fields`] from a node.
    fields: Arc<RwLock<Arc<str>>>,
    pub(super) failure_statuses: Vec<u16>,
    pub(super) fails_closed: bool,
    pub(super) callbacks: Callbacks,
    telemetry: Arc<Telemetry>,
}

#[derive(Clone, Default)]
pub(super) struct Callbacks {
    pub(super) attributes: Option<Arc<RequestFn<Pairs<'static>>>>,
    pub(super) cost: Option<Arc<RequestFn<u64>>>,
    pub(super) skip: Option<Arc<RequestFn<bool>>>,
    pub(super) peer: Option<Arc<RequestFn<Option<IpAddr>>>>,
    pub(super) on_decision: Option<Arc<DecisionFn<()>>>,
    pub(super) on_refusal: Option<Arc<DecisionFn<Response<Bytes>>>>,
}

/// A request as the node reads it, which outlives the request for the report of its response.
pub(super) struct DescribedRequest {
    check: Check<'static>,
    peer: String,
    /// The limits that earlier layers have applied.
    charged: String,
    /// A copy of the request, if a limit counts its response. The node may ask for other fields by then.
    head: Option<Parts>,
}

/// The result of a request's check.
pub(super) struct Checked {
    pub(super) decision: RequestDecision,
    pub(super) described: DescribedRequest,
    pub(super) permit: Option<HeldPermit>,
}

struct Telemetry {
    counters: Counters,
    /// The unchecked requests that the cluster has yet to learn of.
    unreported: AtomicU32,
    unchecked: CountedWarning,
    unavailable: CountedWarning,
    overloaded: CountedWarning,
    rejected: CountedWarning,
    invalid: CountedWarning,
    lost_reports: CountedWarning,
    lost_responses: CountedWarning,
    lost_refunds: CountedWarning,
    forfeited_refunds: CountedWarning,
    slow_uploads: CountedWarning,
    no_peer: Once,
}

impl Limiter {
    pub(super) fn new(client: Client, check: Check<'static>) -> Self {
        let telemetry = Telemetry {
            counters: Counters::default(),
            unreported: AtomicU32::new(0),
            unchecked: CountedWarning::error("requests were admitted unchecked"),
            unavailable: CountedWarning::error("requests were refused as unavailable"),
            overloaded: CountedWarning::new("requests were refused as overloaded"),
            rejected: CountedWarning::error("a node rejected checks"),
            invalid: CountedWarning::error("requests were refused as invalid"),
            lost_reports: CountedWarning::new("reports for `failure_statuses` failed"),
            lost_responses: CountedWarning::new("reports of responses failed"),
            lost_refunds: CountedWarning::new("refunds for `refund_statuses` failed"),
            forfeited_refunds: CountedWarning::new(
                "requests were dropped before their response, and get no refund; \
                 time handlers out inside this layer, and before a proxy gives up",
            ),
            slow_uploads: CountedWarning::new(
                "requests timed out after a slow upload, and get no refund",
            ),
            no_peer: Once::new(),
        };
        Self {
            client,
            check,
            trusted: None,
            fields: Arc::default(),
            failure_statuses: Vec::new(),
            fails_closed: false,
            callbacks: Callbacks::default(),
            telemetry: Arc::new(telemetry),
        }
    }

    pub(super) fn statistics(&self) -> Statistics {
        self.telemetry.counters.read()
    }

    /// Whether both apply the same policy or inline limit in the same cluster.
    pub(super) fn has_limits_of(&self, other: &Self) -> bool {
        self.check.subject == other.check.subject
            && self.client.route().has_nodes_of(other.client.route())
    }

    /// Skips the `charged` limits. Fails only if the request is invalid.
    /// Pass that error to [`reject`](Self::reject).
    pub(super) async fn decide(
        &self,
        request: &Parts,
        charged: String,
    ) -> Result<Checked, CheckError> {
        let telemetry = &*self.telemetry;
        let mut described = self.describe(request, charged)?;
        let mut permit = None;
        let decision = match self.send_check(&described, request, &mut permit).await {
            Ok(decision) => decision,
            Err(error) if error.is_unanswered() || error.is_rejection() => {
                if !self.fails_closed {
                    telemetry.counters.passed_unanswered.count();
                    telemetry.unreported.fetch_add(1, Ordering::Relaxed);
                    telemetry.unchecked.count(error);
                    let decision = RequestDecision::admitted();
                    return Ok(Checked {
                        decision,
                        described,
                        permit,
                    });
                }
                telemetry.unavailable.count(error);
                RequestDecision::undecided()
            }
            Err(error) if error.is_transient() => {
                telemetry.overloaded.count(error);
                RequestDecision::overloaded()
            }
            Err(error) => return Err(error),
        };
        match decision.is_allowed() {
            true => telemetry.counters.allowed.count(),
            false => telemetry.counters.refused.count(),
        }
        described.head = decision.counts_any().then(|| request.clone());
        Ok(Checked {
            decision,
            described,
            permit,
        })
    }

    /// The response to a request that cannot be checked. Admitting it would let an end user lift the limit.
    pub(super) fn reject(&self, error: CheckError) -> Response<Bytes> {
        let is_too_large = matches!(
            error,
            CheckError::Unsendable(_)
                | CheckError::Fault(Fault {
                    kind: FaultKind::TooLarge,
                    ..
                })
        );
        self.telemetry.counters.faults.count();
        self.telemetry.invalid.count(error);
        let (status, message) = match is_too_large {
            true => (
                StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
                "The request is too large",
            ),
            false => (StatusCode::BAD_REQUEST, "The request is invalid"),
        };
        RequestDecision::new(status, "invalid_request", message).response()
    }

    /// Reports the outcome that a response's status stands for, if any.
    pub(super) async fn report(self: Arc<Self>, receipt: Receipt, status: u16) {
        let failed = self.failure_statuses.contains(&status);
        // A guesser may be able to provoke any other error, so that request stays charged.
        if !failed && status >= 400 {
            return;
        }
        // A task, so that the end user cannot cancel the report by disconnecting.
        let reporting = tokio::spawn(async move {
            match self.adjust(Adjustment::Report { receipt, failed }).await {
                // No limit counts failures any more: the policy has changed since the check.
                Err(CheckError::Fault(fault)) if fault.kind == FaultKind::BadRequest => {}
                Err(error) => self.telemetry.lost_reports.count(error),
                Ok(wire::Response::Rejected(rejection, fault))
                    if rejection != Rejection::ReceiptUsed =>
                {
                    self.telemetry.lost_reports.count(CheckError::Fault(fault));
                }
                Ok(_) => {}
            }
        });
        drop(time::timeout(MAX_REPORT_WAIT, reporting).await);
    }

    /// Starts the refund that `decision` asks for after this status, if any. Dropping the future does not cancel it.
    ///
    /// Pass the request's `upload` if the outcome may be a timeout. A slow one keeps the charge.
    pub(super) fn refund(
        self: &Arc<Self>,
        decision: &RequestDecision,
        status: StatusCode,
        redirect: Option<&str>,
        upload: Option<&Upload>,
    ) -> Option<impl Future + use<>> {
        let (receipt, limits) = decision.refund_after(status, redirect)?;
        if upload.is_some_and(Upload::is_slow) {
            self.telemetry.slow_uploads.count(None);
            return None;
        }
        let limiter = Arc::clone(self);
        let refunding = tokio::spawn(async move {
            let error = match limiter
                .adjust(Adjustment::RefundLimits(receipt, limits))
                .await
            {
                Ok(wire::Response::Rejected(rejection, fault)) => {
                    // A used receipt has been adjusted, and an expired one need not have been billed.
                    if rejection == Rejection::Forbidden {
                        limiter
                            .client
                            .queue()
                            .undelivered
                            .fetch_add(1, Ordering::Relaxed);
                    }
                    CheckError::Fault(fault)
                }
                Ok(_) => return,
                Err(error) => error,
            };
            limiter.telemetry.lost_refunds.count(error);
        });
        Some(time::timeout(MAX_REPORT_WAIT, refunding))
    }

    /// Logs a request that was dropped before its response, if some status would have refunded it.
    pub(super) fn forfeit_refund(&self, decision: &RequestDecision) {
        if decision.is_refundable() {
            self.telemetry.forfeited_refunds.count(None);
        }
    }

    /// Sends an adjustment, and queues it if no node takes it.
    async fn adjust(&self, adjustment: Adjustment) -> CallResult {
        let result = (self.client.route())
            .call_patiently(&adjustment.request(), |_| {})
            .await;
        self.client.queue().keep_if_failed(adjustment, result)
    }

    /// Reports a response to the limits that count its status. A repeat could count twice, so there is none.
    pub(super) async fn report_response(self: Arc<Self>, request: DescribedRequest, status: u16) {
        // A task, so that the end user cannot cancel the report by disconnecting.
        let reporting = tokio::spawn(async move {
            let Some(head) = &request.head else { return };
            let counts = (description::READING, 0);
            if let Err(error) = self
                .send(&request, head, counts, Some(status), Wait::Never)
                .await
            {
                self.telemetry.lost_responses.count(error);
            }
        });
        drop(time::timeout(MAX_REPORT_WAIT, reporting).await);
    }

    fn describe(&self, request: &Parts, charged: String) -> Result<DescribedRequest, CheckError> {
        let address = self.peer(request);
        Ok(DescribedRequest {
            check: self.check_of(request)?,
            peer: address.map_or_else(
                || HttpRequest::NO_PEER.to_owned(),
                |address| address.to_string(),
            ),
            charged,
            head: None,
        })
    }

    /// Sends the fields that the node reads, and more if it asks for them.
    async fn send(
        &self,
        described: &DescribedRequest,
        head: &Parts,
        (reading, unchecked): (&str, u32),
        status: Option<u16>,
        wait: Wait,
    ) -> CallResult {
        let mut list = Arc::clone(&self.fields.read());
        let mut repeats = 0..MAX_FIELD_REPEATS;
        loop {
            let fields = Fields(&list);
            let (target, headers) = (fields.target(head), fields.headers(head));
            let http = Box::new(HttpRequest {
                peer: &described.peer,
                method: head.method.as_str(),
                target: &target,
                headers: &headers,
                trusted_proxies: self.trusted.as_deref().unwrap_or_default(),
                reading,
                unchecked,
            });
            let partial = PartialRequest {
                fields: &list,
                states_proxies: self.trusted.is_some(),
            };
            let declared = Declarations {
                charged: &described.charged,
                renews: true,
                wait,
            };
            let request = Request::DeclaredHttp(&described.check, http, partial, status, declared);
            let log = |result: &CallResult| match result {
                Ok(wire::Response::Rejected(_, fault)) => self
                    .telemetry
                    .rejected
                    .count(CheckError::Fault(fault.clone())),
                _ => self
                    .telemetry
                    .rejected
                    .count(result.as_ref().err().cloned()),
            };
            let result = self.client.route().call_patiently(&request, log).await;
            drop(request);
            match result {
                Ok(wire::Response::Http(ref answer)) => {
                    let news =
                        header_pairs(&answer.response.headers).find(|it| it.0 == FIELDS_HEADER);
                    if let Some((_, fields)) = news {
                        *self.fields.write() = fields.into();
                    }
                    return result;
                }
                Ok(wire::Response::Rejected(_, fault)) => return Err(CheckError::Fault(fault)),
                Err(CheckError::Fault(ref fault))
                    if let Some(fields) = PartialRequest::fields_of(fault)
                        && repeats.next().is_some() =>
                {
                    list = fields.into();
                    *self.fields.write() = Arc::clone(&list);
                }
                Ok(_) | Err(_) => return result,
            }
        }
    }

    async fn send_check(
        &self,
        described: &DescribedRequest,
        head: &Parts,
        permit: &mut Option<HeldPermit>,
    ) -> Result<RequestDecision, CheckError> {
        let mut unchecked = Unreported::take(&self.telemetry.unreported);
        let mut undelivered = Unreported::take(&self.client.queue().undelivered);
        let reading = match undelivered.count {
            0 => Cow::from(description::READING),
            count => HttpRequest::reading_with_undelivered(description::READING, count).into(),
        };
        let counts = (&*reading, unchecked.count);
        let mut response = self.send(described, head, counts, None, Wait::Ask).await?;
        unchecked.count = 0;
        undelivered.count = 0;
        if let wire::Response::Wait(max_wait) = response {
            // Boxed, so that other requests have a smaller future.
            response = Box::pin(self.wait(described, head, max_wait.into())).await?;
        }
        let wire::Response::Http(answer) = response else {
            return Err(unexpected_response());
        };
        *permit = (answer.decision.as_ref()).and_then(|it| HeldPermit::of(&self.client, it));
        RequestDecision::of_node(*answer).ok_or_else(unexpected_response)
    }

    /// Repeats a check as a waiter. Dropping the future cancels it.
    async fn wait(
        &self,
        described: &DescribedRequest,
        head: &Parts,
        max_wait: Duration,
    ) -> CallResult {
        let (mut waiter, mut wait) = self.client.waiters().join(max_wait);
        loop {
            let result = self
                .send(described, head, (description::READING, 0), None, wait)
                .await;
            match waiter.repeat_after(&result) {
                Some(next) if wait != Wait::Never => wait = next,
                Some(_) | None => return result,
            }
        }
    }

    /// The check with the application's attributes and cost.
    fn check_of(&self, request: &Parts) -> Result<Check<'static>, CheckError> {
        let mut check = self.check.clone();
        if let Some(cost) = &self.callbacks.cost {
            check.cost = cost(request).min(MAX_UNITS);
        }
        let (Subject::Policy {
            attributes: pairs, ..
        }
        | Subject::Inline { key: pairs, .. }) = &mut check.subject;
        if let Some(attributes) = &self.callbacks.attributes {
            *pairs = attributes(request);
        }
        if pairs.len() > MAX_ATTRIBUTES {
            return Err(CheckError::Fault(Fault {
                kind: FaultKind::BadRequest,
                field: Some("attributes".to_owned()),
                message: format!("too many; expected: at most {MAX_ATTRIBUTES}"),
            }));
        }
        Ok(check)
    }

    /// Finds the peer's address, and logs the first request without one.
    fn peer(&self, request: &Parts) -> Option<IpAddr> {
        let peer = match &self.callbacks.peer {
            Some(peer) => peer(request),
            None => description::axum_peer(request),
        };
        let Some(peer) = peer.map(|peer| peer.to_canonical()) else {
            self.telemetry
                .no_peer
                .call_once(|| error!(target: LOG_TARGET, "{NO_PEER}"));
            return None;
        };
        Some(peer)
    }
}

/// The unchecked requests or undelivered refunds that one check reports. A failed or cancelled check returns them.
struct Unreported<'a> {
    count: u32,
    unreported: &'a AtomicU32,
}

impl<'a> Unreported<'a> {
    fn take(unreported: &'a AtomicU32) -> Self {
        let count = unreported.swap(0, Ordering::Relaxed);
        Self { count, unreported }
    }
}

impl Drop for Unreported<'_> {
    fn drop(&mut self) {
        if self.count > 0 {
            self.unreported.fetch_add(self.count, Ordering::Relaxed);
        }
    }
}
