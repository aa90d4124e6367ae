//! Configuration errors name the file, line, field and valid form, and the sample files are valid.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tempfile::TempDir;
use tollgate_config::{HttpSettings, Identity, NodeOverrides, NodeSettings, PolicyFile};
use tollgate_limit::{HashKey, NodeId};
use tollgate_node::certificates::{Authority, Pem, Validity};

use crate::harness::{run, text, tollgate};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster-config");

#[test]
fn an_error_shows_its_line_and_column() {
    let policies = "[[limit]]\nname = \"a\"\nlimit = 5\nwindow = \"7 parsecs\"\n";
    let parsed = PolicyFile::parse(Path::new("p.toml"), policies, &HashKey::new([0; 16]));
    let message = parsed.map(|_file| ()).unwrap_err().to_string();
    let lines: Vec<_> = message.lines().collect();
    let [first, excerpt, place] = lines[..] else {
        panic!("{message}");
    };
    assert!(first.starts_with("p.toml:4:10: window: "), "{message}");
    assert_eq!(excerpt, " 4 | window = \"7 parsecs\"");
    assert_eq!(place, "   |          ^^^^^^^^^^^");
    let parsed = PolicyFile::parse(Path::new("p.toml"), "[[limit]\n", &HashKey::new([0; 16]));
    let message = parsed.map(|_file| ()).unwrap_err().to_string();
    assert!(message.starts_with("p.toml:1:9: "), "{message}");
}

/// A folder with a valid node.
fn node_folder() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().display().to_string();
    for arguments in [
        &["certs", "init", "--cluster", "demo", "--out", &path][..],
        &[
            "certs",
            "issue",
            "--node",
            "n1",
            "--authority",
            &path,
            "--out",
            &path,
        ],
    ] {
        assert!(run(arguments).status.success());
    }
    for name in ["node.toml", "policies.toml"] {
        fs::copy(Path::new(SAMPLES).join(name), folder.path().join(name)).unwrap();
    }
    folder
}

#[test]
fn the_samples_are_valid() {
    let folder = node_folder();
    let cluster = Path::new(SAMPLES).join("cluster.toml");
    fs::copy(cluster, folder.path().join("cluster.toml")).unwrap();
    let node =
        NodeSettings::load(&folder.path().join("node.toml"), &NodeOverrides::default()).unwrap();
    assert_eq!(node.node_id.unwrap().as_str(), "n1");
    assert!(node.policies.policies.policy("api").is_some());
}

#[test]
fn the_limits_of_the_documentation_are_valid() {
    let file = limits_shown_in("docs/reference/policies.md");
    assert!(file.policies.policy("login").is_some());
    assert_eq!(file.settings.of("login").deny_status, 403);
    let file = limits_shown_in("docs/guide/policies.md");
    for policy in ["default", "jobs", "vendor"] {
        assert!(file.policies.policy(policy).is_some(), "{policy}");
    }
}

/// Joins all examples of a page into one policy file.
fn limits_shown_in(page: &str) -> PolicyFile {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let page = fs::read_to_string(&path).unwrap();
    let blocks = page.split("```toml\n").skip(1);
    let blocks = blocks.filter_map(|rest| rest.split_once("```").map(|(block, _)| block));
    let mut limits = String::new();
    for block in blocks.filter(|block| block.starts_with("[[")) {
        limits.push_str(block);
    }
    let parsed = PolicyFile::parse(&path, &limits, &HashKey::new([0; 16]));
    parsed.unwrap_or_else(|error| panic!("{error}"))
}

