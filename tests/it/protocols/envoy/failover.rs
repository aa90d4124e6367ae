//! Two real Envoys at their default 20 ms timeout while the key's owner fails.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use super::{
    PATIENCE,
    gateway::{Gateway, Recipe, documented_limits},
    start_with,
};
use crate::harness::{Answered, Dev, Signal, send_signal, until};

const LIMIT: usize = 1000;
const REQUESTS: usize = 5000;
const CLIENTS: usize = 8;

/// Sends [`REQUESTS`] at about 400 a second. `faults` gets a function that waits for a number of them.
fn load(gateways: &[Gateway; 2], path: &str, faults: impl FnOnce(&dyn Fn(usize))) -> Vec<Answered> {
    let sent = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let clients: [_; CLIENTS] = std::array::from_fn(|number| {
            scope.spawn(move || {
                let (mut client, mut answers) = (gateways[number % 2].client(), Vec::new());
                until("all requests are sent", PATIENCE, || {
                    answers.push(client.get(path).unwrap());
                    sent.fetch_add(1, Relaxed);
                    (answers.len() == REQUESTS / CLIENTS).then_some(())
                });
                answers
            })
        });
        faults(&|count| {
            until("the load advances", PATIENCE, || {
                (sent.load(Relaxed) >= count).then_some(())
            });
        });
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    })
}

#[test]
#[ignore = "long tier"]
#[expect(clippy::print_stdout, reason = "reports the measured figures")]
fn envoy_gets_its_answers_in_20_ms_while_the_owner_is_killed_restarted_and_paused() {
    let mut cluster = start_with(
        Dev::start_alone,
        3,
        &documented_limits().replace("remote_address", "path"),
        &[],
    );
    let gateways = [0, 1]
        .map(|number| Gateway::start(Recipe::new(&cluster.nodes[number]).by_path().impatient()));
    let mut node = cluster.node(0);
    let owned = (0..1000)
        .map(|number| format!("/livez?{number}"))
        .filter(|path| {
            let key = format!("/v1/keys?domain=site&entry.path={path}");
            node.get(&key).unwrap().body["owner"] == "n3"
        });
    let paths: Vec<_> = owned.take(3).collect();
    let killed = load(&gateways, &paths[0], |after| {
        after(LIMIT / 2);
        send_signal(cluster.nodes[2].pid, Signal::Kill);
    });
    let restarted = load(&gateways, &paths[1], |after| {
        after(LIMIT / 10);
        cluster.restart(2);
    });
    cluster.until_seen(0, "the owner is back", PATIENCE, |seen| {
        seen.active().len() == 3
    });
    let paused = load(&gateways, &paths[2], |after| {
        after(LIMIT / 2);
        send_signal(cluster.nodes[2].pid, Signal::Stop);
        after(2 * LIMIT);
        send_signal(cluster.nodes[2].pid, Signal::Continue);
    });
    let mut all_late = 0;
    for (fault, mut answers) in [
        ("killed", killed),
        ("restarted", restarted),
        ("paused", paused),
    ] {
        // After a timeout, Envoy admits the request without rate limit headers.
        answers.retain(|answer| answer.headers.contains_key("x-ratelimit-limit"));
        let late = REQUESTS - answers.len();
        answers.retain(|answer| answer.status == 200);
        let admitted = answers.len();
        let degraded = answers
            .iter()
            .filter(|answer| answer.headers.contains_key("tollgate-degraded"))
            .count();
        println!(
            "{fault}: {late} of {REQUESTS} late, {admitted} admitted, {degraded} of them degraded"
        );
        assert!(admitted <= LIMIT + LIMIT / 32 + degraded, "{fault}");
        // That bound would also hold if the standby started from zero, because its answers are degraded.
        assert!(admitted <= LIMIT + LIMIT / 10, "{fault}");
        // A request in flight at a failover can be counted by both the owner and the standby.
        assert!(admitted + late + LIMIT / 32 >= LIMIT, "{fault}");
        all_late += late;
    }
    assert!(
        all_late * 1000 <= 3 * REQUESTS,
        "{all_late} answers were late"
    );
}
