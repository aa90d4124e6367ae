//! Validates one request and passes it to the limiter.

use std::{borrow::Borrow, net::IpAddr, sync::Arc};

use futures_util::FutureExt as _;
use tollgate_limit::{
    Action, Amount, Attributes, Call, CallerProblem, CallerTimeout, CheckError, CheckRequest, Cost,
    Decision, Ending, LimitSpec, MAX_LIMITS_PER_POLICY, MAX_PAUSE, MAX_RECEIPT_TTL, Mode, Nanos,
    NowOrLater, Subject,
};
use tollgate_wire::{
    client::{
        self, Check, FaultKind, InlineAlgorithm, InlineLimit, MAX_RENEWED, Pairs, Rejection,
        Request,
    },
    frame::Frame,
    version::CLIENT,
};

use super::{
    ClientAccess, StreamCaller,
    described::DescribedCall,
    pending::{NewWaiter, PendingResponse},
    response::{Response, bad_request, fault, fault_of_check},
};
use crate::{
    fault::{Fault, UNITS},
    limiter::{Acted, Limiter, submit},
    pause, receipts,
    tap::Source,
};

const KEY: &str = "at least one attribute";

/// A request that is complete, or waits for a peer or for its turn.
pub(super) enum Started {
    Now(Response),
    Later(PendingResponse),
    /// A probe, whose response depends on the stream's other requests.
    Probe,
    Waiter(NewWaiter),
    /// The cancellation of the waiter with the same id.
    Cancel,
}

/// Starts the request in a frame. After a fault, nothing has changed.
pub(super) fn start<L: Limiter>(
    limiter: &Arc<L>,
    caller: StreamCaller,
    now: Nanos,
    frame: &Frame<'_>,
) -> Result<Started, client::Fault> {
    let started = start_frame(limiter, caller.access, now, frame);
    observe_fault(&**limiter, "quic", Some(caller.address), &started);
    started
}

/// Starts a request from the node's own process, which has every right.
#[inline]
pub(super) fn start_local<L: Limiter>(
    limiter: &Arc<L>,
    id: u64,
    request: &Request<'_, &Check<'_>>,
) -> Result<Started, client::Fault> {
    const SOURCE: &str = "embedded";
    let started = dispatch(
        limiter,
        (SOURCE, id),
        CallerTimeout::Patient,
        limiter.now(),
        request,
    );
    observe_fault(&**limiter, SOURCE, None, &started);
    started
}

/// Shows a fault to a tap, unless it has seen the check, and to `tollgate status` if its request goes unchecked.
#[inline]
fn observe_fault<L: Limiter>(
    limiter: &L,
    source: &'static str,
    caller: Option<IpAddr>,
    started: &Result<Started, client::Fault>,
) {
    let (Err(fault) | Ok(Started::Now(Response::Fault(fault)))) = started else {
        return;
    };
    if started.is_err() {
        tap_fault(limiter, source, fault);
    }
    // A client of 0.11.0 probes its node with a peek of the empty policy.
    if fault
        .field
        .as_deref()
        .is_some_and(crate::fault::is_configured)
        && !fault.message.starts_with("policy `` ")
    {
        limiter.note_problem(CallerProblem::Rejected, caller, &fault.message);
    }
}

fn tap_fault<L: Limiter>(limiter: &L, source: &'static str, fault: &client::Fault) {
    if let Some(tap) = limiter.tap() {
        // The message may quote a value.
        let field = fault.field.as_deref().unwrap_or("request");
        tap.observe_rejection(source, format_args!("invalid {field}"));
    }
}

#[inline]
fn start_frame<L: Limiter>(
    limiter: &Arc<L>,
    access: ClientAccess,
    now: Nanos,
    frame: &Frame<'_>,
) -> Result<Started, client::Fault> {
    require_support(frame)?;
    // The request is large, so it is borrowed from its result instead of moved out.
    let decoded = client::read_request(frame.body);
    let request = decoded
        .as_ref()
        .map_err(|error| fault(FaultKind::Malformed, None, error.to_string()))?;
    if access != ClientAccess::Adjust && needs_adjust_right(&**limiter, request) {
        return Ok(Started::Now(Response::Rejected(Rejection::Forbidden)));
    }
    let timeout = caller_timeout(frame.id);
    dispatch(limiter, ("quic", frame.id), timeout, now, request)
}

