//! Healthy nodes that are far apart.

use std::time::Duration;

use serde_json::Value;

use super::{
    PATIENCE,
    network::{Network, restart_all},
    settle, start,
};
use crate::harness::{Dev, Load, run, text, until};

const LIMIT: u64 = 10;

#[test]
#[ignore = "long tier"]
fn a_30_ms_round_trip_is_exact_with_defaults() {
    let mut cluster = start(5, LIMIT);
    let _network = Network::interpose(&mut cluster, Duration::from_millis(30));
    assert_exact(&cluster, 30.0);
}

#[test]
#[ignore = "long tier"]
fn a_70_ms_round_trip_is_exact_with_the_deadline_that_status_names() {
    let mut cluster = start(5, LIMIT);
    let _network = Network::interpose(&mut cluster, Duration::from_millis(70));
    let warning = until("status warns", PATIENCE, || {
        let status = status(&cluster, &[]);
        let mut lines = status.lines().map(str::to_owned);
        lines.find(|line| line.starts_with("warning: check_deadline_ms = 50 "))
    });
    println!("{warning}");
    let (_, advice) = warning.split_once("set it to at least ").unwrap();
    let needed: u64 = advice.split(' ').next().unwrap().parse().unwrap();
    restart_all(&mut cluster, |_, config| {
        format!("check_deadline_ms = {needed}\n{config}")
    });
    assert_exact(&cluster, 70.0);
}

fn assert_exact(cluster: &Dev, round_trip_ms: f64) {
    settle(cluster, 0..5);
    let load = Load::start(cluster, 0..5, 10, 5);
    load.advance(3 * LIMIT);
    let totals = load.finish();
    println!("{round_trip_ms} ms round trip, limit {LIMIT}: {totals}");
    totals.assert_all_decided();
    assert_eq!(
        (
            totals.min(|key| key.admitted),
            totals.max(|key| key.admitted)
        ),
        (LIMIT, LIMIT)
    );

    let table = status(cluster, &[]);
    assert!(!table.contains("warning"), "{table}");
    let json: Value = serde_json::from_str(&status(cluster, &["--json"])).unwrap();
    for peer in json["members"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["id"] != "n1")
    {
        let ratio = peer["round_trip_ms"].as_f64().unwrap() / round_trip_ms;
        assert!((0.9..1.5).contains(&ratio), "{table}");
    }
}

fn status(cluster: &Dev, flags: &[&str]) -> String {
    text(&run(&[&["status", "--to", &cluster.nodes[0].http], flags].concat()).stdout)
}
