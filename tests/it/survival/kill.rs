//! P2: a crash loses at most what was not yet replicated.

use std::time::Duration;

use super::{
    cluster,
    load::{End, Load, Sent},
    owner_of, used,
};
use crate::harness::{Signal, now, send_signal, until};

const LIMIT: u64 = 1000;
/// What is used when the owner is killed.
const USED: u64 = 900;
/// Units that may be unsent: a thirty-second of the limit.
const UNSENT: u64 = LIMIT / 32;
/// How long a charge waits at most until it is sent.
const INTERVAL: Duration = Duration::from_millis(250);
/// Checks a second.
const RATE: u32 = 150;

#[test]
#[ignore = "long tier"]
fn a_killed_owner_takes_no_more_with_it_than_it_had_not_replicated() {
    kill_owner_of(5, 0, Survivors::Majority);
}

/// The only other node is entry, standby and next owner.
#[test]
#[ignore = "long tier"]
fn nor_does_one_of_two() {
    kill_owner_of(2, 1, Survivors::Majority);
}

/// The lowest id wins a tie, so `n2` marks its responses but keeps the count.
#[test]
#[ignore = "long tier"]
fn nor_does_the_first_of_two() {
    kill_owner_of(2, 0, Survivors::Minority);
}

#[derive(Clone, Copy, PartialEq)]
enum Survivors {
    Majority,
    Minority,
}

fn kill_owner_of(nodes: u16, number: usize, survivors: Survivors) {
    let cluster = cluster(nodes, LIMIT, "1h");
    let nodes = usize::from(nodes);
    let is_minority = survivors == Survivors::Minority;
    let owner = format!("n{}", number + 1);
    let client = (0..=255)
        .map(|host| format!("192.0.2.{host}"))
        .find(|client| owner_of(&cluster, 0, client).unwrap() == owner)
        .unwrap();
    let others: Vec<_> = (0..nodes).filter(|other| *other != number).collect();
    let urls: Vec<_> = others
        .iter()
        .map(|other| cluster.nodes[*other].http.clone())
        .collect();
    let key = client.clone();
    let load = Load::start(&urls, RATE, move |_| key.clone());
    until("900 are used", Duration::from_secs(60), || {
        let admitted = |sent: &[Sent]| sent.iter().filter(|one| one.is_admitted()).count();
        let admitted = load.so_far(admitted);
        (u64::try_from(admitted).unwrap() >= USED).then_some(())
    });
    let killed = now();
    send_signal(cluster.nodes[number].pid, Signal::Kill);
    let dead = now();
    for other in &others {
        cluster.until_seen(
            *other,
            "the owner is gone",
            Duration::from_secs(15),
            |seen| seen.active().len() == nodes - 1,
        );
    }
    until("the new owner refuses", Duration::from_secs(60), || {
        let refused =
            |one: &Sent| matches!(&one.end, End::Refused(said) if said.degraded == is_minority);
        let last = |sent: &[Sent]| {
            sent.last_chunk::<20>()
                .is_some_and(|it| it.iter().all(refused))
        };
        load.so_far(last).then_some(())
    });
    let sent = load.end();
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
    let faulty = super::load::faulty(&sent);
    assert!(faulty.is_empty(), "{}: {:?}", faulty.len(), faulty[0]);
}
