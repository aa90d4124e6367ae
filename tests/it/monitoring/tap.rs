//! `tollgate tap` against real nodes. `programs::proxies::sites` tests `--request` on real sites.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    process::Stdio,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tollgate_ratelimit::Check;

use crate::{
    access::tokens,
    harness::{Dev, DevOptions, PATIENT, Signal, assert_exit, send_signal, text, tollgate, until},
    monitoring::warnings::{self, until_no_warning, until_warned},
    protocols::client::connect,
    protocols::envoy,
    protocols::listeners::{cluster, redis},
};

const SECRET: &str = "sk-live-0123456789abcdef0001";
const POLICIES: &str = "limit = [
    { name = 'per-key', key = ['api_key'], limit = 1, window = '1h' },
    { name = 'login', match = { path = '/login' }, key = ['ip'], limit = 5, window = '1h' },
]";

/// Runs `tollgate tap` through the first node until it has printed `count` of the checks that `send` makes.
fn tap(dev: &Dev, arguments: &str, count: usize, send: impl FnOnce()) -> String {
    let arguments = format!(
        "tap --to {} --count {count} --for 1m {arguments}",
        dev.nodes[0].http
    );
    let mut command = tollgate();
    command.args(arguments.split_whitespace());
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    assert_eq!(notes.next().unwrap().unwrap(), "waiting for checks");
    send();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success());
    text(&output.stdout)
}

fn check(dev: &Dev, node: usize, attributes: &Value) {
    let body = json!({"attributes": attributes}).to_string();
    dev.node(node).post("/v1/check", body).unwrap();
}

#[track_caller]
fn assert_has(printed: &str, parts: &[&str]) {
    for part in parts {
        assert!(printed.contains(part), "{part:?} in {printed}");
    }
    assert!(
        !printed.contains(SECRET) && !printed.contains('\u{202e}'),
        "{printed}"
    );
}

#[test]
fn checks_of_every_member_are_explained_masked_and_filtered() {
    let dev = Dev::start(&DevOptions {
        nodes: 2,
        policies: POLICIES,
        more: &PATIENT,
    });
    let printed = tap(&dev, "", 7, || {
        let attributes = json!({"api_key": SECRET, "path": "/a \u{202e}b", "usr": SECRET});
        check(&dev, 0, &attributes);
        check(&dev, 1, &attributes);
        let mut node = dev.node(1);
        node.post("/v1/check", json!({"cost": SECRET}).to_string())
            .unwrap();
        node.get("/v1/forward-auth/nowhere").unwrap();
        node.get("/v1/forward-auth/default/login").unwrap();
        let described = json!({"peer": "192.0.2.7", "method": "GET", "target": "/b", "headers": ["X-Forwarded-For", "203.0.113.1"]});
        node.post("/v1/check-request", described.to_string())
            .unwrap();
        let runtime = Runtime::new().unwrap();
        let client = connect(&runtime, &dev, 1, &[]);
        runtime
            .block_on(client.check(&Check::policy("default").attribute("api_key", "k")))
            .unwrap();
    });
    assert_has(
        &printed,
        &[
            "n1  check  admitted  policy=default api_key=***0001#",
            "per-key: admits, 0 left",
            "login: skipped: path=/a \\u{202e}b does not match",
            "no limit reads usr",
            "n2  check  refused",
            "per-key: refuses, limit_exceeded",
            "n2  check  rejected\n    400: invalid cost",
            "forward_auth  rejected  policy=nowhere\n    policy `nowhere` is not configured",
            "ip=127.0.0.1 method=GET path=/login\n    per-key: skipped: key attribute api_key is absent",
            "ignored the forwarding headers of 192.0.2.7",
            "n2  quic  admitted",
        ],
    );

    let printed = tap(
        &dev,
        "--json policy=default path=/login 192.0.2.2",
        1,
        || {
            for (path, ip) in [
                ("/login", "192.0.2.1"),
                ("/", "192.0.2.2"),
                ("/login", "192.0.2.2"),
            ] {
                check(&dev, 1, &json!({"path": path, "ip": ip}));
            }
        },
    );
    let tapped: Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(
        tapped["attributes"],
        json!({"path": "/login", "ip": "192.0.2.2"})
    );
    assert_eq!(tapped["limits"][1]["applies"], true);

    send_signal(dev.nodes[1].pid, Signal::Stop);
    let command = format!("tap --for 1ms --to {}", dev.nodes[0].http);
    assert_exit(&dev.folder, &command, 0, "cannot see the checks of n2");
    send_signal(dev.nodes[1].pid, Signal::Kill);
    until("the down member is named", Duration::from_secs(60), || {
        assert_exit(&dev.folder, &command, 0, "")
            .contains("n2: it is down")
            .then_some(())
    });
}

