//! P2: a crash loses at most what was not yet replicated.

use std::time::Duration;

use super::{AGREE, owner_of, per_ip, used};
use crate::harness::{Dev, DevOptions, Load, Sent, Signal, now, send_signal};

const LIMIT: u64 = 1000;
/// The units used when the owner is killed.
const USED: u64 = 900;
/// The units that may be unreplicated.
const UNSENT: u64 = LIMIT / 32;
/// The maximum replication delay.
const INTERVAL: Duration = Duration::from_millis(250);
/// Checks a second.
const RATE: u64 = 150;

#[test]
#[ignore = "long tier"]
fn a_killed_owner_loses_only_unreplicated_counts() {
    kill_owner_of(5, 0, Survivors::Majority);
}

/// The only other node is entry, standby and next owner.
#[test]
#[ignore = "long tier"]
fn killing_one_of_two_nodes_loses_only_unreplicated_counts() {
    kill_owner_of(2, 1, Survivors::Majority);
}

/// The lowest id wins a tie, so `n2` marks its responses but keeps the count.
#[test]
#[ignore = "long tier"]
fn killing_the_lowest_id_of_two_loses_only_unreplicated_counts() {
    kill_owner_of(2, 0, Survivors::Minority);
}

#[derive(Clone, Copy, PartialEq)]
enum Survivors {
    Majority,
    Minority,
}

fn kill_owner_of(nodes: u16, number: usize, survivors: Survivors) {
    let cluster = Dev::start(&DevOptions {
        nodes,
        policies: &per_ip(LIMIT, "1h"),
        more: &[],
    });
    let nodes = usize::from(nodes);
    let is_minority = survivors == Survivors::Minority;
    let owner = format!("n{}", number + 1);
    let client = (0..=255)
        .map(|host| format!("192.0.2.{host}"))
        .find(|client| owner_of(&cluster, 0, client).unwrap() == owner)
        .unwrap();
    let others: Vec<_> = (0..nodes).filter(|other| *other != number).collect();
    let key = client.clone();
    let load = Load::with_failover(&cluster, others.clone(), RATE, move |_| key.clone());
    load.until("900 are used", |it| it.sum(|key| key.admitted) >= USED);
    let killed = now();
    send_signal(cluster.nodes[number].pid, Signal::Kill);
    let dead = now();
    for other in &others {
        cluster.until_seen(*other, "the owner is gone", AGREE, |seen| {
            seen.active().len() == nodes - 1
        });
    }
    let is_refused = |one: &Sent| !one.is_admitted() && one.is_degraded() == is_minority;
    load.until("the new owner refuses", |it| {
        it.sent.iter().rev().take(20).all(is_refused)
    });
    let totals = load.finish();
    let sent = &totals.sent;
    let count = |is: &dyn Fn(&Sent) -> bool| {
        u64::try_from(sent.iter().filter(|one| is(one)).count()).unwrap()
    };
    let admitted = count(&Sent::is_admitted);
    let in_flight = count(&|one| one.at < dead && one.at + one.took > killed);
    let before = |one: &Sent| one.at + one.took > killed - INTERVAL && one.at < dead;
    let interval = count(&|one| one.is_admitted() && before(one));
    let degraded = count(&|one| one.is_admitted() && one.is_degraded() && !is_minority);
    let (least, most) = (LIMIT - in_flight, LIMIT + UNSENT + interval + degraded);
    println!(
        "killed owner of {nodes}: {admitted} admitted of {LIMIT}, within {least} and {most}: {in_flight} in \
         flight, {interval} admitted in one interval, {degraded} degraded; {} counted",
        used(&cluster, others[0], &client)
    );
    assert!((least..=most).contains(&admitted), "{admitted}");
    totals.assert_all_decided();
}
