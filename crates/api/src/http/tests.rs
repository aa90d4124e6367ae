//! Tests of the HTTP API against fakes. They use loopback sockets only where the bytes on the wire matter.

mod adjust;
mod admin;
mod auth;
mod batch;
mod bodies;
mod budget;
mod check_request;
mod decisions;
mod forward_auth;
mod forward_auth_sockets;
mod headers;
mod http2;
mod inline;
mod inspection;
mod json_types;
mod metrics;
mod minimal;
mod overrides;
mod parking;
mod permits;
mod receipts;
mod shadow;
mod shutdown;
mod sockets;
mod switches;
mod timeouts;
mod withdrawal;

use std::{net::Ipv4Addr, sync::Arc};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use serde_json::Value;
use tollgate_limit::Receipt;
use tollgate_wire::receipt;

use super::{Http, HttpConfig, openapi::conformance, withdrawal::OnClose};
use crate::{
    fakes::{FakeLimiter, FakeOperator},
    front_end::{Origin, Reach},
    limiter::Limiter as _,
    token::{Grant, Role, Token, TokenSet},
};

pub(crate) struct Tester {
    http: Arc<Http<FakeLimiter, FakeOperator>>,
    pub(crate) limiter: Arc<FakeLimiter>,
    pub(crate) operator: Arc<FakeOperator>,
}

pub(crate) struct TestResponse {
    pub(crate) status: StatusCode,
    headers: http::HeaderMap,
    pub(crate) text: String,
}

impl Tester {
    pub(crate) fn new() -> Self {
        Self::with(HttpConfig::default(), FakeLimiter::new())
    }

    pub(crate) fn with(config: HttpConfig, limiter: FakeLimiter) -> Self {
        let (limiter, operator) = (Arc::new(limiter), Arc::new(FakeOperator::new()));
        // As in `tollgate dev`. The program's tests cover the generated token.
        let config = HttpConfig {
            trusts_local_operators: true,
            ..config
        };
        let http = Http::new(config, Arc::clone(&limiter), Arc::clone(&operator));
        Self {
            http: Arc::new(http),
            limiter,
            operator,
        }
    }

    pub(crate) async fn send(&self, request: Request<Full<Bytes>>) -> TestResponse {
        self.send_from(Reach::Loopback, request).await
    }

    async fn send_from(&self, reach: Reach, request: Request<Full<Bytes>>) -> TestResponse {
        let peer = Some(Ipv4Addr::LOCALHOST.into());
        self.send_by(Origin::new(reach, peer), request).await
    }

    pub(crate) async fn send_by(
        &self,
        origin: Origin,
        request: Request<Full<Bytes>>,
    ) -> TestResponse {
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let response: Response<_> = self.http.handle(origin, request, OnClose::default()).await;
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        conformance::assert_documented(&method, &path, &parts, &body);
        TestResponse {
            status: parts.status,
            headers: parts.headers,
            text: String::from_utf8(body.to_vec()).unwrap(),
        }
    }

    pub(crate) async fn post(&self, path: &str, body: impl Into<Bytes>) -> TestResponse {
        self.send_json(Method::POST, path, body.into()).await
    }

    pub(crate) async fn put(&self, path: &str, body: impl Into<Bytes>) -> TestResponse {
        self.send_json(Method::PUT, path, body.into()).await
    }

    async fn send_json(&self, method: Method, path: &str, body: Bytes) -> TestResponse {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost:7600")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .unwrap();
        self.send(request).await
    }

    pub(crate) async fn check(&self, body: &str) -> TestResponse {
        self.post("/v1/check", body.to_owned()).await
    }

    /// Opens the receipt in an id. Panics if it is invalid.
    fn open(&self, id: &Value) -> Receipt {
        let id = id.as_str().unwrap();
        let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        assert!(id.bytes().all(legal), "{id}");
        receipt::open(id, self.limiter.receipt_key()).unwrap()
    }

    /// Calls a new server that has one named token.
    pub(crate) async fn get_with_named_token(path: &str) -> TestResponse {
        const TOKEN: &str = "the-token-of-a-team";
        let grant = Grant {
            name: "team".to_owned(),
            role: Role::Read,
            policies: None,
        };
        let tokens = TokenSet::default();
        tokens.replace([(grant, vec![Token::new(TOKEN).unwrap()])]);
        let config = HttpConfig {
            tokens: Some(tokens),
            ..HttpConfig::default()
        };
        let tester = Self::with(config, FakeLimiter::new());
        let request = Request::get(path).header(header::AUTHORIZATION, format!("Bearer {TOKEN}"));
        tester.send(request.body(Full::default()).unwrap()).await
    }

    pub(crate) async fn get(&self, path: &str) -> TestResponse {
        let request = Request::builder()
            .uri(path)
            .header(header::HOST, "localhost:7600");
        self.send(request.body(Full::default()).unwrap()).await
    }
}

impl TestResponse {
    /// The body without the id, which must be a receipt.
    fn without_id(&self, tester: &Tester) -> Value {
        let mut json = self.json();
        let id = json.as_object_mut().unwrap().remove("id").unwrap();
        tester.open(&id);
        json
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        assert!(
            self.headers.get_all(name).iter().count() <= 1,
            "{name} appears at most once"
        );
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }
}
