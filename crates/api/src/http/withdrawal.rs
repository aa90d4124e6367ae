//! Lets a caller withdraw a check by closing its connection or resetting its stream (P14).
//!
//! A caller asks for this with `Tollgate-Withdraw: on-close`. The handler then decides nothing once the caller has
//! gone, and leaves each admission with the request's [`Withdrawal`] until the response is sent. The transport reports
//! both events: `connection::close_watch` for HTTP/1, and [`respond_unless_reset`] for HTTP/2.
//!
//! Invariant: a withdrawal never cancels a handler. A cancelled handler would lose the decision that must be rolled back.

use std::{
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{future::BoxFuture, task::AtomicWaker};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use hyper::body::Body;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::{runtime::Handle, time::sleep};
use tollgate_limit::{Decision, Nanos};

use super::{request::discard, response::problem::Problem};
use crate::{http::endpoint::CALLER_GONE, limiter::Limiter};

/// A response repeats the request's header, to say that this node supports it.
pub(super) static HEADER: HeaderName = HeaderName::from_static("tollgate-withdraw");
pub(super) const ON_CLOSE: HeaderValue = HeaderValue::from_static("on-close");

/// Like [`ON_CLOSE`], from a caller that will repeat a withdrawn check, as the packages do.
const IF_DIRECT: HeaderValue = HeaderValue::from_static("if-direct");

/// The `Connection` header that goes with [`IF_DIRECT`]. An HTTP proxy removes the header, or at least its first option.
const DIRECT_CONNECTION: HeaderValue = HeaderValue::from_static("keep-alive, tollgate");

/// The longest stall of this node after which the caller still wants its check decided.
static MAX_STALL: HeaderName = HeaderName::from_static("tollgate-max-stall-ms");

/// After this long, the process may have been stalled, and the runtime may not have seen a close yet. No caller gives up
/// on a check sooner.
pub(super) const STALE_AFTER: Nanos = Nanos::from_millis(20);
/// The time in which an HTTP/2 connection's task reads the resets that arrived during a stall.
const RESET_READ_TIME: Duration = Duration::from_millis(2);

/// Whether a request asks for withdrawal.
pub(crate) fn is_requested(headers: &HeaderMap) -> bool {
    let mut headers = headers.iter();
    headers.any(|(name, value)| name == HEADER && (value == ON_CLOSE || value == IF_DIRECT))
}

/// Whether a request with [`IF_DIRECT`] has passed an HTTP proxy. Some proxies keep a request going after its caller has
/// closed, so the caller must not be told that it can withdraw a check: the check and its repeat would both count.
pub(super) fn is_indirect(headers: &HeaderMap) -> bool {
    headers.get(header::CONNECTION) != Some(&DIRECT_CONNECTION)
        && headers.get(&HEADER) == Some(&IF_DIRECT)
}

/// Whether a check may have waited through a longer stall than its caller allows.
///
/// Such a caller is about to close. An admission could cross that close on the way, and would then stay charged although
/// the caller repeats the check. A check that the caller sends again has its whole timeout left.
pub(super) fn is_stale(headers: &HeaderMap, stall: Nanos) -> bool {
    let max_stall_ms = || headers.get(&MAX_STALL)?.to_str().ok()?.parse().ok();
    stall > Nanos::ZERO && max_stall_ms().is_some_and(|max: u64| stall.ceil_millis() > max)
}

/// Rejects a [stale](is_stale) check. Reading its body keeps the connection usable.
pub(super) async fn ask_to_resend<T>(
    body: impl Body<Data = Bytes>,
    body_timeout: Duration,
) -> Result<T, Problem> {
    discard(body, body_timeout).await;
    let detail = "the node stalled for longer than `Tollgate-Max-Stall-Ms`, and has not decided the check; \
        send it again without that header";
    Err(Problem::new(StatusCode::REQUEST_TIMEOUT, detail))
}

/// The state that a transport shares with the handler of one request at a time. Dropping it rolls back the admissions
/// whose response was not sent.
///
/// One task at a time uses it, so relaxed ordering suffices.
pub(super) struct Withdrawal {
    limiter: Arc<dyn Limiter>,
    is_closed: AtomicBool,
    /// Wakes a handler that waits for its turn.
    waiter: AtomicWaker,
    /// Whether `unsent` has an entry, which saves other requests the lock.
    has_unsent: AtomicBool,
    unsent: Mutex<SmallVec<Admission, 1>>,
}

struct Admission {
    decided_at: Nanos,
    decision: Decision,
}

impl Withdrawal {
    pub(super) fn new(limiter: Arc<dyn Limiter>) -> Self {
        Self {
            limiter,
            is_closed: AtomicBool::new(false),
            waiter: AtomicWaker::new(),
            has_unsent: AtomicBool::new(false),
            unsent: Mutex::default(),
        }
    }

    pub(super) fn now(&self) -> Nanos {
        self.limiter.now()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.has_unsent.load(Ordering::Relaxed)
    }

    /// Records that the caller has gone.
    pub(super) fn handle_close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.waiter.wake();
    }

    /// Records that the response is on its way, so that its admissions stand.
    pub(super) fn handle_sent(&self) {
        self.has_unsent.store(false, Ordering::Relaxed);
        mem::take(&mut *self.unsent.lock());
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        for admission in self.unsent.get_mut().drain(..) {
            self.limiter
                .withdraw(admission.decided_at, admission.decision);
        }
    }
}

