//! Every endpoint that can lift a limit requires a token or a local caller.

use http::{Method, Request, header};
use http_body_util::Full;

use super::{Tester, sockets::Server};
use crate::{
    fakes::FakeLimiter,
    front_end::{Origin, Reach},
    http::HttpConfig,
    operator::Switches,
    token::Token,
};

const TOKEN: &str = "a-long-enough-token";
const SERVICE_TOKEN: &str = "a-token-for-services";
/// Method, path, body, and the status for an authorized caller.
const CALLS: [(&str, &str, &str, u16); 19] = [
    ("GET", "/v1/cluster/tap?session=a", "", 200),
    ("GET", "/v1/cluster/events", "", 200),
    ("GET", "/v1/cluster/traffic", "", 200),
    ("GET", "/v1/cluster/warnings", "", 200),
    ("GET", "/v1/usage?attr.ip=a", "", 200),
    ("GET", "/v1/policies", "", 200),
    ("GET", "/v1/traffic", "", 200),
    ("POST", "/v1/reserve", "{}", 200),
    ("POST", "/v1/settle", "{\"id\":\"x\",\"cost\":1}", 404),
    ("POST", "/v1/refund", "{\"attributes\":{\"ip\":\"a\"}}", 200),
    ("POST", "/v1/acquire", "{}", 200),
    (
        "DELETE",
        "/v1/keys?policy=api&limit=per-key&attr.api_key=k",
        "",
        204,
    ),
    ("DELETE", "/v1/members/n5", "", 204),
    ("PUT", "/v1/switches/kill", "{\"on\":true}", 200),
    ("PUT", "/v1/switches/shadow", "{\"on\":true}", 200),
    ("GET", "/v1/overrides", "", 200),
    (
        "POST",
        "/v1/overrides",
        "{\"limit\":\"per-user\",\"value\":1}",
        200,
    ),
    ("DELETE", "/v1/overrides/0123456789abcdef", "", 404),
    (
        "POST",
        "/v1/overrides/remove",
        "{\"id\":\"0123456789abcdef\"}",
        404,
    ),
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
    let tester = Tester::with(with_token(), FakeLimiter::new());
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
    assert!(tester.limiter.refunds.lock().unwrap().is_empty());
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

fn with_service_token(config: HttpConfig) -> Tester {
    let config = HttpConfig {
        service_token: Some(Token::new(SERVICE_TOKEN).unwrap()),
        ..config
    };
    Tester::with(config, FakeLimiter::new())
}

#[tokio::test]
async fn the_service_token_opens_only_adjustments_and_permits() {
    const OPEN: [&str; 5] = ["pause", "reserve", "settle", "refund", "acquire"];
    let is_open = |path: &str| OPEN.iter().any(|name| path.ends_with(name));
    let bearer = format!("Bearer {SERVICE_TOKEN}");
    let headers = [
        (header::HOST, "localhost"),
        (header::AUTHORIZATION, &*bearer),
    ];
    for config in [with_token(), HttpConfig::default()] {
        let tester = with_service_token(config);
        for reach in [Reach::Loopback, Reach::Network] {
            let wanted = CALLS.map(|(_, path, ..)| is_open(path));
            assert_eq!(authorized(&tester, reach, &headers).await, wanted);
        }
        assert_eq!(
            authorized(&tester, Reach::Network, &[]).await,
            [false; CALLS.len()]
        );
    }

    // The document lists every protected endpoint.
    let (tester, mut refused) = (with_service_token(with_token()), 0);
    let document = tester.get("/openapi.json").await.json();
    for (path, operations) in document["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            if operation["security"].is_null()
                || is_open(path)
                || operation["x-tollgate-role"] == "check"
            {
                continue;
            }
            let request = Request::builder()
                .method(&*method.to_ascii_uppercase())
                .uri(path.replace("{id}", "x"))
                .header(header::AUTHORIZATION, &bearer);
            let response = tester.send(request.body(Full::default()).unwrap()).await;
            assert_eq!(response.status, 401, "{method} {path}");
            assert!(response.text.contains("the service token cannot"), "{path}");
            refused += 1;
        }
    }
    assert!(refused >= 7);
    let operator = format!("Bearer {TOKEN}");
    let headers = [(header::AUTHORIZATION, &*operator)];
    assert_eq!(
        authorized(&tester, Reach::Network, &headers).await,
        [true; CALLS.len()]
    );
}

#[tokio::test]
async fn a_loopback_listener_refuses_a_browser_that_names_another_host() {
    let tester = with_service_token(with_token());
    let [loopback, network] = [Reach::Loopback, Reach::Network].map(|it| Origin::new(it, None));
    let foreign = "host: rebound.example,origin: http://rebound.example";
    let with_token = format!("{foreign},authorization: Bearer {SERVICE_TOKEN}");
    for (path, body, accepted) in [
        ("/v1/check", "{}", 200),
        ("/v1/checks", r#"{"checks": [{}]}"#, 200),
        ("/v1/explain", r#"{"policy": "unknown"}"#, 404),
        // Envoy's service is off.
        ("/json", "{}", 404),
    ] {
        for (origin, headers, status) in [
            (loopback, foreign, 403),
            (loopback, "host: rebound.example", accepted),
            (
                loopback,
                "host: localhost:7600,origin: http://localhost:7600",
                accepted,
            ),
            (loopback, &with_token, accepted),
            (network, foreign, accepted),
            (Origin::UNIX_SOCKET, foreign, accepted),
        ] {
            let mut request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
            for (name, value) in headers.split(',').filter_map(|line| line.split_once(": ")) {
                request = request.header(name, value);
            }
            let response = tester
                .send_by(origin, request.body(Full::from(body)).unwrap())
                .await;
            assert_eq!(response.status, status, "{path} {origin:?} {headers}");
        }
    }
}
