//! `tollgate bench --verdict`.

use std::{
    io::{BufRead as _, BufReader},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use serde_json::Value;

use crate::harness::{
    Dev, DevOptions, Host, PATIENT, Process, Signal, host::hosts, run, send_signal, text, tollgate,
    until,
};

const HOURLY: &str = "limit = [{ name = 'a', key = ['user'], limit = 20, window = '1h' }]";
const GUIDE: &str = include_str!("../../../docs/guide/policies.md");
const PAID_API: &str = include_str!("../../../examples/paid-api/policies.toml");
const ALGORITHMS: [&str; 6] = [
    "algorithm = 'sliding-window'",
    "slices = 60",
    "algorithm = 'sliding-log'",
    "algorithm = 'fixed-window'",
    "algorithm = 'token-bucket'",
    "algorithm = 'leaky-bucket'",
];

fn cluster(policies: &str, more: &[&str]) -> Dev {
    Dev::start(&DevOptions {
        nodes: 3,
        policies,
        more,
    })
}

fn command(folder: &Path, urls: &str, arguments: &str) -> Command {
    let mut command = tollgate();
    command.args([
        "bench",
        "--verdict",
        "--policies",
        "policies.toml",
        "--to",
        urls,
    ]);
    command
        .args(arguments.split_whitespace())
        .current_dir(folder);
    command
}

fn verdict_of(folder: &Path, urls: &str, arguments: &str) -> Value {
    let output = command(folder, urls, arguments)
        .arg("--json")
        .output()
        .unwrap();
    let report: Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    assert_eq!(
        output.status.code(),
        Some(i32::from(report["passed"] != true))
    );
    report
}

fn verdict(dev: &Dev, arguments: &str) -> Value {
    verdict_of(&dev.folder, &dev.urls(), arguments)
}

/// Repeats a run in which the host has stalled. Its checks then fail over and may count twice, and the bounds excuse that.
fn without_fault(mut run: impl FnMut() -> Value) -> Value {
    until("a run without a fault", Duration::from_secs(120), || {
        Some(run()).filter(|report| report["saw_fault"] == false)
    })
}

#[track_caller]
fn assert_fails(report: &Value, cause: &str) {
    assert_eq!(report["passed"], false, "{report}");
    assert!(report["problems"].to_string().contains(cause), "{report}");
}

/// Runs a load, and causes a fault after its second `at`. Returns the exit code and the output.
fn with_fault(dev: &Dev, arguments: &str, at: u32, fault: impl Fn()) -> (i32, String) {
    let mut command = command(&dev.folder, &dev.urls(), arguments);
    let mut bench = Process::spawn(command.stdout(Stdio::piped()));
    let mut output = String::new();
    for line in BufReader::new(bench.0.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        if line.starts_with(&format!("{at:>6} ")) {
            fault();
        }
        output += &(line + "\n");
    }
    (bench.0.wait().unwrap().code().unwrap(), output)
}

/// One policy for each algorithm, named by its index.
fn each_algorithm(size: &str) -> String {
    let limits = ALGORITHMS.iter().enumerate().map(|(index, algorithm)| {
        format!("{{ policy = '{index}', name = 'a', key = ['ip'], {size}, {algorithm} }},\n")
    });
    format!("limit = [{}]", String::from_iter(limits))
}

fn plans_and_quotas() -> &'static str {
    let (_, section) = GUIDE.split_once("## Plans and quotas").unwrap();
    let (_, rest) = section.split_once("```toml\n").unwrap();
    rest.split_once("```").unwrap().0
}

#[test]
fn a_healthy_cluster_admits_what_an_exact_limiter_would() {
    let policies = each_algorithm("limit = 5, window = '3660d'");
    let mut dev = cluster(&policies, &PATIENT);
    for policy in 0..ALGORITHMS.len() {
        let arguments = format!("--policy {policy} --seconds 1 --rate 60 --clients 2");
        let report = without_fault(|| {
            let report = verdict(&dev, &arguments);
            assert_eq!(report["passed"], true, "{report}");
            if report["saw_fault"] == true {
                dev = cluster(&policies, &PATIENT);
            }
            report
        });
        assert_eq!(report["limits"][0]["exact"], 10, "{report}");
        assert_eq!(report["limits"][0]["admitted"], 10, "{report}");
        assert_eq!(
            (&report["checks"], &report["failed"]),
            (&60.into(), &0.into())
        );
    }
}

/// Units that the load never sent look the same as units that a fault has invented.
#[test]
fn a_key_that_is_refused_within_its_limit_fails_the_verdict() {
    let report = without_fault(|| {
        let dev = cluster(HOURLY, &PATIENT);
        let url = &dev.nodes[0].http;
        let charged = run(&["check", "user=alice", "--cost", "8", "--to", url]);
        assert!(charged.status.success(), "{charged:?}");
        verdict(
            &dev,
            "--seconds 1 --rate 30 --clients 1 --allow-shared user=alice",
        )
    });
    assert_fails(&report, "1 keys of limit a were refused within their limit");
    assert_eq!(report["limits"][0]["shortfall"], 8, "{report}");
}

