//! Nodes inside this process, alone and beside ordinary ones.

use std::{
    assert_matches,
    net::{SocketAddr, TcpListener, UdpSocket},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::runtime::{self, Runtime};
use tollgate_embedded::{Builder, ConfigError, Node, StartError};
use tollgate_ratelimit::{CallError, Check, Client, Usage};

use crate::harness::{
    Dev, DevOptions, Host, PATIENT, Ports, Process, Signal, hold, send_signal, until,
};

const WITHIN: Duration = Duration::from_secs(60);
const LOOPBACK: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);
const POLICIES: &str = "limit = [
    { name = 'per-user', key = ['user'], limit = 10, window = '1h' },
    { policy = 'brief', name = 'tokens', key = ['user'], limit = 1000, window = '1s' },
    { policy = 'jobs', name = 'at-once', key = ['user'], algorithm = 'concurrency', limit = 1, ttl = '1h' },
]";
/// No busy machine makes a node give up on a key's owner.
const TIMEOUTS: &str = "check_deadline_ms = 20000\nforward_timeout_ms = 15000\n";

fn application() -> Runtime {
    runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

fn user<'a>(policy: &'a str, name: &'a str) -> Check<'a> {
    Check::policy(policy).attribute("user", name)
}

/// An ordinary node, which embedded ones can join.
struct Seed {
    host: Host,
    _process: Process,
}

impl Seed {
    fn start() -> Self {
        let host = Host::new();
        host.write("policies.toml", POLICIES);
        host.write("secret", host.run("keygen"));
        host.write("node.toml", TIMEOUTS);
        let _process = host.start("--config node.toml --secret-file secret");
        Self { host, _process }
    }

    fn join(&self, runtime: &Runtime, name: &str, customise: impl Fn(Builder) -> Builder) -> Node {
        let config = format!("{name}.toml");
        self.host.write(
            &config,
            format!("{TIMEOUTS}data_dir = '{name}'\nnode_id = '{name}'"),
        );
        let builder = Builder::from_file(self.host.path("policies.toml"))
            .config_file(self.host.path(&config))
            .secret(self.host.read("secret"))
            .seeds([self.host.quic.to_string()])
            .listen(LOOPBACK);
        let node = runtime.block_on(customise(builder).start()).unwrap();
        until("the node is ready", WITHIN, || {
            node.is_ready().then_some(())
        });
        node
    }

    fn until_members(&self, count: usize) {
        let mut api = self.host.api();
        until("all members are active", WITHIN, || {
            (api.cluster()?.active().len() == count).then_some(())
        });
    }
}

#[test]
fn two_single_nodes_count_apart_and_have_every_call() {
    application().block_on(async {
        let (node, other) = (
            Builder::from_text(POLICIES).start(),
            Builder::from_text(POLICIES).start(),
        );
        let (node, other) = (node.await.unwrap(), other.await.unwrap());
        let check = user("default", "ada");
        let reserved = node.reserve(&check.clone().cost(10)).await.unwrap();
        assert!(!node.check(&check).await.unwrap().is_allowed());
        assert!(other.check(&check).await.unwrap().is_allowed());
        node.settle(&reserved.receipt, &Usage::new().cost(4))
            .await
            .unwrap();
        assert_eq!(node.check(&check).await.unwrap().limits[0].verdict.used, 5);

        let job = user("jobs", "ada");
        let permit = node.acquire(&job).await.unwrap().unwrap();
        assert!(node.acquire(&job).await.unwrap().is_err());
        drop(permit);
        assert!(node.acquire(&job).await.unwrap().is_ok());
        assert!(node.check(&Check::policy("none")).await.is_err());
    });
}

#[test]
fn both_clients_pause_and_reserve_with_a_ttl() {
    async fn exercise(client: &Client) {
        let check = user("brief", "ada");
        let brief = client.reserve(&check).await.unwrap();
        let lasting = client
            .reserve_for(&check, Duration::from_secs(600))
            .await
            .unwrap();
        let error = client
            .reserve_for(&check, Duration::from_secs(3601))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("at most one hour"), "{error}");
        // A receipt's age is known to two seconds.
        hold(Duration::from_secs(4));
        assert_matches!(
            client.refund(&brief.receipt).await,
            Err(CallError::Rejected(_))
        );
        client
            .settle(&lasting.receipt, &Usage::new().cost(7))
            .await
            .unwrap();

        let error = client
            .pause(&check, Some("none"), Duration::MAX)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("not a limit of the policy"),
            "{error}"
        );
        client
            .pause(&check, Some("tokens"), Duration::MAX)
            .await
            .unwrap();
        let wait = client.check(&check).await.unwrap().retry_after().unwrap();
        assert!((3_000..=3_600).contains(&wait.as_secs()), "{wait:?}");
    }
    let dev = Dev::start(&DevOptions {
        nodes: 2,
        policies: POLICIES,
        more: &PATIENT,
    });
    let runtime = Runtime::new().unwrap();
    runtime.block_on(exercise(&crate::protocols::client::connect(
        &runtime,
        &dev,
        0,
        &["--allow-adjust"],
    )));
    runtime
        .block_on(async { exercise(&Builder::from_text(POLICIES).start().await.unwrap()).await });
}

