//! The service that runs an inner service only for admitted requests.

use std::{
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response, StatusCode, request::Parts};
use tower_service::Service;

use super::{
    RateLimitLayer, RequestDecision,
    limiter::{Checked, DescribedRequest, Limiter},
    permit::{hold_during, offer_for_upgrade},
    upload::Upload,
};
use crate::Answer;

/// Checks each request before calling the inner service. Created by [`RateLimitLayer`].
///
/// It is ready when the inner service is. The response body must be convertible from [`Bytes`], as axum's is.
#[derive(Clone, Debug)]
pub struct RateLimitService<S> {
    pub(super) inner: S,
    pub(super) layer: RateLimitLayer,
}

impl<S, ReqBody, ResBody> Service<Request<ReqBody>> for RateLimitService<S>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone + Send + 'static,
    S::Future: Send,
    ReqBody: Send + 'static,
    ResBody: From<Bytes> + Send + 'static,
{
    type Response = Response<ResBody>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<ResBody>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<ReqBody>) -> Self::Future {
        // Call the instance that was polled, because its clone may not be ready.
        let clone = self.inner.clone();
        let mut ready = mem::replace(&mut self.inner, clone);
        let limiter = Arc::clone(&self.layer.0);
        Box::pin(async move {
            let (mut head, mut body) = request.into_parts();
            let callbacks = &limiter.callbacks;
            if CheckedBy::has(&head, &limiter)
                || callbacks.skip.as_ref().is_some_and(|skip| skip(&head))
            {
                return ready.call(Request::from_parts(head, body)).await;
            }
            let charged = CheckedBy::charged(&mut head, &limiter);
            let Checked {
                decision,
                described,
                permit,
            } = match limiter.decide(&head, charged).await {
                Ok(decided) => decided,
                Err(error) => return Ok(limiter.reject(error).map(ResBody::from)),
            };
            if let Some(observe) = &callbacks.on_decision {
                observe(&head, &decision);
            }
            if !decision.is_allowed() {
                return Ok(refuse(&limiter, &head, &decision).map(ResBody::from));
            }
            let mut unanswered = Unanswered {
                limiter: &limiter,
                decision: Some(&decision),
            };
            let delay = decision.answer.as_ref().map(Answer::delay);
            if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
                tokio::time::sleep(delay).await;
            }
            let permit = permit.map(Arc::new);
            if let Some(permit) = &permit {
                offer_for_upgrade(permit, &mut head);
            }
            head.extensions.insert(decision.clone());
            CheckedBy::add(&mut head, &limiter);
            let upload = match decision.is_refundable() {
                true => Upload::meter(&mut body),
                false => None,
            };
            let result = ready.call(Request::from_parts(head, body)).await;
            unanswered.disarm();
            // The error may be that of tower's `Timeout`.
            let mut response =
                result.inspect_err(|_| refund_failure(&limiter, &decision, upload.as_ref()))?;
            add_headers(&mut response, &decision.headers, decision.remaining());
            let redirect = decision.free_redirect(&response);
            let status = response.status();
            correct(&limiter, &decision, described, status, redirect, upload).await;
            if let Some(permit) = permit {
                hold_during(permit, &mut response);
            }
            Ok(response)
        })
    }
}

/// Sends the reports and the refund that a response calls for.
async fn correct(
    limiter: &Arc<Limiter>,
    decision: &RequestDecision,
    described: DescribedRequest,
    status: StatusCode,
    redirect: Option<String>,
    upload: Option<Upload>,
) {
    if decision.counts(status) {
        Arc::clone(limiter)
            .report_response(described, status.as_u16())
            .await;
    }
    if decision.counts_failures
        && redirect.is_none()
        && !limiter.failure_statuses.is_empty()
        && let Some(receipt) = decision.receipt.clone()
    {
        Arc::clone(limiter).report(receipt, status.as_u16()).await;
    }
    // A receipt has one use, so the outcome of a login goes first. A free redirect has none.
    let upload = upload.as_ref().filter(|_| is_timeout(status));
    if let Some(refunding) = limiter.refund(decision, status, redirect.as_deref(), upload) {
        refunding.await;
    }
}

