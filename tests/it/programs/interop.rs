//! Standard tools accept the node's OpenAPI document, metrics and keys.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::TcpStream,
    process::Command,
};

use super::program;
use crate::harness::{Dev, DevOptions, PATIENT, text, tollgate};

fn cluster(nodes: u16) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 1\nwindow = \"1h\"\n",
        more: &PATIENT,
    })
}

/// Runs a command that must succeed and returns its output.
pub(super) fn succeed(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let (out, errors) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{command:?}\n{out}{errors}");
    out
}

#[test]
#[ignore = "needs openapi-python-client"]
fn a_generated_client_makes_policy_and_inline_checks() {
    let (cluster, folder) = (cluster(1), tempfile::tempdir().unwrap());
    let document = cluster.node(0).get("/openapi.json").unwrap().text;
    fs::write(folder.path().join("openapi.json"), document).unwrap();
    succeed(
        Command::new(program("openapi-python-client"))
            .args("generate --path openapi.json --meta none --fail-on-warning".split(' '))
            .current_dir(&folder),
    );
    succeed(
        Command::new(program("openapi-python"))
            .args(["-c", include_str!("interop/generated_client.py")])
            .arg(&cluster.nodes[0].http)
            .current_dir(&folder),
    );
}

#[test]
#[ignore = "needs promtool"]
fn promtool_accepts_the_metrics() {
    let cluster = cluster(2);
    for request in 0..20 {
        cluster
            .node(0)
            .check(&format!("192.0.2.{}", request / 2))
            .unwrap();
    }
    let address = cluster.nodes[0].http.trim_start_matches("http://");
    let mut stream = TcpStream::connect(address).unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.0\r\nAccept: text/plain\r\n\r\n")
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (_, metrics) = response.split_once("\r\n\r\n").unwrap();
    assert!(
        metrics.contains("tollgate_peer_forwarded_total{"),
        "{metrics}"
    );
    let file = cluster.folder.join("metrics.txt");
    fs::write(&file, metrics).unwrap();
    succeed(
        Command::new(program("promtool"))
            .args(["check", "metrics"])
            .stdin(File::open(file).unwrap()),
    );
}

#[test]
#[ignore = "needs openssl"]
fn openssl_reads_issued_keys_and_certificates() {
    let folder = tempfile::tempdir().unwrap();
    for line in [
        "init --cluster test",
        "issue --node n1",
        "issue --client app",
    ] {
        succeed(
            tollgate()
                .arg("certs")
                .args(line.split(' '))
                .current_dir(&folder),
        );
    }
    let openssl = |line: String| {
        succeed(
            Command::new(program("openssl"))
                .args(line.split(' '))
                .current_dir(&folder),
        )
    };
    for name in ["authority", "n1", "app"] {
        assert_eq!(
            openssl(format!("pkey -in {name}.key -pubout")),
            openssl(format!("x509 -in {name}.pem -pubkey -noout")),
        );
        openssl(format!("verify -CAfile authority.pem {name}.pem"));
    }
}
