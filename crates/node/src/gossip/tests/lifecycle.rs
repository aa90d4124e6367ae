//! Tests of cold starts, crashes, pauses, partitions, address changes and leaving.

#![expect(clippy::print_stdout, reason = "the times that were measured")]

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tollgate_wire::identity::{Identity, Phase};

use super::{Member, NodeSpec, TestCluster, any_port, log_lines, wait_for, wait_for_agreement};
use crate::{
    config::Seed,
    gossip::Command,
    seeds::{LookUp, Resolve},
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Reserves an address at which nothing responds.
fn reserved() -> UdpSocket {
    UdpSocket::bind(any_port()).unwrap()
}

fn three(cluster: &TestCluster) -> [Member; 3] {
    let n1 = cluster.start("n1", any_port(), &[]);
    let n2 = cluster.start("n2", any_port(), &[n1.address]);
    let n3 = cluster.start("n3", any_port(), &[n1.address, n2.address]);
    wait_for_agreement(&[&n1, &n2, &n3], 3, TIMEOUT);
    [n1, n2, n3]
}

fn peer_named(member: &Member, name: &str) -> Option<Identity> {
    let members = &member.view().members;
    members.iter().find(|it| it.node.as_str() == name).cloned()
}

fn rejoin_together(members: [&Member; 3]) {
    let generations = || members.map(|it| it.view().identity.generation);
    let before = generations();
    members.iter().for_each(|it| it.control.rejoin());
    wait_for("a new identity", TIMEOUT, || {
        std::iter::zip(generations(), before).all(|(now, before)| now > before)
    });
}

/// Collects a member's phases, and asserts that it is in the placement exactly while it is active.
fn watch(member: &Member) -> std::thread::JoinHandle<Vec<Phase>> {
    let mut changes = member.control.changes();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    std::thread::spawn(move || {
        runtime.block_on(async move {
            let mut phases = Vec::new();
            loop {
                let view = changes.borrow_and_update().clone();
                assert_eq!(
                    view.own.is_some(),
                    view.phase() == Phase::Active,
                    "{view:?}"
                );
                if phases.last() != Some(&view.phase()) {
                    phases.push(view.phase());
                }
                if changes.changed().await.is_err() {
                    return phases;
                }
            }
        })
    })
}

#[test]
fn three_nodes_agree_after_a_cold_start_and_own_nothing_while_joining() {
    let cluster = TestCluster::new("cold");
    let sockets = [reserved(), reserved(), reserved()];
    let addresses = sockets.map(|socket| socket.local_addr().unwrap());
    let start = |index: usize| {
        let name = format!("n{}", index + 1);
        cluster.start(&name, addresses[index], &addresses)
    };
    let members = [start(0), start(1), start(2)];
    let watched: Vec<_> = members.iter().map(watch).collect();
    let took = wait_for_agreement(&members.each_ref(), 3, TIMEOUT);
    println!("cold start of three: {took:?}");
    for member in members {
        member.kill();
    }
    for phases in watched {
        assert_eq!(phases.join().unwrap().last(), Some(&Phase::Active));
    }
}

#[test]
fn a_change_of_address_changes_the_nodes_own_identity() {
    // The node has no seeds and no peers, so nothing is sent to the new address.
    let node = TestCluster::new("new-address").start("n1", any_port(), &[]);
    let before = node.view().identity.clone();
    let new_ip = IpAddr::from([127, 0, 0, 2]);
    node.control.change_address(new_ip);
    wait_for("a new identity", TIMEOUT, || {
        node.view().identity.generation > before.generation
    });
    let after = node.view().identity.clone();
    assert_eq!(after.peer, SocketAddr::new(new_ip, before.peer.port()));
    assert_eq!(after.api, SocketAddr::new(new_ip, before.api.port()));
    node.kill();
}

#[test]
fn a_change_of_address_is_applied_although_the_command_queue_is_full() {
    let n1 = TestCluster::new("moved").start("n1", any_port(), &[]);
    let commands = &n1.control.commands;
    let _whole_queue: Vec<_> = std::iter::from_fn(|| commands.try_reserve().ok()).collect();
    let ip = IpAddr::from([127, 0, 0, 2]);
    n1.control.change_address(ip);
    wait_for("the new address", TIMEOUT, || {
        n1.view().identity.address().ip() == ip
    });
}

#[test]
#[ignore = "long tier"]
fn without_its_seeds_a_node_waits_then_goes_on_alone_and_joins_later() {
    let cluster = TestCluster::new("alone");
    let seed = reserved();
    let address = seed.local_addr().unwrap();
    let n2 = cluster.start("n2", any_port(), &[address]);
    let took = wait_for("going on alone", TIMEOUT, || n2.phase() == Phase::Active);
    println!("alone after {took:?}");
    assert!(took > Duration::from_millis(2_900), "{took:?}");
    assert!(took < Duration::from_millis(4_500), "{took:?}");
    let seeds = format!("seeds=\"{address}\"");
    let logged = log_lines(&["WARN", "no seed answered within the join timeout", &seeds]);
    assert_eq!(logged.len(), 1, "{logged:#?}");
    drop(seed);
    let n1 = cluster.start("n1", address, &[]);
    let took = wait_for_agreement(&[&n1, &n2], 2, TIMEOUT);
    println!("found by the lone node after {took:?}");
    let warned = log_lines(&["WARN", &seeds]);
    assert_eq!(warned.len(), 1, "not again within a minute: {warned:#?}");
}

#[test]
#[ignore = "long tier"]
fn a_killed_member_is_gone_soon_and_comes_back_when_it_is_started_again() {
    let cluster = TestCluster::new("killed");
    let [n1, n2, n3] = three(&cluster);
    let (address, boot) = (n2.address, n2.identity.boot);
    let dead = n2.kill();
    let took = wait_for_agreement(&[&n1, &n3], 2, Duration::from_secs(8));
    println!("a killed member is gone after {took:?}");
    let n2 = cluster.restart(dead, &[n1.address]);
    let took = wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(5));
    println!("restarted, it is active after {took:?}");
    let known = peer_named(&n1, "n2").unwrap();
    assert_eq!(
        (known.boot, known.peer),
        (boot, address),
        "the seed of the boot is its port"
    );
}

