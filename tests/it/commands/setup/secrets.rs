//! Secret files, `keygen`, and client certificates from a secret.

use std::os::unix::fs::PermissionsExt as _;

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tollgate_cluster::ClusterName;
use tollgate_node::certificates::ClusterSecret;
use tollgate_ratelimit::{Check, Client, ClientConfig, Credentials, Pairs, Subject, Trust};

use super::{Host, PATIENCE};
use crate::harness::text;

const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
/// These two were derived from [`SECRET`] with `openssl kdf`.
const HASH_KEY: &str = "e773c63146103b74816ba555ca24e720";
const CA_KEY: &str = "MC4CAQAwBQYDK2VwBCIEIK9bLt6V2uEnw89uI00EhWLq2uFPr3fLEsWMlOQVhW+k";

const FLAGS: &str = "--policies policies.toml --secret-file secret";

#[test]
fn the_derivation_is_stable_and_rotation_keeps_only_the_hash_key() {
    let cluster = ClusterName::new("tollgate").unwrap();
    let ca_key = |secret: &ClusterSecret| secret.authority(&cluster).unwrap().pem().key;
    let mut secret: ClusterSecret = SECRET.parse().unwrap();
    assert!(ca_key(&secret).contains(CA_KEY));
    for _ in 0..2 {
        let next: ClusterSecret = secret.successor().unwrap().reveal().parse().unwrap();
        assert_eq!(next.reveal()[64..], format!(".{HASH_KEY}"));
        assert_ne!(ca_key(&next), ca_key(&secret));
        secret = next;
    }
}

#[test]
fn keygen_makes_new_secrets_and_never_overwrites_one() {
    let host = Host::new();
    assert_eq!(host.run("keygen").trim_end().len(), 64);
    assert_ne!(host.run("keygen"), host.run("keygen"));
    assert_eq!(host.run("keygen --keep --out secret"), "");
    let mode = host.path("secret").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let secret = host.read("secret");
    host.assert_rejects("keygen --out secret", "already exists");
    host.run("keygen --keep --out secret");
    assert_eq!(host.read("secret"), secret);
    host.assert_rejects("keygen --keep --out policies.toml", "line 1");
}

#[test]
fn a_missing_or_malformed_secret_is_rejected_without_being_shown() {
    let host = Host::new();
    let node = format!("node --until-stdin-ends {FLAGS}");
    host.assert_rejects(&node, "secret: cannot read the secret file");
    let join = format!(
        "node --until-stdin-ends --policies policies.toml --join {}",
        host.quic
    );
    host.assert_rejects(&join, "pass --secret-file");
    for (content, cause) in [
        ("\n".to_owned(), "contains no secret"),
        (
            SECRET[..62].to_owned(),
            "line 1: the secret has 62 characters instead of 64",
        ),
        (format!("{SECRET}00"), "66 characters"),
        (format!("{}+1", &SECRET[..62]), "other than hexadecimal"),
        ("é".repeat(64), "other than hexadecimal"),
        (format!("{SECRET}.{}", &HASH_KEY[1..]), "after its dot"),
        (
            format!("{SECRET}\r\n{}", host.run("keygen")),
            "line 2: the secrets belong to different",
        ),
        (format!("{SECRET}\n").repeat(9), "at most 8"),
        (SECRET.repeat(300), "larger than"),
    ] {
        host.write("secret", content);
        assert!(!host.assert_rejects(&node, cause).contains(&SECRET[..12]));
    }
}

#[test]
fn a_secret_is_the_same_however_it_was_saved() {
    let host = Host::new();
    let windows = format!("\u{feff}{SECRET}\r\n");
    for content in [
        SECRET.into(),
        format!("# prod\n\n  {} \n", SECRET.to_uppercase()).into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.repeat(2).into_bytes(),
    ] {
        host.write("secret", content);
        assert!(host.run("keygen --rotate secret").contains(HASH_KEY));
    }
}

#[test]
fn only_the_same_secret_joins() {
    let [first, second, stranger] = [(); 3].map(|()| Host::new());
    first.write("secret", SECRET);
    second.write("secret", format!("{SECRET}\r\n"));
    stranger.run("keygen --out secret");
    let flags = format!("{FLAGS} --join {}", first.quic);
    let _members = [first.start(FLAGS), second.start(&flags)];
    let _stranger = stranger.spawn(&mut stranger.command(&format!("node {flags}")));
    stranger.until_logged("stays out of the cluster", 1);
    assert_ne!(stranger.logged("the secret"), 0, "{}", stranger.read("log"));
    super::cluster::until_settled(&[&first, &second]);
    assert_eq!(stranger.api().get("/readyz").unwrap().status, 503);
}

#[test]
fn a_running_node_rejects_an_unrelated_secret() {
    let host = Host::new();
    host.write("secret", SECRET);
    let _node = host.start(FLAGS);
    host.run("certs issue --secret-file secret --client web");
    host.write("secret", host.run("keygen"));
    host.until_logged("keygen --rotate", 1);
    assert!(
        host.run("status --to $URL")
            .contains("belongs to a different cluster")
    );
    assert!(with_client(&host, "web", async |client| client
        .check(&check())
        .await
        .unwrap()
        .is_allowed()));
}

#[test]
fn client_certificates_come_from_the_secret() {
    let host = Host::new();
    host.write("secret", SECRET);
    let _node = host.start(FLAGS);
    host.run("certs issue --secret-file secret --client web");
    host.run("certs issue --secret-file secret --client billing --allow-adjust");
    for name in ["web", "billing"] {
        let certificate = CertificateDer::from_pem_file(host.path(&format!("{name}.pem"))).unwrap();
        assert_eq!(text(&certificate).contains("/adjust"), name == "billing");
        assert!(with_client(&host, name, async |client| client
            .check(&check())
            .await
            .unwrap()
            .is_allowed()));
    }
    host.assert_rejects(
        "certs issue --secret-file secret --client authority",
        "another client name",
    );
    host.run("certs init --cluster other --out ca");
    host.assert_rejects(
        "certs issue --secret-file secret --client web --replace --out ca",
        "already exists",
    );
}

fn check() -> Check<'static> {
    let subject = Subject::Policy {
        name: "default".into(),
        attributes: Pairs::from_iter([("ip", "192.0.2.1")]),
    };
    Check {
        subject,
        cost: 1,
        peek: false,
    }
}

fn with_client<T>(host: &Host, name: &str, call: impl AsyncFnOnce(Client) -> T) -> T {
    let trust = Trust::from_pem(host.read("authority.pem").as_bytes()).unwrap();
    let [chain, key] = ["pem", "key"].map(|kind| host.read(&format!("{name}.{kind}")));
    let mut config = ClientConfig::new("tollgate", vec![host.quic], trust);
    config.credentials = Some(Credentials::from_pem(chain.as_bytes(), key.as_bytes()).unwrap());
    config.deadline = std::time::Duration::from_secs(10);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::start(config).unwrap();
        client.connected(PATIENCE).await.unwrap();
        call(client).await
    })
}
