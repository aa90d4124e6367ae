//! Envoy's rate limit service on the HTTP listener: `/json`, and `/v1/keys` for a domain.

use std::sync::{Arc, OnceLock};

use axum::{
    Extension,
    body::Body,
    extract::{Query, State},
    response::Response,
};
use http::{Request, StatusCode, Uri, header};
use tollgate_envoy::{
    json,
    messages::{self, Code, Descriptor, Entry},
};
use tollgate_limit::DirectCounter;

use crate::{
    envoy::{Caller, RateLimitService, RequestError},
    fault::Fault,
    http::{
        Http, Shared, auth,
        request::IncomingBody,
        response::{
            JSON,
            problem::{Problem, boxed},
            respond,
        },
    },
    limiter::{DirectLimiter, Limiter},
    metrics::RuleMetrics,
    operator::Operator,
};

/// Envoy's service, once it is enabled.
#[derive(Default)]
pub(in crate::http) struct Service(OnceLock<Arc<RateLimitService>>);

impl Service {
    pub(super) fn metrics(&self) -> Option<Arc<dyn RuleMetrics>> {
        Some(self.0.get()?.rules())
    }
}

impl<L: Limiter, O: Operator> Http<L, O> {
    /// Serves Envoy's service on `/json`, `/v1/keys` and `/metrics`. Only the first call has an effect.
    pub fn enable_envoy(&self, service: Arc<RateLimitService>) {
        self.shared.envoy.0.get_or_init(|| service);
    }
}

/// `POST /json`.
pub(super) async fn json<L: Limiter, O: Operator>(
    State(shared): State<Arc<Shared<L, O>>>,
    Extension(caller): Extension<auth::Caller>,
    request: Request<Body>,
) -> Response {
    decide(&shared, &caller, request)
        .await
        .unwrap_or_else(|problem| boxed(problem.into_response()))
}

async fn decide<L: Limiter, O: Operator>(
    shared: &Shared<L, O>,
    caller: &auth::Caller,
    request: Request<Body>,
) -> Result<Response, Problem> {
    let caller = Caller {
        is_trusted: auth::may_refund_envoy(shared, caller.origin, &request),
        timeout: None,
    };
    let is_from_browser = request.headers().contains_key(header::ORIGIN);
    let incoming = IncomingBody::new(request);
    let is_json = incoming.is_json;
    let body = incoming.collect(shared.body_limits()).await?;
    let service = service(shared)?;
    // A page of another site can send other media types without a preflight request.
    if is_from_browser && !is_json {
        let detail = "a request with `Origin` must have `Content-Type: application/json`";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail));
    }
    let request =
        json::parse_request(&body).map_err(|error| RequestError::Invalid(error.to_string()))?;
    let response = service.should_rate_limit(&request, caller).await?.response;
    let status = if response.overall_code() == Code::Ok {
        StatusCode::OK
    } else {
        StatusCode::TOO_MANY_REQUESTS
    };
    Ok(respond(
        status,
        JSON,
        json::render_response(&response).to_string(),
    ))
}

/// The descriptor that `/v1/keys?domain=D&entry.KEY=VALUE` names.
pub(super) struct DescriptorQuery(messages::Request);

impl DescriptorQuery {
    /// Returns `None` if the query has no `domain`, and so refers to a native policy.
    pub(super) fn parse(uri: &Uri) -> Result<Option<Self>, Fault> {
        const EXPECTED: &str = "one `domain`, and `entry.<key>` for each entry in order";
        let Query(mut pairs) =
            Query::<Vec<(String, String)>>::try_from_uri(uri).unwrap_or_default();
        let Some(position) = pairs.iter().position(|(name, _)| name == "domain") else {
            return Ok(None);
        };
        let (mut request, mut descriptor) = (messages::Request::default(), Descriptor::default());
        request.domain = pairs.remove(position).1.into();
        for (name, value) in pairs {
            let Some(key) = name.strip_prefix("entry.") else {
                return Err(Fault::new(name, "unknown or duplicate parameter", EXPECTED));
            };
            descriptor.entries.push(Entry::new(key.to_owned(), value));
        }
        if descriptor.entries.is_empty() {
            return Err(Fault::new("entry", "missing", EXPECTED));
        }
        request.descriptors.push(descriptor);
        Ok(Some(Self(request)))
    }

    pub(super) fn domain(&self) -> String {
        String::from_utf8_lossy(&self.0.domain).into_owned()
    }

    /// Calls `action` with the descriptor's counter.
    pub(super) fn apply<L, O, T>(
        &self,
        shared: &Shared<L, O>,
        action: impl FnOnce(&dyn DirectLimiter, &DirectCounter<'_>) -> T,
    ) -> Result<T, Problem> {
        service(shared)?.with_counter(&self.0, action).ok_or_else(|| {
            let detail = "no limit counts this domain and these entries; `tollgate policies check --envoy` explains why";
            Problem::new(StatusCode::NOT_FOUND, detail)
        })
    }
}

fn service<L, O>(shared: &Shared<L, O>) -> Result<&Arc<RateLimitService>, Problem> {
    let detail = "the Envoy rate limit service is off; set `envoy.config`";
    shared
        .envoy
        .0
        .get()
        .ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, detail))
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Invalid(detail) => Self::new(StatusCode::BAD_REQUEST, detail),
            RequestError::Forbidden(detail) => Self::new(StatusCode::FORBIDDEN, detail),
        }
    }
}