#[test]
fn descriptors_and_redis_commands_appear() {
    let yaml = "domain: site\ndescriptors: [{ key: api_key, rate_limit: { unit: year, requests_per_unit: 5 } }]";
    let dev = envoy::start(1, yaml);
    let printed = tap(&dev, "", 3, || {
        let descriptors = [("api_key", SECRET), ("path", "/a")]
            .map(|(key, value)| json!({"entries": [{"key": key, "value": value}]}));
        let request = json!({"domain": "site", "descriptors": descriptors});
        dev.node(0).post("/json", request.to_string()).unwrap();
        redis(
            &dev,
            0,
            &format!("CL.THROTTLE user:7 5 20 60\nINCR {SECRET}"),
        );
    });
    assert_has(
        &printed,
        &[
            "envoy  admitted  domain=site\n    api_key=***0001#",
            "admits, 4 left\n    path=/a: skipped: no rule limits it",
            "user:7: admits, 5 left",
            "redis  rejected\n    ERR unknown command 'INCR'",
        ],
    );
}

#[test]
fn a_scoped_token_sees_only_its_policies() {
    let dev = tokens::start(Dev::start);
    let poll = |token| tokens::call(&dev, token, "GET /v1/cluster/tap?session=a", 200).body;
    for token in ["read", "shop-read"] {
        assert_eq!(poll(token)["opened"], json!(["n1"]));
    }
    for (policy, status) in [("shop", 200), ("bank", 200), ("nowhere", 404)] {
        let body = json!({"policy": policy, "attributes": {"api_key": "k"}});
        tokens::call(&dev, "check", &format!("POST /v1/check {body}"), status);
    }
    tokens::call(&dev, "check", "POST /v1/check {", 400);
    let seen = |token| {
        let checks = poll(token)["checks"].take();
        Value::from_iter(
            checks
                .as_array()
                .unwrap()
                .iter()
                .map(|check| check["policy"].clone()),
        )
    };
    assert_eq!(seen("shop-read"), json!(["shop"]));
    assert_eq!(seen("read"), json!(["shop", "bank", "nowhere", null]));
    tokens::call(
        &dev,
        "shop-read",
        "GET /v1/cluster/tap?session=a&policy=bank",
        403,
    );
    tokens::call(&dev, "check", "GET /v1/cluster/tap?session=a", 403);
    tokens::call(&dev, "read", "GET /v1/cluster/tap", 400);
}

#[test]
fn the_wiring_test_finds_its_requests_amid_others() {
    let dev = cluster(1);
    let node = &dev.nodes[0].http;
    let mut others = crate::harness::Workers::default();
    let mut sender = dev.node(0);
    others.repeat(move || drop(sender.get("/v1/forward-auth/default/v1/forward-auth/default")));
    // The node stands in for a site. It takes the path from the header, or else from below the policy.
    let command = format!("tap --to {node} --request {node}/v1/forward-auth/default");
    let with_path = format!("{command} --header x-forwarded-uri:/v1/forward-auth/default");
    assert_exit(&dev.folder, &with_path, 0, "ok: ");
    assert_exit(
        &dev.folder,
        &format!("{command}/a"),
        1,
        "rewritten path: limits see /a in",
    );
    assert_exit(
        &dev.folder,
        &format!("tap --to {node} --request {node}/livez"),
        1,
        "no check: the site responded with 200, 200, 200",
    );
}