fn needs_adjust_right<L: Limiter, C>(limiter: &L, request: &Request<'_, C>) -> bool {
    match request {
        Request::Check(_)
        | Request::CheckWithReceipt(_)
        | Request::Unused11
        | Request::Unused12
        | Request::Unused13
        | Request::PartialHttp(..)
        | Request::DeclaredHttp(..)
        | Request::Renew(_)
        | Request::Cancel
        | Request::Probe
        | Request::Release(_)
        | Request::Report { .. } => false,
        Request::Refund(receipt) => !receipts::is_refund_expected(limiter, receipt, None),
        Request::RefundLimits(receipt, limits) => {
            !receipts::is_refund_expected(limiter, receipt, Some(&limit_names(limits)))
        }
        Request::Reserve(_)
        | Request::ReserveFor(..)
        | Request::Acquire(_)
        | Request::AcquireLease(_)
        | Request::RefundCost(_)
        | Request::Settle { .. }
        | Request::Pause(..) => true,
    }
}

fn limit_names(lines: &str) -> Vec<&str> {
    Vec::from_iter(lines.split_terminator('\n').take(MAX_LIMITS_PER_POLICY))
}

/// The tower layer waits while its node is alive. Other calls say in their id whether they can wait.
const fn caller_timeout(id: u64) -> CallerTimeout {
    match id & (client::WITHDRAWABLE_ID | client::LONG_TIMEOUT_ID) {
        0 => CallerTimeout::Short,
        _ => CallerTimeout::Patient,
    }
}

/// `source` names the protocol for a tap.
#[inline]
fn dispatch<'a, L: Limiter>(
    limiter: &Arc<L>,
    (source, id): (&'static str, u64),
    timeout: CallerTimeout,
    now: Nanos,
    request: &Request<'_, impl Borrow<Check<'a>>>,
) -> Result<Started, client::Fault> {
    let mut receipt_ttl = None;
    if let Request::ReserveFor(_, nanos) = request {
        receipt_ttl = Some(ttl_of(*nanos)?);
    }
    let handler = Handler {
        timeout,
        receipt_ttl,
        renews: matches!(request, Request::AcquireLease(_)),
        limiter,
        source,
        now,
        id,
    };
    match request {
        Request::Check(check) => handler.decide(check.borrow(), Call::Check, Response::Answer),
        Request::CheckWithReceipt(check) => {
            handler.decide(check.borrow(), Call::Check, Response::Receipted)
        }
        Request::Reserve(check) | Request::ReserveFor(check, _) => {
            handler.decide(check.borrow(), Call::Reserve, Response::Receipted)
        }
        Request::Acquire(check) | Request::AcquireLease(check) => {
            handler.decide(check.borrow(), Call::Acquire, Response::Receipted)
        }
        Request::Unused11 | Request::Unused12 | Request::Unused13 => Err(unsupported_request()),
        Request::PartialHttp(..) | Request::DeclaredHttp(..) => {
            let call = DescribedCall::of(request).ok_or_else(unsupported_request)?;
            call.start(limiter, now, id)
        }
        Request::Renew(ids) => handler.renew(ids),
        Request::Cancel => Ok(Started::Cancel),
        Request::Probe => Ok(Started::Probe),
        Request::RefundCost(check) => handler.refund_cost(check.borrow()),
        Request::Pause(check, only, nanos) => {
            handler.pause(check.borrow(), *only, Nanos::new(*nanos))
        }
        Request::Refund(receipt) => Ok(handler.redeem(receipt, Action::Refund)),
        Request::RefundLimits(receipt, limits) => Ok(handler.refund_limits(receipt, limits)),
        Request::Release(receipt) => Ok(handler.redeem(receipt, Action::Release)),
        Request::Report { receipt, failed } => Ok(handler.report(receipt, *failed)),
        Request::Settle {
            receipt,
            cost,
            attributes,
        } => {
            let cost = cost.map(cost_of).transpose()?;
            let attributes = attributes_of("attributes", attributes)?;
            let settling = receipts::settling(cost, &attributes).map_err(bad_request)?;
            Ok(handler.redeem(receipt, Action::Settle(settling)))
        }
    }
}

fn require_support(frame: &Frame<'_>) -> Result<(), client::Fault> {
    if !CLIENT.supports(frame.version) {
        let newest = CLIENT.newest();
        let message = format!("version {} is not one of 1 to {newest}", frame.version);
        return Err(fault(FaultKind::UnsupportedVersion, None, message));
    }
    if client::is_unknown_request(frame.body) {
        return Err(unsupported_request());
    }
    Ok(())
}