#[test]
#[ignore = "long tier"]
fn a_member_that_is_restarted_at_once_is_noticed_at_once() {
    let cluster = TestCluster::new("restarted");
    let [n1, n2, n3] = three(&cluster);
    let generation = n2.view().identity.generation;
    let dead = n2.kill();
    let n2 = cluster.restart(dead, &[n1.address, n3.address]);
    let took = wait_for("the new boot everywhere", Duration::from_secs(5), || {
        [&n1, &n3].iter().all(|member| {
            let known = peer_named(member, "n2");
            known.is_some_and(|m| m.generation > generation && m.phase == Phase::Active)
        })
    });
    println!("a quick restart is known after {took:?}");
    wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(5));
}

#[test]
#[ignore = "long tier"]
fn a_member_that_was_restarted_with_another_key_and_no_seeds_is_found_again() {
    let cluster = TestCluster::new("rekeyed");
    let [n1, n2, n3] = three(&cluster);
    let address = n2.address;
    n2.kill();
    // With a new key it cannot send stateless resets for its old connections.
    let n2 = cluster.start("n2", address, &[]);
    let took = wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(12));
    println!("with another key and no seeds, it is found after {took:?}");
}

#[test]
#[ignore = "long tier"]
fn a_paused_member_rejoins_through_the_joining_phase() {
    let cluster = TestCluster::new("asleep");
    let [n1, n2, n3] = three(&cluster);
    let generation = n3.view().identity.generation;
    let phases = watch(&n3);
    n3.control.command(Command::Stall(Duration::from_secs(5)));
    let took = wait_for_agreement(&[&n1, &n2], 2, Duration::from_secs(8));
    println!("a sleeping member is gone after {took:?}");
    wait_for("waking up", TIMEOUT, || {
        n3.view().identity.generation > generation
    });
    let took = wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(5));
    println!("awake, it is back after {took:?}");
    let renewed = format!("generation={}", n3.view().identity.generation - 1);
    let logged = log_lines(&[
        "this node comes back under a new identity",
        &renewed,
        "paused",
    ]);
    assert_eq!(
        logged.len(),
        1,
        "it detected the pause before a peer notified it: {logged:#?}"
    );
    n3.kill();
    assert_eq!(
        phases.join().unwrap(),
        [Phase::Active, Phase::Joining, Phase::Active]
    );
}

/// As after a suspended host: every node changes identity before it learns of the others' changes.
#[test]
#[ignore = "long tier"]
fn members_that_rejoin_together_converge_quickly() {
    let cluster = TestCluster::new("together");
    let members = three(&cluster);
    for round in 0..20 {
        rejoin_together(members.each_ref());
        // Faster than the three seconds after which a silent member is declared down.
        let took = wait_for_agreement(&members.each_ref(), 3, Duration::from_secs(2));
        println!("round {round}: back after {took:?}");
    }
}

/// A seed that was already down before the rejoin is not awaited.
#[test]
#[ignore = "long tier"]
fn members_that_rejoin_together_do_not_wait_for_a_dead_seed() {
    let cluster = TestCluster::new("together-seeds");
    let dead = reserved();
    let dead = dead.local_addr().unwrap();
    let n1 = cluster.start("n1", any_port(), &[dead]);
    let n2 = cluster.start("n2", any_port(), &[n1.address, dead]);
    let n3 = cluster.start("n3", any_port(), &[n1.address, dead]);
    let members = [&n1, &n2, &n3];
    wait_for_agreement(&members, 3, TIMEOUT);
    rejoin_together(members);
    let took = wait_for_agreement(&members, 3, Duration::from_secs(2));
    println!("back after {took:?}");
}

