//! Stands in for Envoy's routes and the OpenAPI document in a build without the feature `all-protocols`.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::{StatusCode, Uri};
use tollgate_limit::DirectCounter;

use crate::{
    fault::Fault,
    http::{
        Shared,
        response::problem::{Problem, boxed},
    },
    limiter::DirectLimiter,
    metrics::RuleMetrics,
};

const ABSENT: &str = "this node was built without the Cargo feature `all-protocols`";

#[derive(Default)]
pub(in crate::http) struct Service {}

impl Service {
    pub(super) const fn metrics(&self) -> Option<Arc<dyn RuleMetrics>> {
        None
    }
}

pub(in crate::http) async fn openapi() -> Response {
    let problem = Problem::new(StatusCode::NOT_FOUND, ABSENT);
    std::future::ready(boxed(problem.into_response())).await
}

pub(super) async fn json<C, O>(_: State<Arc<Shared<C, O>>>) -> Response {
    openapi().await
}

pub(super) enum DescriptorQuery {}

impl DescriptorQuery {
    pub(super) fn parse(uri: &Uri) -> Result<Option<Self>, Fault> {
        let mut parameters = uri.query().unwrap_or_default().split('&');
        match parameters.any(|parameter| parameter.starts_with("domain=")) {
            true => Err(Fault::new("domain", ABSENT, "`policy`")),
            false => Ok(None),
        }
    }

    pub(super) const fn domain(&self) -> String {
        match *self {}
    }

    pub(super) fn apply<C, O, T>(
        &self,
        _: &Shared<C, O>,
        _: impl FnOnce(&dyn DirectLimiter, &DirectCounter<'_>) -> T,
    ) -> Result<T, Problem> {
        match *self {}
    }
}