fn unsupported_request() -> client::Fault {
    let message =
        "unsupported request type; upgrade the node or the client, whichever is older".to_owned();
    fault(FaultKind::UnsupportedVersion, None, message)
}

struct Handler<'a, L> {
    limiter: &'a Arc<L>,
    source: &'static str,
    timeout: CallerTimeout,
    receipt_ttl: Option<Nanos>,
    renews: bool,
    now: Nanos,
    id: u64,
}

impl<L: Limiter> Handler<'_, L> {
    fn decide(
        &self,
        check: &Check<'_>,
        call: Call,
        respond: fn(Decision) -> Response,
    ) -> Result<Started, client::Fault> {
        let started = self.with_request(check, call, |request| {
            let source = || Source::plain(self.source);
            Ok(submit(&**self.limiter, self.now, request, source))
        })?;
        let id = self.id;
        Ok(match started {
            Ok(NowOrLater::Now(decision)) => Started::Now(respond(decision)),
            Ok(NowOrLater::Later(decision)) => {
                Started::Later(Box::pin(async move { (id, respond(decision.await)) }))
            }
            // Not an `Err`, because the tap has seen this check.
            Err(error) => Started::Now(Response::Fault(fault_of_check(error))),
        })
    }

    fn renew(&self, ids: &str) -> Result<Started, client::Fault> {
        let ids = Vec::from_iter(
            ids.split_terminator('\n')
                .take(MAX_RENEWED + 1)
                .map(str::to_owned),
        );
        if ids.len() > MAX_RENEWED {
            return Err(bad_request(Fault::new(
                "permit_ids",
                "too many",
                "at most 1,000 ids",
            )));
        }
        let limiter = Arc::clone(self.limiter);
        let id = self.id;
        Ok(Started::Later(Box::pin(async move {
            let result = receipts::renew(&*limiter, &ids).await;
            (id, Response::of_adjustment(result.map(|_| Vec::new())))
        })))
    }

    fn refund_cost(&self, check: &Check<'_>) -> Result<Started, client::Fault> {
        if check.peek {
            return Err(bad_request(Fault::peeking_refund()));
        }
        let adjusting = self.with_request(check, Call::Refund, |request| {
            self.limiter.refund(self.now, request)
        })?;
        Ok(self.adjust(adjusting))
    }

    fn pause(
        &self,
        check: &Check<'_>,
        only: Option<&str>,
        length: Nanos,
    ) -> Result<Started, client::Fault> {
        let targets = self.with_request(check, Call::Acquire, |request| {
            pause::targets(&**self.limiter, &request.subject, only)
        })?;
        let pausing = pause::apply(
            &**self.limiter,
            targets.map_err(bad_request)?,
            length.min(MAX_PAUSE),
        );
        let id = self.id;
        Ok(Started::Later(Box::pin(async move {
            let response = match pausing.await {
                Ok(_) => Response::Adjusted(Vec::new()),
                Err(error) => {
                    Response::Fault(fault(FaultKind::Unavailable, None, error.to_string()))
                }
            };
            (id, response)
        })))
    }

    fn report(&self, receipt: &str, failed: bool) -> Started {
        let ending = match failed {
            true => Ending::Failure,
            false => Ending::Success,
        };
        self.redeem(receipt, Action::Report(ending))
    }

    fn refund_limits(&self, receipt: &str, limits: &str) -> Started {
        match receipts::refund_limits(&**self.limiter, self.now, receipt, &limit_names(limits)) {
            Ok(adjusting) => self.adjust(adjusting),
            Err(_invalid) => Started::Now(Response::Rejected(Rejection::UnknownReceipt)),
        }
    }

    fn redeem(&self, receipt: &str, action: Action) -> Started {
        match receipts::redeem(&**self.limiter, self.now, receipt, action, self.timeout) {
            Ok(Ok(adjusting)) => self.adjust(adjusting),
            Ok(Err(invalid)) => Started::Now(Response::Fault(bad_request(invalid))),
            Err(_invalid) => Started::Now(Response::Rejected(Rejection::UnknownReceipt)),
        }
    }

    /// Polls the adjustment once, so that a release precedes an acquire later in the same batch.
    fn adjust(&self, mut adjusting: Acted) -> Started {
        let id = self.id;
        match (&mut adjusting).now_or_never() {
            Some(result) => Started::Now(Response::of_adjustment(result)),
            None => Started::Later(Box::pin(async move {
                (id, Response::of_adjustment(adjusting.await))
            })),
        }
    }

    fn with_request<T>(
        &self,
        check: &Check<'_>,
        call: Call,
        run: impl FnOnce(&CheckRequest<'_>) -> Result<T, CheckError>,
    ) -> Result<T, client::Fault> {
        let cost = cost_of(check.cost)?;
        let mode = if check.peek {
            Mode::Peek
        } else {
            Mode::Consume
        };
        // The attributes are large, so they are filled in where they stay.
        let subject = Subject::Policy {
            name: "",
            attributes: Attributes::new(),
        };
        let mut request = CheckRequest::new(subject, call, cost, mode);
        request.receipt_ttl = self.receipt_ttl;
        request.caller_timeout = self.timeout;
        request.renews = self.renews;
        match &check.subject {
            client::Subject::Policy {
                name: policy,
                attributes: pairs,
            } => {
                if let Subject::Policy { name, attributes } = &mut request.subject {
                    *name = policy;
                    insert_pairs(attributes, "attributes", pairs)?;
                }
            }
            client::Subject::Inline { limit, key } => {
                request.subject = self.inline_subject(limit, key, call)?;
            }
        }
        run(&request).map_err(fault_of_check)
    }

    #[inline(never)]
    fn inline_subject<'a>(
        &self,
        limit: &InlineLimit<'_>,
        key: &'a Pairs<'_>,
        call: Call,
    ) -> Result<Subject<'a>, client::Fault> {
        let spec = spec_of(limit, key)?;
        if call != Call::Acquire && matches!(limit.algorithm, InlineAlgorithm::Concurrency { .. }) {
            let problem = "`concurrency` limits cannot be used in a plain check";
            let expected = "another algorithm, or an acquire request";
            return Err(bad_request(Fault::new(
                "limit.algorithm",
                problem,
                expected,
            )));
        }
        let key = attributes_of("key", key)?;
        let limit = self.limiter.inline_limit(spec).map_err(fault_of_check)?;
        Ok(Subject::Inline { limit, key })
    }
}

