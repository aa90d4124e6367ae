//! `POST /v1/check` and `POST /v1/checks`. Reserve and acquire use the same code.
//!
//! A request reads the clock once, unless it is forwarded, delayed or a long batch. It waits only
//! for its body, for a peer, and as `?wait=true` or `?max_wait_ms` asks.

use std::{future::ready, pin::Pin};

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use http::{Response, header};
use hyper::body::Body;
use tollgate_limit::{CallKind, CheckOptions, Decision, Nanos, TraceContext};

use crate::{
    fault::Fault,
    header_families::HeaderFamilies,
    http::{
        HttpConfig,
        auth::Caller,
        request::{BodyLimits, IncomingBody, Wait, check::CheckRequest, json_body, not_json},
        response::{
            JSON, ResponseBody,
            decision::{respond, write_decision},
            problem::Problem,
        },
        scope::Scope,
        wait::{Waiters, WaitingCaller},
    },
    limiter::{Checked, Checker},
    receipts::ReceiptSealer,
};

pub(super) const EXAMPLE: &str =
    "a JSON object such as {\"policy\": \"default\", \"attributes\": {\"ip\": \"203.0.113.7\"}}";
const BATCH_EXAMPLE: &str =
    "a JSON object such as {\"checks\": [{\"attributes\": {\"ip\": \"203.0.113.7\"}}]}";
/// Enough for a typical result.
const ITEM_LENGTH: usize = 512;
const RESULTS: &[u8] = b"{\"results\":[";
/// How long a batch starts checks before it awaits their decisions and yields its thread. Without
/// the pause, its checks would queue at their owners until they, and those of other callers, time
/// out.
const TIME_SLICE: Nanos = Nanos::new(500_000);
const CHECKS_PER_CLOCK_READ: usize = 8;
/// The longest body of a check with `max_wait_ms`, which is kept for its retries.
const MAX_WAITING_BODY: usize = 16 * 1024;

/// The timeouts and the scope of a check, and the waiters that a waiting check joins.
#[derive(Clone, Copy)]
pub(crate) struct CheckContext<'a> {
    pub(crate) config: &'a HttpConfig,
    pub(crate) body_limits: BodyLimits<'a>,
    pub(crate) scope: Scope<'a>,
    pub(crate) waiters: &'a Waiters,
}

/// Handles one check, reservation or acquire.
pub(crate) async fn decide<C: Checker, B: Body<Data = Bytes>>(
    call: CallKind,
    checker: &C,
    context: CheckContext<'_>,
    incoming: IncomingBody<B>,
) -> Result<Response<ResponseBody>, Problem> {
    let (wait, trace, is_minimal) = (incoming.wait?, incoming.trace, incoming.is_minimal);
    let options = incoming.options;
    let body = json_body(context.body_limits, incoming, EXAMPLE).await?;
    if let Wait::Turn(max_wait) = wait {
        let families = checker.headers(parse_within(context.scope, &body)?.policy());
        if body.len() > MAX_WAITING_BODY {
            return Err(Fault::new("body", "too long for `max_wait_ms`", "at most 16 KiB").into());
        }
        // A copy, so that waiters hold none of the buffers that bodies are read into.
        let check = body.to_vec();
        drop(body);
        let attempt = |options| {
            let checked = parse(&check)?.submit(call, checker, (checker.now(), trace), options);
            checked.map_err(|error| Problem::of_check(error, checker))
        };
        let turn = context
            .waiters
            .until_turn(checker, &check, options, max_wait, attempt);
        // Boxed, so that the future of every other check stays small.
        let decision = Box::pin(turn).await?;
        let now = checker.now();
        return Ok(respond(&decision, call, families, checker, now, is_minimal));
    }
    let waits = wait == Wait::Delay;
    let started = start(
        call,
        checker,
        parse_within(context.scope, &body)?,
        (waits, trace),
        is_minimal,
        options,
    )?;
    drop(body);
    let (families, mut decision) = match started {
        Started::Now(response) => return Ok(response),
        Started::Later(families, decision) => (families, decision.await),
    };
    if waits && decision.is_allowed() && decision.delay() > Nanos::ZERO {
        let decided_at = checker.now();
        let longest = context.config.max_wait;
        let now = || checker.now();
        let waiting = WaitingCaller::new(checker, &decision);
        Box::pin(context.waiters.hold(&mut decision, longest, now)).await;
        waiting.finish();
        checker.confirm_turn(decided_at, &mut decision).await;
    }
    let now = checker.now();
    Ok(respond(&decision, call, families, checker, now, is_minimal))
}

