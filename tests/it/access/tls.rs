//! TLS on the HTTP and Redis listeners, and the TLS flags of the commands.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    path::Path,
    sync::Arc,
    thread,
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned,
    crypto::{CryptoProvider, aws_lc_rs::kx_group},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use tollgate::arguments::CommandLine;
use tollgate_limit::NodeId;
use tollgate_node::{
    TokioClock,
    certificates::{Authority, Pem, Validity},
};

use crate::{
    harness::{Dev, assert_exit, run_in, tollgate, until},
    protocols::listeners::{TOKEN, cluster, config_with, exchange, kill, over_socket, redis},
};

const PATIENCE: Duration = Duration::from_secs(60);
const SERVER: &str = "certificate = 'localhost.pem'\nkey = 'localhost.key'";
const MUTUAL: &str = "authority = 'authority.pem'";
const FLAGS: &str = "--ca-file authority.pem --cert-file client.pem --key-file client.key";

/// Restarts the first node with more settings, and waits until `health` succeeds with these flags.
pub(crate) fn restart_secured(cluster: &mut Dev, settings: &str, flags: &str) {
    kill(cluster);
    fs::write(&cluster.nodes[0].config, config_with(cluster, settings)).unwrap();
    cluster.restart(0);
    until("the node is ready", PATIENCE, || {
        let output = run_in(&cluster.folder, &format!("health {flags}"));
        output.status.success().then_some(())
    });
}

/// One node with TLS on both listeners, and these further settings.
pub(crate) fn secured(http: &str, redis: &str) -> Dev {
    let mut cluster = cluster(1);
    assert_exit(&cluster.folder, "certs issue --node localhost", 0, "");
    let settings = format!("[http]\n{SERVER}\n{http}\n[redis]\n{SERVER}\n{redis}");
    let flags = format!("--to {} {FLAGS}", url(&cluster));
    restart_secured(&mut cluster, &settings, &flags);
    cluster
}

fn url(cluster: &Dev) -> String {
    cluster.nodes[0]
        .http
        .replace("http://127.0.0.1", "https://localhost")
}

/// Connects with the CA of `folder`, and with its client certificate if the server asks for one.
pub(crate) fn connect(folder: &Path, address: &str) -> StreamOwned<ClientConnection, TcpStream> {
    connect_with(folder, address, tollgate_tls::provider())
}

fn connect_with(
    folder: &Path,
    address: &str,
    provider: Arc<CryptoProvider>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let certificate = |name| CertificateDer::from_pem_file(folder.join(name)).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate("authority.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(folder.join("client.key")).unwrap();
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate("client.pem")], key);
    let tls = ClientConnection::new(Arc::new(config.unwrap()), "localhost".try_into().unwrap());
    let socket = TcpStream::connect(address.trim_start_matches("http://")).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    StreamOwned::new(tls.unwrap(), socket)
}

fn commands_that_call_a_node(command: &clap::Command) -> usize {
    let below: usize = command
        .get_subcommands()
        .map(commands_that_call_a_node)
        .sum();
    below + usize::from(command.get_arguments().any(|it| it.get_id() == "to"))
}

#[test]
fn a_post_quantum_client_connects_without_a_retry() {
    let cluster = secured("", "");
    // The second list is that of Go's default client, which sends key shares for the first two.
    for groups in [
        vec![kx_group::X25519MLKEM768],
        vec![
            kx_group::X25519MLKEM768,
            kx_group::X25519,
            kx_group::SECP256R1,
            kx_group::SECP384R1,
        ],
    ] {
        let provider = CryptoProvider {
            kx_groups: groups,
            ..(*tollgate_tls::provider()).clone()
        };
        let StreamOwned { mut conn, mut sock } =
            connect_with(&cluster.folder, &cluster.nodes[0].http, provider.into());
        conn.complete_io(&mut sock).unwrap();
        assert_eq!(conn.handshake_kind(), Some(HandshakeKind::Full));
        let group = conn.negotiated_key_exchange_group().unwrap();
        assert_eq!(group.name(), kx_group::X25519MLKEM768.name());
    }
}

