//! Tests of cold starts, crashes, pauses, partitions, address changes and leaving.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::task::JoinHandle;
use tollgate_wire::identity::{Identity, Phase};

use super::{
    Member, NodeSpec, TestCluster, host, log_lines, simulate, wait_for, wait_for_agreement,
};
use crate::{
    config::Seed,
    gossip::Command,
    seeds::{LookUp, Resolve},
};

const TIMEOUT: Duration = Duration::from_secs(10);

async fn three(cluster: &TestCluster) -> [Member; 3] {
    let n1 = cluster.start("n1", host(1), &[]);
    let n2 = cluster.start("n2", host(2), &[n1.address]);
    let n3 = cluster.start("n3", host(3), &[n1.address, n2.address]);
    wait_for_agreement(&[&n1, &n2, &n3], 3, TIMEOUT).await;
    [n1, n2, n3]
}

fn peer_named(member: &Member, name: &str) -> Option<Identity> {
    let members = &member.view().members;
    members.iter().find(|it| it.node.as_str() == name).cloned()
}

async fn rejoin_together(members: [&Member; 3]) {
    let generations = || members.map(|it| it.view().identity.generation);
    let before = generations();
    members.iter().for_each(|it| it.control.rejoin());
    wait_for("a new identity", TIMEOUT, || {
        std::iter::zip(generations(), before).all(|(now, before)| now > before)
    })
    .await;
}

/// Collects a member's phases, and asserts that it is in the placement exactly while it is active.
fn watch(member: &Member) -> JoinHandle<Vec<Phase>> {
    let mut changes = member.control.changes();
    tokio::spawn(async move {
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
}

#[test]
fn three_nodes_agree_after_a_cold_start_and_own_nothing_while_joining() {
    simulate(async |cluster| {
        let addresses = [1, 2, 3].map(host);
        let start = |index: usize| {
            let name = format!("n{}", index + 1);
            cluster.start(&name, addresses[index], &addresses)
        };
        let members = [start(0), start(1), start(2)];
        let watched: Vec<_> = members.iter().map(watch).collect();
        wait_for_agreement(&members.each_ref(), 3, TIMEOUT).await;
        for member in members {
            member.kill();
        }
        for phases in watched {
            assert_eq!(phases.await.unwrap().last(), Some(&Phase::Active));
        }
    });
}

#[test]
fn a_change_of_address_changes_the_nodes_own_identity() {
    simulate(async |cluster| {
        // The node has no seeds and no peers, so nothing is sent to the new address.
        let node = cluster.start("n1", host(1), &[]);
        let before = node.view().identity.clone();
        let new_ip = IpAddr::from([127, 0, 0, 2]);
        node.control.change_address(new_ip);
        wait_for("a new identity", TIMEOUT, || {
            node.view().identity.generation > before.generation
        })
        .await;
        let after = node.view().identity.clone();
        assert_eq!(after.peer, SocketAddr::new(new_ip, before.peer.port()));
        assert_eq!(after.api, SocketAddr::new(new_ip, before.api.port()));
        node.kill();
    });
}

#[test]
fn a_change_of_address_is_applied_although_the_command_queue_is_full() {
    simulate(async |cluster| {
        let n1 = cluster.start("n1", host(1), &[]);
        let commands = &n1.control.commands;
        let _whole_queue: Vec<_> = std::iter::from_fn(|| commands.try_reserve().ok()).collect();
        let ip = IpAddr::from([127, 0, 0, 2]);
        n1.control.change_address(ip);
        wait_for("the new address", TIMEOUT, || {
            n1.view().identity.address().ip() == ip
        })
        .await;
    });
}

#[test]
fn a_node_with_unreachable_seeds_waits_then_starts_alone_and_joins_later() {
    simulate(async |cluster| {
        let address = host(1);
        let n2 = cluster.start("n2", host(2), &[address]);
        let took = wait_for("going on alone", TIMEOUT, || n2.phase() == Phase::Active).await;
        assert!(took > Duration::from_millis(2_900), "{took:?}");
        assert!(took < Duration::from_millis(4_500), "{took:?}");
        let seeds = format!("seeds=\"{address}\"");
        let logged = log_lines(&["WARN", "no seed answered within the join timeout", &seeds]);
        assert_eq!(logged.len(), 1, "{logged:#?}");
        let n1 = cluster.start("n1", address, &[]);
        wait_for_agreement(&[&n1, &n2], 2, TIMEOUT).await;
        let warned = log_lines(&["WARN", &seeds]);
        assert_eq!(warned.len(), 1, "not again within a minute: {warned:#?}");
    });
}

#[test]
fn a_killed_member_is_removed_promptly_and_rejoins_after_a_restart() {
    simulate(async |cluster| {
        let [n1, n2, n3] = three(cluster).await;
        let dead = n2.kill();
        wait_for_agreement(&[&n1, &n3], 2, Duration::from_secs(8)).await;
        let n2 = cluster.restart(dead, &[n1.address]);
        wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(5)).await;
        let known = peer_named(&n1, "n2").unwrap();
        assert_eq!((known.boot, known.peer), (n2.identity.boot, host(2)));
    });
}

#[test]
fn an_immediate_restart_is_detected_promptly() {
    simulate(async |cluster| {
        let [n1, n2, n3] = three(cluster).await;
        let generation = n2.view().identity.generation;
        let dead = n2.kill();
        let n2 = cluster.restart(dead, &[n1.address, n3.address]);
        wait_for("the new boot everywhere", Duration::from_secs(5), || {
            [&n1, &n3].iter().all(|member| {
                let known = peer_named(member, "n2");
                known.is_some_and(|m| m.generation > generation && m.phase == Phase::Active)
            })
        })
        .await;
        wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(5)).await;
    });
}

