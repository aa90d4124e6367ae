//! The calls that count or give back on purpose: reserve, settle, refund, report, acquire, release.
//!
//! All of them can lift a limit, so all of them are the operators' (P8). What is done with a check stands
//! in its id: nothing of it is looked up here. Knows nothing of how a receipt is made use of.

use std::sync::Arc;

use axum::extract::State;
use bytes::{Bytes, BytesMut};
use http::{Request, Response, StatusCode, header};
use hyper::body::Body;
use tollgate_limit::{self as limit, ActionError, AmendedLimit};

use super::check;
use crate::{
    fault::Fault,
    http::{
        HttpConfig, Shared, auth,
        request::{
            self, Posted,
            adjust::{Act, Acting},
        },
        response::{JSON, Whole, number, problem::Problem, text},
    },
    limiter::Checker,
    operator::Operator,
    receipts,
};

type Reply = Response<axum::body::Body>;
type Asked = Request<axum::body::Body>;

/// `POST /v1/reserve`: a check whose cost is an estimate.
pub(super) async fn reserve<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    decide(limit::Call::Check, &shared, request).await
}

/// `POST /v1/acquire`: a check that takes permits too.
pub(super) async fn acquire<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    decide(limit::Call::Acquire, &shared, request).await
}

/// `POST /v1/settle`.
pub(super) async fn settle<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    act(Act::Settle, &shared, request).await
}

/// `POST /v1/refund`.
pub(super) async fn refund<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    act(Act::Refund, &shared, request).await
}

/// `POST /v1/report`.
pub(super) async fn report<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    act(Act::Report, &shared, request).await
}

/// `POST /v1/release`.
pub(super) async fn release<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Asked,
) -> Reply {
    act(Act::Release, &shared, request).await
}

async fn decide<C: Checker, O: Operator>(
    call: limit::Call,
    shared: &Shared<C, O>,
    request: Asked,
) -> Reply {
    let answered = match auth::admit(shared, &request) {
        Ok(()) => {
            let mut posted = Posted::new(request);
            // The caller needs the receipt in the body.
            posted.is_minimal = false;
            check::one(call, &*shared.checker, shared.bounds(), posted).await
        }
        Err(problem) => Err(problem),
    };
    let response = answered.unwrap_or_else(Problem::into_response);
    response.map(axum::body::Body::new)
}

async fn act<C: Checker, O: Operator>(act: Act, shared: &Shared<C, O>, request: Asked) -> Reply {
    let answered = match auth::admit(shared, &request) {
        Ok(()) => {
            let posted = Posted::new(request);
            done(act, &*shared.checker, &shared.config, posted).await
        }
        Err(problem) => Err(problem),
    };
    let response = answered.unwrap_or_else(Problem::into_response);
    response.map(axum::body::Body::new)
}

/// Reads what is to be done, and does it.
async fn done<C: Checker, B: Body<Data = Bytes>>(
    act: Act,
    checker: &C,
    config: &HttpConfig,
    posted: Posted<B>,
) -> Result<Response<Whole>, Problem> {
    let body = request::json_body(config, posted, act.example()).await?;
    let asked = Acting::read(act, &body);
    let asked = asked.map_err(|error| request::not_json(&body, &error, act.example()))??;
    let now = checker.now();
    match asked {
        Acting::Receipt { id, action } => {
            let redeemed = receipts::redeem(checker, now, &id, action);
            let acted = redeemed
                .map_err(|error| unknown(act, error.to_string()))?
                .await;
            let limits = acted.map_err(|error| problem_of(act, error))?;
            // What opens as a receipt is text that needs no escaping.
            Ok(render(Some((act.id(), &*id)), &limits))
        }
        Acting::Check(ask) => {
            let acted = ask.refund(checker, now)??.await;
            let limits = acted.map_err(|error| problem_of(act, error))?;
            Ok(render(None, &limits))
        }
    }
}

fn problem_of(act: Act, error: ActionError) -> Problem {
    let wrong = error.to_string();
    match error {
        ActionError::Used => {
            let right = "an id that has not been settled, refunded or reported";
            Problem::of(StatusCode::CONFLICT, Fault::new(act.id(), wrong, right))
        }
        ActionError::Unknown => unknown(act, wrong),
        ActionError::Unreachable => Problem::new(StatusCode::SERVICE_UNAVAILABLE, wrong),
        ActionError::Nothing { .. } => Fault::new(act.id(), wrong, act.needed()).into(),
    }
}

fn unknown(act: Act, wrong: String) -> Problem {
    let right =
        "an unexpired id from this cluster; ids last for their longest window, at most an hour";
    Problem::of(StatusCode::NOT_FOUND, Fault::new(act.id(), wrong, right))
}

/// Bytes that the usual answer fits in.
const USUAL_LENGTH: usize = 512;

/// The answer: the id as it was given and the member that holds it, and the limits.
fn render(id: Option<(&str, &str)>, limits: &[AmendedLimit]) -> Response<Whole> {
    let mut out = BytesMut::with_capacity(USUAL_LENGTH);
    text(&mut out, "{");
    if let Some((member, id)) = id {
        text(&mut out, "\"");
        text(&mut out, member);
        text(&mut out, "\":\"");
        text(&mut out, id);
        text(&mut out, "\",");
    }
    text(&mut out, "\"limits\":[");
    for (place, limit) in limits.iter().enumerate() {
        text(&mut out, if place == 0 { "{" } else { ",{" });
        write_limit(&mut out, limit);
        text(&mut out, "}");
    }
    text(&mut out, "]}");
    let mut response = Response::new(Whole::new(out.freeze()));
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

fn write_limit(out: &mut BytesMut, limit: &AmendedLimit) {
    text(out, "\"name\":\"");
    text(out, &limit.limit);
    text(out, "\",\"algorithm\":\"");
    text(out, limit.rule.algorithm.name());
    text(out, "\",\"limit\":");
    number(out, limit.rule.capacity());
    let now = limit.now.as_ref();
    for (member, told) in [
        (",\"used\":", now.map(|now| now.used)),
        (",\"remaining\":", now.map(|now| now.remaining)),
        (
            ",\"reset_after_ms\":",
            now.map(|now| now.reset_after.ceil_millis()),
        ),
    ] {
        text(out, member);
        match told {
            Some(told) => number(out, told),
            None => text(out, "null"),
        }
    }
    text(out, ",\"node\":");
    match &limit.node {
        Some(node) => {
            text(out, "\"");
            text(out, node.as_str());
            text(out, "\"");
        }
        None => text(out, "null"),
    }
    if now.is_none() {
        text(out, ",\"pending\":true");
    }
}