#[test]
fn every_command_works_over_mutual_tls_and_explains_a_failure() {
    let cluster = secured(MUTUAL, "");
    let (folder, url) = (&cluster.folder, url(&cluster));
    let line = "192.0.2.7 - - [17/May/2015:10:05:03 +0000] \"GET / HTTP/1.1\" 200 1\n";
    fs::write(folder.join("log"), line).unwrap();
    fs::write(folder.join("list"), "192.0.2.8\n").unwrap();
    let commands = [
        ("health", 0, "ready"),
        ("check ip=a", 0, "per-ip"),
        ("status", 0, "1 active"),
        ("wait", 0, "stable"),
        ("top --count 1", 0, "n1"),
        ("events", 0, "no recent events"),
        ("bans", 0, "no ban is known"),
        ("follow --policy default", 2, "has `statuses` on this node"),
        ("tap --for 1ms", 0, "waiting for checks"),
        ("replay --log log", 0, ""),
        ("bench --seconds 1 --rate 5 --clients 5", 0, "answered"),
        ("switch", 0, "kill: off"),
        ("policies show", 0, "per-ip"),
        ("policies diff policies.toml", 0, "no limit changes"),
        ("members forget n9", 2, "404 Not Found"),
        ("keys show ip=a", 0, "per-ip"),
        ("keys erase ip=a", 0, "erased"),
        ("usage", 1, "no usage"),
        ("keys reset --limit per-ip ip=a", 0, ""),
        ("overrides set --limit per-ip --value 9 ip=a", 0, ""),
        ("overrides block 192.0.2.9", 0, ""),
        ("overrides import --block list", 0, ""),
        ("overrides list", 0, "192.0.2.8"),
        ("overrides export", 0, "192.0.2.9"),
        ("overrides unblock 192.0.2.9", 0, ""),
        ("overrides remove --limit per-ip ip=a", 0, ""),
    ];
    assert_eq!(
        commands.len(),
        commands_that_call_a_node(&CommandLine::parser())
    );
    for (command, code, words) in commands {
        let flag = if command == "usage" { "node" } else { "to" };
        let line = format!("{command} --{flag} {url} {FLAGS}");
        assert_exit(folder, &line, code, words);
    }

    let plain = &cluster.nodes[0].http;
    let by_address = plain.replace("http", "https");
    for (to, flags, code, words) in [
        (&url, "", 3, "pass the node's CA with --ca-file"),
        (&url, "--ca-file authority.pem", 3, "pass --cert-file"),
        (&by_address, FLAGS, 3, "not valid for name"),
        (plain, "", 3, "400 Bad Request: this port requires TLS"),
        (plain, FLAGS, 2, "need an https:// URL"),
        (&url, "--ca-file none.pem", 2, "none.pem: cannot be read"),
        (&url, "--ca-file client.key", 2, "--ca-file: expected one"),
        (&url, "--cert-file client.pem", 2, "--key-file"),
        (
            &url,
            &FLAGS.replace("client.key", "n1.key"),
            2,
            "cannot be used with `--cert-file`",
        ),
    ] {
        assert_exit(folder, &format!("status --to {to} {flags}"), code, words);
    }
}

fn assert_connection_flags(command: &clap::Command) {
    const PRINT_NO_DATA: [&str; 8] = [
        "wait", "follow", "forget", "reset", "erase", "remove", "unblock", "import",
    ];
    command.get_subcommands().for_each(assert_connection_flags);
    let name = command.get_name();
    let flag = |long| {
        command
            .get_arguments()
            .find(|flag| flag.get_long() == Some(long))
    };
    if flag("to").is_some_and(|flag| flag.get_id() == "to") {
        for long in ["to", "token-file", "ca-file", "cert-file", "key-file"] {
            let help = flag(long).and_then(clap::Arg::get_help);
            assert!(
                help.is_some_and(|help| help.to_string().contains("TOLLGATE_")),
                "{name} --{long}"
            );
        }
        assert!(
            flag("json").is_some() || PRINT_NO_DATA.contains(&name),
            "{name}"
        );
    }
}

