//! A rolling upgrade from the previous release, and its rollback, under load.

use std::{ffi::OsStr, fs, path::Path, process::Command};

use serde_json::{Value, json};

use super::{AGREE, per_ip, until_settled, used};
use crate::{
    harness::{Dev, DevOptions, Load, PATIENT, previous_release, text, tollgate, until},
    policies::overrides,
};

const NODES: [usize; 3] = [0, 1, 2];
/// Enough keys that every node owns some.
const KEYS: u64 = 60;

#[test]
#[ignore = "long tier"]
fn nodes_are_upgraded_and_rolled_back_one_by_one_without_losing_a_count() {
    let previous = previous_release();
    let current = tollgate().get_program().to_owned();
    let options = DevOptions {
        nodes: 3,
        policies: &per_ip(1_000_000, "1h"),
        more: &PATIENT,
    };
    let mut cluster = Dev::start_program(Path::new(&previous), &options);
    let mut blocked = Vec::new();
    let load = Load::with_failover(&cluster, NODES, 200, |number| {
        format!("192.0.2.{}", number % KEYS)
    });
    for (round, (from, to)) in [(&previous, &current), (&current, &previous)]
        .into_iter()
        .enumerate()
    {
        cluster.program = to.into();
        for number in NODES {
            let ip = format!("198.51.{round}.{number}");
            let [spent, unspent, _kept] =
                [(); 3].map(|()| cluster.node(number).check(&ip).unwrap().body["id"].clone());
            assert_eq!(refund(&cluster, number, &spent), 200);
            let block = format!("203.0.{round}.{number}");
            overrides::set(&cluster, number, &format!("block ip={block}"));
            blocked.push(block);

            cluster.stop(number);
            cluster.restart(number);
            until_settled(&cluster, &NODES);

            // The other release issued these receipts; each is valid exactly once.
            assert_eq!(refund(&cluster, number, &spent), 409);
            assert_eq!(refund(&cluster, number, &unspent), 200);
            until_used(&cluster, &ip, 1);
            until_blocked(&cluster, &blocked);
            check_over_quic(from, &cluster, number);
        }
    }
    let totals = load.finish();
    println!("upgrade: {totals}");
    totals.assert_all_decided();
    assert_eq!(totals.keys.len() as u64, KEYS);
    for (ip, tally) in totals.keys {
        assert_eq!(tally.admitted, tally.decided, "{ip}");
        until_used(&cluster, &ip, tally.admitted);
    }
    for log in NODES.map(|number| cluster.log(number)) {
        for problem in ["malformed", "does not understand", " ERROR "] {
            assert!(!log.contains(problem), "{log}");
        }
        for line in log.lines().filter(|line| line.contains(" version=")) {
            println!("{line}");
        }
    }
}

#[test]
#[ignore = "long tier"]
fn spent_keys_stay_spent_through_an_upgrade_and_a_rollback() {
    let (previous, current) = (previous_release(), tollgate().get_program().to_owned());
    let options = DevOptions {
        nodes: 3,
        policies: &per_ip(2, "1h"),
        more: &PATIENT,
    };
    let mut cluster = Dev::start_program(Path::new(&previous), &options);
    let mut spent = Vec::new();
    for (round, program) in [&current, &previous].into_iter().enumerate() {
        cluster.program = program.into();
        for number in NODES {
            for ip in (0..KEYS).map(|key| format!("198.{round}.{number}.{key}")) {
                let statuses = NODES.map(|entry| cluster.node(entry).check(&ip).unwrap().status);
                assert_eq!(statuses, [200, 200, 429], "{ip}");
                spent.push(ip);
            }
            cluster.stop(number);
            cluster.restart(number);
            until_settled(&cluster, &NODES);
            for ip in &spent {
                let response = cluster.node(number).check(ip).unwrap();
                assert_eq!(response.status, 429, "{ip}");
                assert_eq!(response.body["limits"][0]["used"], 2, "{ip}");
            }
        }
    }
}

#[test]
#[ignore = "long tier"]
fn owners_of_the_previous_release_keep_the_debt_of_envoy_counters() {
    let previous = previous_release();
    let options = DevOptions {
        nodes: 3,
        policies: "",
        more: &PATIENT,
    };
    let mut cluster = Dev::start_program(Path::new(&previous), &options);
    let folder = cluster.folder.join("envoy");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("limits.yaml"), crate::protocols::envoy::LIMITS).unwrap();
    let config = &cluster.nodes[0].config;
    fs::write(
        config,
        fs::read_to_string(config).unwrap() + "\n[envoy]\nconfig = \"envoy\"\n",
    )
    .unwrap();
    cluster.program = tollgate().get_program().into();
    // Each round overdraws the limit of 10 and leaves one more unit used.
    for (number, remaining) in NODES.into_iter().zip([9, 8, 7]) {
        cluster.stop(number);
        cluster.restart(number);
        until_settled(&cluster, &NODES);
        let mut node = cluster.node(0);
        for user in 0..KEYS {
            let mut hit = |hits: i32| {
                let body = json!({"domain": "site", "descriptors": [{
                    "entries": [{"key": "user", "value": user.to_string()}],
                    "hitsAddend": hits.abs(),
                    "isNegativeHits": hits < 0,
                }]});
                node.post("/json", body.to_string()).unwrap()
            };
            assert_eq!(
                [4, 20, 0, -23].map(|hits| hit(hits).status.as_u16()),
                [200, 429, 429, 200]
            );
            until("the refund has arrived", AGREE, || {
                (hit(0).body["statuses"][0]["limitRemaining"] == remaining).then_some(())
            });
        }
    }
}

