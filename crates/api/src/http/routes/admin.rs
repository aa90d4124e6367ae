//! The operator endpoints for this node's traffic, the cluster's status, and members.

use std::sync::Arc;

use axum::{Extension, body::Body, extract::State, response::Response};
use http::{Request, StatusCode};
use tollgate_cluster::ForgetError;
use tollgate_limit::NodeId;

use crate::{
    http::{
        Shared,
        audit::{self, Action, Change},
        auth::Caller,
        endpoint::Endpoint,
        response::{
            JSON,
            problem::{Problem, boxed},
            respond, to_json,
        },
    },
    limiter::Limiter,
    operator::{
        Operator,
        json::{ClusterBody, TrafficBody},
    },
};

/// `GET /v1/traffic`.
pub(super) async fn traffic<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let (mut view, scope) = (shared.operator.traffic(), caller.scope());
    view.limits.retain(|it| scope.contains(&it.policy));
    view.hot.keys.retain(|it| scope.contains(&it.policy));
    let body = to_json(&TrafficBody::new(&view, shared.protocols.read()));
    std::future::ready(respond(StatusCode::OK, JSON, body)).await
}

/// `GET /v1/cluster`.
pub(super) async fn cluster<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let mut view = shared.operator.cluster();
    if !caller.scope().is_all() {
        // These texts can quote any policy.
        const HIDDEN: &str = "a token without `policies` can see the details";
        view.policies_error = view.policies_error.map(|_| HIDDEN.to_owned());
        if !view.status.problems.is_empty() {
            view.status.problems = vec![format!("this node has a problem; {HIDDEN}")];
        }
    }
    let mut body = ClusterBody::new(&view);
    body.token = caller.grant.as_deref().filter(|it| it.is_named()).cloned();
    std::future::ready(respond(StatusCode::OK, JSON, to_json(&body))).await
}

/// `DELETE /v1/members/{id}`.
pub(super) async fn forget_member<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<Caller>,
    request: Request<Body>,
) -> Response {
    let id = request.uri().path().strip_prefix(Endpoint::Members.path());
    let forgotten = match id.and_then(NodeId::new) {
        Some(id) => shared.operator.forget_member(&id),
        None => Err(ForgetError::NotMissing),
    };
    if forgotten.is_ok() {
        let mut change = Change::new(Action::ForgetMember, "missing", "forgotten");
        change.id = id.map(str::to_owned);
        audit::record(&*shared.operator, &caller, &change);
    }
    let forgotten = forgotten.map_err(|error| {
        let status = match error {
            ForgetError::StillMember => StatusCode::CONFLICT,
            ForgetError::NotMissing => StatusCode::NOT_FOUND,
        };
        Problem::new(status, error.to_string())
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
