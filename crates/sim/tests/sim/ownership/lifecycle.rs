//! Ordinary changes of a cluster stay exact, and cause few marks.

use std::{cell::RefCell, collections::BTreeMap};

use tokio::{task::JoinSet, time::sleep};
use tollgate_sim::{
    Simulation,
    rig::{Launch, Rig, Seat},
};

use super::{SECOND, new_rig};
use crate::{asking::ask, fleet::PATIENCE};

const KEYS: usize = 997;

#[test]
fn five_nodes_mark_few_checks() {
    assert_few_marks(5);
}

#[test]
#[ignore = "long tier"]
fn twenty_five_nodes_mark_few_checks() {
    assert_few_marks(25);
}

#[expect(clippy::print_stdout, reason = "the long tier shows its figures")]
fn assert_few_marks(size: u8) {
    let run = Simulation::run(size.into(), async |simulation| {
        let rig = &new_rig(simulation);
        let stage = RefCell::new("");
        let mut checks = JoinSet::new();
        let load = async {
            for number in 0..usize::MAX {
                let entries = rig.entries();
                if !entries.is_empty() {
                    let node = rig.node(entries[number % entries.len()]).unwrap();
                    let stage = *stage.borrow();
                    let user = (number % KEYS).to_string();
                    checks.spawn(async move { (stage, ask(&node, &[("user", &user)], 1).await) });
                }
                sleep(SECOND / 200).await;
            }
        };
        tokio::select! {
            biased;
            () = change_members(rig, size, &stage) => {}
            () = load => {}
        }
        let decisions = checks.join_all().await;
        let mut marked = BTreeMap::<_, usize>::new();
        for (stage, decision) in &decisions {
            assert!(decision.is_allowed());
            *marked.entry(stage).or_default() += usize::from(decision.is_degraded());
        }
        let mut counted = 0;
        for key in 0..KEYS {
            counted += rig
                .read(Seat(1), "user", &key.to_string())
                .await
                .unwrap()
                .used;
        }
        let sent = decisions.len();
        println!("{size} nodes: {sent} checks, {counted} counted, marked {marked:?}");
        // A first start has no tokens until all nodes are active, and 25 become so in up to 0.7 s.
        assert!(marked.remove(&"first start").unwrap() <= 5 * usize::from(size));
        assert!(1_000 * marked.values().sum::<usize>() <= sent);
        // The crash loses its node's share of a second, which varies with the keys.
        assert!(counted.abs_diff(sent as u64) <= 2 * 200 / u64::from(size));
    });
    run.unwrap();
}

async fn change_members(rig: &Rig, size: u8, stage: &RefCell<&str>) {
    let start = |seat| {
        let launch = Launch::with_seeds(&[Seat(1), Seat(2), Seat(3)]);
        rig.start_with(Seat(seat), launch).unwrap();
    };
    let settle = async || {
        rig.settle(PATIENCE).await.unwrap();
        sleep(3 * SECOND).await;
    };
    stage.replace("first start");
    (1..=size).for_each(start);
    settle().await;
    stage.replace("rolling restart");
    for seat in 1..=size {
        rig.leave(Seat(seat)).await;
        start(seat);
        let is_ready = || rig.entries().contains(&Seat(seat));
        rig.wait_until("ready", PATIENCE, is_ready).await.unwrap();
    }
    settle().await;
    stage.replace("scaling");
    (size + 1..=size + 3).for_each(start);
    settle().await;
    tokio::join!(
        rig.leave(Seat(size)),
        rig.leave(Seat(size + 1)),
        rig.leave(Seat(size + 2))
    );
    settle().await;
    stage.replace("crash");
    rig.crash(Seat(2));
    settle().await;
}
