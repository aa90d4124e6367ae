//! Compares every counter with a ledger of the acknowledged calls, after overlapping jobs around real stalls (P11).

mod cases;

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{AGREE, until_settled};
use crate::harness::{Answered, Dev, DevOptions, Node, Signal, hold, now, send_signal, until};

/// No key reaches its limit, nothing expires, and a bucket drains far less than one unit.
const POLICIES: &str = r#"limit = [
{ policy = "sliding", name = "units", key = ["k"], limit = 10000000, window = "1h" },
{ policy = "fixed", name = "units", key = ["k"], algorithm = "fixed-window", limit = 10000000, window = "30d" },
{ policy = "log", name = "units", key = ["k"], algorithm = "sliding-log", limit = 10000, window = "1h" },
{ policy = "token", name = "units", key = ["k"], algorithm = "token-bucket", limit = 10, window = "1d", burst = 30000 },
{ policy = "leaky", name = "units", key = ["k"], algorithm = "leaky-bucket", limit = 10, window = "1d", queue = 30000 },
{ policy = "permit", name = "units", key = ["k"], algorithm = "concurrency", limit = 100, ttl = "1h" },
]"#;
const NAMES: [&str; 6] = ["sliding", "fixed", "log", "token", "leaky", "permit"];
const OPTIONS: DevOptions<'_> = DevOptions {
    nodes: 3,
    policies: POLICIES,
    more: &[],
};
const NODES: [usize; 3] = [0, 1, 2];
const STALLS_MS: [u64; 5] = [2_000, 3_000, 9_000, 500, 5_000];
/// The cluster compacts the series of a failover within this time.
const RECOVERY: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// The units that the acknowledged calls have left in each counter.
type Ledger = BTreeMap<Counter, u64>;

#[test]
#[ignore = "long tier"]
fn twenty_stalls_leave_no_counter_wrong_in_silence() {
    let cluster = Dev::start(&OPTIONS);
    let losses = || {
        NODES.map(|number| {
            let metrics = cluster.node(number).get("/metrics").unwrap().text;
            let mut lines = metrics.lines().map(str::to_owned);
            lines.find(|line| line.starts_with("tollgate_lost_adjustments_total"))
        })
    };
    let (mut ledger, mut warned) = (Ledger::new(), 0);
    for round in 0..20 {
        let before = losses();
        let entries = stall_under_load(&cluster, round);
        match losses() == before {
            true => ledger.extend(entries),
            false => warned += 1,
        }
    }
    println!("{} counters; {warned} of 20 stalls warned", ledger.len());
    assert_exact(&cluster, &ledger);
    assert!(warned <= 4);
}

mod upgrade {
    use super::{Dev, NODES, OPTIONS, stall_under_load, until_settled, wrong_counters};
    use crate::harness::{previous_release, tollgate};

    #[test]
    #[ignore = "long tier"]
    fn stalls_leave_no_more_wrong_counters_than_in_the_previous_release() {
        let [alone, mixed] = [0, 2].map(|upgraded| {
            let mut cluster = Dev::start_program(previous_release().as_ref(), &OPTIONS);
            cluster.program = tollgate().get_program().into();
            for number in 0..upgraded {
                cluster.stop(number);
                cluster.restart(number);
                until_settled(&cluster, &NODES);
            }
            let ledger = (0..9).flat_map(|round| stall_under_load(&cluster, round));
            wrong_counters(&cluster, &ledger.collect()).len()
        });
        println!("wrong counters: {alone} in the previous release, {mixed} in a mixed cluster");
        assert!(mixed <= alone);
    }

    #[test]
    #[ignore = "long tier"]
    fn an_upgraded_node_settles_what_the_fallback_of_the_previous_release_has_charged() {
        let mut cluster = Dev::start_program(previous_release().as_ref(), &OPTIONS);
        cluster.program = tollgate().get_program().into();
        cluster.stop(0);
        cluster.restart(0);
        until_settled(&cluster, &NODES);
        let losses = super::cases::finish_at_another_node(&cluster);
        assert_eq!(losses, 0);
    }
}

fn stall_under_load(cluster: &Dev, round: usize) -> Ledger {
    let load = &Jobs {
        round,
        is_over: AtomicBool::new(false),
    };
    let pid = cluster.nodes[round % NODES.len()].pid;
    let mut ledger = Ledger::new();
    thread::scope(|scope| {
        let clients = Vec::from_iter((0..6).map(|client| {
            let node = cluster.node(client % NODES.len());
            scope.spawn(move || load.run(client, node))
        }));
        hold(SECOND);
        send_signal(pid, Signal::Stop);
        hold(Duration::from_millis(STALLS_MS[round % STALLS_MS.len()]));
        send_signal(pid, Signal::Continue);
        hold(3 * SECOND);
        load.is_over.store(true, Ordering::Relaxed);
        for (counter, units) in clients.into_iter().flat_map(|it| it.join().unwrap()) {
            *ledger.entry(counter).or_default() += units;
        }
    });
    until_settled(cluster, &NODES);
    ledger
}