#[test]
fn a_member_that_was_restarted_with_another_key_and_no_seeds_is_found_again() {
    simulate(async |cluster| {
        let [n1, n2, n3] = three(cluster).await;
        let address = n2.address;
        n2.kill();
        // With a new key it cannot send stateless resets for its old connections.
        let n2 = cluster.start("n2", address, &[]);
        wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(12)).await;
    });
}

#[test]
fn a_paused_member_rejoins_through_the_joining_phase() {
    simulate(async |cluster| {
        let [n1, n2, n3] = three(cluster).await;
        let generation = n3.view().identity.generation;
        let phases = watch(&n3);
        n3.control.command(Command::Stall(Duration::from_secs(5)));
        wait_for_agreement(&[&n1, &n2], 2, Duration::from_secs(8)).await;
        wait_for("waking up", TIMEOUT, || {
            n3.view().identity.generation > generation
        })
        .await;
        wait_for_agreement(&[&n1, &n2, &n3], 3, Duration::from_secs(5)).await;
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
            phases.await.unwrap(),
            [Phase::Active, Phase::Joining, Phase::Active]
        );
    });
}

/// As after a suspended host: every node changes identity before it learns of the others' changes.
#[test]
fn members_that_rejoin_together_converge_quickly() {
    simulate(async |cluster| {
        let members = three(cluster).await;
        for _ in 0..20 {
            rejoin_together(members.each_ref()).await;
            // Faster than the three seconds after which a silent member is declared down.
            wait_for_agreement(&members.each_ref(), 3, Duration::from_secs(2)).await;
        }
    });
}

/// A seed that was already down before the rejoin is not awaited.
#[test]
fn members_that_rejoin_together_do_not_wait_for_a_dead_seed() {
    simulate(async |cluster| {
        let dead = host(4);
        let n1 = cluster.start("n1", host(1), &[dead]);
        let n2 = cluster.start("n2", host(2), &[n1.address, dead]);
        let n3 = cluster.start("n3", host(3), &[n1.address, dead]);
        let members = [&n1, &n2, &n3];
        wait_for_agreement(&members, 3, TIMEOUT).await;
        rejoin_together(members).await;
        wait_for_agreement(&members, 3, Duration::from_secs(2)).await;
    });
}

