//! The trait through which the client protocol reaches the code of `POST /v1/check-request`.

use std::sync::Arc;

use tollgate_limit::{CheckError, Checking, Cost, DecidedCheck, Limit, Nanos};
use tollgate_wire::client::{Fault, HttpRequest, HttpResponse, Subject};

/// Decides an HTTP request that middleware describes. It needs the policies' HTTP settings, which a `Limiter` lacks.
#[doc(hidden)]
pub trait RequestChecker {
    /// Derives the request's attributes and starts its check. `inline` is the subject's limit, if it has one.
    /// After a fault, no check was attempted.
    fn start_request(
        &self,
        now: Nanos,
        subject: &Subject<'_>,
        inline: Option<Arc<Limit>>,
        cost: Cost,
        request: &HttpRequest<'_>,
    ) -> Result<Result<Checking, CheckError>, Fault>;

    /// The response for a decision, or else for the name of an invalid attribute.
    fn render_response(
        &self,
        outcome: Result<&DecidedCheck, &str>,
        policy: &str,
        accepts_html: bool,
    ) -> HttpResponse;
}