#[test]
#[ignore = "long tier"]
fn saved_counts_survive_ten_restarts_an_upgrade_and_a_rollback() {
    let previous = previous_release();
    let current = tollgate().get_program().to_owned();
    let limit = |algorithm| {
        format!("[[limit]]\nname = '{algorithm}'\nalgorithm = '{algorithm}'\n")
            + "key = ['user']\nlimit = 100\nwindow = '3000d'\n"
    };
    let algorithms = [
        "sliding-window",
        "sliding-log",
        "fixed-window",
        "token-bucket",
    ];
    let options = DevOptions {
        nodes: 1,
        policies: &algorithms.map(limit).concat(),
        more: &PATIENT,
    };
    let mut node = Dev::start_program(Path::new(&previous), &options);
    let programs = std::iter::repeat_n(&previous, 10).chain([
        &current, &current, &previous, &current, &previous, &previous,
    ]);
    for (round, next) in (1..).zip(programs) {
        let mut client = node.node(0);
        for user in 0..KEYS {
            let body = json!({"attributes": {"user": user.to_string()}});
            let response = client.post("/v1/check", body.to_string()).unwrap();
            let limits = response.body["limits"].as_array().unwrap();
            let remaining: Vec<_> = limits.iter().map(|it| it["remaining"].as_u64()).collect();
            assert_eq!(remaining, [Some(100 - round); 4], "round {round}");
        }
        node.stop(0);
        node.program = next.into();
        node.restart(0);
        until("the counters are restored", AGREE, || {
            let response = node.node(0).get("/readyz").ok()?;
            (response.status == 200).then_some(())
        });
    }
}

#[test]
#[ignore = "long tier"]
fn saved_overrides_survive_an_upgrade_and_a_rollback() {
    let (previous, current) = (previous_release(), tollgate().get_program().to_owned());
    let options = DevOptions {
        nodes: 1,
        policies: "[[limit]]\nname = 'a'\nkey = ['ip']\nlimit = 5\nwindow = '1h'\n",
        more: &PATIENT,
    };
    let mut node = Dev::start_program(Path::new(&previous), &options);
    let (mut blocked, mut raised) = (Vec::new(), Vec::new());
    for (round, next) in [&current, &previous, &current].into_iter().enumerate() {
        let [block, raise] = [1, 2].map(|network| format!("203.0.{network}.{round}"));
        overrides::set(&node, 0, &format!("block ip={block}"));
        overrides::set(&node, 0, &format!("set --limit a --value 77 ip={raise}"));
        blocked.push(block);
        raised.push(raise);
        node.stop(0);
        node.program = next.into();
        node.restart(0);
        until_blocked(&node, &blocked);
        for ip in &raised {
            let response = node.node(0).check(ip).unwrap();
            assert_eq!(response.body["limits"][0]["limit"], 77, "round {round}");
        }
    }
}

const LASTING_STATE: &str = "
[[limit]]
name = 'per-ip'
key = ['ip']
limit = 1000000
window = '1h'

[[limit]]
policy = 'quota'
name = 'units'
key = ['user']
limit = 100
window = '1h'

[[limit]]
policy = 'login'
name = 'tries'
key = ['user']
limit = 1
window = '1s'
ban = { after = 1, for = '1h' }
";

