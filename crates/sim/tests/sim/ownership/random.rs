//! Nodes join and leave while random links break, or delay packets by up to a minute. The seeds take the check
//! deadlines in turn.

use std::{cell::Cell, collections::BTreeMap, ops::Range, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{NodeId, SLOT_COUNT, SlotSet};
use tollgate_sim::{
    Simulation,
    rig::{Launch, Rig, Seat},
};

use super::{
    DEADLINES_MS, SECOND, check, check_all, is_unmarked_admission, rig_with_deadline, set_delay,
    unmarked_owners,
};
use crate::fleet::PATIENCE;

/// The documented time for which a standby stays unmarked after its owner's removal, plus one probe.
const INHERITED_FOR: Duration = Duration::from_millis(5_300);
/// The documented time in which a node that is cut off notices.
const NOTICES_WITHIN: Duration = Duration::from_secs(2);

#[test]
fn slow_and_broken_links_leave_one_unmarked_owner() {
    assert_seeds(0..3);
}

/// `OWNERSHIP_SEEDS=17..18` repeats one seed.
#[test]
#[ignore = "long tier"]
#[expect(clippy::disallowed_methods, reason = "it only selects the seeds")]
fn three_hundred_networks_leave_one_unmarked_owner() {
    let seeds = std::env::var("OWNERSHIP_SEEDS").unwrap_or_else(|_| "0..300".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    assert_seeds(first.parse().unwrap()..end.parse().unwrap());
}

fn assert_seeds(seeds: Range<u64>) {
    let failure = |seed| {
        Some((
            seed,
            Simulation::run_for(seed, 1_000 * SECOND, run)
                .unwrap()
                .output
                .err()?,
        ))
    };
    assert_eq!(Vec::from_iter(seeds.filter_map(failure)), []);
}

async fn run(simulation: &Simulation) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(simulation.seed_of_part(0));
    let deadline_ms = DEADLINES_MS[usize::try_from(simulation.seed() % 3).unwrap()];
    let rig = &rig_with_deadline(simulation, deadline_ms);
    rig.start_all(random.random_range(3..=5)).unwrap();
    rig.settle(PATIENCE).await.unwrap();
    sleep(2 * SECOND).await;
    let last_fault_at = Cell::default();
    let faults = async {
        for newcomer in 6..14 {
            last_fault_at.set(rig.network().now());
            inject(rig, &mut random, Seat(newcomer));
            sleep(Duration::from_millis(random.random_range(100..8_000))).await;
        }
        rig.network().heal_all();
        rig.network().reset_links();
        while !rig.is_settled() || rig.nodes().iter().any(|(_, node)| node.status().minority) {
            // A minority can be left without the voters that have since departed.
            for (_, node) in rig.nodes() {
                let missing = node.status().missing;
                let has_departed = |id: &&NodeId| rig.node(Seat::of(id).unwrap()).is_none();
                for id in missing.iter().filter(has_departed) {
                    // This fails while the node still lists it as a member.
                    _ = node.forget_member(id);
                }
            }
            sleep(SECOND).await;
        }
        sleep(3 * SECOND).await;
    };
    tokio::select! {
        biased;
        violation = watch(rig, &last_fault_at) => return Err(violation),
        () = faults => {}
    }
    let nodes = rig.nodes();
    let tokens: usize = nodes.iter().map(|(_, node)| node.slot_tokens().len()).sum();
    let (_, entry) = nodes[0].clone();
    let has_lost_slots = nodes
        .iter()
        .any(|(_, node)| node.status().problems.concat().contains("lost every copy"));
    let is_unmarked = check_all(entry, 1_000_000..1_000_100)
        .await
        .iter()
        .all(is_unmarked_admission);
    match tokens == SLOT_COUNT && (is_unmarked || has_lost_slots) {
        true => Ok(()),
        false => Err(format!("the marks have not ended: {tokens} tokens")),
    }
}

#[expect(clippy::print_stdout, reason = "a failure shows its faults")]
fn inject(rig: &Rig, random: &mut StdRng, newcomer: Seat) {
    let seats = Vec::from_iter(rig.nodes().into_iter().map(|(seat, _)| seat));
    let kind = random.random_range(0..8);
    let mut seat = *seats.choose(random).unwrap();
    let now = rig.network().now();
    match kind {
        0 | 1 => {
            seat = newcomer;
            println!("{now:?}: {seat} starts");
            rig.start_with(seat, Launch::with_seeds(&seats)).unwrap();
        }
        // `n1` stays, so that every node has a running seed.
        2 if seats.len() > 3 && seat != Seat(1) => {
            println!("{now:?}: {seat} leaves");
            let rig = rig.clone();
            tokio::spawn(async move { rig.leave(seat).await });
            return;
        }
        3 => {
            println!("{now:?}: all links are repaired");
            rig.network().heal_all();
            return rig.network().reset_links();
        }
        _ => {}
    }
    let longest_ms = *[300, 3_000, 60_000].choose(random).unwrap();
    let delay = Duration::from_millis(random.random_range(0..=longest_ms));
    for other in seats.into_iter().filter(|other| *other != seat) {
        match random.random_range(0..6) {
            0 => {
                println!("{now:?}: {seat} and {other} are cut");
                rig.network().block_both(seat.address(), other.address());
            }
            1 | 2 => {
                println!("{now:?}: {seat} and {other} are {delay:?} apart");
                set_delay(rig, seat, other, delay);
            }
            _ => {}
        }
    }
}

/// Tries fresh keys at all nodes at once, and returns the first violation of the guarantee.
async fn watch(rig: &Rig, last_fault_at: &Cell<Duration>) -> String {
    let mut views = BTreeMap::new();
    let mut last_removal_at = Duration::ZERO;
    let mut key = 0;
    loop {
        key += 1;
        let checks = rig.nodes().into_iter().map(|(_, node)| check(node, key));
        let (decisions, ()) =
            tokio::join!(checks.collect::<JoinSet<_>>().join_all(), sleep(SECOND / 5));
        let now = rig.network().now();
        let has_noticed = now > last_fault_at.get() + NOTICES_WITHIN;
        let mut all_tokens = SlotSet::new();
        for (seat, node) in rig.nodes() {
            let boots = Vec::from_iter(node.view().members.iter().map(|member| member.boot));
            let before = views.insert(seat, boots.clone()).unwrap_or_default();
            if before.iter().any(|boot| !boots.contains(boot)) {
                last_removal_at = now;
            }
            let tokens = node.slot_tokens();
            if has_noticed && !tokens.intersection(&all_tokens).is_empty() {
                return format!("{now:?}: {seat} has another node's token");
            }
            all_tokens.extend(&tokens);
        }
        let owners = unmarked_owners(&decisions);
        if owners.len() > 1 && now > last_removal_at + INHERITED_FOR {
            return format!("{now:?}: {owners:?} admit unmarked");
        }
    }
}