struct Jobs {
    round: usize,
    is_over: AtomicBool,
}

impl Jobs {
    /// Keeps twenty jobs open, and ends them in random order. Returns what each has used.
    fn run(&self, client: usize, mut node: Node) -> Vec<(Counter, u64)> {
        let mut draws = 0..;
        let mut random = |bound: usize| {
            let hasher = BuildHasherDefault::<DefaultHasher>::new();
            let hash = hasher.hash_one((self.round, client, draws.next()));
            usize::try_from(hash % bound as u64).unwrap()
        };
        let (mut open, mut ended) = (Vec::new(), Vec::new());
        loop {
            let is_over = self.is_over.load(Ordering::Relaxed);
            if !is_over {
                let key = format!("{}-{}", self.round, random(8));
                let counter = Counter::new(NAMES[random(NAMES.len())], key);
                open.push((counter.reserve(&mut node, 40), counter));
            } else if open.is_empty() {
                return ended;
            }
            if is_over || open.len() > 20 {
                let (admission, counter) = open.swap_remove(random(open.len()));
                let actual = [0, 3, 5, 7, 9, 45][random(6)] * u64::from(counter.policy != "permit");
                finish(&mut node, &admission, actual);
                ended.push((counter, actual));
            }
            hold(Duration::from_millis(30));
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Counter {
    policy: &'static str,
    key: String,
}

impl Counter {
    const fn new(policy: &'static str, key: String) -> Self {
        Self { policy, key }
    }

    /// Reserves units, or takes one permit.
    fn reserve(&self, node: &mut Node, units: u64) -> Answered {
        let (path, cost) = match self.policy {
            "permit" => ("/v1/acquire", 1),
            _ => ("/v1/reserve", units),
        };
        let body = json!({ "policy": self.policy, "attributes": { "k": self.key }, "cost": cost });
        let admission = node.post(path, body.to_string()).unwrap();
        assert!(admission.is_allowed(), "{}", admission.text);
        admission
    }

    fn read(&self, node: &mut Node) -> Value {
        let Self { policy, key } = self;
        let path = format!("/v1/keys?policy={policy}&limit=units&attr.k={key}");
        until("the owner responds", AGREE, || {
            Some(node.get(&path).ok()?.body).filter(|body| body["used"].is_u64())
        })
    }
}

/// Releases, refunds or settles an admission. Repeats the call after a 503.
fn finish(node: &mut Node, admission: &Answered, actual: u64) {
    let (id, permit) = (&admission.body["id"], &admission.body["permit_id"]);
    let (path, body) = match actual {
        _ if permit.is_string() => ("/v1/release", json!({ "permit_id": permit })),
        0 => ("/v1/refund", json!({ "id": id })),
        _ => ("/v1/settle", json!({ "id": id, "cost": actual })),
    };
    let response = until(path, AGREE, || {
        Some(node.post(path, body.to_string()).unwrap()).filter(|it| it.status != 503)
    });
    assert_eq!(response.status, 200, "{}", response.text);
}

#[track_caller]
fn assert_exact(cluster: &Dev, ledger: &Ledger) {
    let wrong = wrong_counters(cluster, ledger);
    assert!(wrong.is_empty(), "{} are wrong: {wrong:?}", wrong.len());
}

/// Describes the counters that still differ from the ledger after [`RECOVERY`].
fn wrong_counters(cluster: &Dev, ledger: &Ledger) -> Vec<String> {
    let (mut node, start) = (cluster.node(0), now());
    loop {
        hold(3 * SECOND);
        let wrong = Vec::from_iter(ledger.iter().filter_map(|(counter, &expected)| {
            let used = counter.read(&mut node)["used"].as_u64().unwrap();
            let Counter { policy, key } = counter;
            // A bucket keeps the fraction of a unit that may have drained before a refund.
            let rounding = u64::from(matches!(*policy, "token" | "leaky"));
            let is_wrong = !(expected..=expected + rounding).contains(&used);
            is_wrong.then(|| format!("{policy}/{key} has {used}, not {expected}"))
        }));
        if wrong.is_empty() || start.elapsed() > RECOVERY {
            return wrong;
        }
    }
}