#[test]
fn only_loopback_proxies_are_trusted_by_default() {
    let folder = node_folder();
    let file = folder.path().join("node.toml");
    let load = || {
        NodeSettings::load(&file, &NodeOverrides::default())
            .unwrap()
            .http
    };
    let networks = |http: HttpSettings| {
        let all = http.trusted_proxies.iter().map(ToString::to_string);
        all.collect::<Vec<_>>()
    };
    let text = fs::read_to_string(&file).unwrap();
    let proxies = "trusted_proxies = [\"127.0.0.0/8\", \"::1/128\"]";
    assert!(text.contains(proxies) && text.contains("max_wait_ms = 5000"));
    fs::write(
        &file,
        text.replace(proxies, "").replace("max_wait_ms = 5000", ""),
    )
    .unwrap();
    assert_eq!(load().max_wait, Duration::from_secs(5));
    assert_eq!(networks(load()), ["127.0.0.0/8", "::1/128"]);
    let others = "trusted_proxies = [\"10.0.0.0/8\", \"192.0.2.7\"]\nmax_wait_ms = 60000";
    fs::write(
        &file,
        text.replace(proxies, others)
            .replace("max_wait_ms = 5000", ""),
    )
    .unwrap();
    assert_eq!(networks(load()), ["10.0.0.0/8", "192.0.2.7/32"]);
    assert_eq!(load().max_wait, Duration::from_secs(60));
    fs::write(&file, text.replace(proxies, "trusted_proxies = []")).unwrap();
    assert_eq!(networks(load()), [""; 0], "none at all");
}

#[test]
fn nodes_with_their_own_certificates_can_share_one_file() {
    let folder = node_folder();
    let file = folder.path().join("node.toml");
    let own = fs::read_to_string(&file).unwrap();
    let shared = own
        .replace("node_id = \"n1\"\n", "")
        .replace("\"n1.", "\"{node_id}.");
    assert_ne!(own, shared);
    fs::write(&file, shared).unwrap();
    let load = |name| {
        let environment = NodeOverrides {
            node_id: NodeId::new(name),
            ..NodeOverrides::default()
        };
        NodeSettings::load(&file, &environment).map_err(|error| error.to_string())
    };
    let Identity::Certificates(texts) = load("n1").unwrap().quic.identity else {
        panic!("the certificate files were ignored");
    };
    let certificate = &texts.files().certificate;
    assert_eq!(*certificate, folder.path().join("n1.pem"));
    assert!(load("n2").unwrap_err().contains("n2.pem"));
    assert!(load("").unwrap_err().contains("quic.certificate"));
}

#[test]
fn the_environment_overrides_the_file() {
    let folder = node_folder();
    let environment = NodeOverrides {
        node_id: NodeId::new("other"),
        log_level: Some("debug".to_owned()),
        ..NodeOverrides::default()
    };
    let node = NodeSettings::load(&folder.path().join("node.toml"), &environment).unwrap();
    assert_eq!(node.node_id.unwrap().as_str(), "other");
    assert_eq!(node.log.level, "debug");
    assert_eq!(node.quic.advertise.to_string(), "10.0.0.1:7601");
    for (setting, advertised) in [
        ("10.0.0.9", "10.0.0.9:7601"),
        ("10.0.0.9:77", "10.0.0.9:77"),
        ("fd00::9", "[fd00::9]:7601"),
    ] {
        let environment = NodeOverrides {
            quic_advertise: Some(setting.parse().unwrap()),
            ..NodeOverrides::default()
        };
        let node = NodeSettings::load(&folder.path().join("node.toml"), &environment).unwrap();
        assert_eq!(node.quic.advertise.to_string(), advertised);
    }
}

