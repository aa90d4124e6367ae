//! The service that rate-limits an inner service.

use std::{
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response};
use tower_service::Service;

use super::gate::{Admission, Gate};

/// Checks each request before calling the inner service. Created by [`TollgateLayer`](super::TollgateLayer).
///
/// It is ready when the inner service is. The response body must be convertible from [`Bytes`], as those of
/// axum and `http-body-util` are.
#[derive(Clone, Debug)]
pub struct TollgateService<S> {
    inner: S,
    gate: Arc<Gate>,
}

impl<S> TollgateService<S> {
    pub(super) const fn new(inner: S, gate: Arc<Gate>) -> Self {
        Self { inner, gate }
    }
}

impl<S, ReqBody, ResBody> Service<Request<ReqBody>> for TollgateService<S>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone + Send + 'static,
    S::Future: Send,
    ReqBody: Send + 'static,
    ResBody: From<Bytes>,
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
        let gate = Arc::clone(&self.gate);
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let rates = match gate.ask(&parts).await {
                Admission::Pass(rates) => rates,
                Admission::Refuse(response) => return Ok(response.map(ResBody::from)),
            };
            let mut response = ready.call(Request::from_parts(parts, body)).await?;
            rates.put(response.headers_mut());
            Ok(response)
        })
    }
}