#[test]
fn variables_replace_the_connection_flags_and_data_is_available_as_json() {
    assert_connection_flags(&CommandLine::parser());
    let cluster = secured(
        &format!("{MUTUAL}\ntoken_file = 'token'\nrequire_token = true"),
        "",
    );
    let run = |line: &str| {
        let variables = [
            ("TO", &*url(&cluster)),
            ("TOKEN_FILE", "token"),
            ("CA_FILE", "authority.pem"),
            ("CERT_FILE", "client.pem"),
            ("KEY_FILE", "client.key"),
        ];
        let variables = variables.map(|(name, value)| (format!("TOLLGATE_{name}"), value));
        tollgate()
            .args(line.split(' '))
            .envs(variables)
            .current_dir(&cluster.folder)
            .output()
            .unwrap()
    };
    for (command, field) in [
        ("health", "ready"),
        ("check ip=a", "allowed"),
        ("status", "members"),
        ("top --count 1 --period 1h", "traffic"),
        ("switch", "kill"),
        ("keys show a", "limits"),
        ("overrides block 192.0.2.9", "id"),
        ("overrides export", "id"),
    ] {
        let output = run(&format!("{command} --json"));
        assert!(output.status.success(), "{command}: {output:?}");
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(!json[field].is_null(), "{command}: {json}");
    }
    assert_eq!(run("status --token-file missing").status.code(), Some(2));
    fs::remove_file(cluster.folder.join("token")).unwrap();
    assert!(String::from_utf8_lossy(&run("check").stderr).contains("401"));
}

#[test]
fn a_redis_certificate_permits_refunds_but_replaces_no_password() {
    let mut cluster = secured("socket = 'h.sock'", &format!("{MUTUAL}\nsocket = 'r.sock'"));
    let over_tls = |cluster: &Dev, commands: &str| {
        exchange(connect(&cluster.folder, &cluster.nodes[0].redis), commands)
    };
    let refund = "CL.THROTTLE k 8 1 86400 -1\nQUIT\n";
    assert!(over_tls(&cluster, refund).starts_with("*5 :0 :9 :9"));
    assert!(over_socket(&cluster, "r.sock", refund).starts_with("-NOPERM"));
    assert!(redis(&cluster, 0, refund).starts_with("-ERR this port requires TLS"));
    assert!(over_socket(&cluster, "h.sock", "GET /livez HTTP/1.0\r\n\r\n").contains("200 OK"));

    let flags = format!("--to {} {FLAGS}", url(&cluster));
    restart_secured(&mut cluster, "redis.token_file = 'token'", &flags);
    assert!(over_tls(&cluster, refund).starts_with("-NOAUTH"));
    assert!(over_tls(&cluster, &format!("AUTH {TOKEN}\n{refund}")).starts_with("+OK *5"));
}

#[test]
fn a_health_check_connects_again_once_its_certificate_is_replaced_or_expires() {
    let cluster = secured("", "");
    let (folder, node) = (&cluster.folder, &cluster.nodes[0]);
    let is_closing = |stream: &mut StreamOwned<_, _>| {
        let probe = b"HEAD /livez HTTP/1.1\r\nhost: localhost\r\n\r\n";
        stream.write_all(probe).unwrap();
        let lines = BufReader::new(stream).lines().map(Result::unwrap);
        Vec::from_iter(lines.take_while(|line| !line.is_empty()))
            .contains(&"connection: close".into())
    };
    let mut replaced = connect(folder, &node.http);
    assert!(!is_closing(&mut replaced));

    let read = |name: &str| fs::read_to_string(folder.join(name)).unwrap();
    let authority = Authority::from_pem(&Pem {
        certificate: read("authority.pem"),
        key: read("authority.key"),
    });
    let soon = Validity::new(TokioClock::system_unix_seconds(), Duration::from_secs(15));
    let name = NodeId::new("localhost").unwrap();
    let brief = authority.unwrap().issue_node(&name, soon).unwrap();
    fs::write(folder.join("localhost.pem"), brief.certificate).unwrap();
    fs::write(folder.join("localhost.key"), brief.key).unwrap();
    cluster.until_logged(0, "reloaded the HTTP certificates", 1);
    assert!(is_closing(&mut replaced));

    let mut expiring = connect(folder, &node.http);
    assert!(!is_closing(&mut expiring));
    until("the expiry ends the connection", PATIENCE, || {
        is_closing(&mut expiring).then_some(())
    });
}

