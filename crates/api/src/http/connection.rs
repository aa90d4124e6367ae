//! One connection, and the watch over it.
//!
//! A client that sends its head byte by byte, or nothing, or never reads, is let go by one slow timer for
//! each connection that looks at counters: no request sets a timer, or looks at one. Knows nothing of
//! calls.

pub(super) mod budget;
mod lazy_poll;
mod stream;
mod timeouts;

use std::{
    convert::Infallible,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use hyper::{
    Request,
    body::Incoming,
    header::{self, HeaderValue},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::graceful::GracefulConnection,
};
use tokio::sync::watch;
use tracing::debug;

use self::{
    budget::{Room, keep},
    lazy_poll::Aside,
    stream::{Version, Watched},
    timeouts::{Activity, Watch},
};
use super::{Http, request::MAX_DRAINED};
use crate::{
    front_end::{ByteStream, Origin, Stage, close_in_stages},
    limiter::Checker,
    operator::Operator,
};

/// The most requests of one HTTP/2 connection at once.
const MAX_STREAMS: u32 = 128;
/// The most bytes of a request's head.
const MAX_HEAD: u32 = 1 << 16;
/// The most header lines of an HTTP/1 request. Proxies pass on their clients' headers and add their own,
/// which can exceed hyper's default of 100.
const MAX_HEADERS: usize = 1024;
/// How long a connection waits for its last request once the server drains: one that is closed under a request looks
/// like a fault. Who asks more seldom than this may still meet it, as with every server of HTTP/1.
const LAST_REQUEST: Duration = Duration::from_millis(250);

/// Serves one connection until it ends, is let go or the server closes.
pub(super) async fn serve<C: Checker, O: Operator>(
    stream: impl ByteStream,
    http: Arc<Http<C, O>>,
    origin: Origin,
    stages: watch::Receiver<Stage>,
) {
    let activity = Arc::new(Activity::default());
    let (came_late, stopping) = (http.is_leaving(), stages.clone());
    // A client that is told sends nothing more on a connection that is closed just then.
    let is_last = || stopping.has_changed().unwrap_or(true) || !came_late && http.is_leaving();
    let watching = Watch::new(&http.shared.config, Arc::clone(&activity));
    let mut ends = Ends {
        watching,
        stages,
        is_draining: false,
    };
    let mut stream = Watched::new(stream, Arc::clone(&activity));
    let version = tokio::select! {
        biased;
        version = stream.version() => version,
        // Nothing was asked yet.
        _ = ends.next() => return,
    };
    match version {
        Ok(Version::Http1) => {
            let service = service_fn(|request| {
                let in_flight = activity.start();
                let (answer, is_last) = (http.handle(origin, request), &is_last);
                async move {
                    let _in_flight = in_flight;
                    let mut answer = answer.await;
                    if is_last() {
                        let close = HeaderValue::from_static("close");
                        answer.headers_mut().insert(header::CONNECTION, close);
                    }
                    Ok::<_, Infallible>(answer)
                }
            });
            let mut builder = http1::Builder::new();
            // Not `pipeline_flush`: with it hyper (1.12) never sends the 400 for a head that it cannot
            // parse. Not `writev`: an answer is short enough to be copied behind its head.
            // A client may have nothing more to say, and listen.
            builder
                .max_buf_size(MAX_HEAD as usize)
                .max_headers(MAX_HEADERS)
                .writev(false)
                .half_close(true);
            let mut connection = builder.serve_connection(TokioIo::new(stream), service);
            if let Some(mut ends) = drive(Pin::new(&mut connection), ends).await {
                let stream = connection.into_parts().io.into_inner();
                // The rest of a rejected request may still arrive. A proxy takes a reset for a dead
                // node, and fails open.
                drop(close_in_stages(stream, MAX_DRAINED as u64, ends.next()).await);
            }
        }
        Ok(Version::Http2) => {
            let room = Arc::new(Room::new());
            let service = service_fn(move |request: Request<Incoming>| {
                let (http, activity) = (Arc::clone(&http), Arc::clone(&activity));
                let room = Arc::clone(&room);
                async move {
                    let _in_flight = activity.start();
                    let room = room.reserve(&request).await;
                    let answer = http.handle(origin, request).await;
                    Ok::<_, Infallible>(answer.map(|body| keep(room, &activity, body)))
                }
            });
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .max_concurrent_streams(MAX_STREAMS)
                .max_header_list_size(MAX_HEAD);
            let connection = builder.serve_connection(TokioIo::new(stream), service);
            drive(pin!(connection), ends).await;
        }
        Err(error) => debug!(%error, "a connection failed before it asked"),
    }
}

/// Serves a connection whose version is known. Returns `ends` if none of them has occurred.
async fn drive<S>(mut connection: Pin<&mut S>, mut ends: Ends) -> Option<Ends>
where
    S: GracefulConnection<Error = hyper::Error>,
{
    let mut is_drained = false;
    loop {
        let ending = pin!(ends.next());
        let end = tokio::select! {
            biased;
            served = connection.as_mut() => {
                if let Err(error) = served {
                    debug!(%error, "a connection failed");
                }
                break;
            }
            end = Aside::new(ending) => end,
        };
        match end {
            End::Drain => {
                is_drained = true;
                connection.as_mut().graceful_shutdown();
            }
            End::LetGo => {
                debug!("a connection was let go since nothing came of it");
                return None;
            }
            End::Close => return None,
        }
    }
    (!is_drained).then_some(ends)
}

/// Why a connection ends though its client goes on.
enum End {
    /// No more requests are taken.
    Drain,
    /// The server closes.
    Close,
    /// Nothing came of it.
    LetGo,
}

/// What may end a connection.
struct Ends {
    watching: Watch,
    stages: watch::Receiver<Stage>,
    /// Whether the server drains, and a last request is waited for.
    is_draining: bool,
}

impl Ends {
    /// What ends the connection next. Cancel safe.
    async fn next(&mut self) -> End {
        if !self.is_draining {
            tokio::select! {
                biased;
                () = self.watching.let_go() => return End::LetGo,
                changed = self.stages.changed() => {
                    if changed.is_err() || *self.stages.borrow() == Stage::Closing {
                        return End::Close;
                    }
                }
            }
        }
        self.is_draining = true;
        tokio::time::sleep(LAST_REQUEST).await;
        self.is_draining = false;
        End::Drain
    }
}
