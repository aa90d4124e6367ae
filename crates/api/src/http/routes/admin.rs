//! The operator endpoints for traffic, cluster status, counters and members.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Query, State},
    response::Response,
};
use bytes::BytesMut;
use http::{Request, StatusCode, Uri};
use serde::Serialize;
use tollgate_limit::{NodeId, Outcome};

use super::envoy::DescriptorQuery;
use crate::{
    fault::Fault,
    http::{
        Shared,
        auth::authorize,
        endpoint::Endpoint,
        response::{
            JSON,
            decision::write_limit_members,
            problem::{Problem, boxed},
            respond, to_json,
        },
    },
    limiter::Checker,
    operator::{
        CounterQuery, CounterView, ForgetError, Operator,
        json::{ClusterBody, TrafficBody},
    },
};

/// `GET /v1/traffic`.
pub(super) async fn traffic<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let response = match authorize(&shared, &request) {
        Ok(()) => {
            let view = shared.operator.traffic();
            let body = TrafficBody::new(&view, shared.protocols.read());
            respond(StatusCode::OK, JSON, to_json(&body))
        }
        Err(problem) => boxed(problem.into_response()),
    };
    std::future::ready(response).await
}

/// `GET /v1/cluster`.
pub(super) async fn cluster<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let view = authorize(&shared, &request).map(|()| shared.operator.cluster());
    let response = match view {
        Ok(view) => {
            let renews = shared.operator.renews_certificate();
            let connectivity = shared.operator.connectivity();
            let persistence = shared.operator.persistence();
            respond(
                StatusCode::OK,
                JSON,
                to_json(&ClusterBody::new(
                    &view,
                    &connectivity,
                    persistence.as_ref(),
                    renews,
                )),
            )
        }
        Err(problem) => boxed(problem.into_response()),
    };
    std::future::ready(response).await
}

/// `GET /v1/keys?policy=&limit=&attr.<name>=` or `?domain=&entry.<key>=`.
pub(super) async fn keys<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let read = async move {
        authorize(&shared, &request)?;
        let (policy, reading) = match DescriptorQuery::parse(request.uri())? {
            Some(query) => (
                query.domain(),
                query.apply(&shared, |limiter, counter| limiter.read_counter(counter))?,
            ),
            None => {
                let query = counter_query(request.uri())?;
                (query.policy.clone(), shared.operator.counter(query))
            }
        };
        let problem = |error| Problem::of_counter(error, &policy, &shared.checker.policies());
        Ok(counter_response(&policy, &reading.await.map_err(problem)?))
    };
    read.await
        .unwrap_or_else(|problem: Problem| boxed(problem.into_response()))
}

fn counter_response(policy: &str, view: &CounterView) -> Response {
    let json = to_json(&CounterBody {
        policy,
        owner: view.owner.as_ref().map(NodeId::as_str),
        standby: view.standby.as_ref().map(NodeId::as_str),
        reason: match view.state.verdict.outcome {
            Outcome::Allow => None,
            Outcome::Refuse(reason) => Some(reason.as_str()),
        },
    });
    // Append the counter's state in the same form as in a decision.
    let open = json.strip_suffix(b"}").unwrap_or(&json);
    let mut body = BytesMut::from(open);
    body.extend_from_slice(b",");
    write_limit_members(&mut body, &view.state);
    body.extend_from_slice(b"}");
    respond(StatusCode::OK, JSON, body.freeze())
}

/// `DELETE /v1/keys`, with the same query. Responds once the owner has reset the counter.
pub(super) async fn reset<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let reset = async move {
        authorize(&shared, &request)?;
        let (policy, resetting) = match DescriptorQuery::parse(request.uri())? {
            Some(query) => (
                query.domain(),
                query.apply(&shared, |limiter, counter| limiter.reset_counter(counter))?,
            ),
            None => {
                let query = counter_query(request.uri())?;
                (query.policy.clone(), shared.operator.reset(query))
            }
        };
        let problem = |error| Problem::of_counter(error, &policy, &shared.checker.policies());
        resetting.await.map_err(problem)
    };
    no_content(reset.await)
}

/// `DELETE /v1/members/{id}`.
pub(super) async fn forget_member<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<Body>,
) -> Response {
    let forgotten = authorize(&shared, &request).and_then(|()| {
        let id = request.uri().path().strip_prefix(Endpoint::Members.path());
        let forgotten = match id.and_then(NodeId::new) {
            Some(id) => shared.operator.forget_member(&id),
            None => Err(ForgetError::NotMissing),
        };
        forgotten.map_err(|error| {
            let status = match error {
                ForgetError::StillMember => StatusCode::CONFLICT,
                ForgetError::NotMissing => StatusCode::NOT_FOUND,
            };
            Problem::new(status, error.to_string())
        })
    });
    std::future::ready(no_content(forgotten)).await
}

pub(super) fn no_content(result: Result<(), Problem>) -> Response {
    match result {
        Ok(()) => {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NO_CONTENT;
            response
        }
        Err(problem) => boxed(problem.into_response()),
    }
}

fn counter_query(uri: &Uri) -> Result<CounterQuery, Fault> {
    const PARAMETERS: &str = "`policy`, `limit` and `attr.<name>`, each at most once";
    let parsed = Query::<Vec<(String, String)>>::try_from_uri(uri);
    let Query(pairs) =
        parsed.map_err(|error| Fault::new("query", error.to_string(), PARAMETERS))?;
    let (mut policy, mut limit, mut attributes) = (None, None, Vec::new());
    for (name, value) in pairs {
        let is_valid = match (name.as_str(), name.strip_prefix("attr.")) {
            ("policy", _) => policy.replace(value).is_none(),
            ("limit", _) => limit.replace(value).is_none(),
            (_, Some(attribute)) if !attribute.is_empty() => {
                let known = attributes.iter().any(|(known, _)| known == attribute);
                attributes.push((attribute.to_owned(), value));
                !known
            }
            _ => false,
        };
        if !is_valid {
            return Err(Fault::new(
                name,
                "unknown or duplicate parameter",
                PARAMETERS,
            ));
        }
    }
    Ok(CounterQuery {
        policy: policy.unwrap_or_else(|| tollgate_limit::DEFAULT_POLICY.to_owned()),
        limit: limit.ok_or_else(|| Fault::new("limit", "missing", "the name of a limit"))?,
        attributes,
    })
}

/// The body of `GET /v1/keys`, without the counter's state.
#[derive(Serialize)]
struct CounterBody<'a> {
    policy: &'a str,
    owner: Option<&'a str>,
    standby: Option<&'a str>,
    /// Why one more unit would be refused; `null` if it would be admitted.
    reason: Option<&'a str>,
}