#[test]
#[ignore = "long tier"]
fn reservations_overrides_and_a_ban_outlast_an_upgrade_under_load() {
    let options = DevOptions {
        nodes: 3,
        policies: LASTING_STATE,
        more: &PATIENT,
    };
    let mut cluster = Dev::start_program(previous_release().as_ref(), &options);
    let post = |cluster: &Dev, number: u64, path: &str, body: Value| {
        let mut node = cluster.node(usize::try_from(number % 3).unwrap());
        node.post(path, body.to_string()).unwrap()
    };
    let quota = |user: u64, cost: u64| json!({"policy": "quota", "attributes": {"user": user.to_string()}, "cost": cost});
    let login = json!({"policy": "login", "attributes": {"user": "guesser"}});
    let is_banned = |cluster: &Dev, number| {
        post(cluster, number, "/v1/check", login.clone()).body["reason"] == "banned"
    };
    until("the guesser is banned", AGREE, || {
        is_banned(&cluster, 0).then_some(())
    });
    overrides::set(
        &cluster,
        0,
        "set --policy quota --limit units --value 77 user=0",
    );
    let reserve = |user| post(&cluster, user, "/v1/reserve", quota(user, 30)).body["id"].clone();
    let reservations = Vec::from_iter((0..KEYS).map(reserve));
    let load = Load::with_failover(&cluster, NODES, 200, |number| {
        format!("192.0.2.{}", number % KEYS)
    });

    cluster.program = tollgate().get_program().into();
    for number in NODES {
        cluster.stop(number);
        cluster.restart(number);
        until_settled(&cluster, &NODES);
        // A node of 0.11.0 also compares its fingerprint with those of later releases.
        for asked in 0..=number {
            let warnings = cluster
                .node(asked)
                .get("/v1/cluster/warnings")
                .unwrap()
                .body;
            assert!(
                !warnings.to_string().contains("policies_differ"),
                "{warnings}"
            );
        }
        assert!((0..3).all(|asked| is_banned(&cluster, asked)));
    }

    let totals = load.finish();
    totals.assert_all_decided();
    for (ip, tally) in totals.keys {
        until_used(&cluster, &ip, tally.admitted);
    }
    for (user, id) in (0..).zip(reservations) {
        let settle = |number| {
            post(
                &cluster,
                number,
                "/v1/settle",
                json!({"id": id, "cost": 10}),
            )
            .status
            .as_u16()
        };
        assert_eq!([settle(user + 1), settle(user + 2)], [200, 409]);
        let limit = &post(&cluster, user, "/v1/check", quota(user, 1)).body["limits"][0];
        assert_eq!(limit["used"], 11, "user {user}");
        assert_eq!(limit["limit"], if user == 0 { 77 } else { 100 });
    }
}

#[test]
#[ignore = "long tier"]
fn a_node_that_is_too_old_shares_no_cluster_with_this_release() {
    let old =
        std::env::var_os("TOLLGATE_TOO_OLD").expect("set TOLLGATE_TOO_OLD to the binary of 0.10.0");
    let new = tollgate().get_program().to_owned();
    for (members, newcomer) in [(&old, &new), (&new, &old)] {
        let options = DevOptions {
            nodes: 3,
            policies: &per_ip(10, "1h"),
            more: &PATIENT,
        };
        let mut cluster = Dev::start_program(members.as_ref(), &options);
        cluster.stop(2);
        until_settled(&cluster, &[0, 1]);
        cluster.program = newcomer.into();
        cluster.restart(2);
        cluster.until_logged(
            2,
            "upgrade every node to 0.11.0 first, or stop all nodes",
            1,
        );
        until_settled(&cluster, &[0, 1]);
        // This release exits, so that a rollout stops. The old one can only stay unready.
        match *newcomer == new {
            true => assert_eq!(cluster.until_exit(2), Some(3)),
            false => {
                let ready = until("it listens", AGREE, || cluster.node(2).get("/readyz").ok());
                assert_eq!(ready.status, 503);
                assert!(cluster.node(2).check("192.0.2.1").unwrap().is_degraded());
                // The old node is a seed, but it must not keep a member from restarting.
                cluster.program = members.into();
                cluster.stop(1);
                cluster.restart(1);
                until_settled(&cluster, &[0, 1]);
                until("the status names the old node", AGREE, || {
                    let view = cluster.node(1).get("/v1/cluster").ok()?;
                    view.text.contains("a release before 0.11.0").then_some(())
                });
            }
        }
    }
}

fn until_blocked(cluster: &Dev, addresses: &[String]) {
    for number in 0..cluster.nodes.len() {
        for ip in addresses {
            until(&format!("{ip} is blocked"), AGREE, || {
                let response = cluster.node(number).check(ip).ok()?;
                (response.status == 429).then_some(())
            });
        }
    }
}

fn refund(cluster: &Dev, number: usize, receipt: &Value) -> u16 {
    let body = json!({ "id": receipt }).to_string();
    let response = cluster.node(number).post("/v1/refund", body).unwrap();
    response.status.as_u16()
}

fn until_used(cluster: &Dev, ip: &str, expected: u64) {
    let what = format!("{ip} has {expected}, not {}", used(cluster, 0, ip));
    until(&what, AGREE, || {
        (used(cluster, 0, ip) == expected).then_some(())
    });
}

/// Sends checks with the TLS configuration and codec of `program`'s QUIC client.
fn check_over_quic(program: &OsStr, cluster: &Dev, number: usize) {
    let mut bench = Command::new(program);
    bench.args(["bench", "--json", "--quic", &cluster.nodes[number].quic]);
    bench.args(["--seconds", "1", "--clients", "20", "--in-flight", "2"]);
    bench.arg("--allow-billed");
    for (flag, file) in [
        ("--authority", "authority.pem"),
        ("--certificate", "client.pem"),
        ("--key", "client.key"),
    ] {
        bench.arg(flag).arg(cluster.folder.join(file));
    }
    let output = bench.output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(report["inspected"].as_u64() > Some(0), "{report}");
    assert_eq!(report["refused"], 0, "{report}");
}
