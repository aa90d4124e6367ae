//! Error responses as `application/problem+json` (RFC 9457), and the status of each typed error.
//!
//! A refused check is a decision, not an error, and is written in `decision`.

use std::borrow::Cow;

use axum::body::Body;
use bytes::{BufMut as _, BytesMut};
use http::{HeaderValue, Response, StatusCode, header};
use serde::Serialize;
use tollgate_limit::CheckError;

use super::ResponseBody;
use crate::{
    fault::{Cause, Fault},
    operator::CounterError,
};

/// The media type of problems and refusals.
pub(super) const PROBLEM_JSON: HeaderValue = HeaderValue::from_static("application/problem+json");

/// An error response.
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    detail: String,
    field: Option<String>,
    expected: Option<Cow<'static, str>>,
}

#[derive(Serialize)]
struct ProblemBody<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    title: &'a str,
    status: u16,
    detail: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expected: Option<&'a str>,
}

impl Problem {
    /// A problem that concerns no particular field.
    pub(crate) fn new(status: StatusCode, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: detail.into(),
            field: None,
            expected: None,
        }
    }

    /// A problem with one field.
    pub(crate) fn of(status: StatusCode, fault: Fault) -> Self {
        Self {
            status,
            detail: format!(
                "{}: {}; expected: {}",
                fault.field, fault.problem, fault.expected
            ),
            field: Some(fault.field),
            expected: Some(fault.expected),
        }
    }

    /// Appends the body.
    pub(crate) fn write(&self, out: &mut BytesMut) {
        let body = ProblemBody {
            kind: "about:blank",
            title: self.status.canonical_reason().unwrap_or("Error"),
            status: self.status.as_u16(),
            detail: &self.detail,
            field: self.field.as_deref(),
            expected: self.expected.as_deref(),
        };
        let written = serde_json::to_writer(out.writer(), &body);
        debug_assert!(written.is_ok(), "strings and numbers always serialize");
    }

    pub(crate) fn into_response(self) -> Response<ResponseBody> {
        let mut body = BytesMut::with_capacity(256);
        self.write(&mut body);
        let mut response = Response::new(ResponseBody::new(body.freeze()));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, PROBLEM_JSON);
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Bearer realm=\"tollgate\"");
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl From<Fault> for Problem {
    fn from(fault: Fault) -> Self {
        Self::of(StatusCode::BAD_REQUEST, fault)
    }
}

impl From<CheckError> for Problem {
    fn from(error: CheckError) -> Self {
        let (cause, fault) = Fault::of_check(error);
        let status = match cause {
            Cause::Field => StatusCode::BAD_REQUEST,
            Cause::UnknownPolicy => StatusCode::NOT_FOUND,
            Cause::InlineOff => StatusCode::FORBIDDEN,
        };
        Self::of(status, fault)
    }
}

impl From<CounterError> for Problem {
    fn from(error: CounterError) -> Self {
        let problem = error.to_string();
        match error {
            CounterError::UnknownPolicy { .. } => Self::of(
                StatusCode::NOT_FOUND,
                Fault::new("policy", problem, "the name of a configured policy"),
            ),
            CounterError::UnknownLimit { .. } => Self::of(
                StatusCode::NOT_FOUND,
                Fault::new("limit", problem, "the name of a limit of the policy"),
            ),
            CounterError::Unlimited { .. } => Self::of(
                StatusCode::NOT_FOUND,
                Fault::new("limit", problem, "attributes of a tier that is limited"),
            ),
            CounterError::MissingAttribute { attribute } => {
                let field = format!("attr.{attribute}");
                Fault::new(field, problem, "a non-empty value").into()
            }
            CounterError::Attribute(error) => Fault::attribute("attr", &error).into(),
            CounterError::Unreachable => Self::new(StatusCode::SERVICE_UNAVAILABLE, problem),
        }
    }
}

/// Converts a problem response to the body type of the router.
pub(crate) fn boxed(response: Response<ResponseBody>) -> Response<Body> {
    debug_assert_eq!(
        response.headers().get(header::CONTENT_TYPE),
        Some(&PROBLEM_JSON)
    );
    response.map(Body::new)
}
