//! The middleware in an axum router, with a sidecar and with an embedded node.

use std::{
    fs,
    io::{self, Write as _},
    net::{SocketAddr, TcpStream},
    os::unix::fs::FileExt as _,
    sync::{Arc, LazyLock, mpsc},
    time::Duration,
};

use axum::{
    Extension, Router,
    body::{Body, to_bytes},
    extract::connect_info::MockConnectInfo,
    middleware::{Next, from_fn},
    response::IntoResponse as _,
    routing::get,
};
use futures_util::FutureExt as _;
use http::{Request, Response, StatusCode, request::Parts};
use serde_json::{Value, json};
use tokio::{runtime::Runtime, sync::Barrier};
use tollgate_embedded::{Builder, Node};
use tollgate_ratelimit::{
    Check, Client, InlineLimit, fit_value,
    tower::{OptionError, RateLimitLayer, RequestDecision},
};
use tower_service::Service as _;

use super::connect;
use crate::harness::{Dev, DevOptions, Host, PATIENT, assert_exit, until};

/// Every release can load these.
const BASIC: &str = "
[[limit]]
name = 'search'
match = { method = 'GET', path = '/v1/search' }
key = ['ip']
limit = 2
window = '1h'

[[limit]]
policy = 'keyed'
name = 'per-key'
key = ['header.x-key', 'query.q', 'cookie.c']
required = true
limit = 1
window = '1h'
";
const FURTHER: &str = "
[[limit]]
policy = 'login'
name = 'failures'
key = ['user']
limit = 2
window = '1h'
count = 'failures'
ban = { for = '1h' }

[[limit]]
policy = 'paced'
name = 'queue'
algorithm = 'leaky-bucket'
limit = 1
window = '1h'
queue = 5

[[limit]]
policy = 'site'
name = 'closed'
limit = 0
window = '1h'

[[policy]]
name = 'site'
headers = ['draft-6']
deny_status = 403
refusal_message = 'Slow <down>'
refusal_page = true
";
/// Two visitors behind a proxy, under a limit of one request for each address. The first then forges another address.
const FORWARDED: [(&str, u16); 3] = [
    ("GET /|x-forwarded-for: 192.0.2.1", 200),
    ("GET /|x-forwarded-for: 192.0.2.2", 200),
    ("GET /|x-forwarded-for: 192.0.2.3, 192.0.2.1", 429),
];
const HOUR: Duration = Duration::from_secs(3600);

/// The warnings of this process. An embedded node logs on its own thread, so the subscriber is global.
static LOG: LazyLock<Arc<fs::File>> = LazyLock::new(|| {
    let file = Arc::new(tempfile::tempfile().unwrap());
    tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_writer(Arc::clone(&file))
        .init();
    file
});

fn until_logged(words: &[&str]) {
    until(words[0], Duration::from_secs(120), || {
        let mut log = vec![0; LOG.metadata().unwrap().len().try_into().unwrap()];
        LOG.read_exact_at(&mut log, 0).unwrap();
        String::from_utf8_lossy(&log)
            .lines()
            .find(|line| words.iter().all(|word| line.contains(word)))
            .map(drop)
    });
}

fn application() -> Runtime {
    LazyLock::force(&LOG);
    Runtime::new().unwrap()
}

async fn embedded() -> Node {
    Builder::from_text([BASIC, FURTHER].concat())
        .start()
        .await
        .unwrap()
}

/// Responds with the status that the path names, or else 200.
fn handlers() -> Router {
    Router::new().fallback(async |request: Parts| {
        request.uri.path()[1..]
            .parse::<StatusCode>()
            .unwrap_or_default()
    })
}

fn with_peer(router: Router) -> Router {
    router.layer(MockConnectInfo(SocketAddr::from(([10, 0, 0, 1], 1))))
}

fn app(layer: RateLimitLayer) -> Router {
    with_peer(handlers().layer(layer))
}

