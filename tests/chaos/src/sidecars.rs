//! `docker/compose.sidecar.yml`: three replicas of a service, each with its own node, that share one limit.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use tollgate::http_client::Call;

use crate::{
    compose::{Services, UP, assert_service_role},
    engine::{debug_build, docker, pack, print_line},
    node::{NodeClient, url},
    wait::{found, now, until},
};

/// The ports of the service's replicas.
const PORTS: [u16; 3] = [8081, 8082, 8083];
/// Requests a minute that all replicas together serve.
const LIMIT: usize = 10;
/// The limit's window.
const MINUTE: Duration = Duration::from_secs(60);
/// A request may start to leave the window this much before a minute has passed.
const SLICE: Duration = Duration::from_secs(6);
/// The unreplicated admissions that a killed owner may lose: `max(1, limit / 32)`, plus one in flight.
const LOST: usize = 2;
/// Between two requests of one client.
const PACE: Duration = Duration::from_millis(20);
/// How long a replica and its node stay down.
const GONE: Duration = Duration::from_secs(5);

/// The result of one request.
#[derive(Clone, Copy, Debug)]
struct Answered {
    at: Duration,
    took: Duration,
    status: u16,
    is_checked: bool,
}

#[test]
#[ignore = "needs Docker"]
fn three_replicas_share_one_limit_through_kills_and_restarts() {
    let services = start();
    let mut copies = PORTS.map(|port| NodeClient::new(port, ""));
    let first = (0..21).filter(|number| copies[number % 3].get("/").is_some());
    assert_eq!(first.count(), LIMIT);

    let is_over = Arc::new(AtomicBool::new(false));
    let answered = Arc::new(Mutex::new(Vec::new()));
    let mut clients = Vec::new();
    for first in 0..PORTS.len() {
        let (is_over, answered) = (Arc::clone(&is_over), Arc::clone(&answered));
        clients.push(thread::spawn(move || ask(first, &is_over, &answered)));
    }
    services.compose(&["kill", "node2", "service2"]);
    let begun = now();
    found(GONE, || (begun.elapsed() >= GONE).then_some(()));
    services.compose(&["up", "--detach"]);
    for number in 1..=PORTS.len() {
        let (node, service) = (format!("node{number}"), format!("service{number}"));
        services.compose(&["stop", &service, &node]);
        services.compose(&["up", "--detach"]);
        let port = &PORTS[number - 1];
        until("the pair is back", UP, || is_open(port).then_some(()));
    }
    // Once the first requests have left the window, the restarted nodes admit the limit again.
    until("the limit is served once more", UP + MINUTE, || {
        (served(&answered.lock().unwrap()) >= LIMIT).then_some(())
    });
    is_over.store(true, Ordering::Relaxed);
    for client in clients {
        client.join().expect("every request was answered");
    }
    judge(&answered.lock().unwrap());
}

#[test]
#[ignore = "needs Docker"]
fn a_node_and_its_service_can_each_be_killed_and_restarted_alone() {
    let services = start();
    let service = services.container("service2");
    let variables = docker(&["inspect", "--format={{join .Config.Env \"\\n\"}}", &service]);
    let token = variables
        .lines()
        .find_map(|line| line.strip_prefix("TOLLGATE_TOKEN="));
    assert_service_role(8092, token.unwrap());
    services.compose(&["exec", "-T", "node2", "/tollgate", "overrides", "list"]);

    for (name, running) in [("node2", &PORTS[..]), ("service2", &[8081, 8083])] {
        let container = services.container(name);
        thread::scope(|scope| {
            let faults = scope.spawn(|| {
                until_limited(&PORTS);
                docker(&["kill", &container]);
                if name == "node2" {
                    until("the service fails open", UP, || {
                        (0..=LIMIT).all(|_| status(8082) == Some(200)).then_some(())
                    });
                }
                until_limited(&[8081, 8083]);
                for command in ["start", "restart"] {
                    docker(&[command, &container]);
                    until_limited(&PORTS);
                }
            });
            while !faults.is_finished() {
                for port in running {
                    assert!(
                        matches!(status(*port), Some(200 | 429)),
                        "{port} without {name}"
                    );
                }
            }
        });
    }
    // A restart of everything at once strands no container either.
    services.compose(&["restart"]);
    until_limited(&PORTS);
}

fn start() -> Services {
    let demo = debug_build("tollgate-demo");
    pack("docker/demo/Dockerfile", &demo, "tollgate-demo:test");
    let services = Services::up("compose.sidecar.yml");
    until("the services listen", UP, || {
        PORTS.iter().all(is_open).then_some(())
    });
    services
}

fn status(port: u16) -> Option<u16> {
    NodeClient::new(port, "").status(Call::read("/")).ok()
}

fn until_limited(ports: &[u16]) {
    for port in ports {
        until("the service is limited", UP, || {
            (status(*port) == Some(429)).then_some(())
        });
    }
}

/// Docker accepts a connection to a published port even before the service listens.
fn is_open(port: &u16) -> bool {
    NodeClient::new(*port, "").text("/unchecked").is_some()
}

/// Runs one client, which fails over to another replica if its own does not respond.
fn ask(first: usize, is_over: &AtomicBool, answered: &Mutex<Vec<Answered>>) {
    let begun = now();
    let mut copies = PORTS.map(|port| NodeClient::at(url(port), ""));
    copies.rotate_left(first);
    for number in 0_u64.. {
        if is_over.load(Ordering::Relaxed) {
            return;
        }
        let is_checked = number.is_multiple_of(2);
        let path = if is_checked { "/" } else { "/unchecked" };
        let mut at = now();
        let status = (0..2 * PORTS.len()).find_map(|_| {
            at = now();
            let status = copies[0].status(Call::read(path)).ok();
            if status.is_none() {
                copies.rotate_left(1);
            }
            status
        });
        let status = status.expect("some copy of the service answers");
        answered.lock().unwrap().push(Answered {
            at: at - begun,
            took: at.elapsed(),
            status,
            is_checked,
        });
        let due = at + PACE;
        found(PACE, || (now() >= due).then_some(()));
    }
}

/// Requests that were checked and served.
fn served(answered: &[Answered]) -> usize {
    let served = answered
        .iter()
        .filter(|it| it.is_checked && it.status == 200);
    served.count()
}

fn judge(answered: &[Answered]) {
    let other = answered.iter().find(|it| ![200, 429].contains(&it.status));
    assert!(other.is_none(), "{other:?}");
    let length = answered.iter().map(|it| it.at).max().unwrap();
    let p99 = |is_checked: bool| {
        let of_kind = answered.iter().filter(|it| it.is_checked == is_checked);
        let mut took: Vec<_> = of_kind.map(|it| it.took).collect();
        took.sort_unstable();
        took[took.len() * 99 / 100]
    };
    let served = served(answered);
    print_line(&format!(
        "sidecars: {} requests in {length:.0?}, {served} served; p99 {:.1?} with a check, {:.1?} without",
        answered.len(),
        p99(true),
        p99(false)
    ));
    // The previous minute is full. Each further minute admits the limit again, up to one slice early.
    let minutes = usize::try_from((length + SLICE).as_secs() / 60).unwrap();
    assert!(served <= LIMIT * minutes + LOST, "{served} in {length:?}");
}
