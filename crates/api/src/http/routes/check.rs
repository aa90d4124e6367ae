//! `POST /v1/check`, `POST /v1/checks`, and the calls that are answered like a check.
//!
//! One clock reading for each request, but for long lists. The only wait is that for the body, and for a peer where one
//! decides.

use std::{future::ready, pin::Pin, sync::Arc};

use axum::extract::State;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use http::{Request, Response, header};
use hyper::body::Body;
use tollgate_limit::{Call, Decision, Nanos, TraceContext};

use crate::{
    header_families::HeaderFamilies,
    http::{
        HttpConfig, Shared,
        request::{Posted, check::Ask, json_body, not_json},
        response::{
            JSON, Whole,
            decision::{respond, write_decision},
            problem::Problem,
        },
        wait::Waiting,
    },
    limiter::{Checked, Checker},
    operator::Operator,
    receipts::Sealing,
};

pub(super) async fn check_call<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<axum::body::Body>,
) -> axum::response::Response {
    let response = shared.check(Posted::new(request)).await;
    response.map(axum::body::Body::new)
}

pub(super) async fn checks_call<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<axum::body::Body>,
) -> axum::response::Response {
    let answered = many(&*shared.checker, &shared.config, Posted::new(request)).await;
    let response = answered.unwrap_or_else(Problem::into_response);
    response.map(axum::body::Body::new)
}

const EXAMPLE: &str =
    "a JSON object such as {\"policy\": \"default\", \"attributes\": {\"ip\": \"203.0.113.7\"}}";

const LIST_EXAMPLE: &str =
    "a JSON object such as {\"checks\": [{\"attributes\": {\"ip\": \"203.0.113.7\"}}]}";

/// What bounds a check.
#[derive(Clone, Copy)]
pub(crate) struct Bounds<'a> {
    pub(crate) config: &'a HttpConfig,
    pub(crate) waiting: &'a Waiting,
}

/// Answers one check, or one acquisition of permits.
pub(crate) async fn one<C: Checker, B: Body<Data = Bytes>>(
    call: Call,
    checker: &C,
    bounds: Bounds<'_>,
    posted: Posted<B>,
) -> Result<Response<Whole>, Problem> {
    let (waits, trace, is_minimal) = (posted.waits?, posted.trace, posted.is_minimal);
    let body = json_body(bounds.config, posted, EXAMPLE).await?;
    let (families, mut decision) = match take(call, checker, &body, (waits, trace), is_minimal)? {
        Taken::Now(response) => return Ok(response),
        Taken::Later(families, decision) => (families, decision.await),
    };
    if waits {
        let longest = bounds.config.max_wait;
        let now = || checker.now();
        bounds.waiting.hold(&mut decision, longest, now).await;
    }
    let now = checker.now();
    Ok(respond(&decision, call, families, checker, now, is_minimal))
}

/// A check that was taken: answered, or waiting for its decision.
enum Taken {
    Now(Response<Whole>),
    Later(
        HeaderFamilies,
        Pin<Box<dyn Future<Output = Decision> + Send>>,
    ),
}

/// Reads a check, asks it, and answers it if it is decided at once and not to be held back.
fn take<C: Checker>(
    call: Call,
    checker: &C,
    body: &[u8],
    (waits, trace): (bool, Option<TraceContext>),
    is_minimal: bool,
) -> Result<Taken, Problem> {
    let ask = Ask::read(body).map_err(|error| not_json(body, &error, EXAMPLE))??;
    let families = checker.headers(ask.policy());
    let now = checker.now();
    Ok(match ask.put(call, checker, (now, trace))? {
        Checked::Now(decision) if waits && decision.delay() > Nanos::ZERO => {
            Taken::Later(families, Box::pin(ready(decision)))
        }
        Checked::Now(decision) => {
            Taken::Now(respond(&decision, call, families, checker, now, is_minimal))
        }
        Checked::Later(decision) => Taken::Later(families, decision),
    })
}

/// Answers a list of checks, in its order.
async fn many<C: Checker, B: Body<Data = Bytes>>(
    checker: &C,
    config: &HttpConfig,
    posted: Posted<B>,
) -> Result<Response<Whole>, Problem> {
    let trace = posted.trace;
    let body = json_body(config, posted, LIST_EXAMPLE).await?;
    let asks = Ask::read_list(&body).map_err(|error| not_json(&body, &error, LIST_EXAMPLE))??;
    let mut out = BytesMut::with_capacity(asks.len().saturating_mul(ITEM_LENGTH));
    out.extend_from_slice(RESULTS);
    let mut asks = asks.into_iter();
    loop {
        let now = checker.now();
        let mut started = Vec::new();
        for ask in asks.by_ref() {
            let checked = ask
                .map_err(Problem::from)
                .and_then(|ask| Ok(ask.put(Call::Check, checker, (now, trace))?));
            started.push(decided(checked));
            if started.len().is_multiple_of(CHECKS_PER_CLOCK_READ)
                && checker.now().saturating_sub(now) >= TURN
            {
                break;
            }
        }
        let sealing = Sealing::at(now, checker);
        for result in join_all(started).await {
            write_item(&mut out, &result, sealing);
        }
        if asks.as_slice().is_empty() {
            break;
        }
        tokio::task::yield_now().await;
    }
    out.extend_from_slice(b"]}");
    let mut response = Response::new(Whole::new(out.freeze()));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    Ok(response)
}

/// Bytes that the usual item fits in.
const ITEM_LENGTH: usize = 512;
const RESULTS: &[u8] = b"{\"results\":[";
/// For how long a list starts checks before it waits for their decisions and yields its thread. Without
/// the wait, its checks would queue at their owners until they, and those of other callers, time out.
const TURN: Nanos = Nanos::new(500_000);
const CHECKS_PER_CLOCK_READ: usize = 8;

async fn decided(checked: Result<Checked, Problem>) -> Result<Decision, Problem> {
    Ok(match checked? {
        Checked::Now(decision) => decision,
        Checked::Later(decision) => decision.await,
    })
}

fn write_item(out: &mut BytesMut, result: &Result<Decision, Problem>, sealing: Sealing<'_>) {
    if out.len() > RESULTS.len() {
        out.extend_from_slice(b",");
    }
    match result {
        Ok(decision) => write_decision(out, decision, Call::Check, sealing),
        Err(problem) => {
            out.extend_from_slice(b"{\"error\":");
            problem.write(out);
            out.extend_from_slice(b"}");
        }
    }
}
