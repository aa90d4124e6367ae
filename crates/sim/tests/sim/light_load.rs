//! An idle or lightly loaded cluster sends few packets, and still replicates and notices faults in time.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;
use tollgate_limit::Receipt;
use tollgate_node::{Clock as _, Node, Timeouts};
use tollgate_sim::{
    LinkConditions, Process, Simulation,
    rig::{Rig, Seat, Settings},
};

use crate::{
    asking::{HOUR, act, ask, limit, reserve, settling, window},
    cluster::{Cluster, wait_until},
    deploys::separate,
};

/// So many that a charge of one unit is not urgent.
const UNITS: u64 = 1_000_000;
/// A check gets those whose attributes it has.
const LIMITS: [&str; 3] = ["user", "team", "address"];
const SECOND: Duration = Duration::from_secs(1);
/// The index of the node that can stall.
const STALLED: usize = 2;
/// The keys that are spent during each stall.
const SPENT: usize = 4;

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn run<T>(scenario: impl AsyncFnOnce(&Cluster, &Process) -> T) -> T {
    let run = Simulation::run_with_process(131, async |simulation, process| {
        let settings = Settings {
            limits: Vec::from(LIMITS.map(|name| limit(name, UNITS, window(HOUR)))),
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.start_all(2).unwrap();
        let context = process.handle().enter();
        rig.start(Seat(3)).unwrap();
        drop(context);
        sleep(15 * SECOND).await;
        let nodes = rig.nodes().into_iter().map(|(_, node)| node).collect();
        scenario(&Cluster { rig, nodes }, process).await
    });
    run.unwrap().output
}

/// Charges a key of each node in turn through the first node, a different one each time.
fn start_load(cluster: &Cluster, rate: u32) {
    let keys =
        Vec::from_iter((0..300).map(|number| cluster.value_at(number % 3, "user", 100 * number)));
    let entry = Arc::clone(&cluster.nodes[0]);
    tokio::spawn(async move {
        for key in keys.into_iter().cycle() {
            tokio::spawn(is_admitted_unmarked(Arc::clone(&entry), key, 1));
            sleep(SECOND / rate).await;
        }
    });
}

async fn is_admitted_unmarked(node: Arc<Node>, key: String, units: u64) -> bool {
    let decision = ask(&node, &[("user", &key)], units).await;
    decision.is_allowed() && !decision.is_degraded()
}

/// Spends keys through the first node, all through a stall of their owner. Meanwhile the owner's own clients check them
/// too. Returns how many of those checks the owner admits again, unmarked, when it resumes.
async fn readmitted(
    cluster: &Cluster,
    process: &Process,
    stall: Duration,
    first_key: usize,
) -> usize {
    let check_all = async {
        let mut checks = Vec::new();
        for number in 0..SPENT {
            let key = cluster.value_at(STALLED, "user", first_key + 100 * number);
            let [entry, owner] = [0, STALLED].map(|node| Arc::clone(&cluster.nodes[node]));
            let retry = process
                .handle()
                .spawn(is_admitted_unmarked(owner, key.clone(), UNITS));
            let spend =
                tokio::spawn(
                    async move { ask(&entry, &[("user", &key)], UNITS).await.is_allowed() },
                );
            checks.push((spend, retry));
            sleep(stall / 5).await;
        }
        checks
    };
    let ((), checks) = tokio::join!(biased; process.stall(stall), check_all);
    let mut count = 0;
    for (spend, retry) in checks {
        let is_readmitted = retry.await.unwrap();
        count += usize::from(spend.await.unwrap() && is_readmitted);
    }
    count
}

/// The 50 ms heartbeat reveals every stall of over 300 ms, whenever it begins. Shorter ones need not be marked.
#[test]
fn stalls_under_light_load_admit_no_more_unmarked() {
    const STALLS_MS: [u64; 6] = [100, 200, 310, 400, 500, 1_000];
    const PHASES: u64 = 6;
    for rate in [20, 200] {
        let counts = run(async |cluster, process| {
            start_load(cluster, rate);
            let mut counts = STALLS_MS.map(|_| 0);
            let mut first_key = 1_000_000;
            for (count, stall) in counts.iter_mut().zip(STALLS_MS) {
                for phase in 0..PHASES {
                    sleep(millis(2_000 + 43 * phase)).await;
                    first_key += 1_000;
                    *count += readmitted(cluster, process, millis(stall), first_key).await;
                }
            }
            counts
        });
        assert_eq!(counts[2..], [0; 4], "at {rate} a second: {counts:?}");
    }
}

#[test]
fn every_change_is_replicated_within_a_second() {
    for rate in [20, 200] {
        run(async |cluster, _| {
            let entry = &cluster.nodes[0];
            let replicas = || {
                cluster.nodes[1..]
                    .iter()
                    .map(|node| node.snapshot().store.remote)
                    .sum::<u64>()
            };
            let start = entry.now();
            let mut charged_at = Vec::new();
            for tick in 0..3_600_u64 {
                if tick % (1_000 / rate) == 0 && tick < 2_500 {
                    let key = cluster.value_at(0, "user", 100 * charged_at.len());
                    assert!(is_admitted_unmarked(Arc::clone(entry), key, 1).await);
                    charged_at.push(entry.now().saturating_sub(start).ceil_millis());
                }
                sleep(millis(1)).await;
                // The network and the timers add a few milliseconds.
                let now = entry.now().saturating_sub(start).ceil_millis();
                let due = charged_at.iter().filter(|at| **at + 1_005 <= now).count();
                assert!(
                    replicas() >= due as u64,
                    "{} of {due} at {now} ms",
                    replicas()
                );
            }
        });
    }
}

/// A forwarded check takes three packets: the request, the response and its immediate acknowledgement.
#[test]
fn a_quiet_cluster_sends_few_packets() {
    for (rate, most) in [(0, 15), (20, 66), (200, 385)] {
        let per_second = run(async |cluster, _| {
            if rate > 0 {
                start_load(cluster, rate);
            }
            let sent = || cluster.rig.network().trace().sent();
            let before = sent();
            sleep(10 * SECOND).await;
            (sent() - before) / 10
        });
        assert!(per_second <= most, "{per_second} at {rate} checks a second");
    }
}

/// The packets for every hundred calls, when the nodes take turns to get 60 a second.
fn packets_per_hundred(call: impl AsyncFn(&Arc<Node>, &str)) -> u64 {
    run(async |cluster, _| {
        let sent = || cluster.rig.network().trace().sent();
        let before = sent();
        for (number, node) in (0..1_200).zip(cluster.nodes.iter().cycle()) {
            let key = format!("v{number}");
            tokio::join!(biased; call(node, &key), sleep(SECOND / 60));
        }
        (sent() - before) / 12
    })
}

/// Each remote owner costs three packets. Three limits have 1.4 remote owners on average, which makes 422.
#[test]
fn a_check_of_three_limits_sends_little_but_its_requests() {
    let packets = packets_per_hundred(async |node, key| {
        assert!(
            ask(node, &LIMITS.map(|name| (name, key)), 1)
                .await
                .is_allowed()
        );
    });
    assert!((422..=495).contains(&packets), "{packets}");
}

/// The check, the claim of its ID and the settlement each have a remote owner two times in three, which makes 600. In
/// packets of its own, the claim's replica would add 200.
#[test]
fn the_replica_of_a_claim_mostly_shares_a_packet() {
    let packets = packets_per_hundred(async |node, key| {
        let decision = reserve(node, &[("user", key)], 2).await;
        let receipt = Receipt::of(&decision, node.clock().unix_seconds(node.now()));
        act(node, &receipt, settling(1)).await.unwrap();
    });
    assert!((600..=720).contains(&packets), "{packets}");
}

/// With 2% loss, 4% of the checks lose their request or their response. Most get it again before they would fail over.
#[test]
fn a_lost_packet_is_soon_repeated() {
    let slow = run(async |cluster, _| {
        let network = cluster.rig.network();
        network.set_conditions(LinkConditions {
            loss_per_mille: 20,
            ..LinkConditions::default()
        });
        let mut slow = 0;
        for number in 0..1_000 {
            let key = cluster.value_at(1, "user", 100 * number);
            let start = network.now();
            let decision = ask(&cluster.nodes[0], &[("user", &key)], 1).await;
            assert!(decision.is_allowed());
            slow += usize::from(network.now() - start > millis(20));
            sleep(millis(30)).await;
        }
        slow
    });
    assert!(slow <= 15, "{slow} of 1,000 checks took over 20 ms");
}

/// Pings are rare on an idle node, so a missed gossip probe has to start them.
#[test]
fn an_idle_node_soon_notices_that_it_is_cut_off() {
    for phase in 0..16 {
        let took = run(async |cluster, _| {
            sleep(millis(315 * phase)).await;
            let (network, node) = (cluster.rig.network(), &cluster.nodes[0]);
            for peer in [1, 2] {
                network.block_both(cluster.address(0), cluster.address(peer));
            }
            let start = network.now();
            wait_until("the minority", || node.status().minority).await;
            network.now() - start
        });
        assert!(took <= millis(2_300), "{took:?} in phase {phase}");
    }
}

/// The longest that a node takes to notice that it is in the largest possible minority.
fn time_to_notice_minority(nodes: u8, checks_a_second: u32, seed: u64) -> Duration {
    let run = Simulation::run(seed, async |simulation| {
        let settings = Settings {
            limits: vec![limit("user", UNITS, window(HOUR))],
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.start_all(nodes).unwrap();
        sleep(20 * SECOND + millis(170 * seed)).await;
        let seats = Vec::from_iter(1..=nodes);
        let (minority, majority) = seats.split_at(usize::from(nodes - 1) / 2);
        let minority_nodes = Vec::from_iter(minority.iter().map(|it| rig.node(Seat(*it)).unwrap()));
        for node in minority_nodes.iter().filter(|_| checks_a_second > 0) {
            let node = Arc::clone(node);
            tokio::spawn(async move {
                for key in 0..u32::MAX {
                    ask(&node, &[("user", &key.to_string())], 1).await;
                    sleep(SECOND / checks_a_second).await;
                }
            });
        }
        separate(&rig, minority, majority);
        let start = rig.network().now();
        let have_noticed = || minority_nodes.iter().all(|node| node.status().minority);
        wait_until("the minority", have_noticed).await;
        rig.network().now() - start
    });
    run.unwrap().output
}

/// A check that is forwarded to the other side reveals the split. An idle node needs a probe or a ping to go there.
fn assert_minority_notices(nodes: u8, seeds: u64) {
    for seed in 0..seeds {
        let [busy, idle] = [20, 0].map(|rate| time_to_notice_minority(nodes, rate, seed));
        assert!(
            busy <= 2 * SECOND && idle <= 5 * SECOND,
            "{busy:?}, {idle:?} with seed {seed}"
        );
    }
}

#[test]
fn two_of_five_notice_a_split_in_time() {
    assert_minority_notices(5, 4);
}

#[test]
#[ignore = "long tier"]
fn five_of_eleven_notice_a_split_in_time() {
    assert_minority_notices(11, 8);
}