/// Sends a request such as `GET /path|name: value`.
async fn send(app: &Router, request: &str) -> Response<String> {
    let mut lines = request.split('|');
    let (method, target) = lines.next().unwrap().split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(target);
    for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
        request = request.header(name, value.as_bytes());
    }
    let response = app.clone().call(request.body(Body::empty()).unwrap()).await;
    let (head, body) = response.unwrap().into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    Response::from_parts(head, String::from_utf8(body.into()).unwrap())
}

async fn assert_statuses(app: &Router, cases: &[(&str, u16)]) {
    for (index, (request, status)) in cases.iter().enumerate() {
        assert_eq!(
            send(app, request).await.status(),
            *status,
            "{index}: {request:.80}"
        );
    }
}

async fn error_of(app: &Router, request: &str) -> Value {
    serde_json::from_str::<Value>(send(app, request).await.body()).unwrap()["error"].take()
}

fn hourly(client: &Client, name: &'static str, limit: u64) -> RateLimitLayer {
    RateLimitLayer::inline(
        client.clone(),
        InlineLimit::sliding_window(name, limit, HOUR),
    )
}

fn login(client: &Client, user: &'static str) -> Router {
    let layer = RateLimitLayer::new(client.clone(), "login").attributes(move |_| [("user", user)]);
    app(layer.failure_statuses([401]).unwrap())
}

async fn assert_refunds(client: &Client) {
    let paid = |user: &'static str| {
        RateLimitLayer::new(client.clone(), "paid").attributes(move |_| [("user", user)])
    };
    let until_used = async |user: &'static str, expected: [u64; 2]| {
        let used = async || {
            let mut peek = Check::policy("paid").attribute("user", user);
            peek.peek = true;
            let limits = client.check(&peek).await.unwrap().limits;
            Vec::from_iter(limits.iter().map(|limit| limit.verdict.used))
        };
        let settled = async { while used().await != expected {} };
        tokio::time::timeout(HOUR / 30, settled).await.expect(user);
    };
    let cases = [vec![("GET /500", 500); 20], vec![("GET /500", 429); 40]].concat();
    assert_statuses(&app(paid("failing")), &cases).await;
    until_used("failing", [0, 20]).await;

    // A server drops the request of an end user who has left.
    let (sender, mut started) = tokio::sync::mpsc::unbounded_channel();
    let hanging = with_peer(
        Router::new()
            .fallback(async move || {
                sender.send(()).unwrap();
                std::future::pending::<()>().await;
            })
            .layer(paid("mixed")),
    );
    tokio::select! {
        _ = send(&hanging, "GET /") => panic!("the handler never responds"),
        _ = started.recv() => {}
    }
    let panicking = Router::new().fallback(async || assert_eq!(HOUR, Duration::ZERO));
    let panicking = with_peer(panicking.layer(paid("mixed")));
    let sending = tokio::spawn(async move { send(&panicking, "GET /").await });
    assert!(sending.await.unwrap_err().is_panic());
    let cases = [("GET /200", 200), ("GET /404", 404), ("GET /422", 422)];
    assert_statuses(&app(paid("mixed")), &cases).await;
    until_used("mixed", [3, 5]).await;
}

fn without_meter() -> Builder {
    Builder::from_text(crate::counting::refunds::POLICIES.replace("meter = true", "meter = false"))
}

#[test]
fn failed_calls_cost_no_quota_but_count_towards_the_rate() {
    let runtime = application();
    let policies = crate::counting::refunds::POLICIES;
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies,
        more: &PATIENT,
    });
    let client = connect(&runtime, &cluster, 0, &[]);
    runtime.block_on(async {
        assert_refunds(&client).await;
        let error = Builder::from_text(policies).start().await.unwrap_err();
        assert!(
            error.to_string().contains("paid/quota has `meter`"),
            "{error}"
        );
        let node = without_meter().start().await.unwrap();
        assert_refunds(&node.client()).await;
    });
    assert!(!crate::counting::refunds::is_advised(&cluster));
}

async fn time_out(request: Request<Body>, next: Next) -> Response<Body> {
    let response = tokio::time::timeout(Duration::from_millis(500), next.run(request)).await;
    response.unwrap_or_else(|_| StatusCode::GATEWAY_TIMEOUT.into_response())
}

