//! The `uploads` of `clients/cases.json`: a timeout after a slow upload earns no refund.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use axum::body::{Body, HttpBody as _};
use bytes::Bytes;
use http::{Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use serde_json::Value;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
    time,
};
use tollgate_limit::{CheckId, Decision};
use tollgate_wire::client::{
    HttpResponse, Request, put_adjusted, put_http_response, put_receipted,
};
use tower_layer::Layer as _;
use tower_service::Service;

use super::layer;
use crate::{LONG, log::until_logged, node::Behaviour};

/// Works, reads the body, and works again, as the request's case says. A case without a status ends in an error, as
/// tower's `Timeout` does.
#[derive(Clone)]
struct Handler;

impl Service<http::Request<Body>> for Handler {
    type Response = Response<Body>;
    type Error = ();
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, ()>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), ()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            let case = head.extensions.get::<Value>().unwrap();
            let length = if case["body"] == "none" { 0 } else { 1 };
            assert_eq!(body.size_hint().exact(), Some(length));
            time::pause();
            time::advance(millis(&case["before_ms"])).await;
            let reading = async { while body.frame().await.is_some() {} };
            let has_ended = time::timeout(millis(&case["wait_ms"]) * 2, reading).await;
            assert_eq!(has_ended.is_err(), case["body"] == "unfinished");
            time::advance(millis(&case["after_ms"])).await;
            time::resume();
            let status = case["status"].as_u64().ok_or(())?;
            let status = StatusCode::from_u16(status.try_into().unwrap()).unwrap();
            Ok(Response::builder()
                .status(status)
                .body(Body::empty())
                .unwrap())
        })
    }
}

fn millis(value: &Value) -> Duration {
    Duration::from_millis(value.as_u64().unwrap_or(0))
}

fn body_of(case: &Value) -> Body {
    let (wait, byte) = (millis(&case["wait_ms"]), Full::new(Bytes::from("a")));
    match case["body"].as_str().unwrap() {
        "none" => Body::empty(),
        "quick" => Body::new(byte),
        "unfinished" => Body::new(byte.with_trailers(std::future::pending())),
        _ => Body::new(byte.with_trailers(async move {
            time::sleep(wait).await;
            None
        })),
    }
}

/// Admits each request with its number as the receipt, and collects the refunded ones.
fn refunding_node(refunded: Arc<watch::Sender<Vec<usize>>>) -> Behaviour {
    let admitted = AtomicU64::new(0);
    Behaviour::Script(Box::new(move |_, _, request, body| {
        if let Request::RefundLimits(receipt, _) = request {
            refunded.send_modify(|all| all.push(receipt.parse().unwrap()));
        }
        if !matches!(request, Request::DeclaredHttp(..)) {
            return put_adjusted(body, &[]).unwrap();
        }
        let response = HttpResponse {
            status: 200,
            headers: "tollgate-report\nrefund quota 5xx 408\n".to_owned(),
            refusal: String::new(),
            counts_failures: false,
        };
        put_http_response(body, &response).unwrap();
        let receipt = admitted.fetch_add(1, Ordering::Relaxed).to_string();
        let decision = Decision::new(CheckId { boot: 1, number: 1 }, Vec::new());
        put_receipted(body, &decision, &receipt, None, None).unwrap();
    }))
}

#[test]
fn a_slow_upload_earns_no_refund() {
    crate::log::start();
    let cases: Value =
        serde_json::from_str(include_str!("../../../../../clients/cases.json")).unwrap();
    let refunded = Arc::new(watch::Sender::new(Vec::new()));
    let network = Runtime::new().unwrap();
    let layer = network.block_on(layer(refunding_node(Arc::clone(&refunded))));
    // The cases move their runtime's clock, which would make the connection time out.
    let application = Builder::new_current_thread().enable_all().build().unwrap();
    let mut expected = Vec::new();
    for (number, case) in cases["uploads"].as_array().unwrap().iter().enumerate() {
        let mut request = http::Request::new(body_of(case));
        request.extensions_mut().insert(case.clone());
        application.block_on(async {
            drop(layer.layer(Handler).call(request).await);
            if case["is_refunded"] == true {
                expected.push(number);
                let mut changes = refunded.subscribe();
                let arrival = changes.wait_for(|all| all.contains(&number));
                assert!(time::timeout(LONG, arrival).await.is_ok(), "{case}");
            }
        });
    }
    assert_eq!(*refunded.borrow(), expected);
    application.block_on(until_logged(&["slow upload", "no refund"]));
}