#[test]
fn the_wiring_test_names_a_header_that_does_not_arrive() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: "attributes.client_ip_header = 'cf-connecting-ip'\nlimit = [
            { name = 'a', key = ['ip'], limit = { by = 'header.X-Plan', values.pro = 900, default = 800 }, window = '1h' },
            { name = 'b', key = ['cookie.sid', 'header.x_id'], limit = 900, window = '1h' },
        ]",
        more: &PATIENT,
    });
    let node = &dev.nodes[0].http;
    let cases = [
        ("x-plan:pro", 1, "missing header: the policy reads header."),
        (
            "CF-Connecting-IP:203.0.113.7",
            1,
            "reads header.cf-connecting-ip, which",
        ),
        ("x_id:1", 1, "underscores_in_headers"),
        ("cookie:a=1;sid=2", 1, "reads cookie.sid, which"),
        ("cookie:a=1 --header x-unread:é", 0, "ok: "),
    ];
    let site = site_that_drops_headers(&dev, 3 * cases.len());
    let path = "/v1/forward-auth/default";
    let mut direct =
        format!("tap --to {node} --request {node}{path} --header x-forwarded-uri:{path}");
    for (header, code, words) in cases {
        let command = format!("tap --to {node} --request {site} --header {header}");
        assert_exit(&dev.folder, &command, code, words);
        direct = format!("{direct} --header {header}");
    }
    assert_exit(&dev.folder, &direct, 0, "ok: ");
}

/// Serves this many requests, and checks each with only its `User-Agent`. Returns the site's URL.
fn site_that_drops_headers(dev: &Dev, requests: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let mut node = dev.node(0);
    std::thread::spawn(move || {
        for stream in listener.incoming().take(requests) {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let agent = head
                .iter()
                .find_map(|line| line.strip_prefix("user-agent: "));
            let request = json!({"peer": "127.0.0.1", "method": "GET", "target": "/", "headers": ["user-agent", agent]});
            node.post("/v1/check-request", request.to_string()).unwrap();
            stream
                .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
                .unwrap();
        }
    });
    url
}

#[test]
fn a_filter_gets_a_match_or_a_message() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: POLICIES,
        more: &PATIENT,
    });
    let wanted = json!({"api_key": SECRET, "ip": "192.0.2.7", "method": "GET"});
    let send = || {
        check(
            &dev,
            0,
            &json!({"api_key": "192.0.2.7", "ip": "2001:db8::1", "method": "PUT"}),
        );
        check(&dev, 0, &wanted);
    };
    let first = |filter: &str| {
        let printed = tap(&dev, &format!("--json {filter}"), 1, send);
        serde_json::from_str::<Value>(&printed).unwrap()["attributes"].take()
    };
    let seen = first("ip=192.0.2.0/24");
    assert_eq!(seen["ip"], wanted["ip"]);
    assert_eq!(
        first(&format!("api_key={}", seen["api_key"].as_str().unwrap())),
        seen
    );
    assert_eq!(first("method=get"), seen);
    assert_eq!(first("2001:DB8:0::/64")["method"], "PUT");

    let command = format!("tap --for 1ms --to {}", dev.nodes[0].http);
    let filters = "policy=defualt header.x-plan=pro path=/api/* route=/a";
    assert_has(
        &assert_exit(&dev.folder, &format!("{command} {filters}"), 0, ""),
        &[
            "`defualt` is not configured",
            "no limit reads header.x-plan",
            "path must be a whole value",
            "filter by path",
        ],
    );

    // A network would reveal a masked value bit by bit, so it does not match one.
    let arguments = format!(
        "tap --for 1m --to {} api_key=192.0.2.0/24",
        dev.nodes[0].http
    );
    let mut child = tollgate()
        .args(arguments.split(' '))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    assert_eq!(notes.next().unwrap().unwrap(), "waiting for checks");
    send();
    let note = notes.next().unwrap().unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    assert_has(&note, &["none has passed the filters"]);
}

#[test]
fn data_commands_on_the_redis_port_cause_a_warning() {
    let dev = warnings::start();
    let handshake = "HELLO 2\nCLIENT MAINT_NOTIFICATIONS ON\nCONFIG GET timeout\nCLUSTER NODES\nREADONLY\nGET __Booksleeve_TieBreak\n";
    redis(&dev, 0, &handshake.repeat(10));
    until_no_warning(&dev);
    redis(&dev, 0, &"incrby k 1\nEXPIRE k 60\n".repeat(3));
    until_warned(
        &dev,
        "redis_commands",
        &["n1 keeps rejecting EXPIRE, INCRBY"],
    );
}
