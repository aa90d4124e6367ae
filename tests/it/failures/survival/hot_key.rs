//! Flooding a key through another node barely affects its owner or other keys.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tollgate_ratelimit::{Check, Client, ClientConfig, Credentials, Pairs, Subject, Trust};

use super::{AGREE, cluster, owner_of};
use crate::harness::{Dev, Load, Node, now};

const LIMIT: u64 = 100;
/// Checks of the hot key per second.
const FLOOD: u32 = 9_000;
const SECONDS: u32 = 6;
/// Checks a second of other keys.
const OTHERS: u64 = 100;
/// The bound on forwarded checks of a key that is already exhausted. The negative cache needs one a second.
const FEW: u64 = 100;

/// The value of the series with this name and labels.
fn metric(node: &mut Node, line: &str) -> u64 {
    let text = node.get("/metrics").unwrap().text;
    let value = text.lines().find_map(|one| one.strip_prefix(line));
    value.map_or(0, |value| value.trim().parse().unwrap())
}

/// Connects a QUIC client to a node.
async fn client(cluster: &Dev, number: usize) -> Client {
    let read = |name: &str| std::fs::read(cluster.folder.join(name)).unwrap();
    let trust = Trust::from_pem(&read("authority.pem")).unwrap();
    let address = cluster.nodes[number].quic.parse().unwrap();
    let mut config = ClientConfig::new("dev", vec![address], trust);
    let credentials = Credentials::from_pem(&read("client.pem"), &read("client.key"));
    config.credentials = Some(credentials.unwrap());
    // A brief stall of the host would exceed the default deadline.
    config.deadline = AGREE;
    let client = Client::start(config).unwrap();
    client.connected(AGREE).await.unwrap();
    client
}

/// The result of the flood.
#[derive(Debug, Default)]
struct Flood {
    asked: AtomicU64,
    admitted: AtomicU64,
    /// The number of failed checks, by error.
    failed: Mutex<BTreeMap<String, u64>>,
}

async fn flood(cluster: &Dev, number: usize, ip: &str, seconds: u32, tally: &Arc<Flood>) {
    let client = Arc::new(client(cluster, number).await);
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let mut checks = tokio::task::JoinSet::new();
    for _ in 0..seconds * 1_000 {
        ticks.tick().await;
        for _ in 0..FLOOD / 1_000 {
            let (client, tally, ip) = (Arc::clone(&client), Arc::clone(tally), ip.to_owned());
            checks.spawn(async move {
                let check = Check {
                    subject: Subject::Policy {
                        name: "default".into(),
                        attributes: Pairs::from_iter([("ip", &*ip)]),
                    },
                    cost: 1,
                    peek: false,
                };
                tally.asked.fetch_add(1, Ordering::Relaxed);
                match client.check(&check).await {
                    Ok(answer) if answer.is_allowed() => {
                        tally.admitted.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(_refused) => {}
                    Err(error) => {
                        let mut failed = tally.failed.lock().unwrap();
                        *failed.entry(error.to_string()).or_default() += 1;
                    }
                }
            });
        }
        while checks.try_join_next().is_some() {}
    }
    checks.join_all().await;
}

fn run_flood(cluster: &Dev, number: usize, ip: &str, seconds: u32) -> Arc<Flood> {
    let tally = Arc::new(Flood::default());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let flooding = async {
        let patience = Duration::from_secs(120);
        tokio::time::timeout(patience, flood(cluster, number, ip, seconds, &tally)).await
    };
    runtime.block_on(flooding).expect("the flood has hung");
    assert_eq!(*tally.failed.lock().unwrap(), BTreeMap::new());
    tally
}

#[test]
#[ignore = "long tier"]
fn a_flooded_key_is_refused_at_the_entry_node() {
    let cluster = cluster(3, LIMIT, "1h");
    let ip = "192.0.2.44";
    let owner = owner_of(&cluster, 0, ip).unwrap();
    let owner: usize = owner[1..].parse::<usize>().unwrap() - 1;
    let entry = (owner + 1) % 3;
    let others = |number: u64| format!("10.{}.{}.1", number / 250 % 250, number % 250);
    let quiet = Load::with_failover(&cluster, [entry], OTHERS, others);
    quiet.until("three seconds of checks", |it| {
        it.sent.len() as u64 > 3 * OTHERS
    });
    let quiet = quiet.finish();
    let decided = "tollgate_owner_checks_total{outcome=\"decided\"} ";
    let cached = "tollgate_limit_checks_total{policy=\"default\",limit=\"per-ip\",outcome=\"refused\",decided_by=\"cached\"} ";
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    // How many checks are in flight at the first refusal depends on the host, so forwards count only after that.
    assert_eq!(count(&run_flood(&cluster, entry, ip, 1).admitted), LIMIT);
    let metrics = || {
        [(owner, decided), (entry, cached)]
            .map(|(node, line)| metric(&mut cluster.node(node), line))
    };
    let before = metrics();
    let load = Load::with_failover(&cluster, [entry], OTHERS, move |number| {
        format!("11.{}.{}.1", number / 250 % 250, number % 250)
    });
    let started = now();
    let tally = run_flood(&cluster, entry, ip, SECONDS);
    let took = started.elapsed();
    let totals = load.finish();
    // The look-ups below also ask the owner.
    let after = metrics();
    // The owner also owns some of the other keys.
    let others_there = totals
        .keys
        .keys()
        .filter(|ip| owner_of(&cluster, entry, ip).as_deref() == Some(&format!("n{}", owner + 1)))
        .count();
    let [forwards, known] = [0, 1].map(|index| after[index] - before[index]);
    let forwards = forwards.saturating_sub(u64::try_from(others_there).unwrap());
    println!(
        "hot key: {} asked in {took:?}, {} admitted, {forwards} forwarded, \
         {known} refused where they were asked ({} in a thousand); p99 of other keys {:?}, {:?} without it",
        count(&tally.asked),
        count(&tally.admitted),
        known * 1_000 / count(&tally.asked),
        totals.quantile(990),
        quiet.quantile(990),
    );
    assert_eq!(count(&tally.admitted), 0);
    assert!(forwards <= FEW, "{forwards} forwarded");
    assert!(known + FEW >= count(&tally.asked), "{known}");
    totals.assert_all_decided();
}