#[test]
fn an_error_in_node_toml_names_the_line_field_and_valid_form() {
    let folder = node_folder();
    let file = folder.path().join("node.toml");
    let right = fs::read_to_string(&file).unwrap();
    for (sound, mistaken, words) in [
        ("weight = 1", "weight = 0", "from 1 to 255"),
        ("weight = 1", "workers = 0", "from 1 to 64"),
        ("weight = 1", "workers = 65", "from 1 to 64"),
        ("weight = 1", "wieght = 1", "unknown field `wieght`"),
        ("max_memory_mb = 256", "max_memory_mb = 0", "from 1 to"),
        (
            "# check_deadline_ms = 50",
            "check_deadline_ms = 10\nforward_timeout_ms = 20",
            "check_deadline_ms",
        ),
        ("clients = \"certificate\"", "clients = \"all\"", "\"open\""),
        (
            "listen = \"127.0.0.1:7600\"",
            "listen = \"localhost\"",
            "an IP address and a port",
        ),
        (
            "listen = \"0.0.0.0:7601\"",
            "listen = \"127.0.0.1:0\"",
            "an IP address and a port",
        ),
        (
            "advertise = \"10.0.0.1:7601\"",
            "advertise = \"0.0.0.0:7601\"",
            "reach",
        ),
        (
            "\"dns:tollgate-2.internal:7601\"",
            "\"tollgate-2.internal:7601\"",
            "dns:",
        ),
        (
            "max_wait_ms = 5000",
            "max_wait_ms = 60001",
            "http.max_wait_ms: 60001 is out of range; expected a whole number from 1 to 60000",
        ),
        (
            "\"::1/128\"",
            "\"::1/129\"",
            "http.trusted_proxies: \"::1/129\" is not a network; expected CIDR notation",
        ),
        (
            "\"127.0.0.0/8\"",
            "\"127.0.0.1/8\"",
            "http.trusted_proxies: \"127.0.0.1/8\" is not a network",
        ),
        ("level = \"info\"", "level = \"a=b=c\"", "debug"),
        ("level = \"info\"", "level = \"loud\"", "expected \"off\""),
    ] {
        assert!(right.contains(sound), "the sample has no {sound}");
        fs::write(&file, right.replace(sound, mistaken)).unwrap();
        let error = NodeSettings::load(&file, &NodeOverrides::default())
            .unwrap_err()
            .to_string();
        assert!(error.contains("node.toml:"), "{mistaken}: {error}");
        assert!(error.contains(words), "{mistaken}: {error}");
    }
}

#[test]
fn a_node_with_a_wrong_file_exits_with_two_and_binds_nothing() {
    let folder = node_folder();
    let file = folder.path().join("node.toml");
    fs::write(folder.path().join("policies.toml"), "[[limit]]\nname = 1\n").unwrap();
    let output = run(&["node", "--config", &file.display().to_string()]);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        text(&output.stderr).contains("policies.toml:2:8"),
        "{}",
        text(&output.stderr)
    );
    assert!(!folder.path().join("data").exists());
}

#[test]
fn a_node_does_not_start_with_a_certificate_that_has_expired() {
    let folder = node_folder();
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    let authority = Authority::from_pem(&Pem {
        certificate: read("authority.pem"),
        key: read("authority.key"),
    });
    let day_of_1970 = Validity::new(1000, Duration::from_secs(86_400));
    let issued = authority
        .unwrap()
        .issue_node(&NodeId::new("n1").unwrap(), day_of_1970);
    let pem = issued.unwrap();
    fs::write(folder.path().join("n1.pem"), pem.certificate).unwrap();
    fs::write(folder.path().join("n1.key"), pem.key).unwrap();
    let file = folder.path().join("node.toml").display().to_string();
    let output = run(&["node", "--config", &file]);
    let message = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(
        message.contains("n1.pem: the node's certificate has expired"),
        "{message}"
    );
}

#[test]
fn an_unknown_log_level_does_not_silence_the_log() {
    let output = tollgate()
        .args(["node", "--config", "/nonexistent/node.toml"])
        .env("TOLLGATE_LOG", "loud")
        .output()
        .unwrap();
    let message = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        message.contains("TOLLGATE_LOG: \"loud\" is not a log level; expected \"off\""),
        "{message}"
    );
}

#[test]
fn a_missing_file_is_named() {
    let error = NodeSettings::load(
        &PathBuf::from("/nonexistent/node.toml"),
        &NodeOverrides::default(),
    );
    assert!(
        error
            .unwrap_err()
            .to_string()
            .starts_with("/nonexistent/node.toml: ")
    );
}
