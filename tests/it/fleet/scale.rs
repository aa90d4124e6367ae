//! Membership of large clusters on few cores.

use std::{
    fs,
    net::{TcpListener, UdpSocket},
    time::Duration,
};

use super::{PATIENCE, logged, network::stop_all, settle, size, start, until_ready};
use crate::harness::{Dev, Load, Signal, Workers, hold, now, run, send_signal, text, until};

const DECLARED_DOWN: &str = "a member is gone";

#[test]
#[ignore = "long tier"]
fn fifty_nodes_start_together() {
    let nodes = size(50);
    for _ in 0..5 {
        let begun = now();
        let cluster = start(nodes, 1);
        let took = begun.elapsed();
        // A suspicion from the start takes a while to become a verdict.
        hold(Duration::from_secs(5));
        let down = logged(&cluster, DECLARED_DOWN);
        let placements = logged(&cluster, "a new placement is in force") / usize::from(nodes);
        println!(
            "{nodes} nodes: settled in {took:.1?}, {placements} placements per node, {down} declared down"
        );
        assert!(took <= Duration::from_secs(30));
        assert_eq!(down, 0);
    }
}

#[test]
#[ignore = "long tier"]
fn fifty_nodes_under_load_lose_one_and_gain_ten() {
    const KEYS: u64 = 500;
    const LIMIT: u64 = 40;
    let mut cluster = start(size(50), LIMIT);
    let nodes = cluster.nodes.len();
    let joiners = nodes..nodes + nodes / 5;
    joiners
        .clone()
        .for_each(|_| configure_another(&mut cluster));

    let load = Load::start(&cluster, 1..nodes, KEYS, 2);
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

    let quota = KEYS * LIMIT;
    println!(
        "{nodes} nodes: settled {after_kill:.1?} after a kill and {after_join:.1?} after {} joins",
        joiners.len()
    );
    println!("total limit {quota}: {totals}");
    totals.assert_all_decided();
    assert!(totals.sum(|key| key.admitted).abs_diff(quota) <= quota / 100);
    assert!(after_kill.max(after_join) <= Duration::from_secs(15));
}

#[test]
#[ignore = "long tier"]
fn thirty_nodes_keep_their_counts_beside_busy_loops() {
    const KEYS: u64 = 250;
    const LIMIT: u64 = 3;
    let cluster = start(size(30), LIMIT);
    let nodes = cluster.nodes.len();
    let load = Load::start(&cluster, 0..nodes, KEYS, 2);
    load.advance(2 * LIMIT);
    drop(load);

    let loops = busy_loops(nodes.div_ceil(4));
    hold(Duration::from_secs(30));
    drop(loops);
    let took = settle(&cluster, 0..nodes);
    let mut node = cluster.node(0);
    let used = (0..KEYS).map(|key| {
        let path = format!("/v1/keys?limit=per-ip&attr.ip=10.0.0.{key}");
        until("the owner responds", PATIENCE, || {
            node.get(&path).ok()?.body["used"].as_u64()
        })
    });
    let lost = used.filter(|used| *used < LIMIT).count();
    let down = logged(&cluster, DECLARED_DOWN);
    println!(
        "{nodes} nodes: settled {took:.1?} after the busy loops, {down} declared down, {lost} keys lost counts"
    );
    assert!(took <= Duration::from_secs(10));
    assert_eq!(lost, 0);
}

#[test]
#[ignore = "long tier"]
fn large_weights_do_not_delay_a_start_beside_busy_loops() {
    let [light, heavy] = [1, 255].map(|weight| {
        let mut cluster = start(7, 1);
        send_signal(cluster.process_id(), Signal::Stop);
        stop_all(&cluster, |node, config| {
            format!("weight = {}\n{config}", if node < 3 { weight } else { 1 })
        });
        let _loops = busy_loops(8);
        let begun = now();
        (0..7).for_each(|node| cluster.restart(node));
        settle(&cluster, 0..7);
        (0..7).for_each(|node| until_ready(&cluster, node));
        begun.elapsed()
    });
    println!("seven nodes: ready in {light:.1?}, and in {heavy:.1?} with weight 255 on three");
    assert!(heavy <= (2 * light).max(Duration::from_secs(5)));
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
