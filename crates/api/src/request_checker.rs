//! The trait through which the client protocol reaches the code of `POST /v1/check-request`.

use std::sync::Arc;

use http::{HeaderName, HeaderValue};
use tollgate_limit::{CheckError, Checking, Cost, DecidedCheck, Limit, Nanos};
use tollgate_wire::client::{
    FIELDS_HEADER, Fault, HttpRequest, HttpResponse, PartialRequest, Subject,
};

/// Decides an HTTP request that middleware describes. It needs the policies' HTTP settings, which a `Limiter` lacks.
pub trait RequestChecker {
    /// Derives the request's attributes and starts its check. `inline` is the subject's limit, if it has one.
    /// With a status, `request` is the report of a response. After a fault, no check was attempted.
    fn start_request(
        &self,
        now: Nanos,
        subject: &Subject<'_>,
        inline: Option<Arc<Limit>>,
        cost: Cost,
        request: (&HttpRequest<'_>, Option<u16>, Option<PartialRequest<'_>>),
    ) -> Result<StartedRequest, Fault>;

    /// The response for a decision, or else for the name of an invalid attribute.
    fn render_response(
        &self,
        outcome: Result<&DecidedCheck, &str>,
        policy: &str,
        accepts_html: bool,
    ) -> HttpResponse;
}

/// A request's check, and the headers that its middleware gets besides the decision.
#[derive(Debug)]
pub struct StartedRequest {
    pub(crate) checked: Result<Checking, CheckError>,
    pub(crate) warning: Option<HeaderValue>,
    /// The value of [`REPORT`], if the policy takes reports.
    pub(crate) wanted_reports: Option<HeaderValue>,
    /// The value of [`FIELDS`], unless the caller has it.
    pub(crate) fields: Option<HeaderValue>,
}

/// The response header that lists the parts of a request that its check reads.
pub(crate) static FIELDS: HeaderName = HeaderName::from_static(FIELDS_HEADER);
/// The response header that lists the reports for which limits wait. In a call, it announces support for refunds.
pub(crate) static REPORT: HeaderName = HeaderName::from_static("tollgate-report");
