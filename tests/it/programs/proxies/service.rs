//! The service behind the proxy. It echoes each request, allows any origin, and has a gallery and a few paths that fail.
//! The header `Wanted-Status` chooses the status of any other path.

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    net::TcpListener,
    runtime::{self, Runtime},
};

/// The number of images on the page `/gallery`.
pub(super) const IMAGES: usize = 48;

pub(super) struct Service {
    pub(super) address: SocketAddr,
    requests: Arc<AtomicUsize>,
    _runtime: Runtime,
}

impl Service {
    pub(super) fn start() -> Self {
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let requests = Arc::default();
        runtime.spawn(serve(listener, Arc::clone(&requests)));
        Self {
            address,
            requests,
            _runtime: runtime,
        }
    }

    /// The number of requests received so far, other than those of sign-on.
    pub(super) fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

async fn serve(listener: TcpListener, requests: Arc<AtomicUsize>) {
    let mut server = http1::Builder::new();
    // Accept far more than a node does, so that a request that bypasses the node is counted.
    server
        .keep_alive(false)
        .max_headers(10_000)
        .max_buf_size(4 << 20);
    while let Ok((stream, _)) = listener.accept().await {
        let requests = Arc::clone(&requests);
        let service = service_fn(move |request: Request<Incoming>| {
            let is_sign_on = request.uri().path().starts_with("/session");
            requests.fetch_add(usize::from(!is_sign_on), Ordering::SeqCst);
            respond(request)
        });
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

async fn respond(request: Request<Incoming>) -> io::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    if let Some((content_type, file)) = gallery_file(head.uri.path()) {
        let response = Response::builder().header("content-type", content_type);
        return Ok(response.body(file.into()).unwrap());
    }
    let status = match head.uri.path() {
        path if path.starts_with("/session") && !head.headers.contains_key("cookie") => 401,
        "/status/401" => 401,
        "/status/403" => 403,
        "/status/502" => 502,
        "/disconnect" => return Err(io::ErrorKind::ConnectionAborted.into()),
        _ => head
            .headers
            .get("wanted-status")
            .map_or(200, |it| it.to_str().unwrap().parse().unwrap()),
    };
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let echo = format!(
        "{} {} [{}]",
        head.method,
        head.uri,
        String::from_utf8_lossy(&body)
    );
    let mut response = Response::builder().status(status);
    if head.uri.path() == "/site/cached" {
        response = response.header("cache-control", "public, max-age=3600");
    }
    if let Some(scheme) = head.headers.get("x-forwarded-proto") {
        response = response.header("seen-scheme", scheme);
    }
    if let Some(origin) = head.headers.get("origin") {
        response = response
            .header("access-control-allow-origin", origin)
            .header("access-control-allow-headers", "x-api-key")
            .header("access-control-max-age", "0");
    }
    Ok(response.body(echo.into()).unwrap())
}

/// The type and content of the gallery or one of its images.
fn gallery_file(path: &str) -> Option<(&'static str, String)> {
    if path == "/gallery" {
        let images = (0..IMAGES).map(|number| format!("<img src='/images/{number}.svg'>"));
        return Some(("text/html", images.collect::<Vec<_>>().join("\n")));
    }
    let image = "<svg xmlns='http://www.w3.org/2000/svg' width='8' height='8'/>";
    path.starts_with("/images/")
        .then(|| ("image/svg+xml", image.to_owned()))
}