/// The limiters that have admitted a request, each with the names of its limits. No limit charges a request twice.
#[derive(Clone, Default)]
struct CheckedBy(Vec<(Arc<Limiter>, Vec<String>)>);

impl CheckedBy {
    fn has(head: &Parts, limiter: &Arc<Limiter>) -> bool {
        let checked = head.extensions.get::<Self>();
        checked.is_some_and(|all| all.0.iter().any(|(it, _)| Arc::ptr_eq(it, limiter)))
    }

    /// Leaves the names to the next limiter, because most requests meet only one.
    fn add(head: &mut Parts, limiter: &Arc<Limiter>) {
        let checked = head.extensions.get_or_insert_default::<Self>();
        checked.0.push((Arc::clone(limiter), Vec::new()));
    }

    /// The names of those limits of `limiter` that earlier limiters have applied, separated by spaces.
    fn charged(head: &mut Parts, limiter: &Limiter) -> String {
        let Some(mut checked) = head.extensions.remove::<Self>() else {
            return String::new();
        };
        if let Some((_, names)) = checked.0.last_mut()
            && let Some(RequestDecision {
                answer: Some(answer),
                ..
            }) = head.extensions.get()
        {
            *names = answer.limits.iter().map(|it| it.name.clone()).collect();
        }
        let earlier = checked.0.iter().filter(|(it, _)| it.has_limits_of(limiter));
        let names =
            Vec::from_iter(earlier.flat_map(|(_, names)| names).map(String::as_str)).join(" ");
        head.extensions.insert(checked);
        names
    }
}

/// Refunds a request whose handler panics. Any other drop earns no refund, because an outer timeout
/// looks like an end user who has left.
struct Unanswered<'a> {
    limiter: &'a Arc<Limiter>,
    decision: Option<&'a RequestDecision>,
}

impl Unanswered<'_> {
    fn disarm(&mut self) {
        self.decision = None;
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        let Some(decision) = self.decision else {
            return;
        };
        // Without a runtime, a new task would panic, and a second panic aborts the process.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        match std::thread::panicking() {
            true => refund_failure(self.limiter, decision, None),
            false => self.limiter.forfeit_refund(decision),
        }
    }
}

fn refund_failure(limiter: &Arc<Limiter>, decision: &RequestDecision, upload: Option<&Upload>) {
    drop(limiter.refund(decision, StatusCode::INTERNAL_SERVER_ERROR, None, upload));
}

fn is_timeout(status: StatusCode) -> bool {
    matches!(status.as_u16(), 408 | 503 | 504)
}

fn refuse(limiter: &Limiter, request: &Parts, decision: &RequestDecision) -> Response<Bytes> {
    let mut response = match &limiter.callbacks.on_refusal {
        Some(respond) => respond(request, decision),
        None => decision.response(),
    };
    if response.status() == StatusCode::OK {
        *response.status_mut() = decision.status;
    }
    let cache_control = response.headers_mut().entry(http::header::CACHE_CONTROL);
    cache_control.or_insert(crate::tower::refusal::NO_STORE);
    add_headers(&mut response, &decision.headers, 0);
    response
}

/// The headers that a layer has added to a response, and the units that they leave.
#[derive(Clone)]
struct AddedHeaders {
    names: Vec<HeaderName>,
    remaining: u64,
}

/// Of stacked layers, the strictest supplies the headers. The application's own headers stay.
fn add_headers<B>(response: &mut Response<B>, headers: &HeaderMap, remaining: u64) {
    let inner = response.extensions().get::<AddedHeaders>();
    if inner.is_some_and(|inner| inner.remaining <= remaining) {
        return;
    }
    let looser = response.extensions_mut().remove::<AddedHeaders>();
    for name in looser.into_iter().flat_map(|looser| looser.names) {
        response.headers_mut().remove(name);
    }
    let mut names = Vec::with_capacity(headers.len());
    for (name, value) in headers {
        if !response.headers().contains_key(name) {
            response.headers_mut().insert(name, value.clone());
            names.push(name.clone());
        }
    }
    response
        .extensions_mut()
        .insert(AddedHeaders { names, remaining });
}
