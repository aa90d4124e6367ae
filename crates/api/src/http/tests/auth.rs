//! Every endpoint that can lift a limit requires operator access.

use http::{Method, Request, header};
use http_body_util::Full;

use super::{Tester, sockets::Server};
use crate::{
    fakes::FakeChecker, front_end::Reach, http::HttpConfig, operator::Switches, token::Token,
};

const TOKEN: &str = "a-long-enough-token";
/// Method, path, body, and the status for an authorized caller.
const CALLS: [(&str, &str, &str, u16); 11] = [
    ("GET", "/v1/traffic", "", 200),
    ("POST", "/v1/reserve", "{}", 200),
    ("POST", "/v1/settle", "{\"id\":\"x\",\"cost\":1}", 404),
    ("POST", "/v1/refund", "{\"attributes\":{\"ip\":\"a\"}}", 200),
    (
        "POST",
        "/v1/report",
        "{\"id\":\"x\",\"outcome\":\"success\"}",
        404,
    ),
    ("POST", "/v1/acquire", "{}", 200),
    ("POST", "/v1/release", "{\"permit_id\":\"x\"}", 404),
    (
        "DELETE",
        "/v1/keys?policy=api&limit=per-key&attr.api_key=k",
        "",
        204,
    ),
    ("DELETE", "/v1/members/n5", "", 204),
    ("PUT", "/v1/switches/kill", "{\"on\":true}", 200),
    ("PUT", "/v1/switches/shadow", "{\"on\":true}", 200),
];

fn with_token() -> HttpConfig {
    HttpConfig {
        token: Some(Token::new(TOKEN).unwrap()),
        ..HttpConfig::default()
    }
}

/// Calls each endpoint and returns which calls were authorized. The others must get 401 and change nothing.
async fn authorized(
    tester: &Tester,
    reach: Reach,
    headers: &[(header::HeaderName, &str)],
) -> Vec<bool> {
    let mut authorized = Vec::new();
    for (method, path, body, status) in CALLS {
        let mut request = Request::builder()
            .method(Method::from_bytes(method.as_bytes()).unwrap())
            .uri(path);
        for (name, value) in headers {
            request = request.header(name, *value);
        }
        let response = tester
            .send_from(reach, request.body(Full::from(body)).unwrap())
            .await;
        if response.status == 401 {
            assert_eq!(response.json()["status"], 401);
            assert!(
                response
                    .header("www-authenticate")
                    .unwrap()
                    .starts_with("Bearer")
            );
        } else {
            assert_eq!(response.status, status, "{path}: {}", response.text);
        }
        authorized.push(response.status != 401);
    }
    authorized
}

#[tokio::test]
async fn with_a_token_only_its_bearer_is_authorized() {
    let tester = Tester::with(with_token(), FakeChecker::new());
    let bearer = format!("Bearer {TOKEN}");
    let wanted = (header::AUTHORIZATION, bearer.as_str());
    let wrong = (header::AUTHORIZATION, "Bearer a-long-enough-tokem");
    let host = (header::HOST, "localhost");
    for (reach, headers) in [
        (Reach::Loopback, vec![host.clone()]),
        (Reach::Loopback, vec![host.clone(), wrong.clone()]),
        (Reach::Network, vec![host.clone()]),
        (Reach::Network, vec![wrong]),
    ] {
        assert_eq!(
            authorized(&tester, reach, &headers).await,
            [false; CALLS.len()],
            "{headers:?}"
        );
    }
    assert!(tester.checker.refunds.lock().unwrap().is_empty());
    assert!(tester.operator.resets.lock().unwrap().is_empty());
    let off = Switches::default();
    assert_eq!(*tester.operator.switches.lock().unwrap(), off);
    assert_eq!(
        authorized(&tester, Reach::Network, &[wanted]).await,
        [true; CALLS.len()]
    );
    assert_eq!(tester.operator.resets.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn without_a_token_only_loopback_clients_with_a_loopback_host_are_authorized() {
    let tester = Tester::new();
    let host = |host| [(header::HOST, host)];
    for (reach, headers, wanted) in [
        (Reach::Loopback, host("localhost:7600"), [true; CALLS.len()]),
        (Reach::Loopback, host("a.example"), [false; CALLS.len()]),
        (Reach::Network, host("localhost:7600"), [false; CALLS.len()]),
    ] {
        assert_eq!(
            authorized(&tester, reach, &headers).await,
            wanted,
            "{headers:?}"
        );
    }
    assert_eq!(
        authorized(&tester, Reach::Loopback, &[]).await,
        [false; CALLS.len()]
    );
}

#[tokio::test]
async fn authorization_applies_over_sockets() {
    let server = Server::start(with_token()).await;
    for (method, path, body, status) in CALLS {
        for (bearer, status) in [
            (String::new(), 401),
            (
                "Authorization: Bearer wrong-and-long-enough\r\n".to_owned(),
                401,
            ),
            (format!("Authorization: Bearer {TOKEN}\r\n"), status),
        ] {
            let length = body.len();
            let request = format!(
                "{method} {path} HTTP/1.1\r\nHost: localhost\r\n{bearer}Connection: close\r\n\
                 Content-Length: {length}\r\n\r\n{body}"
            );
            let response = server.exchange(request.as_bytes()).await;
            let wanted = format!("HTTP/1.1 {status} ");
            assert!(response.starts_with(&wanted), "{path} {bearer}: {response}");
        }
    }
}