#[inline]
fn parse_within<'a>(scope: Scope<'_>, body: &'a [u8]) -> Result<CheckRequest<'a>, Problem> {
    let check = parse(body)?;
    scope.require(check.policy())?;
    Ok(check)
}

#[inline]
fn parse(body: &[u8]) -> Result<CheckRequest<'_>, Problem> {
    Ok(CheckRequest::read(body).map_err(|error| not_json(body, &error, EXAMPLE))??)
}

/// A check that has its response, or waits for a peer or a delay.
enum Started {
    Now(Response<ResponseBody>),
    Later(
        HeaderFamilies,
        Pin<Box<dyn Future<Output = Decision> + Send>>,
    ),
}

/// Submits a check. Builds the response at once unless the check is forwarded or must be delayed.
fn start<C: Checker>(
    call: CallKind,
    checker: &C,
    check: CheckRequest<'_>,
    (waits, trace): (bool, Option<TraceContext>),
    is_minimal: bool,
    options: CheckOptions,
) -> Result<Started, Problem> {
    let families = checker.headers(check.policy());
    let now = checker.now();
    let checked = check.submit(call, checker, (now, trace), options);
    let checked = checked.map_err(|error| Problem::of_check(error, checker))?;
    Ok(match checked {
        Checked::Now(decision) if waits && decision.delay() > Nanos::ZERO => {
            Started::Later(families, Box::pin(ready(decision)))
        }
        Checked::Now(decision) => {
            Started::Now(respond(&decision, call, families, checker, now, is_minimal))
        }
        Checked::Later(decision) => Started::Later(families, decision),
    })
}

/// Handles a batch. The results are in request order.
pub(crate) async fn decide_batch<C: Checker, B: Body<Data = Bytes>>(
    checker: &C,
    limits: BodyLimits<'_>,
    caller: Caller,
    incoming: IncomingBody<B>,
) -> Result<Response<ResponseBody>, Problem> {
    let scope = caller.scope();
    let trace = incoming.trace;
    let body = json_body(limits, incoming, BATCH_EXAMPLE).await?;
    let checks = CheckRequest::read_batch(&body)
        .map_err(|error| not_json(&body, &error, BATCH_EXAMPLE))??;
    let mut out = BytesMut::with_capacity(checks.len().saturating_mul(ITEM_LENGTH));
    out.extend_from_slice(RESULTS);
    let mut checks = checks.into_iter();
    loop {
        let now = checker.now();
        let mut started = Vec::new();
        for check in checks.by_ref() {
            let checked = check.map_err(Problem::from).and_then(|check| {
                scope.require(check.policy())?;
                let checked = check.submit(
                    CallKind::Check,
                    checker,
                    (now, trace),
                    CheckOptions::default(),
                );
                checked.map_err(|error| Problem::of_check(error, checker))
            });
            started.push(decided(checked));
            if started.len().is_multiple_of(CHECKS_PER_CLOCK_READ)
                && checker.now().saturating_sub(now) >= TIME_SLICE
            {
                break;
            }
        }
        let sealer = ReceiptSealer::at(now, checker);
        for result in join_all(started).await {
            write_item(&mut out, &result, sealer);
        }
        if checks.as_slice().is_empty() {
            break;
        }
        tokio::task::yield_now().await;
    }
    out.extend_from_slice(b"]}");
    let mut response = Response::new(ResponseBody::new(out.freeze()));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    Ok(response)
}

async fn decided(checked: Result<Checked, Problem>) -> Result<Decision, Problem> {
    Ok(match checked? {
        Checked::Now(decision) => decision,
        Checked::Later(decision) => decision.await,
    })
}

fn write_item(out: &mut BytesMut, result: &Result<Decision, Problem>, sealer: ReceiptSealer<'_>) {
    if out.len() > RESULTS.len() {
        out.extend_from_slice(b",");
    }
    match result {
        Ok(decision) => write_decision(out, decision, CallKind::Check, sealer),
        Err(problem) => {
            out.extend_from_slice(b"{\"error\":");
            problem.write(out);
            out.extend_from_slice(b"}");
        }
    }
}
