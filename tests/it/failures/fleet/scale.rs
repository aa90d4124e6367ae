//! Membership of large clusters on few cores.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
};

use super::{assert_recovers, network::stop_all, settle, start, until_ready};
use crate::harness::{Dev, Load, Signal, Totals, Workers, now, run, send_signal, text};

const KEYS: u64 = 500;
const LIMIT: u64 = 40;
const QUOTA: u64 = KEYS * LIMIT;
/// Checks a second for each key.
const RATE: u64 = 2;
/// P2 for one key: an unreplicated unit, one in flight, and two seconds with two owners.
const UNMARKED_EXCESS: u64 = 2 + 2 * RATE;

#[test]
#[ignore = "long tier"]
fn twenty_five_nodes_under_load_lose_one_and_gain_five() {
    let totals = lose_one_and_gain_a_fifth(25);
    assert!(totals.sum(|key| key.admitted).abs_diff(QUOTA) <= QUOTA / 100);
}

/// This saturates two cores, so the number of marked admissions depends on the host.
#[test]
#[ignore = "long tier"]
fn fifty_nodes_under_load_lose_one_and_gain_ten() {
    lose_one_and_gain_a_fifth(50);
}

/// Asserts the bound on unmarked admissions, and that the cluster recovers.
fn lose_one_and_gain_a_fifth(nodes: u16) -> Totals {
    let mut cluster = start(nodes, LIMIT);
    let nodes = cluster.nodes.len();
    let joiners = nodes..nodes + nodes / 5;
    joiners
        .clone()
        .for_each(|_| configure_another(&mut cluster));

    let load = Load::start(&cluster, 1..nodes, KEYS, RATE);
    load.advance(LIMIT / 4);
    send_signal(cluster.nodes[0].pid, Signal::Kill);
    let after_kill = settle(&cluster, 1..nodes);
    let begun = now();
    joiners.clone().for_each(|node| cluster.restart(node));
    settle(&cluster, 1..joiners.end);
    let after_join = begun.elapsed();
    // Enough for a key that lost its count to use its whole limit again.
    load.advance(LIMIT);
    let totals = load.finish();

    println!(
        "{nodes} nodes: settled {after_kill:.1?} after a kill and {after_join:.1?} after {} joins",
        joiners.len()
    );
    println!("total limit {QUOTA}: {totals}");
    totals.assert_all_decided();
    assert!(totals.max(|key| key.unmarked) <= LIMIT + UNMARKED_EXCESS);
    assert!(totals.sum(|key| key.unmarked) <= QUOTA + QUOTA / 100);
    assert_recovers(&cluster, 1..joiners.end, LIMIT);
    totals
}

#[test]
#[ignore = "long tier"]
fn nodes_with_large_weights_start_beside_busy_loops() {
    let [light, heavy] = [1, 255].map(|weight| {
        let mut cluster = start(7, LIMIT);
        send_signal(cluster.process_id(), Signal::Stop);
        stop_all(&cluster, |node, config| {
            format!("weight = {}\n{config}", if node < 3 { weight } else { 1 })
        });
        let loops = busy_loops(8);
        let begun = now();
        (0..7).for_each(|node| cluster.restart(node));
        settle(&cluster, 0..7);
        (0..7).for_each(|node| until_ready(&cluster, node));
        let took = begun.elapsed();
        drop(loops);
        assert_recovers(&cluster, 0..7, LIMIT);
        took
    });
    println!("seven nodes: ready in {light:.1?}, and in {heavy:.1?} with weight 255 on three");
}

fn busy_loops(count: usize) -> Workers {
    let mut loops = Workers::default();
    (0..count).for_each(|_| loops.repeat(|| ()));
    loops
}

/// Writes the files of one more node, which [`Dev::restart`] can start.
fn configure_another(cluster: &mut Dev) {
    let id = format!("n{}", cluster.nodes.len() + 1);
    let folder = cluster.folder.to_str().unwrap();
    let issued = run(&[
        "certs",
        "issue",
        "--authority",
        folder,
        "--out",
        folder,
        "--node",
        &id,
    ]);
    assert!(issued.status.success(), "{}", text(&issued.stderr));
    // Outgoing connections do not take ports from this range.
    let mut addresses = (10_240..32_000).map(|port| format!("127.0.0.1:{port}"));
    let address = addresses.find(|address| {
        cluster.nodes.iter().all(|node| node.quic != *address)
            && TcpListener::bind(address).is_ok()
            && UdpSocket::bind(address).is_ok()
    });
    let address = address.unwrap();
    let seeds: Vec<_> = cluster.nodes[1..4].iter().map(|node| &node.quic).collect();
    let config = format!(
        "node_id = {id:?}\ndata_dir = {id:?}\nseeds = {seeds:?}\n\
         [http]\nlisten = {address:?}\n\
         [quic]\nlisten = {address:?}\nauthority = \"authority.pem\"\n\
         certificate = \"{id}.pem\"\nkey = \"{id}.key\"\n"
    );
    let mut node = cluster.nodes[0].clone();
    node.config.set_file_name(format!("{id}.toml"));
    (node.http, node.quic) = (format!("http://{address}"), address);
    fs::write(&node.config, config).unwrap();
    fs::write(node.config.with_extension("log"), "").unwrap();
    cluster.nodes.push(node);
}