#[test]
fn no_check_fails_while_the_certificate_is_replaced() {
    let cluster = secured("", "");
    let (folder, node) = (&cluster.folder, &cluster.nodes[0]);
    assert_exit(folder, "certs issue --node localhost --out new", 0, "");
    let install = |name| fs::rename(folder.join("new").join(name), folder.join(name)).unwrap();
    let new = CertificateDer::from_pem_file(folder.join("new/localhost.pem")).unwrap();
    let check = "POST /v1/check HTTP/1.0\r\ncontent-type: application/json\r\n\
                 content-length: 37\r\n\r\n{\"attributes\":{\"ip\":\"a\"},\"peek\":true}";
    let mut open = connect(folder, &node.redis);
    let mut ping = || {
        let mut reply = [0; 7];
        open.write_all(b"PING\n").unwrap();
        open.read_exact(&mut reply).unwrap();
        assert_eq!(&reply, b"+PONG\r\n");
    };
    ping();
    thread::scope(|scope| {
        for (address, request, expected) in [
            (&node.http, check, "\"allowed\":true"),
            (&node.redis, "CL.THROTTLE k 99999 1 1\nQUIT\n", "*5 :0 "),
        ] {
            let new = &new;
            scope.spawn(move || {
                until("the new certificate is served", PATIENCE, || {
                    let mut stream = connect(folder, address);
                    let response = exchange(&mut stream, request);
                    assert!(response.contains(expected), "{response}");
                    (stream.conn.peer_certificates()?[0] == *new).then_some(())
                });
            });
        }
        install("localhost.key");
        cluster.until_logged(0, "certificates; keeping the previous ones", 2);
        let status = format!("status --json --to {} {FLAGS}", url(&cluster));
        for table in ["http", "redis"] {
            assert_exit(folder, &status, 0, &format!("{table}.key: cannot be used"));
        }
        install("localhost.pem");
    });
    ping();
    cluster.until_logged(0, "reloaded the ", 2);
    let metrics = exchange(connect(folder, &node.http), "GET /metrics HTTP/1.0\r\n\r\n");
    assert!(metrics.contains("tollgate_certificates_rejected 0"));
}

#[test]
fn a_node_with_unusable_tls_settings_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("policies.toml"), "").unwrap();
    for table in ["http", "redis"] {
        for (settings, error) in [
            ("key = 'k'", "key: incomplete TLS settings"),
            ("authority = 'a'", "authority: incomplete TLS settings"),
            ("certificate = 'n'\nkey = 'n'", "certificate: expected one"),
        ] {
            fs::write(folder.path().join("n"), format!("[{table}]\n{settings}")).unwrap();
            assert_exit(
                folder.path(),
                "node --config n",
                2,
                &format!("{table}.{error}"),
            );
        }
    }
}

#[test]
fn one_http_2_connection_carries_a_proxys_flood() {
    const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
    let cluster = secured("", "");
    let mut stream = connect(&cluster.folder, &cluster.nodes[0].http);
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    stream.write_all(preface).unwrap();
    let mut head = [0; 9];
    stream.read_exact(&mut head).unwrap();
    let mut settings = vec![0; head[2].into()];
    stream.read_exact(&mut settings).unwrap();
    let expected = [&MAX_CONCURRENT_STREAMS[..], &4096_u32.to_be_bytes()].concat();
    assert!(
        settings.chunks(6).any(|setting| setting == expected),
        "{settings:?}"
    );
}