#[test]
fn a_load_that_proves_nothing_does_not_pass() {
    let policies = "limit = [
        { name = 'a', key = ['user'], limit = 20, window = '1h', absent = ['other'] },
        { name = 'b', key = ['user'], limit = 5, window = '1h', match.mode = 'shadow', shadow = true },
        { name = 'c', key = ['user'], limit = 5, window = '1h', match.mode = 'login', statuses = [401] },
        { name = 'd', key = ['user'], limit = 5, ttl = '1h', match.mode = 'job', algorithm = 'concurrency' },
    ]";
    let dev = cluster(policies, &PATIENT);
    assert_fails(&verdict(&dev, "--seconds 1 --rate 10"), "too small");
    assert_fails(
        &verdict(&dev, "--seconds 1 --rate 10 --clients 5"),
        "too small",
    );
    assert_fails(
        &verdict(&dev, "other=1"),
        "no limit that can be judged applies",
    );
    for (mode, limit) in [("shadow", "b"), ("login", "c"), ("job", "d")] {
        let arguments = format!("--seconds 1 --rate 60 --clients 1 mode={mode}");
        let report = without_fault(|| verdict(&cluster(policies, &PATIENT), &arguments));
        assert_fails(&report, &format!("cannot judge limit {limit}"));
        assert_eq!(report["limits"][0]["admitted"], 20, "{report}");
    }

    let stale = Host::new();
    stale.write("policies.toml", policies.replace("20", "21"));
    assert_fails(
        &verdict_of(stale.directory.path(), &dev.urls(), ""),
        "limit a differs",
    );
}

/// The guards of shared and billed limits would pass each of these files.
#[test]
fn a_stale_policy_file_sends_no_load() {
    let policies =
        "limit = [{ name = 'a', key = ['org'], limit = 5, window = '1h', meter = true }]";
    let dev = cluster(policies, &PATIENT);
    let stale = Host::new();
    for (from, to, arguments) in [
        (", meter = true", "", ""),
        ("'org'", "'org', 'user'", "org=acme --allow-billed"),
    ] {
        stale.write("policies.toml", policies.replace(from, to));
        let arguments = format!("--seconds 1 --clients 1 {arguments}");
        let report = verdict_of(stale.directory.path(), &dev.urls(), &arguments);
        assert_fails(&report, "policy default differs");
        assert_eq!(report["checks"], 0);
    }
}

#[test]
fn a_switch_is_named_before_the_load() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: HOURLY,
        more: &PATIENT,
    });
    let switch = |name, state| {
        assert!(
            run(&["switch", name, state, "--to", &dev.urls()])
                .status
                .success()
        );
    };
    for name in ["kill", "shadow"] {
        switch(name, "on");
        assert_fails(&verdict(&dev, ""), "bypass, the shadow switch");
        switch(name, "off");
    }
}

#[test]
#[ignore = "long tier"]
fn a_switch_during_the_load_fails_it() {
    let dev = cluster(HOURLY, &[]);
    let switch = || drop(run(&["switch", "kill", "on", "--to", &dev.nodes[0].http]));
    let (code, output) = with_fault(&dev, "--seconds 6", 1, switch);
    assert!(
        code == 1 && output.contains("FAIL: the bypass, the shadow switch"),
        "{output}"
    );
}

#[test]
#[ignore = "slow"]
fn nodes_that_never_joined_fail_whether_their_ids_differ_or_not() {
    for ids in [["n1", "n2", "n3"], ["n1"; 3]] {
        let hosts = hosts::<3>();
        let _nodes = Vec::from_iter(hosts.iter().zip(ids).map(|(host, id)| {
            host.write("policies.toml", HOURLY);
            host.start(&format!(
                "--policies policies.toml --secret-file secret --node-id {id}"
            ))
        }));
        let urls = hosts.each_ref().map(Host::url).join(",");
        let folder = hosts[0].directory.path();
        let report = without_fault(|| verdict_of(folder, &urls, "--seconds 1 --clients 2"));
        assert_fails(&report, "may not have joined one cluster");
    }
}