#[test]
fn only_a_timeout_inside_the_layer_is_refunded_and_a_dropped_request_is_logged() {
    let runtime = application();
    let node = without_meter().start();
    let node = runtime.block_on(node).unwrap();
    let client = node.client();
    let paid = |user: &'static str| {
        RateLimitLayer::new(client.clone(), "paid").attributes(move |_| [("user", user)])
    };
    let hanging = || get(std::future::pending::<()>);
    let site = Router::new()
        .route(
            "/inside",
            hanging()
                .layer::<_, !>(from_fn(time_out))
                .layer(paid("inside")),
        )
        .route(
            "/outside",
            hanging()
                .layer::<_, !>(paid("outside"))
                .layer(from_fn(time_out)),
        )
        .route("/left", hanging().layer(paid("left")));
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"));
    let listener = listener.unwrap();
    let address = listener.local_addr().unwrap();
    runtime.spawn(axum::serve(listener, with_peer(site)).into_future());
    let until_used = |user: &'static str, expected: [u64; 2]| {
        let mut peek = Check::policy("paid").attribute("user", user);
        peek.peek = true;
        until(user, HOUR / 30, || {
            let limits = runtime.block_on(client.check(&peek)).unwrap().limits;
            let used = limits.iter().map(|limit| limit.verdict.used);
            used.eq(expected).then_some(())
        });
    };
    let request = |path: &str| {
        let mut connection = TcpStream::connect(address).unwrap();
        write!(connection, "GET /{path} HTTP/1.0\r\n\r\n").unwrap();
        connection
    };

    let connection = request("left");
    until_used("left", [1, 1]);
    drop(connection);
    until_logged(&["were dropped before their response, and get no refund"]);
    for (user, quota) in [("inside", 0), ("outside", 1)] {
        assert!(io::read_to_string(request(user)).unwrap().contains(" 504 "));
        until_used(user, [quota, 1]);
    }
    until_used("left", [1, 1]);
}

