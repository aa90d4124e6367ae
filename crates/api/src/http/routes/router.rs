//! Builds the router from the table's handlers, and responds to unknown paths and methods.

use std::sync::Arc;

use axum::{Router, response::Response};
use http::{HeaderValue, Method, StatusCode, header};

use super::table;
use crate::{
    http::{
        Shared,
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
    table::handlers()
        .fallback(not_found)
        .method_not_allowed_fallback(method_not_allowed)
        .with_state(Arc::clone(shared))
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
