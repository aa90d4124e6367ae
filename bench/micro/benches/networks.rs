//! The cost of a check whose `match` lists 10,000 networks, relative to one network.
//!
//! Both policies get the same addresses, all of which match. A check here is selection, key hashing
//! and the store's decision, without any I/O.

#![expect(
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a benchmark reads the clock and prints its result"
)]

use std::{
    hint::black_box,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Instant,
};

use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Call, ConditionSpec, Cost, CounterRequest, HashKey, Limit,
    LimitSpec, Mode, Nanos, Policies,
};
use tollgate_store::{Store, StoreConfig};

const NETWORKS: u32 = 10_000;
const ROUNDS: usize = 201;

fn main() {
    compare("0.0.0.0/0", 24, |bits| Ipv4Addr::from_bits(bits).into());
    compare("::/0", 48, |bits| {
        Ipv6Addr::from_bits((0x2001 << 112) | (u128::from(bits) << 80) | 1).into()
    });
}

fn compare(everything: &str, length: u8, address: fn(u32) -> IpAddr) {
    let xorshift = |bits: &u32| {
        let bits = bits ^ (bits << 13);
        let bits = bits ^ (bits >> 17);
        Some(bits ^ (bits << 5))
    };
    let random = std::iter::successors(Some(1), xorshift).zip(0..NETWORKS);
    let clients: Vec<_> = random.map(|(bits, _)| address(bits).to_string()).collect();
    let one = policies(vec![everything.to_owned()]);
    let many = policies(clients.iter().map(|it| format!("{it}/{length}")).collect());
    let store = Store::new(&StoreConfig::default());
    let seconds = |policies: &Policies| {
        let start = Instant::now();
        for client in &clients {
            let mut attributes = Attributes::new();
            attributes.insert("ip", client).unwrap();
            let decide = |_: &_, CounterRequest { key, rule, cost }| {
                black_box(store.decide(
                    Nanos::ZERO,
                    &CounterRequest { key, rule, cost },
                    Mode::Consume,
                ));
            };
            let policy = policies.policy("p").unwrap();
            policy
                .select_each(&attributes, Cost::ONE, Call::Check, decide)
                .unwrap();
        }
        start.elapsed().as_secs_f64()
    };
    let mut ratios = [(); ROUNDS].map(|()| seconds(&many) / seconds(&one));
    ratios.sort_by(f64::total_cmp);
    println!(
        "{NETWORKS} /{length} networks against {everything}: {:.2} (median of {ROUNDS} rounds)",
        ratios[ROUNDS / 2]
    );
}

fn policies(networks: Vec<String>) -> Policies {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: Nanos::from_millis(60_000),
        slices: 10,
    };
    let mut spec = LimitSpec::new("l", Amount::Fixed(1_000_000), algorithm);
    spec.key = vec!["ip".to_owned()];
    spec.matches = vec![vec![ConditionSpec::new("ip", networks)]];
    let mut policies = Policies::new();
    policies
        .add("p", Limit::new("p", spec, &HashKey::new([1; 16])).unwrap())
        .unwrap();
    policies
}
