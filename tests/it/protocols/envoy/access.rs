//! Tokens, certificates and who may refund.

use std::{
    fs,
    io::{self, Write as _},
    net::TcpStream,
    path::Path,
};

use http::Method;
use serde_json::json;
use tollgate::http_client::Call;
use tollgate_cluster::{ClusterName, Role};
use tollgate_envoy::{json::parse_request, messages::Request};
use tonic::Code;

use super::{
    LIMITS, PATIENCE, TOKEN, descriptor, grpc_client::GrpcClient, reconfigure, request, start,
    summary,
};
use crate::harness::{Node, run, text, tollgate, until};

fn body(is_refund: bool) -> String {
    request(&[descriptor("user=a", json!({"isNegativeHits": is_refund}))]).to_string()
}

fn charge_and_refund() -> [Request; 2] {
    [false, true].map(|is_refund| parse_request(body(is_refund).as_bytes()).unwrap())
}

fn issue_certificates(folder: &Path) {
    fs::create_dir(folder).unwrap();
    for arguments in [
        "init --cluster grpc",
        "issue --node n1",
        "issue --client client",
    ] {
        let output = tollgate()
            .arg("certs")
            .args(arguments.split(' '))
            .current_dir(folder)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
}

#[test]
fn without_the_token_nothing_is_counted_or_refunded() {
    let mut cluster = start(2, LIMITS);
    let (grpc, service) = ("the-token-of-gateways", "the-token-of-services");
    for (file, token) in [("token", grpc), ("operator", TOKEN), ("service", service)] {
        fs::write(cluster.folder.join(file), token).unwrap();
    }
    reconfigure(
        &mut cluster,
        &[
            ("[grpc]", "token_file = 'token'\nsocket = 'grpc.sock'"),
            (
                "[http]",
                "token_file = 'operator'\nservice_token_file = 'service'",
            ),
        ],
    );
    let [charge, refund] = &charge_and_refund();
    for client in [
        GrpcClient::new(&cluster.nodes[0].grpc),
        GrpcClient::new(cluster.folder.join("grpc.sock").display()),
    ] {
        for (request, remaining) in [(charge, 9), (charge, 8), (refund, 9), (refund, 10)] {
            assert_eq!(client.remaining(request), Err(Code::Unauthenticated));
            assert_eq!(
                client.with_token("0123456789abcdeX").remaining(request),
                Err(Code::Unauthenticated)
            );
            assert_eq!(client.with_token(grpc).remaining(request), Ok(remaining));
        }
    }
    let mut node = cluster.node(0);
    assert_eq!(
        node.metric("tollgate_protocol_errors_total{protocol=\"grpc\"}"),
        16
    );
    assert_json(
        &mut node,
        &[
            (false, None, "401"),
            (false, Some(service), "401"),
            (false, Some(TOKEN), "200 9"),
            (false, Some(grpc), "200 8"),
            (true, None, "401"),
            (true, Some(TOKEN), "200 9"),
            (true, Some(grpc), "200 10"),
        ],
    );
    let keys = Call {
        token: Some(grpc),
        ..Call::read("/v1/keys?domain=site&entry.user=a")
    };
    assert_eq!(node.call(keys).unwrap().status, 401);

    let rotated = "the-next-token-of-gateways";
    fs::write(cluster.folder.join("token"), rotated).unwrap();
    cluster.until_logged(0, "reloaded a token", 1);
    let client = GrpcClient::new(&cluster.nodes[0].grpc);
    assert_eq!(
        client.with_token(grpc).remaining(charge),
        Err(Code::Unauthenticated)
    );
    assert_eq!(client.with_token(rotated).remaining(charge), Ok(9));
    assert_json(
        &mut node,
        &[(false, Some(grpc), "401"), (false, Some(rotated), "200 8")],
    );
}

#[test]
fn without_a_grpc_token_json_needs_a_token_only_for_refunds() {
    let mut cluster = start(2, LIMITS);
    let service = "the-token-of-services";
    fs::write(cluster.folder.join("token"), TOKEN).unwrap();
    fs::write(
        cluster.folder.join("service"),
        format!("\u{feff}{service}\r\n"),
    )
    .unwrap();
    reconfigure(
        &mut cluster,
        &[(
            "[http]",
            "token_file = 'token'\nservice_token_file = 'service'",
        )],
    );
    assert_json(
        &mut cluster.node(0),
        &[
            (false, None, "200 9"),
            (false, None, "200 8"),
            (false, None, "200 7"),
            (true, None, "403"),
            (true, Some(TOKEN), "200 8"),
            (true, Some(service), "200 9"),
        ],
    );
    reconfigure(&mut cluster, &[("", "open_refunds = true")]);
    assert_json(&mut cluster.node(0), &[(true, None, "200 10")]);

    fs::write(cluster.folder.join("service"), TOKEN).unwrap();
    let output = run(&[
        "node",
        "--config",
        cluster.nodes[0].config.to_str().unwrap(),
    ]);
    assert_eq!(output.status.code(), Some(2));
    assert!(text(&output.stderr).contains("http.service_token_file: holds the operator token"));
}

/// Sends charges or refunds to `/json`, each with a token, and compares the summaries of the responses.
#[track_caller]
fn assert_json(node: &mut Node, calls: &[(bool, Option<&str>, &str)]) {
    for &(is_refund, token, expected) in calls {
        let call = Call {
            method: Method::POST,
            path: "/json",
            token,
            body: body(is_refund).into(),
        };
        assert_eq!(summary(&node.call(call).unwrap()), expected, "{token:?}");
    }
}

#[test]
fn client_certificates_are_required_and_reloaded() {
    let mut cluster = start(2, LIMITS);
    let [old, new, active] = &["old", "new", "tls"].map(|name| cluster.folder.join(name));
    issue_certificates(old);
    issue_certificates(new);
    fs::create_dir(active).unwrap();
    // Saved as an editor on Windows would.
    let install = |from: &Path, names: &[&str]| {
        for name in names {
            let pem = fs::read_to_string(from.join(name))
                .unwrap()
                .replace('\n', "\r\n");
            fs::write(active.join(name), format!("\u{feff}{pem}")).unwrap();
        }
    };
    install(old, &["n1.pem", "n1.key", "authority.pem"]);
    let settings = "certificate = 'tls/n1.pem'\nkey = 'tls/n1.key'\nauthority = 'tls/authority.pem'\nsocket = 'grpc.sock'";
    reconfigure(&mut cluster, &[("[grpc]", settings)]);
    let [charge, refund] = &charge_and_refund();
    cluster.until_logged(0, "is an Ed25519 key", 1);
    let plain = GrpcClient::new(&cluster.nodes[0].grpc);
    let verified = plain.with_tls(old, Some(old));
    for (request, remaining) in [(charge, 9), (charge, 8), (refund, 9)] {
        for client in [
            plain.clone(),
            plain.with_tls(old, None),
            plain.with_tls(old, Some(new)),
        ] {
            assert_eq!(client.remaining(request), Err(Code::Unavailable));
        }
        assert_eq!(verified.remaining(request), Ok(remaining));
    }
    let socket = GrpcClient::new(cluster.folder.join("grpc.sock").display());
    assert_eq!(socket.remaining(refund), Err(Code::PermissionDenied));
    assert_eq!(socket.remaining(charge), Ok(8));

    let mut node = cluster.node(0);
    install(new, &["n1.key"]);
    until("the mismatched key is reported", PATIENCE, || {
        let error = node.get("/v1/cluster").unwrap().body["certificates_error"].take();
        error
            .as_str()?
            .contains("grpc.key: cannot be used with")
            .then_some(())
    });
    assert_eq!(verified.remaining(charge), Ok(7));
    install(new, &["authority.pem", "n1.pem"]);
    until("the certificates are reloaded", PATIENCE, || {
        (node.metric("tollgate_certificates_rejected") == 0).then_some(())
    });
    assert_eq!(
        plain.with_tls(new, Some(old)).remaining(charge),
        Err(Code::Unavailable)
    );
    assert_eq!(plain.with_tls(new, Some(new)).remaining(charge), Ok(6));
}

#[test]
fn only_certificates_with_a_listed_name_are_admitted() {
    let mut cluster = start(2, LIMITS);
    let tls = &cluster.folder.join("tls");
    issue_certificates(tls);
    // Node certificates have DNS names, and client certificates only a URI.
    let folders = [
        ("node", "gateway"),
        ("node", "other"),
        ("client", "mesh"),
        ("client", "stranger"),
    ]
    .map(|(role, name)| {
        let arguments = ["certs", "issue", &format!("--{role}"), name];
        assert!(
            tollgate()
                .args(arguments)
                .current_dir(tls)
                .output()
                .unwrap()
                .status
                .success()
        );
        fs::create_dir(tls.join(name)).unwrap();
        for kind in ["pem", "key"] {
            fs::copy(
                tls.join(format!("{name}.{kind}")),
                tls.join(format!("{name}/client.{kind}")),
            )
            .unwrap();
        }
        tls.join(name)
    });
    let uri = Role::Client("mesh".to_owned()).uri(&ClusterName::new("grpc").unwrap());
    let settings = format!(
        "certificate = 'tls/n1.pem'\nkey = 'tls/n1.key'\nauthority = 'tls/authority.pem'\n\
         client_names = ['gateway', '{uri}']"
    );
    reconfigure(&mut cluster, &[("[grpc]", &settings)]);
    let ([charge, _], client) = (charge_and_refund(), GrpcClient::new(&cluster.nodes[0].grpc));
    assert_eq!(
        folders.map(|folder| client.with_tls(tls, Some(&folder)).remaining(&charge)),
        [Ok(9), Err(Code::Unavailable), Ok(8), Err(Code::Unavailable)]
    );
}

#[test]
fn clients_cannot_evade_a_limit_with_invalid_utf8_or_refund_from_a_web_page() {
    let cluster = start(1, LIMITS);
    let [mut charge, _] = charge_and_refund();
    charge.descriptors[0].entries[0].value = vec![0xff; 100_000].into();
    assert_eq!(
        GrpcClient::new(&cluster.nodes[0].grpc).remaining(&charge),
        Ok(9)
    );
    for (headers, status) in [
        ("Host: localhost", "200"),
        ("Host: localhost\r\nOrigin: null", "415"),
        ("Host: rebound.example", "403"),
    ] {
        let mut stream =
            TcpStream::connect(cluster.nodes[0].http.trim_start_matches("http://")).unwrap();
        let (body, fixed) = (body(true), "Connection: close\r\nContent-Type: text/plain");
        write!(
            stream,
            "POST /json HTTP/1.1\r\n{headers}\r\n{fixed}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        assert_eq!(
            io::read_to_string(stream).unwrap().split(' ').nth(1),
            Some(status),
            "{headers}"
        );
    }
}
