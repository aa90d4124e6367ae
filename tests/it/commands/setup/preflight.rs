//! `tollgate node --check` says what a start would, and changes nothing.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tollgate_limit::NodeId;
use tollgate_node::certificates::{Authority, Pem, Validity};

use super::{Host, POLICIES, text};

const CHECK: &str = "node --config node.toml --check";

/// The files that differ from a right node's, and words of the start's message.
#[rustfmt::skip]
const MISTAKES: &[(&[(&str, &str)], &str)] = &[
    (&[("node.toml", "wieght = 1")], "wieght"),
    (&[("policies.toml", "[[limit]")], "policies.toml:1"),
    (&[("node.toml", "secret_file = 'missing'")], "missing"),
    (&[("node.toml", "http.token_file = 'token'"), ("token", "short")], "token"),
    (&[("node.toml", "[[http.token]]\nname = 'web'\nrole = 'check'\nfile = 'missing'")], "missing"),
    (&[("node.toml", "http.certificate = 'pem'\nhttp.key = 'pem'"), ("pem", "text")], "http."),
    (&[("node.toml", "[envoy]\nconfig = 'missing'")], "missing"),
    (&[("node.toml", "redis.listen = '192.0.2.1:6379'\nredis.require_token = false")], "cannot bind 192.0.2.1:6379"),
    (&[("node.toml", "http.socket = 'missing/socket'")], "cannot bind"),
    (&[("node.toml", "http.socket = 'policies.toml'")], "is not a socket"),
    (&[("node.toml", "events.file = '.'")], "not a regular file"),
    (&[("node.toml", "events.file = 'policies.toml/below/events'")], "events.file"),
    (&[("node.toml", "data_dir = 'policies.toml'")], "create failed"),
    (&[("tollgate-data/node_id", "not an id")], "invalid node id"),
    (&[("tollgate-data/generation", "many")], "invalid generation"),
    (&[("tollgate-data/state/v2-0000000000000001-000000000001.redb", "")], "format version 2"),
    (&[("tollgate-data/state/operator/v1-0000000000000001-000000000001.redb", "")], "another cluster"),
];

fn host_with(files: &[(&str, &str)]) -> Host {
    let host = Host::new();
    host.write("node.toml", "");
    for (name, content) in files {
        fs::create_dir_all(host.path(name).parent().unwrap()).unwrap();
        host.write(name, content);
    }
    host
}

/// Every folder and file, with its content.
fn tree(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|it| it.unwrap().path()) {
        if path.is_dir() {
            all.extend(tree(&path));
        }
        all.insert(path.clone(), fs::read(path).unwrap_or_default());
    }
    all
}

/// The exit code, and standard error from the program's own message on.
fn failure(host: &Host, arguments: &str) -> (Option<i32>, String) {
    let output = host.command(arguments).output().unwrap();
    let error = text(&output.stderr);
    let start = error.find("tollgate: ").unwrap_or(0);
    (output.status.code(), error[start..].to_owned())
}

#[test]
fn it_fails_as_a_start_does_and_writes_nothing() {
    for (files, cause) in MISTAKES {
        let host = host_with(files);
        let before = tree(host.directory.path());
        let checked = failure(&host, CHECK);
        assert_eq!(tree(host.directory.path()), before, "{files:?}");
        assert!(checked.1.contains(cause), "{files:?}: {checked:?}");
        assert_ne!(checked.0, Some(0), "{files:?}");
        let started = failure(&host, "node --config node.toml --until-stdin-ends");
        assert_eq!(checked, started, "{files:?}");
    }
}

#[test]
fn it_lists_independent_problems_together() {
    let host = host_with(&[(
        "node.toml",
        "events.file = '.'\nhttp.socket = 'policies.toml'",
    )]);
    let (_, said) = failure(&host, CHECK);
    assert_eq!(said.lines().count(), 2, "{said}");
}