#[test]
fn refunds_that_were_given_up_fail_a_strict_report() {
    let runtime = application();
    let policies = crate::counting::refunds::POLICIES.replace("limit = 20", "limit = 1000000");
    let settings = "file = 'usage.jsonl'\nusage_interval = '1s'\n";
    let mut cluster = crate::monitoring::events::start(1, &policies, settings);
    let client = connect(&runtime, &cluster, 0, &[]);
    let layer = RateLimitLayer::new(client, "paid").attributes(|_| [("user", "billed")]);
    let site = app(layer.clone());
    // While this request runs, its limit stops asking for refunds, so the node rejects that of this client.
    let gate = Arc::new(Barrier::new(2));
    let handler_gate = Arc::clone(&gate);
    let failing = with_peer(
        Router::new()
            .fallback(async move || {
                handler_gate.wait().await;
                handler_gate.wait().await;
                StatusCode::INTERNAL_SERVER_ERROR
            })
            .layer(layer),
    );
    let sending = runtime.spawn(async move { send(&failing, "GET /").await });
    runtime.block_on(gate.wait());
    fs::write(
        cluster.folder.join("policies.toml"),
        policies.replace("refund_statuses", "#"),
    )
    .unwrap();
    cluster.until_logged(0, "new policies are in force", 1);
    runtime.block_on(gate.wait());
    assert_eq!(runtime.block_on(sending).unwrap().status(), 500);
    until_logged(&["refunds for `refund_statuses` failed"]);
    until("the checkpoint", HOUR / 30, || {
        runtime.block_on(send(&site, "GET /200"));
        let events = fs::read_to_string(cluster.folder.join("usage.jsonl")).ok()?;
        events.contains(r#""undelivered":1,"#).then_some(())
    });
    runtime.block_on(send(&site, "GET /200"));
    cluster.stop(0);
    let words = "could not deliver 1 refunds or settlements";
    assert_exit(&cluster.folder, "usage usage.jsonl", 1, words);
    let events = fs::read_to_string(cluster.folder.join("usage.jsonl")).unwrap();
    assert_eq!(events.matches(r#""undelivered":1,"#).count(), 1);
}

async fn assert_reads_requests(client: &Client, invalid_status: u16) {
    let nested = |layer| {
        with_peer(Router::new().nest("/v1", Router::new().route("/search", get("")).layer(layer)))
    };
    let layer = RateLimitLayer::new(client.clone(), "default");
    let forwarded = "GET /v1/search|x-forwarded-for: 192.0.2.1";
    assert_statuses(
        &nested(layer.clone()),
        &[
            ("GET /v1/search", 200),
            ("HEAD /v1/search", 200),
            ("GET /v1/search", 429),
        ],
    )
    .await;
    let trusting = nested(layer.trusted_proxies(["10.0.0.0/8", "::1"]).unwrap());
    assert_statuses(
        &trusting,
        &[(forwarded, 200), (forwarded, 200), (forwarded, 429)],
    )
    .await;

    let keyed = app(RateLimitLayer::new(client.clone(), "keyed"));
    let odd = format!("GET /?q=%0A|x-key: é{}|cookie: c=1", "k".repeat(2000));
    let cases = [
        ("GET /?q=1|x-key: a|cookie: c=1", 200),
        (
            "GET /?q=decoy&q=1|x-key: a|cookie: c=decoy; c=1",
            invalid_status,
        ),
        (odd.as_str(), 200),
        (odd.as_str(), 429),
    ];
    assert_statuses(&keyed, &cases).await;
    // Neither another spelling nor other attributes hide a key. An older node cannot take that many.
    let exhausted = error_of(&keyed, cases[0].0).await;
    let junk = Vec::from_iter((0..70).map(|number| format!("a{number}=1&"))).concat();
    for query in ["%71".to_owned(), "a=1&".repeat(70) + "q", junk + "q"] {
        let error = error_of(&keyed, &format!("GET /?{query}=1|x-key: a|cookie: c=1")).await;
        assert!(
            error == exhausted || (query.contains("a69") && error == "request_too_large"),
            "{query}: {error}"
        );
    }
    assert_eq!(error_of(&keyed, "GET /").await, "invalid_request");
    assert_statuses(
        &app(hourly(client, "by-address", 1)),
        &[("GET /", 200), ("GET /", 429)],
    )
    .await;
    assert_statuses(
        &app(RateLimitLayer::new(client.clone(), "misspelt")),
        &[("GET /", 200)],
    )
    .await;
}

async fn assert_follows_settings(client: &Client) {
    let layer = RateLimitLayer::new(client.clone(), "site");
    let plain = send(&app(layer.clone()), "GET /").await;
    let body =
        json!({ "allowed": false, "error": "rate_limit_exceeded", "message": "Slow <down>" });
    assert_eq!(plain.body(), &body.to_string());
    let page = send(&app(layer.clone()), "GET /|accept: text/html").await;
    assert_eq!(page.headers()["content-type"], "text/html; charset=utf-8");
    assert_eq!(page.headers()["cache-control"], "no-store");
    assert!(page.body().contains("Slow") && !page.body().contains("<down>"));
    let layer =
        layer.on_refusal(|_, decision| Response::new(decision.message().unwrap().to_owned()));
    let own = send(&app(layer), "GET /|accept: text/html").await;
    assert_eq!(own.body(), "Slow <down>");
    for response in [plain, page, own] {
        assert_eq!(response.status(), 403);
        assert_eq!(response.headers()["ratelimit-limit"], "0");
        assert!(!response.headers().contains_key("x-ratelimit-limit"));
    }
}

fn assert_reports_failures(runtime: &Runtime, client: &Client) {
    let ada = login(client, "ada");
    let peek = Check::policy("login").attribute("user", "ada").peek();
    for (request, status, used) in [
        ("POST /", 200, 0),
        ("POST /401", 401, 1),
        ("POST /302", 302, 1),
    ] {
        runtime.block_on(assert_statuses(&ada, &[(request, status)]));
        until("the report has arrived", super::LONG, || {
            let answer = runtime.block_on(client.check(&peek)).unwrap();
            (answer.limits[0].verdict.used == used).then_some(())
        });
    }
    runtime.block_on(assert_statuses(&ada, &[("POST /401", 401)]));
    until("the user is banned", super::LONG, || {
        (runtime.block_on(error_of(&ada, "POST /")) == "banned").then_some(())
    });
    let odd = login(client, "bob\n");
    runtime.block_on(assert_statuses(
        &odd,
        &[("POST /400", 400), ("POST /500", 500)],
    ));
    assert_eq!(
        runtime.block_on(error_of(&odd, "POST /")),
        "rate_limit_exceeded"
    );
}

#[test]
fn a_policy_applies_through_a_sidecar_and_an_embedded_node() {
    let runtime = application();
    let policies = &[BASIC, FURTHER].concat();
    let cluster = Dev::start(&DevOptions {
        nodes: 2,
        policies,
        more: &PATIENT,
    });
    for client in [
        connect(&runtime, &cluster, 0, &[]),
        runtime.block_on(embedded()).client(),
    ] {
        runtime.block_on(assert_reads_requests(&client, 400));
        runtime.block_on(assert_follows_settings(&client));
        assert_reports_failures(&runtime, &client);
    }
    let site = login(&connect(&runtime, &cluster, 0, &[]), "eve");
    let huge = format!("GET /|user-agent: {}", "x".repeat(1 << 17));
    runtime.block_on(assert_statuses(&site, &[("POST /", 200), (&huge, 431)]));
    until_logged(&["ERROR", "admitted unchecked", "misspelt"]);
    let behind_proxy = app(hourly(&connect(&runtime, &cluster, 0, &[]), "proxied", 1));
    runtime.block_on(assert_statuses(&behind_proxy, &FORWARDED));
}

#[test]
fn the_options_apply_and_the_strictest_layer_supplies_the_headers() {
    application().block_on(async {
        let node = embedded().await;
        let (seen, decisions) = mpsc::channel();
        let layer = hourly(&node, "costly", 5)
            .cost(|_| 3)
            .skip(|request| request.method == "OPTIONS")
            .on_decision(move |_, decision| seen.send(decision.is_allowed()).unwrap());
        let remaining = async |Extension(decision): Extension<RequestDecision>| {
            decision.answer.unwrap().limits[0]
                .verdict
                .remaining
                .to_string()
        };
        let router = with_peer(
            handlers()
                .route("/left", get(remaining))
                .layer(layer.clone()),
        );
        assert_eq!(send(&router, "GET /left").await.body(), "2");
        assert_statuses(&router, &[("GET /", 429), ("OPTIONS /", 200)]).await;
        assert_eq!(Vec::from_iter(decisions.try_iter()), [true, false]);
        assert_eq!(
            (layer.statistics().allowed, layer.statistics().refused),
            (1, 1)
        );

        for [inner, outer] in [[5, 50], [50, 5]] {
            let stacked = handlers()
                .layer(hourly(&node, "inner", inner))
                .layer(hourly(&node, "outer", outer));
            assert_eq!(
                send(&with_peer(stacked), "GET /").await.headers()["x-ratelimit-limit"],
                "5"
            );
        }
        assert_eq!(
            layer.clone().trusted_proxies(["lb"]).unwrap_err(),
            OptionError::InvalidProxy("lb".to_owned())
        );
        assert_eq!(
            layer.clone().trusted_proxies(["::1"; 257]).unwrap_err(),
            OptionError::TooManyProxies
        );
        assert_eq!(
            layer.clone().trusted_proxies(["::/0"]).unwrap_err(),
            OptionError::TrustsEveryone
        );
        assert_eq!(
            layer.clone().failure_statuses([41]).unwrap_err(),
            OptionError::InvalidStatus(41)
        );
        assert_eq!(
            layer.clone().failure_statuses([401]).unwrap_err(),
            OptionError::InlineFailures
        );

        node.leave().await;
        assert_statuses(&app(layer.clone()), &[("GET /", 200)]).await;
        assert_eq!(
            error_of(&app(layer.fail_closed(true)), "GET /").await,
            "temporarily_undecided"
        );
    });
}

#[test]
fn a_request_waits_out_its_delay() {
    application().block_on(async {
        let layer = RateLimitLayer::new(embedded().await.client(), "paced");
        let paced = app(layer.clone());
        assert_statuses(&paced, &[("GET /", 200)]).await;
        // A single embedded node decides in the first poll, so only the delay can hold the request.
        assert!(send(&paced, "GET /").now_or_never().is_none());
        assert_eq!(layer.statistics().allowed, 2);
    });
}

#[test]
fn requests_without_a_peer_do_not_share_an_address() {
    let policies = "limit = [
        { name = 'by-address', key = ['ip'], limit = 1, window = '1h' },
        { name = 'by-path', match = { path = '/once' }, limit = 1, window = '1h' },
    ]";
    application().block_on(async {
        let node = Builder::from_text(policies).start().await.unwrap();
        let layer = RateLimitLayer::new(node.client(), "default");
        let peerless = |layer| handlers().layer(layer);
        for app in [layer.clone(), hourly(&node, "peerless", 1)].map(peerless) {
            assert_statuses(&app, &[("GET /", 200); 2]).await;
            assert_statuses(&app, &FORWARDED).await;
        }
        let once = [("GET /once", 200), ("GET /once", 429)];
        assert_statuses(&peerless(layer.clone()), &once).await;
        let listed = peerless(layer.clone().trusted_proxies(["10.0.0.0/8"]).unwrap());
        let two_hops = "GET /|x-forwarded-for: 192.0.2.1, 10.0.0.2";
        assert_statuses(&listed, &[(two_hops, 429)]).await;
        let direct = peerless(layer.trusted_proxies([""; 0]).unwrap());
        assert_statuses(&direct, &[(FORWARDED[0].0, 200)]).await;
    });
    until_logged(&["no peer address", "ERROR"]);
}

#[test]
fn each_limit_charges_a_request_and_counts_its_response_once() {
    let policies = "limit = [
        { name = 'misses', statuses = [404], limit = 3, window = '1h' },
        { policy = 'other', name = 'twice', limit = 2, window = '1h' },
    ]";
    application().block_on(async {
        let node = Builder::from_text(policies).start().await.unwrap();
        let layer = |policy| RateLimitLayer::new(node.client(), policy);
        let stacked = |inner, outer| with_peer(handlers().layer(inner).layer(outer));
        let misses = [vec![("GET /404", 404); 3], vec![("GET /404", 429)]].concat();
        assert_statuses(&stacked(layer("default"), layer("default")), &misses).await;

        // A limit of the same name in another policy is another limit, and a layer in between hides nothing.
        let twice = || hourly(&node, "twice", 2);
        let inner = handlers().layer(twice()).layer(layer("other"));
        let app = with_peer(inner.layer(twice()));
        assert_statuses(&app, &[("GET /", 200); 2]).await;
        for alone in [twice(), layer("other")] {
            assert_statuses(&self::app(alone), &[("GET /", 429)]).await;
        }
    });
}

#[test]
fn a_deleted_policy_is_enforced_by_the_node_that_still_has_it() {
    let limit = |policy: &str| {
        format!("[[limit]]\npolicy = '{policy}'\nname = 'two'\nlimit = 2\nwindow = '1h'\n")
    };
    let runtime = application();
    let both = limit("kept") + &limit("deleted");
    let mut cluster = Dev::start(&DevOptions {
        nodes: 2,
        policies: &both,
        more: &PATIENT,
    });
    fs::write(cluster.folder.join("own.toml"), limit("deleted")).unwrap();
    let path = &cluster.nodes[1].config;
    let config = fs::read_to_string(path).unwrap();
    fs::write(path, format!("policies = 'own.toml'\n{config}")).unwrap();
    cluster.stop(1);
    cluster.restart(1);
    crate::failures::survival::until_settled(&cluster, &[0, 1]);
    let credentials = Some(super::issue(&cluster, &[]));
    let client = super::connect_as(&runtime, &cluster, &[0, 1], credentials);
    let [kept, deleted] = ["kept", "deleted"].map(|name| RateLimitLayer::new(client.clone(), name));
    let assert_both = |status| {
        for layer in [&deleted, &kept] {
            runtime.block_on(assert_statuses(&app(layer.clone()), &[("GET /", status)]));
        }
    };
    assert_both(200);
    fs::write(cluster.folder.join("policies.toml"), limit("kept")).unwrap();
    cluster.until_logged(0, "new policies are in force", 1);
    assert_both(200);
    assert_both(429);
    until_logged(&["a node rejected checks", "ERROR", "deleted"]);

    cluster.stop(1);
    runtime.block_on(assert_statuses(&app(deleted.clone()), &[("GET /", 200)]));
    assert_eq!(deleted.statistics().passed_unanswered, 1);
    let closed = app(deleted.fail_closed(true));
    runtime.block_on(assert_statuses(&closed, &[("GET /", 503)]));
    runtime.block_on(assert_statuses(&app(kept), &[("GET /", 429)]));
}

#[test]
fn a_handler_counts_any_name_and_responds_with_the_refusal() {
    application().block_on(async {
        let node = embedded().await;
        let error = node
            .check(&Check::policy("login").attribute("user", "ada\n"))
            .await
            .unwrap_err();
        assert!(!error.is_unanswered());
        let check = Check::policy("login")
            .attribute("user", fit_value("ada\n"))
            .cost(2);
        let refusal =
            async || RequestDecision::from(node.check(&check).await.unwrap()).refusal::<Body>();
        assert!(refusal().await.is_none());
        let response = refusal().await.unwrap();
        assert_eq!(response.status(), 429);
        assert_eq!(response.headers()["x-ratelimit-limit"], "2");
        assert!(response.headers().contains_key("retry-after"));
    });
    until_logged(&["fit_value", "attributes.user"]);
}

#[test]
fn a_policy_that_is_not_loaded_fails_open_and_the_cluster_learns_of_it() {
    let runtime = application();
    let host = Host::new();
    fs::create_dir(host.path("policies")).unwrap();
    host.write("policies/basic.toml", BASIC);
    host.write("node.toml", "");
    let node = runtime
        .block_on(
            Builder::from_file(host.path("policies"))
                .config_file(host.path("node.toml"))
                .http(host.http)
                .start(),
        )
        .unwrap();
    let layer = RateLimitLayer::new(node.client(), "site");
    let site = app(layer.clone());
    for (text, status) in [("[[limit", 200), (FURTHER, 403)] {
        host.write("next", text);
        fs::rename(host.path("next"), host.path("policies/late.toml")).unwrap();
        until("the node has read the file", super::LONG, || {
            (runtime.block_on(send(&site, "GET /")).status() == status).then_some(())
        });
    }
    let warnings = host.api().get("/v1/cluster/warnings").unwrap().body["warnings"].take();
    let unchecked = warnings
        .as_array()
        .unwrap()
        .iter()
        .find(|warning| warning["kind"] == "unchecked_requests");
    let message = unchecked.unwrap()["message"].as_str().unwrap();
    assert!(
        message.contains(&format!(
            "admitted {} ",
            layer.statistics().passed_unanswered
        )),
        "{message}"
    );
}

mod upgrade {
    use super::{
        BASIC, Dev, DevOptions, PATIENT, application, assert_reads_requests, assert_statuses,
        connect, handlers, hourly, with_peer,
    };

    #[test]
    #[ignore = "long tier"]
    fn the_middleware_enforces_limits_through_the_previous_release() {
        let previous = std::env::var_os("TOLLGATE_PREVIOUS")
            .expect("set TOLLGATE_PREVIOUS to the binary of the previous release");
        let cluster = Dev::start_program(
            previous.as_ref(),
            &DevOptions {
                nodes: 1,
                policies: BASIC,
                more: &PATIENT,
            },
        );
        let runtime = application();
        let client = connect(&runtime, &cluster, 0, &[]);
        runtime.block_on(assert_reads_requests(&client, 429));
        // That node charges for each layer.
        let layer = || hourly(&client, "stacked", 2);
        let stacked = with_peer(handlers().layer(layer()).layer(layer()));
        runtime.block_on(assert_statuses(&stacked, &[("GET /", 200), ("GET /", 429)]));
    }
}