#[test]
fn shared_and_billed_limits_need_a_flag_and_are_not_charged_without_it() {
    let policies = "limit = [
        { name = 'user', key = ['user'], limit = 5, window = '1h' },
        { name = 'all', match.path = '/all', limit = 900, window = '1h' },
        { name = 'bill', key = ['user'], match.path = '/bill', meter = true, window = '1h', limit = { by = 'plan', values = { top = 'unlimited' }, default = 900 } },
    ]";
    let dev = cluster(policies, &PATIENT);
    for (attributes, flag) in [
        ("path=/all", "--allow-shared"),
        ("user=alice", "--allow-shared"),
        ("path=/bill", "--allow-billed"),
        ("path=/bill plan=top", "--allow-billed"),
    ] {
        let output = command(&dev.folder, &dev.urls(), attributes)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(2), "{attributes}");
        assert!(text(&output.stderr).contains(flag), "{output:?}");
    }
    let charged = |node| dev.node(node).get("/v1/traffic").unwrap().body["hottest"].to_string();
    assert_eq!([0, 1, 2].map(charged), ["[]"; 3]);
    // `hottest` omits a key that was checked only once.
    for node in 0..3 {
        let traffic = dev.node(node).get("/v1/traffic").unwrap().body;
        let mut limits = traffic["limits"].as_array().unwrap().iter();
        assert!(limits.all(|limit| limit["admitted"] == 0), "{traffic}");
    }

    let load = "--seconds 1 --rate 30 --clients 1";
    for arguments in [
        "path=/all --allow-shared",
        "path=/bill user=a-{} --allow-billed",
    ] {
        let report = verdict(&dev, &format!("{load} {arguments}"));
        assert_eq!(report["passed"], true, "{report}");
    }
    assert!(
        charged(0).contains("user=a-tollgate-test-"),
        "{}",
        charged(0)
    );
}

#[test]
fn a_mistake_in_the_arguments_is_named() {
    let host = Host::new();
    let verdict = "bench --verdict --policies policies.toml";
    host.assert_rejects("bench --verdict", "--policies");
    host.assert_rejects("bench plan=free", "--verdict");
    host.assert_rejects("bench --to $URL,$URL", "--verdict");
    host.assert_rejects(
        &format!("{verdict} --policy none"),
        "select one with --policy: default",
    );
    host.assert_rejects(&format!("{verdict} --rate 100000"), "at most 500000");
    host.assert_rejects(&format!("{verdict} --clients 10001"), "at most 10000");
    host.assert_rejects(&format!("{verdict} a=1 a=2"), "given once");
}

#[test]
#[ignore = "long tier"]
fn the_first_node_may_be_killed_or_stall() {
    for signal in [Signal::Kill, Signal::Stop] {
        let dev = cluster(HOURLY, &[]);
        let fault = || send_signal(dev.nodes[0].pid, signal);
        let (code, output) = with_fault(&dev, "--seconds 12", 3, fault);
        assert!(code == 0 && output.ends_with("\nPASS\n"), "{output}");
        if signal == Signal::Stop {
            send_signal(dev.nodes[0].pid, Signal::Continue);
        }
    }
}

#[test]
#[ignore = "long tier"]
fn the_excess_after_the_loss_of_an_owner_and_its_standby_is_marked() {
    let dev = cluster(HOURLY, &[]);
    let fault = || {
        dev.nodes[..2]
            .iter()
            .for_each(|node| send_signal(node.pid, Signal::Kill));
    };
    let (code, output) = with_fault(&dev, "--seconds 15", 6, fault);
    let row = output.lines().find(|line| line.starts_with("a ")).unwrap();
    let numbers = Vec::from_iter(
        row.split_whitespace()
            .filter_map(|cell| cell.parse::<u64>().ok()),
    );
    assert!(
        code == 0 && numbers[1] > numbers[0] && numbers[2] > 0,
        "{output}"
    );
}

#[test]
#[ignore = "long tier"]
fn a_check_that_no_node_decides_fails_the_verdict() {
    let dev = cluster(HOURLY, &[]);
    let fault = || {
        dev.nodes
            .iter()
            .for_each(|node| send_signal(node.pid, Signal::Kill));
    };
    let (code, output) = with_fault(&dev, "--seconds 5", 2, fault);
    assert!(
        code == 1 && output.contains("checks got no decision"),
        "{output}"
    );
}

/// The windows are short, so that charges expire during a run.
#[test]
#[ignore = "long tier"]
fn twenty_runs_on_a_healthy_cluster_raise_no_false_alarm() {
    let by_index = Vec::from_iter((0..ALGORITHMS.len()).map(|index| format!("--policy {index}")));
    let paid = vec!["--policy api --allow-billed plan=free path=/v1/reports/1".to_owned()];
    let clusters = [
        (each_algorithm("limit = 3, window = '1s'"), by_index.clone()),
        (each_algorithm("limit = 30, window = '3s'"), by_index),
        (
            plans_and_quotas().to_owned(),
            vec!["plan=free".to_owned(), "customer=".to_owned()],
        ),
        (PAID_API.to_owned(), paid),
    ];
    for (policies, loads) in clusters {
        let dev = cluster(&policies, &[]);
        let runs = Vec::from_iter(loads.iter().cycle().take(20 * loads.len()));
        for batch in runs.chunks(10) {
            thread::scope(|scope| {
                for load in batch {
                    let (folder, urls) = (&dev.folder, dev.urls());
                    scope.spawn(move || {
                        let report =
                            verdict_of(folder, &urls, &format!("{load} --seconds 7 --rate 80"));
                        assert_eq!(report["passed"], true, "{load}: {report}");
                    });
                }
            });
        }
    }
}
