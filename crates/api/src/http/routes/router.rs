//! Maps paths and methods to their handlers.

use std::sync::Arc;

use axum::{
    Router,
    response::Response,
    routing::{get, post, put},
};
use http::{HeaderValue, Method, StatusCode, header};

#[cfg(not(feature = "all-protocols"))]
use super::absent::openapi;
#[cfg(feature = "all-protocols")]
use super::monitoring::openapi;
use super::{adjust, admin, envoy, explain, inspection, keys, monitoring, overrides, switches};
use crate::{
    http::{
        Shared,
        endpoint::Endpoint,
        response::{
            ResponseBody,
            problem::{Problem, boxed},
        },
    },
    limiter::Limiter,
    operator::Operator,
};

/// Routes the endpoints that [`Http`](crate::Http) does not dispatch itself.
pub(in crate::http) fn router<L: Limiter, O: Operator>(shared: &Arc<Shared<L, O>>) -> Router {
    Router::new()
        .route(Endpoint::Explain.path(), post(explain::explain::<L, O>))
        .merge(service_routes())
        .route(Endpoint::Cluster.path(), get(admin::cluster::<L, O>))
        .route(Endpoint::Traffic.path(), get(admin::traffic::<L, O>))
        .route(
            Endpoint::Keys.path(),
            get(keys::read::<L, O>).delete(keys::reset::<L, O>),
        )
        .route(
            Endpoint::ClusterTraffic.path(),
            get(inspection::cluster_traffic::<L, O>),
        )
        .route(
            Endpoint::ClusterWarnings.path(),
            get(inspection::cluster_warnings::<L, O>),
        )
        .route(
            Endpoint::ClusterEvents.path(),
            get(inspection::cluster_events::<L, O>),
        )
        .route(
            Endpoint::ClusterTenants.path(),
            get(inspection::cluster_tenants::<L, O>),
        )
        .route(
            Endpoint::ClusterTap.path(),
            get(inspection::cluster_tap::<L, O>),
        )
        .route(Endpoint::Usage.path(), get(inspection::usage::<L, O>))
        .route(Endpoint::Policies.path(), get(inspection::policies::<L, O>))
        .route(
            "/v1/members/{id}",
            axum::routing::delete(admin::forget_member::<L, O>),
        )
        .route(
            Endpoint::Overrides.path(),
            get(overrides::list::<L, O>).post(overrides::set::<L, O>),
        )
        .route(
            "/v1/overrides/remove",
            post(overrides::removal::remove::<L, O>),
        )
        .route(
            "/v1/overrides/{id}",
            axum::routing::delete(overrides::remove::<L, O>),
        )
        .route(Endpoint::KillSwitch.path(), put(switches::kill::<L, O>))
        .route(Endpoint::ShadowSwitch.path(), put(switches::shadow::<L, O>))
        .route(Endpoint::EnvoyJson.path(), post(envoy::json::<L, O>))
        .route(
            Endpoint::Healthcheck.path(),
            get(monitoring::healthcheck::<L, O>),
        )
        .route(Endpoint::Livez.path(), get(monitoring::livez))
        .route(Endpoint::Readyz.path(), get(monitoring::readyz::<L, O>))
        .route(Endpoint::Metrics.path(), get(monitoring::metrics::<L, O>))
        .route(Endpoint::OpenApi.path(), get(openapi))
        .route(Endpoint::Page.path(), get(monitoring::page))
        .route("/page.js", get(monitoring::script))
        .route("/page.css", get(monitoring::style))
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(Arc::clone(shared))
}

/// The endpoints of the role `service`.
fn service_routes<L: Limiter, O: Operator>() -> Router<Arc<Shared<L, O>>> {
    Router::new()
        .route(Endpoint::Settle.path(), post(adjust::settle::<L, O>))
        .route(Endpoint::Refund.path(), post(adjust::refund::<L, O>))
        .route(Endpoint::Report.path(), post(adjust::report::<L, O>))
        .route(Endpoint::Renew.path(), post(adjust::renew::<L, O>))
        .route(Endpoint::Release.path(), post(adjust::release::<L, O>))
        .route(Endpoint::Pause.path(), post(adjust::pause::<L, O>))
}

pub(in crate::http) fn unknown_path() -> Problem {
    let detail = match cfg!(feature = "all-protocols") {
        true => "unknown path; `/openapi.json` lists the endpoints",
        false => "unknown path",
    };
    Problem::new(StatusCode::NOT_FOUND, detail)
}

async fn not_found() -> Response {
    std::future::ready(boxed(unknown_path().into_response())).await
}

/// The router adds the `Allow` header.
async fn method_not_allowed() -> Response {
    std::future::ready(boxed(wrong_method())).await
}

pub(in crate::http) fn only_post_allowed(method: &Method) -> Response<ResponseBody> {
    let mut response = wrong_method();
    response
        .headers_mut()
        .insert(header::ALLOW, HeaderValue::from_static("POST"));
    if method == Method::HEAD {
        *response.body_mut() = ResponseBody::default();
    }
    response
}

fn wrong_method() -> Response<ResponseBody> {
    let detail = "method not allowed; the `Allow` header lists the supported methods";
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, detail).into_response()
}