#[test]
fn a_mixed_cluster_is_exact_through_a_rolling_restart() {
    let (seed, runtime) = (Seed::start(), application());
    let names = ["e1", "e2", "e3"];
    let mut nodes = names.map(|name| seed.join(&runtime, name, |builder| builder));
    let users = Vec::from_iter((0..500).map(|number| format!("u{number}")));
    let mut admitted = 0;
    for restarted in [Some(0), Some(1), Some(2), None] {
        let calls = nodes.iter().flat_map(|node| {
            users
                .iter()
                .map(async |name| node.check(&user("default", name)).await.unwrap())
        });
        let answers = runtime.block_on(join_all(calls));
        assert!(answers.iter().all(|answer| !answer.is_degraded()));
        admitted += answers.iter().filter(|answer| answer.is_allowed()).count();
        if let Some(index) = restarted {
            runtime.block_on(nodes[index].leave());
            nodes[index] = seed.join(&runtime, names[index], |builder| builder);
        }
    }
    assert_eq!(admitted, 10 * users.len());
}

#[test]
fn a_member_serves_its_peers_and_operators_while_its_application_is_blocked() {
    let (seed, runtime, ports) = (Seed::start(), application(), Ports::reserve());
    let node = seed.join(&runtime, "app", |builder| builder.http(ports.tcp));
    seed.until_members(2);
    runtime.block_on(async {
        let users = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|name| user("default", name));
        let checks = join_all(users.iter().map(|check| node.check(check)));
        let (answers, ()) = tokio::join!(biased; checks, async { hold(Duration::from_secs(5)) });
        assert!(
            answers
                .into_iter()
                .all(|answer| !answer.unwrap().is_degraded())
        );
    });
    assert_eq!(seed.host.logged("a member is gone"), 0);
    let status = seed.host.run(&format!(
        "status --strict --wait 30s --to http://{}",
        ports.tcp
    ));
    assert!(status.contains("as app sees it: 2 active"), "{status}");
    let mut api = crate::harness::Node::new(&format!("http://{}", ports.tcp));
    assert!(api.get("/").unwrap().text.contains("<title>Tollgate"));
    assert!(
        api.get("/metrics")
            .unwrap()
            .text
            .contains("tollgate_limit_checks_total{")
    );

    seed.host.write(
        "policies.toml",
        POLICIES.replace("limit = 10,", "limit = 77,"),
    );
    until("the reload", WITHIN, || {
        let answer = runtime
            .block_on(node.check(&user("default", "z").peek()))
            .unwrap();
        (answer.limits[0].capacity == 77).then_some(())
    });
}

#[test]
fn each_mistake_has_a_typed_error_that_names_its_cause() {
    let runtime = application();
    let error = |builder: Builder| runtime.block_on(builder.start()).unwrap_err();
    let valid = || Builder::from_text(POLICIES);

    let wrong = error(Builder::from_text(POLICIES.replace("'1h' }", "'soon' }")));
    assert_matches!(&wrong, StartError::Config(ConfigError::Mistake(mistake)) if mistake.line == 2,
        "{wrong}");
    assert_matches!(
        error(Builder::from_file("absent.toml")),
        StartError::Config(ConfigError::Unreadable { .. })
    );

    let (udp, tcp) = (
        UdpSocket::bind(LOOPBACK).unwrap(),
        TcpListener::bind(LOOPBACK).unwrap(),
    );
    let (udp, tcp) = (udp.local_addr().unwrap(), tcp.local_addr().unwrap());
    for (builder, busy) in [(valid().listen(udp), udp), (valid().http(tcp), tcp)] {
        let error = error(builder);
        assert_matches!(&error, StartError::Bind { address, .. } if *address == busy.to_string(),
            "{error}");
    }

    assert_matches!(error(valid().seeds(["127.0.0.1:1"])), StartError::NoSecret);
    for builder in [
        valid().secret("hunter2"),
        valid().secret(""),
        valid().secret_file("absent"),
    ] {
        assert!(!format!("{builder:?}").contains("hunter2"));
        let error = error(builder);
        assert_matches!(
            error,
            StartError::Config(ConfigError::Secret { .. }),
            "{error}"
        );
        assert!(!error.to_string().contains("hunter2"));
    }
    assert!(
        error(valid().seeds(["a b"]))
            .to_string()
            .contains("is not a host")
    );
}

#[test]
fn a_leave_beside_a_stalled_peer_is_not_silent() {
    let mut dev = Dev::start(&DevOptions {
        nodes: 2,
        policies: POLICIES,
        more: &PATIENT,
    });
    for user in 0..20 {
        let body = format!(r#"{{"attributes": {{"user": "{user}"}}}}"#);
        assert_eq!(dev.node(0).post("/v1/check", body).unwrap().status, 200);
    }
    send_signal(dev.nodes[1].pid, Signal::Stop);
    dev.stop(0);
    send_signal(dev.nodes[1].pid, Signal::Kill);
    // Which one it is depends on when the peer is declared down.
    let log = dev.log(0);
    let warnings = [
        "that no member has taken",
        "before all slots were handed over",
    ];
    assert!(warnings.iter().any(|words| log.contains(words)), "{log}");
}
