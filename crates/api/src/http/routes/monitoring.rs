//! The endpoints that need no token: probes, metrics, the OpenAPI document and the status page.
//!
//! The page is three static files without cluster data. Its script calls the operator endpoints,
//! with the token if one is set. Invariant: the page loads nothing from other origins and runs only
//! its own script.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::State,
    response::{IntoResponse as _, Response},
};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, VARY, X_CONTENT_TYPE_OPTIONS},
};

use crate::{
    http::{
        Shared,
        response::{
            JSON, plain_text,
            problem::{Problem, boxed},
            respond,
        },
    },
    limiter::Limiter,
    metrics::{self, Counts, Format},
    operator::{Operator, Readiness},
};

/// `GET /livez`: succeeds while the process responds.
pub(super) async fn livez() -> Response {
    std::future::ready(plain_text(StatusCode::OK, "ok\n".to_owned())).await
}

/// `GET /readyz`: whether checks should be sent here.
pub(super) async fn readyz<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
) -> Response {
    let (status, line) = match shared.operator.readiness() {
        Readiness::Ready => (StatusCode::OK, "ready\n".to_owned()),
        Readiness::NotReady { why } => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    };
    std::future::ready(plain_text(status, line)).await
}

/// `GET /healthcheck`: the readiness probe of envoyproxy/ratelimit.
pub(super) async fn healthcheck<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
) -> Response {
    match shared.operator.readiness() {
        Readiness::Ready => plain_text(StatusCode::OK, "OK".to_owned()),
        Readiness::NotReady { why } => plain_text(StatusCode::INTERNAL_SERVER_ERROR, why),
    }
}

/// `GET /metrics`.
pub(super) async fn metrics<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    headers: HeaderMap,
) -> Response {
    let format = Format::negotiate(&headers);
    let state = Arc::clone(&shared);
    let warnings = shared.operator.warning_counts().await;
    let render = move || {
        let counts = Counts {
            requests: state.tally.read(),
            protocols: state.protocols.read(),
            warnings,
        };
        let envoy = state.envoy.metrics();
        let budget = state.config.budget.clone();
        metrics::render(format, &*state.operator, counts, envoy, budget)
    };
    match shared.scrapes.text(format, render).await {
        Some(text) => {
            let mut response = respond(StatusCode::OK, format.content_type(), text);
            let vary = HeaderValue::from_static("accept");
            response.headers_mut().insert(VARY, vary);
            response
        }
        None => {
            let problem = Problem::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "failed to collect metrics",
            );
            boxed(problem.into_response())
        }
    }
}

/// `GET /openapi.json`.
#[cfg(feature = "all-protocols")]
pub(super) async fn openapi() -> Response {
    let mut response = Response::new(Body::from(crate::http::openapi::DOCUMENT.clone()));
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    std::future::ready(response).await
}

/// The page's content security policy: only its own files and API.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// `GET /`.
pub(super) async fn page() -> Response {
    file("text/html; charset=utf-8", include_str!("page/page.html")).await
}

/// `GET /page.js`.
pub(super) async fn script() -> Response {
    let script = concat!(
        include_str!("page/common.js"),
        include_str!("page/chart.js"),
        include_str!("page/actions.js"),
        include_str!("page/customer.js"),
        include_str!("page/page.js")
    );
    file("text/javascript; charset=utf-8", script).await
}

/// `GET /page.css`.
pub(super) async fn style() -> Response {
    let style = concat!(
        include_str!("page/theme.css"),
        include_str!("page/page.css")
    );
    file("text/css; charset=utf-8", style).await
}

async fn file(media: &'static str, text: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, media),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // The next request may reach another version of the node.
        (CACHE_CONTROL, "no-cache"),
    ];
    std::future::ready((headers, text).into_response()).await
}