fn ttl_of(nanos: u64) -> Result<Nanos, client::Fault> {
    let ttl = Some(Nanos::new(nanos)).filter(|ttl| *ttl > Nanos::ZERO && *ttl <= MAX_RECEIPT_TTL);
    ttl.ok_or_else(|| {
        bad_request(Fault::new(
            "ttl",
            "out of range",
            "more than zero, and at most one hour",
        ))
    })
}

#[inline]
pub(super) fn cost_of(units: u64) -> Result<Cost, client::Fault> {
    Cost::new(units).map_err(|_range| bad_request(Fault::new("cost", units.to_string(), UNITS)))
}

fn attributes_of<'a>(parent: &str, pairs: &'a Pairs<'_>) -> Result<Attributes<'a>, client::Fault> {
    let mut attributes = Attributes::new();
    insert_pairs(&mut attributes, parent, pairs)?;
    Ok(attributes)
}

#[inline]
fn insert_pairs<'a>(
    attributes: &mut Attributes<'a>,
    parent: &str,
    pairs: &'a Pairs<'_>,
) -> Result<(), client::Fault> {
    for (name, value) in pairs.iter() {
        let added = attributes.insert(name, value);
        added.map_err(|error| bad_request(Fault::attribute(parent, &error)))?;
    }
    Ok(())
}

/// Builds the spec of an inline limit. Key attributes are sorted, as over HTTP, so that their order
/// does not affect the key.
pub(super) fn spec_of(
    limit: &InlineLimit<'_>,
    key: &Pairs<'_>,
) -> Result<LimitSpec, client::Fault> {
    if key.is_empty() {
        return Err(bad_request(Fault::new("key", "empty", KEY)));
    }
    let mut names: Vec<String> = key.iter().map(|(name, _)| name.to_owned()).collect();
    names.sort_unstable();
    Ok(LimitSpec {
        key: names,
        fallback: limit.fallback,
        ..LimitSpec::new(
            limit.name.as_ref(),
            Amount::Fixed(limit.limit),
            (&limit.algorithm).into(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flag_in_the_id_makes_a_caller_patient() {
        let ids = [1, client::LONG_TIMEOUT_ID + 1, client::WITHDRAWABLE_ID + 1];
        let (short, patient) = (CallerTimeout::Short, CallerTimeout::Patient);
        assert_eq!(ids.map(caller_timeout), [short, patient, patient]);
    }
}
