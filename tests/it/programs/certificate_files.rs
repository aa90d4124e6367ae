//! Certificate files as OpenSSL and other tools write them, on a node and in the commands' flags.

use std::{fs, path::Path, process::Command};

use super::{interop::succeed, program};
use crate::{
    access::tls::restart_secured,
    harness::assert_exit,
    protocols::listeners::{cluster, kill},
};

fn issue(folder: &Path) {
    let new = |name: &str, curve: &str| {
        format!(
            "req -nodes -subj /CN={name} -out {name} -keyout {name}.key -newkey ec -pkeyopt ec_paramgen_curve:{curve}"
        )
    };
    let sign = "x509 -req -in request -CA middle -CAkey middle.key";
    for line in [
        new("top", "P-256") + " -x509",
        new("middle", "P-384") + " -x509 -CA top -CAkey top.key",
        new("request", "P-256") + " -addext subjectAltName=IP:127.0.0.1",
        new("k1", "secp256k1") + " -x509",
        format!("{sign} -copy_extensions copy -out leaf"),
        format!("{sign} -copy_extensions copy -days -1 -out expired"),
        format!("{sign} -out v1"),
        "x509 -in leaf -outform der -out der".to_owned(),
        "crl2pkcs7 -nocrl -certfile leaf -out p7b".to_owned(),
        "pkcs12 -export -in leaf -inkey request.key -passout pass: -out pfx".to_owned(),
        "pkey -in request.key -aes128 -passout pass:secret -out encrypted".to_owned(),
    ] {
        succeed(
            Command::new(program("openssl"))
                .args(line.split(' '))
                .current_dir(folder),
        );
    }
}

#[test]
#[ignore = "needs openssl"]
fn chains_work_in_any_form_and_an_expired_one_replaces_no_valid_one() {
    let mut cluster = cluster(1);
    let folder = &cluster.folder.clone();
    issue(folder);
    let [top, middle, leaf, expired] = ["top", "middle", "leaf", "expired"]
        .map(|name| fs::read_to_string(folder.join(name)).unwrap());
    let install = |bytes: &[u8]| fs::write(folder.join("chain"), bytes).unwrap();
    install(format!("{}{middle}", leaf.trim()).as_bytes());
    let url = cluster.urls().replace("http", "https");
    let flags = format!("--to {url} --ca-file top --cert-file chain --key-file request.key");
    restart_secured(
        &mut cluster,
        "http = { certificate = 'chain', key = 'request.key', authority = 'top' }",
        &flags,
    );
    let forms = [
        format!("{:?}", format!("{expired}{middle}{leaf}")).into_bytes(),
        format!("{top}{middle}{leaf}").into_bytes(),
        format!("{middle}{leaf}")
            .replace('\n', "\r\n    ")
            .into_bytes(),
        format!("{leaf}{top}{middle}")
            .replace('\n', "\\n")
            .into_bytes(),
        format!("\u{feff}{middle}{leaf}{top}")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect(),
    ];
    for (number, form) in (1..).zip(forms) {
        install(&form);
        cluster.until_logged(0, "reloaded the HTTP", number);
        assert_exit(folder, &format!("health {flags}"), 0, "ready");
    }
    fs::write(folder.join("valid"), leaf + &middle).unwrap();
    install((expired + &middle).as_bytes());
    cluster.until_logged(0, "keeping the previous ones", 1);
    assert_exit(
        folder,
        &format!("status {}", flags.replace("chain", "valid")),
        0,
        "expired on 20",
    );
    let scrape = format!("-s --cacert top --cert valid --key request.key {url}/metrics");
    let metrics = Command::new(program("curl"))
        .args(scrape.split(' '))
        .current_dir(folder)
        .output()
        .unwrap();
    // 30 days have 2,592,000 seconds.
    assert!(
        crate::harness::text(&metrics.stdout)
            .contains("listener_certificate_remaining_seconds{listener=\"http\"} 259")
    );
    kill(&cluster);
    cluster.restart(0);
    cluster.until_logged(0, "clients will refuse", 1);
}

#[test]
#[ignore = "needs openssl"]
fn an_unusable_file_gets_its_cause_and_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    issue(folder);
    let leaf = fs::read_to_string(folder.join("leaf")).unwrap();
    fs::write(
        folder.join("cut"),
        format!("{}\n{leaf}", leaf.split_at(92).0),
    )
    .unwrap();
    fs::write(folder.join("policies.toml"), "").unwrap();
    for (certificate, key, words) in [
        ("v1", "request.key", "version 3"),
        ("k1", "k1.key", "P-256 or P-384"),
        ("pfx", "pfx", "openssl pkcs12"),
        ("der", "request.key", "-inform der"),
        ("p7b", "request.key", "openssl pkcs7"),
        ("request", "request.key", "signing request"),
        ("cut", "request.key", "truncated"),
        ("leaf", "encrypted", "remove the password"),
        ("leaf", "top.key", "the key of no certificate"),
    ] {
        fs::write(
            folder.join("node"),
            format!("http = {{ certificate = '{certificate}', key = '{key}' }}"),
        )
        .unwrap();
        assert_exit(folder, "node --config node", 2, words);
        assert_exit(
            folder,
            &format!("health --cert-file {certificate} --key-file {key}"),
            2,
            words,
        );
    }
}
