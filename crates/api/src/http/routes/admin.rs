//! The operator endpoints for this node's traffic, the cluster's status, and members.

use std::sync::Arc;

use axum::{body::Body, extract::State, response::Response};
use http::{Request, StatusCode};
use tollgate_limit::NodeId;

use crate::{
    http::{
        Shared,
        auth::authorize,
        endpoint::Endpoint,
        response::{
            JSON,
            problem::{Problem, boxed},
            respond, to_json,
        },
    },
    limiter::Checker,
    operator::{
        ForgetError, Operator,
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