#[test]
fn an_isolated_member_rejoins() {
    simulate(async |cluster| {
        let [n1, n2, n3] = three(cluster).await;
        n1.cut_off();
        wait_for_agreement(&[&n2, &n3], 2, Duration::from_secs(8)).await;
        wait_for("being alone", TIMEOUT, || n1.placed() == 1).await;
        let others = [&n2, &n3].map(|member| member.view().identity.generation);
        n1.reconnect();
        wait_for_agreement(&[&n1, &n2, &n3], 3, TIMEOUT).await;
        let after = [&n2, &n3].map(|member| member.view().identity.generation);
        assert_eq!(others, after, "only the one that was cut off is renewed");
    });
}

#[test]
fn a_leaving_member_is_removed_without_suspicion() {
    simulate(async |cluster| {
        let n1 = cluster.start("n1", host(1), &[]);
        let n2 = cluster.start("leaver", host(2), &[n1.address]);
        let n3 = cluster.start("n3", host(3), &[n1.address, n2.address]);
        wait_for_agreement(&[&n1, &n2, &n3], 3, TIMEOUT).await;
        n2.control.leave().await;
        assert_eq!(n2.phase(), Phase::Leaving);
        wait_for_agreement(&[&n1, &n2, &n3], 2, Duration::from_secs(2)).await;
        let known = |member| peer_named(member, "leaver").is_some();
        assert!(known(&n1) && known(&n3), "it is still a member");
        n2.control.depart().await;
        wait_for("its end", Duration::from_secs(3), || {
            !known(&n1) && !known(&n3)
        })
        .await;
        let gone = ["INFO", "a member is gone", "node_id=leaver", "why=\"left\""];
        wait_for("the lines of both", TIMEOUT, || log_lines(&gone).len() == 2).await;
        let doubted = log_lines(&["is doubted", "node_id=leaver"]);
        assert!(doubted.is_empty(), "{doubted:#?}");
        let warned = log_lines(&["WARN", "leaver"]);
        assert!(warned.is_empty(), "{warned:#?}");
    });
}

#[test]
fn a_member_that_responds_on_the_data_plane_keeps_its_slots() {
    simulate(async |cluster| {
        let [n1, n2, n3] = three(cluster).await;
        for other in [&n1, &n2] {
            other.is_hearing.store(true, Ordering::SeqCst);
        }
        n3.control.command(Command::Stall(Duration::from_secs(30)));
        let vetoed = ["a member is said to be down, but it is heard", "node_id=n3"];
        let before = log_lines(&vetoed).len();
        wait_for("the veto of both", TIMEOUT, || {
            log_lines(&vetoed).len() >= before + 2
        })
        .await;
        assert_eq!([n1.placed(), n2.placed()], [3, 3]);
        for other in [&n1, &n2] {
            other.is_hearing.store(false, Ordering::SeqCst);
        }
        wait_for_agreement(&[&n1, &n2], 2, TIMEOUT).await;
    });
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
    simulate(async |cluster| {
        let n1 = cluster.start("n1", host(1), &[]);
        let resolver = Arc::new(LateName {
            lookups: AtomicU32::new(0),
            address: n1.address,
        });
        let seed = Seed::Name {
            host: "seed.test".to_owned(),
            port: 7601,
        };
        let spec = NodeSpec::new("n2", host(2), &[]);
        let n2 = cluster.run(NodeSpec {
            seeds: vec![seed],
            resolver: resolver.clone(),
            ..spec
        });
        wait_for_agreement(&[&n1, &n2], 2, TIMEOUT).await;
        assert!(resolver.lookups.load(Ordering::SeqCst) >= 3);
    });
}

#[test]
fn a_pull_fetches_the_list_of_the_named_member() {
    simulate(async |cluster| {
        let n1 = cluster.start("puller", host(1), &[]);
        let n2 = cluster.start("pulled", host(2), &[n1.address]);
        wait_for_agreement(&[&n1, &n2], 2, TIMEOUT).await;
        let fetches = || log_lines(&["serving the member list", "node_id=puller"]).len();
        assert_eq!(fetches(), 0);
        n1.control.fetch_member_list(&n2.identity.node);
        wait_for("the copy", TIMEOUT, || fetches() == 1).await;
    });
}
