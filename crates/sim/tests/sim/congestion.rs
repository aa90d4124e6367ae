//! A cluster is patient while many members are late, and its routine work stays small.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::{advance, sleep};
use tollgate_node::Timeouts;
use tollgate_sim::rig::{Rig, Seat};

use crate::{
    asking::ask,
    fleet::{PATIENCE, UNITS, run},
};

const NODES: u8 = 20;

fn generations(rig: &Rig) -> Vec<u64> {
    let nodes = rig.nodes().into_iter();
    nodes
        .map(|(_, node)| node.view().identity.generation)
        .collect()
}

/// Counts the packets of handshakes from now on. They have QUIC's long header.
fn count_handshake_packets(rig: &Rig) -> Arc<AtomicU64> {
    let count = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&count);
    rig.network().drop_where(move |datagram| {
        counted.fetch_add(u64::from(datagram.contents[0] >> 7), Ordering::Relaxed);
        false
    });
    count
}

#[test]
fn many_silent_members_keep_their_slots_for_a_while() {
    run(NODES, Timeouts::adaptive(), async |rig| {
        let entry = rig.node(Seat(1)).unwrap();
        let users: Vec<_> = (0..50).map(|number| format!("u{number}")).collect();
        for user in &users {
            assert!(ask(&entry, &[("user", user)], UNITS).await.is_allowed());
        }
        let before = generations(rig);
        let many = 9..=NODES;
        for (one, other) in (1..=NODES).flat_map(|one| many.clone().map(move |it| (one, it))) {
            rig.network()
                .block_both(Seat(one).address(), Seat(other).address());
        }
        // The guarantee counts from a check. An idle node of this cluster takes up to 2.5 s.
        let checks = async {
            for number in 0..10 {
                ask(&entry, &[("user", &format!("new{number}"))], 1).await;
            }
        };
        tokio::join!(checks, sleep(Duration::from_secs(2)));
        assert!(entry.status().minority, "patience must not delay the marks");
        sleep(Duration::from_secs(3)).await;
        rig.network().heal_all();
        sleep(Duration::from_secs(15)).await;
        assert!(rig.is_settled());
        assert_eq!(generations(rig), before, "a member had to rejoin");
        for user in &users {
            assert!(!ask(&entry, &[("user", user)], 1).await.is_allowed());
        }

        many.for_each(|seat| drop(rig.crash(Seat(seat))));
        let are_removed = || entry.view().placement.members().len() == 8;
        rig.wait_until("the crashed members are removed", PATIENCE, are_removed)
            .await
            .unwrap();
    });
}

/// On a starved host, nodes stall and rejoin, and their search for the cluster times out.
#[test]
fn a_node_that_finds_no_peer_after_a_stall_keeps_its_members_for_a_while() {
    run(12, Timeouts::adaptive(), async |rig| {
        let entry = rig.node(Seat(1)).unwrap();
        let before = entry.view().identity.generation;
        rig.network().drop_where(|_| true);
        advance(Duration::from_secs(10)).await;
        sleep(Duration::from_secs(25)).await;
        let view = entry.view();
        assert!(view.identity.generation > before && view.own.is_some());
        assert_eq!(view.placement.members().len(), 12);

        let are_removed = || entry.view().members.is_empty();
        rig.wait_until("the silent members are removed", PATIENCE, are_removed)
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "long tier"]
fn sixty_nodes_gossip_without_handshakes_and_admit_one_more_cheaply() {
    run(60, Timeouts::adaptive(), async |rig| {
        let packets_within = async |seconds| {
            let before = rig.network().trace().sent();
            sleep(Duration::from_secs(seconds)).await;
            rig.network().trace().sent() - before
        };
        sleep(Duration::from_secs(60)).await;
        let handshake_packets = count_handshake_packets(rig);
        let idle = packets_within(52).await / 2;
        assert_eq!(handshake_packets.load(Ordering::Relaxed), 0);

        rig.start(Seat(61)).unwrap();
        let per_member = (packets_within(26).await - idle) / 60;
        assert!(
            per_member <= 120,
            "a join took {per_member} packets per member"
        );
        rig.settle(PATIENCE).await.unwrap();
    });
}
