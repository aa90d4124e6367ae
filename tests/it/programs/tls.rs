//! curl, Chromium, redis-cli and the Python and Node clients against a node's TLS listeners.

use std::{path::Path, process::Command};

use super::{interop::succeed, page::browser::Page, program};
use crate::{
    access::tls::restart_secured,
    harness::{Dev, DevOptions, PATIENT, text},
    protocols::listeners::cluster,
};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");

/// Writes the `.pem` and `.key` files of `ca`, `server` and `caller`.
pub(super) fn issue_certificates(folder: &Path) {
    let ecdsa = "ec -pkeyopt ec_paramgen_curve:P-256";
    let leaf = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1";
    for (name, key, signing) in [
        ("ca", ecdsa, ""),
        ("server", ecdsa, leaf),
        ("caller", "rsa:2048", leaf),
    ] {
        let arguments = format!(
            "req -x509 -nodes -subj /CN={name} -out {name}.pem -keyout {name}.key -newkey {key} {signing}"
        );
        let output = Command::new(program("openssl"))
            .args(arguments.split_whitespace())
            .current_dir(folder)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
    }
}

/// Turns on TLS for HTTP and Redis, with one more setting for both, and returns the node's URL.
fn secure(cluster: &mut Dev, setting: &str) -> String {
    issue_certificates(&cluster.folder);
    let url = cluster.nodes[0].http.replace("http", "https");
    let table = format!("certificate = 'server.pem'\nkey = 'server.key'\n{setting}");
    let flags = format!("--to {url} --ca-file ca.pem --cert-file caller.pem --key-file caller.key");
    restart_secured(
        cluster,
        &format!("[http]\n{table}\n[redis]\n{table}"),
        &flags,
    );
    url
}

#[test]
#[ignore = "needs openssl, curl and redis-cli"]
fn curl_and_redis_cli_need_tls_and_a_certificate() {
    let mut cluster = cluster(1);
    let url = secure(&mut cluster, "authority = 'ca.pem'");
    let assert_prints = |name, arguments: String, words: &str| {
        let mut command = Command::new(program(name));
        command.args(arguments.split_whitespace());
        let output = command.current_dir(&cluster.folder).output().unwrap();
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(printed.contains(words), "{arguments}: {printed}");
    };
    let identity = "--cert caller.pem --key caller.key";
    let check = r#"-isS --noproxy * --cacert ca.pem --json {"attributes":{"ip":"a"}}"#;
    for (url, flags, words) in [
        (&url, identity, "HTTP/2 200"),
        (&url, &format!("{identity} --http1.1"), "HTTP/1.1 200"),
        (&url, &format!("{identity} --http1.0"), "HTTP/1.0 200"),
        (&url, &format!("{identity} --tls-max 1.2"), "HTTP/2 429"),
        (&url, "--http1.1", "certificate required"),
        (&cluster.nodes[0].http, "", "this port requires TLS"),
    ] {
        assert_prints("curl", format!("{check} {flags} {url}/v1/check"), words);
    }
    let (host, port) = cluster.nodes[0].redis.split_once(':').unwrap();
    for (flags, words) in [
        ("", "this port requires TLS"),
        ("--tls --cacert ca.pem", "rror"),
        (&format!("--tls --cacert ca.pem {identity}"), "0\n9\n8\n"),
    ] {
        let arguments = format!("-h {host} -p {port} {flags} CL.THROTTLE k 8 1 86400");
        assert_prints("redis-cli", arguments, words);
    }
}

#[test]
#[ignore = "needs openssl, clients-python and node"]
fn the_clients_count_over_tls_and_do_not_fail_open_when_refused() {
    let mut cluster = cluster(1);
    let url = secure(&mut cluster, "authority = 'ca.pem'");
    for (name, flag, script, remaining) in [
        ("clients-python", "-c", include_str!("tls/client.py"), "2\n"),
        ("node", "-e", include_str!("tls/client.js"), "1\n"),
    ] {
        let printed = succeed(
            Command::new(program(name))
                .args([flag, script, &url, &cluster.nodes[0].http, CLIENTS])
                .env("PYTHONPATH", format!("{CLIENTS}/python/src"))
                .env("PYTHONDONTWRITEBYTECODE", "1")
                .current_dir(&cluster.folder),
        );
        assert_eq!(printed, remaining);
    }
}

#[test]
#[ignore = "needs openssl and chromium"]
fn the_page_reads_and_changes_over_tls() {
    let mut cluster = Dev::start_alone(&DevOptions {
        nodes: 1,
        policies: "[[limit]]\nname = 'all'\nlimit = 5\nwindow = '1h'",
        more: &PATIENT,
    });
    let url = secure(&mut cluster, "");
    let hash = "openssl pkey -in server.key -pubout -outform der | openssl sha256 -binary | base64";
    let hash = succeed(
        Command::new("sh")
            .args(["-c", hash])
            .current_dir(&cluster.folder),
    );
    let trust = format!("--ignore-certificate-errors-spki-list={}", hash.trim());
    let mut page = Page::open_with(&program("chromium"), &url, &[&trust]);
    page.until(
        "the member is shown",
        "document.body.innerHTML.includes('>n1</td>')",
    );
    let protocol = page.say("performance.getEntriesByType('navigation')[0].nextHopProtocol");
    assert_eq!(protocol.unwrap(), "h2");
    // Over HTTP/2, a browser sends `Origin` without `Host`.
    page.say(
        "fetch('v1/switches/kill', {method: 'PUT', headers: {'content-type': 'application/json'}, \
         body: JSON.stringify({on: true})}).then(it => window.wasChanged = it.ok)",
    );
    page.until("the switch is set", "window.wasChanged");
}
