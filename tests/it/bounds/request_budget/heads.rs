//! A flood of large heads is refused without a 5xx status, and other requests are still decided.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::Full;
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpStream, runtime::Runtime, time::timeout};

use super::{BUDGET_BYTES, PATIENCE, REFUSALS, keep};
use crate::{
    harness::{quic, until},
    protocols::listeners::cluster,
};

const USED: &str = "tollgate_request_budget_used_bytes";
const FORWARD_AUTH: &str = "/v1/forward-auth/default";
const BATCH: &str = r#"{"checks":[{"attributes":{"ip":"203.0.113.7"}}]}"#;

type Body = Full<Bytes>;

struct Connection(http2::SendRequest<Body>);

impl Connection {
    async fn open(address: &str, window: u32) -> Self {
        let socket = TcpStream::connect(address.trim_start_matches("http://"));
        let stream = socket.await.unwrap();
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(window);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    async fn call(&mut self, request: Request<Body>) -> Response<Incoming> {
        let response = timeout(PATIENCE, self.0.send_request(request));
        response.await.unwrap().unwrap()
    }

    /// Returns once the node has read the heads.
    async fn start_all(&mut self, requests: impl Iterator<Item = Request<Body>>) {
        for request in requests {
            keep(self.0.send_request(request));
        }
        self.call(post("/none", &HeaderMap::new(), whole(""))).await;
    }

    /// With a window of 0, this makes all later batches wait, without a timeout.
    async fn block_batches(&mut self) {
        let body = whole(&" ".repeat(1 << 18));
        keep(self.call(post("/v1/checks", &HeaderMap::new(), body)).await);
    }
}

fn post<B>(path: &str, headers: &HeaderMap, body: B) -> Request<B> {
    let mut request = Request::post(format!("https://localhost{path}"))
        .body(body)
        .unwrap();
    request.headers_mut().clone_from(headers);
    request
}

fn lines(count: usize, length: usize) -> HeaderMap {
    let name = |number| HeaderName::try_from(format!("x{number}")).unwrap();
    (0..count)
        .map(|number| (name(number), "a".repeat(length).parse().unwrap()))
        .collect()
}

fn whole(text: &str) -> Body {
    Full::from(text.to_owned())
}

#[test]
fn a_flood_of_large_heads_gets_431_and_leaves_room_for_other_requests() {
    let cluster = cluster(1);
    let address = &cluster.nodes[0].http;
    let runtime = Runtime::new().unwrap();
    let large = lines(1, 60_000);
    // It takes 50 kB of the budget, and is quicker to compress.
    let many = lines(190, 1);
    runtime.block_on(async {
        for _ in 0..6 {
            let mut flood = Connection::open(address, 0).await;
            flood.block_batches().await;
            flood
                .start_all((0..120).map(|_| post("/v1/checks", &many, whole(BATCH))))
                .await;
            keep(flood);
        }
        let mut proxy = Connection::open(address, 1 << 16).await;
        for path in [
            FORWARD_AUTH,
            "/v1/check",
            "/v1/checks",
            "/v1/settle",
            "/json",
            "/none",
        ] {
            for request in [
                post(path, &large, whole("")),
                post(path, &many, whole("")),
                post(
                    &format!("{path}?{}", "a".repeat(61_000)),
                    &lines(0, 0),
                    whole(""),
                ),
            ] {
                let response = proxy.call(request).await;
                assert_eq!(response.status(), 431, "{path}");
                assert_eq!(response.headers()["retry-after"], "1");
            }
        }
        let endpoint = quic::endpoint(&cluster, "h3", PATIENCE);
        let mut http3 = quic::http3(quic::connect(&endpoint, &cluster).await).await;
        let mut stream = http3
            .send_request(post(FORWARD_AUTH, &large, ()))
            .await
            .unwrap();
        stream.finish().await.unwrap();
        assert_eq!(stream.recv_response().await.unwrap().status(), 431);

        let ordinary = proxy
            .call(post(FORWARD_AUTH, &lines(40, 90), whole("")))
            .await;
        assert_eq!(ordinary.headers()["x-ratelimit-remaining"], "2");
    });
    let mut node = cluster.node(0);
    let long_body = format!(r#"{{"attributes":{{"ip":"a"}}}}{}"#, " ".repeat(500_000));
    assert!(node.post("/v1/check", long_body).unwrap().is_allowed());
    assert!((BUDGET_BYTES / 4..=BUDGET_BYTES / 2).contains(&node.metric(USED)));
    assert!(node.metric(REFUSALS) > 0);

    drop(runtime);
    until("the budget is returned", PATIENCE, || {
        (node.metric(USED) == 0).then_some(())
    });
    Runtime::new().unwrap().block_on(async {
        let mut proxy = Connection::open(address, 1 << 16).await;
        let response = proxy.call(post(FORWARD_AUTH, &large, whole(""))).await;
        assert_eq!(response.headers()["x-ratelimit-remaining"], "1");
    });
}
