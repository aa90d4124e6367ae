//! Refunds the hits of a call that Envoy resets before its response (P14). Envoy may repeat such a call.

use std::{sync::Arc, thread};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use tokio::runtime::Handle;
use tollgate_envoy::messages::{Request, Response};
use tollgate_limit::Nanos;

use crate::{
    envoy::{Caller, Decision, RateLimitService, RequestError},
    http::withdrawal::{let_hyper_see_reset, read_resets_if_stale},
};

/// hyper drops this future if it is pending and the stream has been reset.
pub(super) async fn decide_unless_reset(
    service: &Arc<RateLimitService>,
    request: Request,
    caller: Caller,
    received_at: Nanos,
) -> Result<Response, RequestError> {
    let request = Arc::new(request);
    let mut unsent = UnsentDecision {
        service,
        request: Arc::clone(&request),
        pending: None,
    };
    let service = Arc::clone(service);
    let deciding = async move { service.should_rate_limit(&request, caller).await };
    let result = unsent
        .pending
        .insert(deciding.boxed().shared())
        .clone()
        .await;
    read_resets_if_stale(unsent.service.now().saturating_sub(received_at)).await;
    let_hyper_see_reset().await;
    unsent.pending = None;
    Ok(result?.response)
}

/// When dropped, finishes the decision in a task of its own, because a cancelled one would lose its charges.
struct UnsentDecision<'a> {
    service: &'a Arc<RateLimitService>,
    request: Arc<Request>,
    pending: Option<Shared<BoxFuture<'static, Result<Decision, RequestError>>>>,
}

impl Drop for UnsentDecision<'_> {
    fn drop(&mut self) {
        // A decision that has panicked must not be polled again.
        if let Some(decision) = self.pending.take()
            && !thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            let service = Arc::clone(self.service);
            let request = Arc::clone(&self.request);
            runtime.spawn(async move {
                if let Ok(decision) = decision.await {
                    service.withdraw(&request, &decision).await;
                }
            });
        }
    }
}