/// A handler's view of its caller. The default is a caller that has not asked for withdrawal, and so never goes.
#[derive(Clone, Copy, Default)]
pub(crate) struct OnClose<'a>(Option<&'a Withdrawal>);

impl<'a> OnClose<'a> {
    pub(super) const fn withdraw(withdrawal: &'a Withdrawal) -> Self {
        Self(Some(withdrawal))
    }

    pub(super) const fn is_requested(self) -> bool {
        self.0.is_some()
    }

    pub(crate) fn is_closed(self) -> bool {
        self.0.is_some_and(Withdrawal::is_closed)
    }

    /// Call this before each charge. The status is not a 5xx, which would make a proxy fail open.
    pub(super) fn require_caller(self) -> Result<(), Problem> {
        if !self.is_closed() {
            return Ok(());
        }
        let status = StatusCode::from_u16(CALLER_GONE).unwrap_or(StatusCode::BAD_REQUEST);
        let detail = "the caller closed the connection, so the check was cancelled";
        Err(Problem::new(status, detail))
    }

    /// Takes a final decision, to roll it back if its response is not sent.
    pub(super) fn keep(self, decided_at: Nanos, decision: Decision) {
        if let Some(withdrawal) = self.0
            && decision.is_allowed()
        {
            withdrawal.has_unsent.store(true, Ordering::Relaxed);
            withdrawal.unsent.lock().push(Admission {
                decided_at,
                decision,
            });
        }
    }

    /// Completes when `event` does, or once the caller has gone. It may be polled again if `event` may.
    pub(crate) fn or_closed<F: Future<Output = ()>>(
        self,
        mut event: Pin<&mut F>,
    ) -> impl Future<Output = ()> + Unpin {
        poll_fn(move |context| {
            if let Some(withdrawal) = self.0 {
                withdrawal.waiter.register(context.waker());
            }
            match self.is_closed() {
                true => Poll::Ready(()),
                false => event.as_mut().poll(context),
            }
        })
    }
}

/// Runs the handler of an HTTP/2 request. hyper drops this future if it is pending and the stream has been reset.
pub(super) fn respond_unless_reset<T: Send + 'static>(
    withdrawal: Arc<Withdrawal>,
    handler: BoxFuture<'static, T>,
) -> impl Future<Output = T> {
    // This runs in the connection's task, which has just read the socket.
    let received_at = withdrawal.now();
    async move {
        let_hyper_see_reset().await;
        let mut running = RunningHandler {
            handler: None,
            withdrawal: &withdrawal,
        };
        let response = running.handler.insert(handler).await;
        running.handler = None;
        if withdrawal.has_unsent() {
            read_resets_if_stale(withdrawal.now().saturating_sub(received_at)).await;
        }
        withdrawal.handle_sent();
        response
    }
}

/// Lets the connection's task read the socket again, if a stream's handler has taken so long that it may have been reset.
pub(crate) async fn read_resets_if_stale(elapsed: Nanos) {
    if elapsed > STALE_AFTER {
        sleep(RESET_READ_TIME).await;
        let_hyper_see_reset().await;
    }
}

/// Is pending once, so that hyper drops the handler of a stream that has been reset. Unlike tokio's `yield_now`, it does not wait for a turn of the event loop.
pub(crate) async fn let_hyper_see_reset() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Moves an unfinished handler to a task of its own when dropped.
struct RunningHandler<'a, T: Send + 'static> {
    handler: Option<BoxFuture<'static, T>>,
    withdrawal: &'a Withdrawal,
}

impl<T: Send + 'static> Drop for RunningHandler<'_, T> {
    fn drop(&mut self) {
        // A handler that has panicked must not be polled again.
        if let Some(handler) = self.handler.take()
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            self.withdrawal.handle_close();
            runtime.spawn(handler);
        }
    }
}
