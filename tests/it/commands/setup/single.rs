//! A single node, and the precedence of flags, variables and `node.toml`.

use std::os::unix::fs::PermissionsExt as _;

use tollgate_config::{NodeOverrides, NodeSettings};

use super::{Host, POLICIES};
use crate::harness::text;

#[test]
fn a_policy_file_is_enough() {
    let host = Host::new();
    let node = host.start("--policies policies.toml");
    let mut api = host.api();
    let admitted = (0..21).filter(|_| api.check("192.0.2.1").unwrap().is_allowed());
    assert_eq!(admitted.count(), 20);
    let status = host.run("status --to $URL");
    assert!(!status.contains("expires"), "{status}");
    assert_eq!(api.metric("tollgate_certificate_renews"), 1);
    let secret = host.read("tollgate-data/secret");
    let file = host.path("tollgate-data/secret").metadata().unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    node.stop();

    let _node = host.start("--policies policies.toml");
    assert_eq!(host.read("tollgate-data/secret"), secret);
    assert!(!host.api().check("192.0.2.1").unwrap().is_allowed());
}

#[test]
fn only_a_shared_secret_opens_a_port_beyond_loopback() {
    let host = Host::new();
    host.run("keygen --out secret");
    for (settings, quic) in [
        ("", "127.0.0.1:7601"),
        (
            "secret_file = 'secret'\nquic.advertise = '192.0.2.1:7601'",
            "0.0.0.0:7601",
        ),
        (
            "secret_file = 'secret'\nquic.advertise = '[fd00::1]:7601'",
            "[::]:7601",
        ),
    ] {
        host.write("node.toml", settings);
        let file = NodeSettings::load(&host.path("node.toml"), &NodeOverrides::default()).unwrap();
        assert_eq!(file.http.listen.to_string(), "127.0.0.1:7600");
        assert_eq!(file.quic.listen.to_string(), quic);
    }
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let [file, variable, flag] = [(); 3].map(|()| Host::new());
    let settings = format!(
        "node_id = 'file'\ndata_dir = 'file'\n[http]\nlisten = '{}'\n[quic]\nlisten = '{}'",
        file.http, file.quic
    );
    file.write("node.toml", settings);
    let mut command = file.command("node --until-stdin-ends");
    command
        .env_remove("TOLLGATE_LOG")
        .env("TOLLGATE_CONFIG", "node.toml");
    for (name, host) in [("file", &file), ("variable", &variable), ("flag", &flag)] {
        let (http, quic) = (host.http.to_string(), host.quic.to_string());
        for (key, value) in [
            ("node-id", name),
            ("data-dir", name),
            ("http", &http),
            ("quic", &quic),
        ] {
            let variable = format!("TOLLGATE_{}", key.to_uppercase().replace('-', "_"));
            match name {
                "file" => command.env(variable, ""),
                "variable" => command.env(variable, value),
                _ => command.arg(format!("--{key}={value}")),
            };
        }
        let log = text(&command.output().unwrap().stderr);
        let expected = format!("node_id={name} cluster=tollgate http={http} quic={quic}");
        assert!(log.contains(&expected), "{log}");
        assert!(file.path(name).join("secret").exists());
    }
}

#[test]
fn invalid_settings_are_named_and_nothing_is_created() {
    let host = Host::new();
    host.run("keygen --out secret");
    host.write("token", "short");
    host.write("broken.toml", POLICIES.replace("1h", "soon"));
    host.write("ca.toml", "[quic]\nkey = 'n1.key'");
    host.write("brief.toml", "[quic]\ncertificate_lifetime = '9s'");
    let many = format!(
        "--policies policies.toml --join {}",
        ["127.0.0.1"; 65].join(",")
    );
    for (flags, cause) in [
        ("", "pass --policies FILE or --config FILE"),
        ("--policies broken.toml", "broken.toml:5"),
        ("--http 7600", "expected an IP address and a port"),
        ("--policies policies.toml --token-file token", "token: "),
        ("--config ca.toml", "incomplete TLS settings"),
        (
            "--config ca.toml --secret-file secret",
            "quic.key: cannot be combined",
        ),
        ("--config brief.toml", "the minimum is \"10s\""),
        (&many, "too many hosts"),
    ] {
        host.assert_rejects(&format!("node --until-stdin-ends {flags}"), cause);
    }
    let output = host.command("node").env("TOLLGATE_JOIN", "a,b c").output();
    assert!(text(&output.unwrap().stderr).contains("TOLLGATE_JOIN: \"b c\" is not a host"));
    assert!(!host.path("tollgate-data").exists() && !host.path("data").exists());
}

#[test]
fn dev_ignores_the_variables_of_a_node() {
    let host = Host::new();
    let mut command = host.command("dev --nodes 1 --base-port 0 --json");
    command
        .env("TOLLGATE_SECRET_FILE", "missing")
        .env("TOLLGATE_NODE_ID", "other");
    let dev = host.spawn(command.stdout(std::fs::File::create(host.path("out")).unwrap()));
    crate::harness::until("dev starts", super::PATIENCE, || {
        host.read("out").find("nodes")
    });
    dev.stop();
}

#[test]
fn completions_cover_subcommands_and_flags() {
    let host = Host::new();
    for shell in ["bash", "zsh", "fish"] {
        let script = host.run(&format!("completions {shell}"));
        assert!(
            script.contains("keygen") && script.contains("secret-file"),
            "{shell}"
        );
    }
}
