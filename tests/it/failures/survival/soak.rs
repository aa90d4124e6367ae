//! Nothing leaks under steady load while one node is killed every minute. The other nodes' memory and open files stay
//! level, and no count or permit remains at the end.
//!
//! The default run takes a minute. The command
//! `SOAK_MINUTES=10 SOAK_RATE=9000 cargo test --release --test it soak -- --ignored --nocapture`
//! runs longer, at half the capacity of two cores.

use std::{
    collections::VecDeque,
    fs,
    process::{Child, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use serde_json::{Value, json};

use super::{AGREE, per_ip, until_settled};
use crate::harness::{
    Dev, DevOptions, Node, Signal, now, resident_bytes, send_signal, tollgate, until,
};

const MINUTE: Duration = Duration::from_secs(60);
/// Checks a second, unless `SOAK_RATE` is set.
const RATE: u32 = 1_000;
/// The load cycles through this many clients, so their counters keep expiring.
const CLIENTS: u32 = 20_000;
const WINDOW: &str = "5s";
/// A concurrency limit that runs alongside the rate limit.
const PERMITS: &str = r#"
[[limit]]
policy = "jobs"
name = "at-once"
key = ["job"]
algorithm = "concurrency"
limit = 10
ttl = "5s"
"#;
const JOBS: usize = 500;
/// Permits that one client holds at once.
const HELD: usize = 50;
/// One in this many permits is left to expire.
const FORGOTTEN: usize = 4;
/// When, within each minute, the node is killed and restarted.
const KILLED: Duration = Duration::from_secs(8);
const BACK: Duration = Duration::from_secs(14);
/// The percentage by which memory may grow from the middle third of the run to the last, beyond a fixed allowance.
const MORE: u64 = 5;
const PAGES: u64 = 1 << 20;
/// The allowance for briefly open files, such as a replaced connection or a watched file.
const FILES: usize = 8;

/// One node's resource use.
#[derive(Clone, Copy, Debug)]
struct Use {
    bytes: u64,
    files: usize,
}

#[test]
#[ignore = "long tier"]
fn memory_and_open_files_do_not_grow() {
    let (minutes, rate) = (setting("SOAK_MINUTES", 1), setting("SOAK_RATE", RATE));
    let mut cluster = Dev::start(&DevOptions {
        nodes: 3,
        policies: &(per_ip(1_000, WINDOW) + PERMITS),
        more: &[],
    });
    // Clients avoid the third node, which is the one that is killed.
    let urls = [0, 1].map(|node: usize| cluster.nodes[node].http.clone());
    let loads = urls
        .each_ref()
        .map(|url| start_bench(url, rate / 2, minutes));
    let jobs = urls.each_ref().map(|url| Jobs::start(url));
    let begun = now();
    let mut uses: Vec<(Duration, [Use; 2])> = Vec::new();
    for minute in 0..minutes {
        let since = MINUTE * minute;
        watch(&cluster, (begun, since + KILLED), &mut uses);
        send_signal(cluster.nodes[2].pid, Signal::Kill);
        watch(&cluster, (begun, since + BACK), &mut uses);
        cluster.restart(2);
        watch(&cluster, (begun, since + MINUTE), &mut uses);
    }
    for load in loads {
        let output = load.wait_with_output().unwrap();
        // The load fails on a closed connection, or on a response that is not a decision.
        assert!(output.status.success(), "{output:?}");
        let found: Value = serde_json::from_slice(&output.stdout).unwrap();
        println!("soak: {found}");
        let most = u64::from(rate / 2 * minutes * 60 + 1);
        assert!(found["answered"].as_u64().unwrap() <= most, "{found}");
    }
    for jobs in jobs {
        println!("soak: {} permits", jobs.end());
    }
    let counts = |number| cluster.node(number).metric("tollgate_store_keys");
    assert!((0..3).all(|number| counts(number) > 0), "nothing to leak");
    until_settled(&cluster, &[0, 1, 2]);
    until("no count is left", AGREE, || {
        (0..3).all(|number| counts(number) == 0).then_some(())
    });
    let length = MINUTE * minutes;
    for node in 0..2 {
        let third = |from: u32| {
            let within = length * from / 3..length * (from + 1) / 3;
            let its = uses.iter().filter(|(at, _)| within.contains(at));
            its.map(|(_, uses)| uses[node]).collect::<Vec<_>>()
        };
        let (middle, last) = (third(1), third(2));
        let bytes = |uses: &[Use]| {
            let sum: u64 = uses.iter().map(|it| it.bytes).sum();
            sum / u64::try_from(uses.len()).unwrap()
        };
        let files = |uses: &[Use]| uses.iter().map(|it| it.files).max().unwrap();
        println!(
            "n{}: {} KiB and {} files, then {} KiB and {} files",
            node + 1,
            bytes(&middle) >> 10,
            files(&middle),
            bytes(&last) >> 10,
            files(&last)
        );
        let most = bytes(&middle) * (100 + MORE) / 100 + PAGES;
        assert!(bytes(&last) <= most, "memory grows: {uses:?}");
        assert!(
            files(&last) <= files(&middle) + FILES,
            "files leak: {uses:?}"
        );
    }
}

/// `tollgate bench` on one node.
fn start_bench(url: &str, rate: u32, minutes: u32) -> Child {
    let (rate, seconds, clients) = (
        rate.to_string(),
        (minutes * 60).to_string(),
        CLIENTS.to_string(),
    );
    let load = [
        "--rate",
        &rate,
        "--seconds",
        &seconds,
        "--clients",
        &clients,
    ];
    let mut bench = tollgate();
    bench.args(["bench", "--json", "--to", url]).args(load);
    bench.stdout(Stdio::piped()).spawn().unwrap()
}

/// A client that acquires permits and releases most of them.
struct Jobs {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Jobs {
    fn start(url: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (ended, mut node) = (Arc::clone(&stop), Node::new(url));
        let thread = thread::spawn(move || {
            let (mut held, mut taken) = (VecDeque::new(), 0);
            while !ended.load(Ordering::Relaxed) {
                let job = json!({ "policy": "jobs", "attributes": { "job": format!("job-{}", taken % JOBS) } });
                let permit = node.post("/v1/acquire", job.to_string()).unwrap();
                assert!(permit.is_allowed(), "{}", permit.text);
                taken += 1;
                if taken % FORGOTTEN > 0 {
                    held.push_back(json!({ "permit_id": permit.body["permit_id"] }));
                }
                if held.len() > HELD {
                    let permit = held.pop_front().unwrap().to_string();
                    let released = node.post("/v1/release", permit).unwrap();
                    assert_eq!(released.status, 200, "{}", released.text);
                }
                pause();
            }
            taken
        });
        Self { stop, thread }
    }

    /// Returns the number of permits acquired.
    fn end(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Paces the jobs at a hundred a second.
#[expect(
    clippy::disallowed_methods,
    reason = "the pace of a load is no wait for a condition"
)]
fn pause() {
    thread::sleep(Duration::from_millis(10));
}

#[expect(
    clippy::disallowed_methods,
    reason = "a test has no other configuration"
)]
fn setting(name: &str, otherwise: u32) -> u32 {
    let value = std::env::var(name).ok();
    value.map_or(otherwise, |value| value.parse().unwrap())
}

/// Samples the resource use of the first two nodes a few times a second.
fn watch(
    cluster: &Dev,
    (begun, end): (std::time::Instant, Duration),
    uses: &mut Vec<(Duration, [Use; 2])>,
) {
    until("the time has passed", end + MINUTE, || {
        let at = begun.elapsed();
        let due = uses
            .last()
            .map_or(Duration::ZERO, |(last, _)| *last + MINUTE / 240);
        if at >= due {
            let of = |node: usize| Use {
                bytes: resident_bytes(cluster.nodes[node].pid).unwrap_or_default(),
                files: fs::read_dir(format!("/proc/{}/fd", cluster.nodes[node].pid))
                    .map_or(0, Iterator::count),
            };
            uses.push((at, [of(0), of(1)]));
        }
        (at >= end).then_some(())
    });
}
