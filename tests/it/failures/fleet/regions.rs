//! Six nodes in two regions, 80 ms apart, with and without a `tolerance`.

use std::{fs, sync::Arc, time::Duration};

use rand::{
    SeedableRng as _,
    distr::{Distribution as _, weighted::WeightedIndex},
    rngs::StdRng,
};

use super::{network::Network, settle};
use crate::harness::{Dev, DevOptions, Load, Totals};

const ROUND_TRIP: Duration = Duration::from_millis(80);
/// Checks per second. The busiest of the keys gets 3.4 times its limit, and the next two exceed theirs too.
const RATE: usize = 2_000;
const KEYS: u32 = 10_000;
const LIMITED: [&str; 3] = ["10.0.0.0", "10.0.0.1", "10.0.0.2"];
/// Enough that no lane falls behind while it waits for the other region.
const LANES: usize = 180;
const WARM_UP: usize = 20 * RATE;
const MEASURED: usize = 30 * RATE;

#[test]
#[ignore = "long tier"]
fn a_tolerance_makes_zipf_traffic_local() {
    let [(_, exact), (local_per_mille, admitted)] = [0.0, 0.05].map(measure);
    assert!(local_per_mille >= 950);
    for (admitted, exact) in admitted.into_iter().zip(exact) {
        assert!((exact * 99..=exact * 105).contains(&(admitted * 100)));
    }
}

/// The share of local decisions after the warm-up, and all admissions of each limited key.
fn measure(tolerance: f64) -> (usize, [u64; 3]) {
    let totals = run(tolerance);
    totals.assert_all_decided();
    let measured = &totals.sent[WARM_UP..][..MEASURED];
    assert_eq!(measured.iter().filter(|it| it.is_degraded()).count(), 0);
    // A cached refusal names the entry node even if it has waited for another check's response.
    let near = || measured.iter().filter(|it| it.took < ROUND_TRIP / 4);
    let local = near().filter(|it| it.is_decided_on(&format!("n{}", it.entry + 1)));
    let [local, near] = [local.count(), near().count()].map(|it| it * 1_000 / MEASURED);
    let admitted = LIMITED.map(|key| totals.keys[key].admitted);
    println!(
        "tolerance {tolerance}: {local} of 1,000 local, {near} within 20 ms; limited keys got {admitted:?}"
    );
    (local, admitted)
}

fn run(tolerance: f64) -> Totals {
    let mut cluster = Dev::start_alone(&DevOptions {
        nodes: 6,
        policies: &format!(
            "[[limit]]\nname = 'per-ip'\nkey = ['ip']\nlimit = 600\nwindow = '10s'\ntolerance = {tolerance}\n"
        ),
        more: &[],
    });
    let _network = Network::with_regions(&cluster, ROUND_TRIP, 3);
    for node in 0..6 {
        let path = &cluster.nodes[node].config;
        let config = fs::read_to_string(path).unwrap();
        fs::write(path, format!("zone = 'region-{}'\n{config}", node / 3)).unwrap();
        cluster.restart(node);
    }
    settle(&cluster, 0..6);
    let zipf = Arc::new(WeightedIndex::new((1..=KEYS).map(|rank| 1.0 / f64::from(rank))).unwrap());
    let load = Load::with_keys(
        &cluster,
        (0..6).cycle().take(LANES),
        RATE as u64,
        move |number| {
            let rank = zipf.sample(&mut StdRng::seed_from_u64(number));
            format!("10.0.{}.{}", rank / 256, rank % 256)
        },
    );
    load.until("all checks are sent", |it| {
        it.sent.len() >= WARM_UP + MEASURED
    });
    load.finish()
}