#[test]
#[ignore = "long tier"]
fn an_isolated_member_rejoins() {
    let cluster = TestCluster::new("cut");
    let [n1, n2, n3] = three(&cluster);
    n1.cut_off();
    let took = wait_for_agreement(&[&n2, &n3], 2, Duration::from_secs(8));
    println!("cut off, it is gone after {took:?}");
    wait_for("being alone", TIMEOUT, || n1.placed() == 1);
    let others = [&n2, &n3].map(|member| member.view().identity.generation);
    n1.reconnect();
    let took = wait_for_agreement(&[&n1, &n2, &n3], 3, TIMEOUT);
    println!("connected again, it is back after {took:?}");
    let after = [&n2, &n3].map(|member| member.view().identity.generation);
    assert_eq!(others, after, "only the one that was cut off is renewed");
}

#[test]
#[ignore = "long tier"]
fn a_leaving_member_is_removed_without_suspicion() {
    let cluster = TestCluster::new("leaving");
    let n1 = cluster.start("n1", any_port(), &[]);
    let n2 = cluster.start("leaver", any_port(), &[n1.address]);
    let n3 = cluster.start("n3", any_port(), &[n1.address, n2.address]);
    wait_for_agreement(&[&n1, &n2, &n3], 3, TIMEOUT);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(n2.control.leave());
    assert_eq!(n2.phase(), Phase::Leaving);
    let took = wait_for_agreement(&[&n1, &n2, &n3], 2, Duration::from_secs(2));
    println!("its slots have moved after {took:?}");
    let known = |member| peer_named(member, "leaver").is_some();
    assert!(known(&n1) && known(&n3), "it is still a member");
    runtime.block_on(n2.control.depart());
    let took = wait_for("its end", Duration::from_secs(3), || {
        !known(&n1) && !known(&n3)
    });
    println!("it is forgotten after {took:?}");
    let gone = ["INFO", "a member is gone", "node_id=leaver", "why=\"left\""];
    wait_for("the lines of both", TIMEOUT, || log_lines(&gone).len() == 2);
    let doubted = log_lines(&["is doubted", "node_id=leaver"]);
    assert!(doubted.is_empty(), "{doubted:#?}");
    let warned = log_lines(&["WARN", "leaver"]);
    assert!(warned.is_empty(), "{warned:#?}");
}

#[test]
#[ignore = "long tier"]
fn a_member_that_the_data_plane_hears_keeps_its_slots() {
    let cluster = TestCluster::new("heard");
    let [n1, n2, n3] = three(&cluster);
    for other in [&n1, &n2] {
        other.is_hearing.store(true, Ordering::SeqCst);
    }
    n3.control.command(Command::Stall(Duration::from_secs(30)));
    let vetoed = ["a member is said to be down, but it is heard", "node_id=n3"];
    let before = log_lines(&vetoed).len();
    wait_for("the veto of both", TIMEOUT, || {
        log_lines(&vetoed).len() >= before + 2
    });
    assert_eq!([n1.placed(), n2.placed()], [3, 3]);
    for other in [&n1, &n2] {
        other.is_hearing.store(false, Ordering::SeqCst);
    }
    wait_for_agreement(&[&n1, &n2], 2, TIMEOUT);
}

/// A resolver that fails the first two lookups.
#[derive(Debug)]
struct LateName {
    lookups: AtomicU32,
    address: SocketAddr,
}

impl Resolve for LateName {
    fn look_up<'a>(&'a self, host: &'a str, _port: u16) -> LookUp<'a> {
        assert_eq!(host, "seed.test");
        let lookups = self.lookups.fetch_add(1, Ordering::SeqCst);
        let found = if lookups < 2 {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(vec![self.address])
        };
        Box::pin(async move { found })
    }
}

#[test]
fn the_name_of_a_seed_is_looked_up_until_it_is_found() {
    let cluster = TestCluster::new("names");
    let n1 = cluster.start("n1", any_port(), &[]);
    let resolver = Arc::new(LateName {
        lookups: AtomicU32::new(0),
        address: n1.address,
    });
    let seed = Seed::Name {
        host: "seed.test".to_owned(),
        port: 7601,
    };
    let spec = NodeSpec::new("n2", any_port(), &[]);
    let n2 = cluster.run(NodeSpec {
        seeds: vec![seed],
        resolver: resolver.clone(),
        ..spec
    });
    wait_for_agreement(&[&n1, &n2], 2, TIMEOUT);
    assert!(resolver.lookups.load(Ordering::SeqCst) >= 3);
}

#[test]
fn a_pull_fetches_the_list_of_the_named_member() {
    let cluster = TestCluster::new("pulls");
    let n1 = cluster.start("puller", any_port(), &[]);
    let n2 = cluster.start("pulled", any_port(), &[n1.address]);
    wait_for_agreement(&[&n1, &n2], 2, TIMEOUT);
    let fetches = || log_lines(&["serving the member list", "node_id=puller"]).len();
    assert_eq!(fetches(), 0);
    n1.control.fetch_member_list(&n2.identity.node);
    wait_for("the copy", TIMEOUT, || fetches() == 1);
}
