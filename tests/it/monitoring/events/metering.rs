//! `meter = true` on real nodes, against sums that the tests keep themselves.

use std::{
    collections::BTreeMap,
    fs,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use parking_lot::RwLock;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{FILE, QUOTA, WITHIN, charge, files, restart, start, written};
use crate::{
    harness::{Answered, Dev, Node, assert_exit, text, tollgate, until},
    protocols::listeners::kill,
};

/// The units and the refusals of each customer.
type Sums = BTreeMap<String, [i64; 2]>;

/// What `tollgate usage` reports if it gets every file twice, and its warnings.
fn reported(dev: &Dev) -> (Sums, String) {
    let files = files(&dev.folder.join("events"));
    let output = tollgate()
        .args(["usage", "--csv"])
        .env("TOLLGATE_TO", "files need no node")
        .args(&files)
        .args(&files)
        .output()
        .unwrap();
    let mut sums = Sums::new();
    for line in text(&output.stdout).lines().skip(1) {
        let cells = Vec::from_iter(line.split(','));
        let sum = sums.entry(cells[6].to_owned()).or_default();
        *sum = [0, 1].map(|at| sum[at] + cells[3 + at].parse::<i64>().unwrap());
    }
    let notes = text(&output.stderr);
    let warnings = notes.lines().filter(|line| line.starts_with("warning"));
    (sums, warnings.collect())
}

/// The prompt and completion tokens of each request: columns 2 and 3 of the CSV file `TOLLGATE_TRACE`, or else random.
pub(super) fn trace() -> Vec<[i64; 2]> {
    let Some(path) = std::env::var_os("TOLLGATE_TRACE") else {
        let mut random = StdRng::seed_from_u64(1);
        return Vec::from_iter((0..600).map(|_| [4_000, 600].map(|it| random.random_range(0..it))));
    };
    let tokens = |line: &str| [1, 2].map(|at| line.split(',').nth(at).unwrap().parse().unwrap());
    fs::read_to_string(path)
        .unwrap()
        .lines()
        .skip(1)
        .map(tokens)
        .collect()
}

/// Sends the trace while each node restarts in turn. Like a load balancer, it avoids the node that is restarting.
fn replay(more: &str) {
    let trace = trace();
    let policies = format!(
        "[[limit]]\nname = 'tokens'\nkey = ['customer']\ncost = 'tokens'\nwindow = '1d'\nmeter = true\n\
         limit = {{ by = 'customer', values = {{ c0 = 20000 }}, default = 1000000000 }}\n{more}\n\
         [[limit]]\nname = 'calls'\nkey = ['customer']\ncost = 1\nlimit = 1000000\nwindow = '1d'\n{more}"
    );
    let mut dev = start(3, &policies, FILE);
    let mut nodes = [0, 1, 2].map(|it| dev.node(it));
    let (restarting, sent) = (RwLock::new(None), AtomicUsize::new(0));
    let mut post = |turn: usize, path: &str, body: Value| -> Answered {
        until(path, WITHIN, || {
            let avoided = restarting.read();
            let node = (turn + usize::from(*avoided == Some(turn % 3))) % 3;
            let response = nodes[node].post(path, body.to_string());
            response.ok().filter(|it| it.status != 503)
        })
    };
    let mut expected = Sums::new();
    let mut request = |number: usize, [prompt, completion]: [i64; 2]| {
        let customer = format!("c{}", number % 20);
        let estimate = if number.is_multiple_of(7) {
            0
        } else {
            prompt + 200
        };
        let reserved = post(
            number,
            "/v1/reserve",
            json!({"attributes": {"customer": customer, "tokens": estimate}}),
        );
        let [units, refused] = expected.entry(customer).or_default();
        if !reserved.is_allowed() {
            *refused += 1;
            return;
        }
        let id = &reserved.body["id"];
        let response = if number.is_multiple_of(11) {
            post(number + 2, "/v1/refund", json!({"id": id}))
        } else {
            *units += prompt + completion;
            post(
                number + 1,
                "/v1/settle",
                json!({"id": id, "attributes": {"tokens": prompt + completion}}),
            )
        };
        assert!(response.status.is_success(), "{}", response.text);
    };
    for (node, part) in trace.chunks(trace.len().div_ceil(3)).enumerate() {
        thread::scope(|scope| {
            let first = sent.load(Ordering::Relaxed);
            scope.spawn(|| {
                for tokens in part {
                    request(sent.fetch_add(1, Ordering::Relaxed), *tokens);
                }
            });
            until("requests flow", WITHIN, || {
                (sent.load(Ordering::Relaxed) > first + part.len().min(200) / 5).then_some(())
            });
            *restarting.write() = Some(node);
            assert_eq!(dev.stop(node), Some(0));
            restart(&mut dev, node);
            *restarting.write() = None;
        });
    }
    (0..3).for_each(|node| assert_eq!(dev.stop(node), Some(0)));
    assert!(expected.len() == 20 && expected["c0"][1] > 0);
    assert_eq!(reported(&dev), (expected, String::new()));
}

#[test]
#[ignore = "slow"]
fn usage_is_exact_through_a_rolling_restart() {
    replay("");
}

#[test]
#[ignore = "slow"]
fn usage_is_exact_with_a_tolerance() {
    replay("tolerance = 0.05");
}

#[test]
fn each_action_corrects_once() {
    let permits = "[[limit]]\npolicy = 'jobs'\nname = 'jobs'\nkey = ['customer']\nlimit = 5\n\
                   algorithm = 'concurrency'\nttl = '1h'\nmeter = true";
    let mut dev = start(1, &format!("{QUOTA}count = 'failures'\n{permits}"), FILE);
    let mut node = dev.node(0);
    let results = charge(&mut node, ["twice", "success", "failure", "blind"], 5);
    let post = |node: &mut Node, path: &str, body: Value| {
        node.post(&format!("/v1/{path}"), body.to_string()).unwrap()
    };
    let job = post(
        &mut node,
        "acquire",
        json!({"policy": "jobs", "attributes": {"customer": "job"}}),
    );
    for (path, body, status) in [
        ("refund", json!({"id": results[0]["id"]}), 200),
        ("refund", json!({"id": results[0]["id"]}), 409),
        (
            "report",
            json!({"id": results[1]["id"], "outcome": "success"}),
            200,
        ),
        (
            "report",
            json!({"id": results[2]["id"], "outcome": "failure"}),
            200,
        ),
        (
            "refund",
            json!({"attributes": {"customer": "blind"}, "cost": 2}),
            200,
        ),
        (
            "check",
            json!({"attributes": {"customer": "peek"}, "cost": 0}),
            200,
        ),
        ("release", json!({"permit_id": job.body["permit_id"]}), 200),
    ] {
        let response = post(&mut node, path, body);
        assert_eq!(response.status, status, "{path}: {}", response.text);
    }
    for (command, customer) in [
        (
            "overrides set --limit quota --value unlimited customer=vip",
            "vip",
        ),
        ("switch kill on", "free"),
    ] {
        let command = format!("{command} --to {}", dev.urls());
        assert_exit(&dev.folder, &command, 0, "");
        charge(&mut node, [customer], 1);
    }
    dev.stop(0);
    let (sums, warnings) = reported(&dev);
    let units = [
        ("twice", 0),
        ("success", 0),
        ("failure", 5),
        ("blind", 3),
        ("job", 1),
        ("vip", 0),
        ("free", 0),
    ];
    let expected = units.map(|(name, it)| (name.to_owned(), [it, 0]));
    assert_eq!(sums, expected.into());
    assert_eq!(warnings, "");
}

#[test]
fn a_crash_keeps_the_intervals_that_have_ended() {
    let mut dev = start(1, QUOTA, &format!("{FILE}usage_interval = '1s'"));
    charge(&mut dev.node(0), ["a"], 3);
    until("the interval ends", WITHIN, || written(&dev, "usage").pop());
    kill(&dev);
    let path = dev.folder.join("events/n1.jsonl");
    let line = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("{line}{}", &line[..100])).unwrap();
    restart(&mut dev, 0);
    charge(&mut dev.node(0), ["a"], 4);
    dev.stop(0);
    let (sums, warnings) = reported(&dev);
    assert_eq!(sums["a"], [7, 0]);
    assert_eq!(warnings, "");
    let usage = "usage events/n1.jsonl";
    assert_exit(&dev.folder, usage, 0, "n1 crashed between");
}
