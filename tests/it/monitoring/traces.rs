//! Trace export from real nodes to a mock collector.

mod collector;

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use serde_json::Value;

use self::collector::Collector;
use crate::harness::{
    Dev, DevOptions, Node, PATIENT, Signal, is_node, send_signal, tollgate, until,
};

const POLICIES: &str = "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 5\nwindow = \"1h\"\n";
const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";
const SOON: Duration = Duration::from_secs(30);

#[test]
fn the_entry_node_and_the_owner_export_linked_spans() {
    let mut cluster = Dev::start(&DevOptions {
        nodes: 2,
        policies: POLICIES,
        more: &PATIENT,
    });
    let collector = Collector::start(None, &[]);
    for number in 0..2 {
        record(&mut cluster, number, &collector.url);
    }
    cluster.until_seen(0, "both are back", SOON, |seen| seen.active().len() == 2);
    // A key of the other node.
    let mut node = cluster.node(0);
    let owned = until("a key of the other", SOON, || {
        (0..100).map(|last| format!("192.0.2.{last}")).find(|ip| {
            let answer = node.check(ip).unwrap();
            answer.limit()["node"] == "n2" && answer.limit()["decided_by"] == "owner"
        })
    });
    ask(&cluster.nodes[0].http, &owned);
    let mut spans: Vec<Value> = Vec::new();
    for request in [collector.next(), collector.next()] {
        for mut span in request.spans() {
            span["node"] = request.resource("service.instance.id");
            spans.push(span);
        }
    }
    // The earlier checks had no `traceparent`.
    assert_eq!(spans.len(), 2, "{spans:#?}");
    let named = |name: &str| spans.iter().find(|span| span["name"] == name).unwrap();
    let (check, decide) = (named("tollgate check"), named("tollgate decide"));
    assert!(spans.iter().all(|span| span["traceId"] == TRACE));
    assert_eq!(
        (&check["node"], &decide["node"]),
        (&"n1".into(), &"n2".into())
    );
    assert_eq!(check["parentSpanId"], PARENT);
    assert_eq!(decide["parentSpanId"], check["spanId"]);
    let nanos = |at: &Value| at.as_str().unwrap().parse::<u64>().unwrap();
    assert!(nanos(&check["startTimeUnixNano"]) <= nanos(&check["endTimeUnixNano"]));
}

/// Starts a node again with a collector.
fn record(cluster: &mut Dev, number: usize, collector: &str) {
    let node = cluster.nodes[number].clone();
    let config = fs::read_to_string(&node.config).unwrap();
    let config = format!("{config}\n[traces]\ncollector = \"{collector}\"\n");
    fs::write(&node.config, config).unwrap();
    send_signal(node.pid, Signal::Terminate);
    until("the node has left", SOON, || {
        (!is_node(&node)).then_some(())
    });
    cluster.restart(number);
    until("the node is ready", SOON, || {
        let ready = Node::new(&node.http).get("/readyz").ok()?;
        (ready.status == 200).then_some(())
    });
}

/// Asks a check that is part of a recorded trace.
fn ask(url: &str, ip: &str) {
    let body = format!("{{\"attributes\": {{\"ip\": \"{ip}\"}}}}");
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    write!(
        stream,
        "POST /v1/check HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
         traceparent: 00-{TRACE}-{PARENT}-01\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("\"decided_by\""), "{answer}");
}

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

#[test]
fn export_uses_mutual_tls_headers_and_retries() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).display().to_string();
    let collector = Collector::start(Some(folder.path()), &["503 Busy\r\nRetry-After: 1"]);
    let proxy = Collector::start(None, &[]);
    let node = TracedNode::start(&[
        (ENDPOINT, &format!("{}/otlp", collector.url)),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", &file("ca.pem")),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", &file("client.pem")),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", &file("client.key")),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20abc"),
        ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", ""),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "0"),
        ("OTEL_SERVICE_NAME", "limiter"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,zone=a%20b"),
        ("HTTPS_PROXY", &proxy.url),
    ]);
    ask(&node.url, "192.0.2.1");
    let (rejected, retried) = (collector.next(), collector.next());
    assert_eq!(rejected.body, retried.body);
    assert!(retried.head.starts_with("POST /otlp/v1/traces "));
    assert!(retried.head.contains("authorization: Bearer abc\r\n"));
    assert_eq!(retried.resource("service.name"), "limiter");
    assert_eq!(retried.resource("zone"), "a b");
    assert_eq!(retried.spans()[0]["traceId"], TRACE);
}

/// `dev` polls its node with the command line's client, so this covers both uses of plain HTTP.
#[test]
fn shutdown_flushes_and_plain_http_ignores_proxies() {
    let (collector, proxy) = (Collector::start(None, &[]), Collector::start(None, &[]));
    let node = TracedNode::start(&[
        (ENDPOINT, &collector.url),
        ("OTEL_BSP_SCHEDULE_DELAY", "3600000"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("HTTP_PROXY", &proxy.url),
    ]);
    ask(&node.url, "192.0.2.1");
    drop(node);
    let request = collector.next();
    assert!(request.head.contains("application/x-protobuf"));
    let mut body = Vec::new();
    flate2::read::GzDecoder::new(&*request.body)
        .read_to_end(&mut body)
        .unwrap();
    let trace = u128::from_str_radix(TRACE, 16).unwrap().to_be_bytes();
    assert!(body.windows(16).any(|bytes| bytes == trace));
    assert!(proxy.requests.try_recv().is_err());
}

#[test]
fn tls_failures_are_logged_and_checks_continue() {
    let folder = tempfile::tempdir().unwrap();
    let collector = Collector::start(Some(folder.path()), &[]);
    for (ca, cause) in [
        ("client.pem", "invalid peer certificate"),
        ("client.key", "client.key contains no PEM certificate"),
    ] {
        let ca = folder.path().join(ca).display().to_string();
        let node = TracedNode::start(&[
            (ENDPOINT, &collector.url),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", &ca),
        ]);
        ask(&node.url, "192.0.2.1");
        until(cause, SOON, || {
            fs::read_to_string(&node.log).unwrap().find(cause)
        });
    }
    assert!(collector.requests.try_recv().is_err());
}

/// A one-node cluster with only the given environment, and without a system CA store.
struct TracedNode {
    dev: Child,
    url: String,
    log: PathBuf,
}

impl TracedNode {
    fn start(environment: &[(&str, &str)]) -> Self {
        let mut dev = tollgate()
            .args(["dev", "--base-port", "0", "--json", "--nodes", "1"])
            .env_clear()
            .env("SSL_CERT_FILE", "/dev/null")
            .envs(environment.iter().copied())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let line = BufReader::new(dev.stdout.as_mut().unwrap()).lines().next();
        let cluster: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        let field = |name: &str| cluster["nodes"][0][name].as_str().unwrap();
        Self {
            dev,
            url: field("http").to_owned(),
            log: Path::new(field("config")).with_extension("log"),
        }
    }
}

impl Drop for TracedNode {
    fn drop(&mut self) {
        send_signal(self.dev.id(), Signal::Terminate);
        drop(self.dev.wait());
    }
}