#[test]
fn it_fails_for_a_listeners_certificate_that_has_expired() {
    let host = Host::new();
    host.run("certs init --cluster shop");
    let authority = Authority::from_pem(&Pem {
        certificate: host.read("authority.pem"),
        key: host.read("authority.key"),
    });
    let day_of_1970 = Validity::new(1000, Duration::from_secs(86_400));
    let name = NodeId::new("localhost").unwrap();
    let pem = authority.unwrap().issue_node(&name, day_of_1970).unwrap();
    host.write("pem", pem.certificate);
    host.write("key", pem.key);
    host.write("node.toml", "http.certificate = 'pem'\nhttp.key = 'key'");
    host.assert_rejects(CHECK, "http.certificate or its issuer expired on");
}

#[test]
fn two_listeners_cannot_share_a_port() {
    let host = Host::new();
    host.write("node.toml", format!("redis.listen = '{}'", host.http));
    for arguments in [CHECK, "node --config node.toml --until-stdin-ends"] {
        let (code, said) = failure(&host, arguments);
        assert!(
            code > Some(0) && said.contains(&host.http.to_string()),
            "{said}"
        );
    }
}

#[test]
fn right_files_pass_before_beside_and_after_a_node() {
    let host = host_with(&[("node.toml", "http.socket = 'socket'")]);
    let assert_passes_unchanged = || {
        let before = tree(host.directory.path());
        assert!(
            host.run(CHECK)
                .ends_with("the node can start with these files\n")
        );
        assert_eq!(tree(host.directory.path()), before);
    };
    assert_passes_unchanged();
    let node = host.start("--config node.toml");
    assert_eq!(host.api().check("192.0.2.1").unwrap().body["remaining"], 19);
    host.run(CHECK);
    assert_eq!(host.api().check("192.0.2.1").unwrap().body["remaining"], 18);
    assert!(host.path("socket").exists());
    node.stop();
    assert_passes_unchanged();

    // A start would run the last good version.
    host.write("policies.toml", "[[limit]");
    host.assert_rejects(CHECK, "policies.toml:1");
}

#[test]
fn it_prints_the_upgrade_steps_that_the_files_call_for() {
    let with_token = ("node.toml", "http.service_token_file = 'token'");
    let token = ("token", "0123456789abcdef0123456789abcdef");
    let steps = |files: &[(&str, &str)]| {
        let said = host_with(&[&[with_token, token], files].concat()).run(CHECK);
        let steps = said
            .lines()
            .filter(|it| it.starts_with("upgrade from 0.11.0"));
        Vec::from_iter(steps.map(str::to_owned))
    };
    let policies = |more: &str| format!("{POLICIES}{more}");
    let block =
        policies("[[limit]]\nname = 'b'\nlimit = 0\nwindow = '1m'\nmatch.ip = { file = 'list' }");
    let (case, slash) = (
        policies("[attributes]\nignore_case = []"),
        policies("[[policy]]\nname = 'default'\nattributes.ignore_trailing_slash = false"),
    );
    let api = policies("policy = 'api'");
    let exact = format!("{case}\nexact_paths = true");
    for (files, expected) in [
        (vec![], None),
        (vec![("node.toml", "")], Some("http.service_token_file")),
        (
            vec![("policies.toml", case.as_str())],
            Some("policies.toml:7:15: ignore_case"),
        ),
        (vec![("policies.toml", &slash)], Some("exact_paths = true")),
        (vec![("policies.toml", &exact)], None),
        (vec![("policies.toml", &api)], Some("proxy recipes")),
        (
            vec![("policies.toml", &block), ("list", "10.0.0.0/8\n")],
            Some(r#"match.ip = ["10.0.0.0/8"]"#),
        ),
        (
            vec![("policies.toml", &block), ("list", "192.0.2.0/24\n")],
            None,
        ),
    ] {
        let steps = steps(&files);
        assert_eq!(
            steps.len(),
            usize::from(expected.is_some()),
            "{files:?}: {steps:?}"
        );
        assert!(steps.concat().contains(expected.unwrap_or("")), "{steps:?}");
    }
}
