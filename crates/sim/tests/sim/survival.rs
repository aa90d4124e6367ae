//! Counts survive joins, leaves, crashes and partitions under load.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::sleep;
use tollgate_limit::Mode;
use tollgate_node::Timeouts;
use tollgate_sim::{
    Simulation,
    load::{Answered, Load, LoadSpec, admitted},
    rig::{
        Rig, Seat, Settings,
        ask::{limit, window},
    },
};

use crate::asking::HOUR;

const NODES: u8 = 5;
const UNITS: u64 = 1000;
/// The most units that an owner may have admitted and not replicated (`X_crash`).
const UNSENT: u64 = UNITS / 32;
const PATIENCE: Duration = Duration::from_secs(60);
/// The check deadline, plus the rounding of timers.
const IN_TIME: Duration = Duration::from_millis(53);

/// Runs a scenario on five nodes that count users.
fn run<T>(seed: u64, scenario: impl AsyncFnOnce(&Simulation, &Rig) -> T) -> T {
    let run = Simulation::run(seed, async |simulation| {
        let settings = Settings {
            limits: vec![limit("user", UNITS, window(HOUR))],
            timeouts: Timeouts::default(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.start_all(NODES).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        scenario(simulation, &rig).await
    });
    run.unwrap().output
}

fn spec(users: Vec<String>, clients: u64, pause_ms: u64) -> LoadSpec {
    LoadSpec {
        topics: users
            .into_iter()
            .map(|user| vec![("user".to_owned(), user)])
            .collect(),
        clients,
        pause_ms: 1..pause_ms,
        cost: 1..2,
        mode: Mode::Consume,
        follow_ups: Vec::new(),
        entries: Vec::new(),
    }
}

fn assert_in_time(answers: &[Answered]) {
    let slowest = answers.iter().map(|one| one.answered - one.asked).max();
    assert!(slowest.unwrap() <= IN_TIME, "{slowest:?}");
}

fn degraded_per_mille(answers: &[Answered]) -> usize {
    answers.iter().filter(|one| one.is_degraded()).count() * 1000 / answers.len()
}

async fn used(rig: &Rig, reader: Seat, user: &str) -> u64 {
    rig.read(reader, "user", user).await.unwrap().used
}

/// Blocks all links between two sides.
fn partition(rig: &Rig, sides: (&[Seat], &[Seat])) {
    for one in sides.0 {
        for other in sides.1 {
            rig.network().block_both(one.address(), other.address());
        }
    }
}

/// Cuts two of five nodes off for ten seconds, with load on both sides. Returns each side's responses and the final
/// count.
fn split(seed: u64, owner: Seat, pause_ms: u64) -> (Vec<Answered>, Vec<Answered>, u64) {
    run(seed, async |_simulation, rig| {
        let user = rig.value_at(owner, "user", 0).unwrap();
        let (two, three) = (vec![Seat(1), Seat(2)], vec![Seat(3), Seat(4), Seat(5)]);
        partition(rig, (&two, &three));
        let load = |number, entries: &Vec<Seat>| {
            let spec = LoadSpec {
                entries: entries.clone(),
                ..spec(vec![user.clone()], 2, pause_ms)
            };
            Load::start(rig, seed, number, spec)
        };
        let loads = (load(0, &two), load(1, &three));
        sleep(Duration::from_secs(10)).await;
        let answers = (loads.0.stop().await, loads.1.stop().await);
        rig.network().heal_all();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        for reader in 1..=NODES {
            let (one, other) = (
                used(rig, Seat(1), &user).await,
                used(rig, Seat(reader), &user).await,
            );
            assert_eq!(one, other);
        }
        (answers.0, answers.1, used(rig, Seat(1), &user).await)
    })
}

#[test]
#[ignore = "long tier"]
fn after_a_split_the_counts_of_both_sides_are_added_once() {
    for owner in [Seat(1), Seat(4)] {
        let (two, three, used) = split(100, owner, 200);
        let sides = (admitted(&two, 0), admitted(&three, 0));
        assert!(sides.0 > 50 && sides.1 > 50, "{sides:?}");
        assert_eq!(sides.0 + sides.1, used, "{sides:?}, owner {owner}");
        assert_in_time(&two);
        assert_in_time(&three);
    }
}

/// A side may exceed the limit only by its degraded admissions.
#[test]
#[ignore = "long tier"]
fn in_a_split_each_side_keeps_the_limit() {
    for owner in [Seat(1), Seat(4)] {
        let (two, three, used) = split(101, owner, 8);
        for side in [&two, &three] {
            let open = side
                .iter()
                .filter(|one| one.is_admitted() && one.is_degraded());
            let (all, open) = (admitted(side, 0), u64::try_from(open.count()).unwrap());
            assert!(all >= UNITS, "{all}");
            assert!(all <= UNITS + open, "{all} with {open} degraded");
        }
        let all = admitted(&two, 0) + admitted(&three, 0);
        assert_eq!(used, all, "owner {owner}");
    }
}

#[test]
#[ignore = "long tier"]
fn a_join_under_load_keeps_every_count() {
    run(102, async |_simulation, rig| {
        let users: Vec<String> = (0..60).map(|user| format!("v{user}")).collect();
        let load = Load::start(rig, 102, 0, spec(users.clone(), 60, 4));
        sleep(Duration::from_secs(1)).await;
        let owners = || -> BTreeMap<&String, Option<Seat>> {
            let slot = |user| rig.counter("user", user).unwrap().0.slot();
            let owner = |user| rig.owner(Seat(1), slot(user));
            users.iter().map(|user| (user, owner(user))).collect()
        };
        let before = owners();
        rig.start(Seat(6)).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        let after = owners();
        sleep(Duration::from_secs(3)).await;
        let answers = load.stop().await;
        sleep(Duration::from_secs(2)).await;

        let moved = users
            .iter()
            .filter(|user| before[user] != after[user])
            .count();
        assert!((3..20).contains(&moved), "{moved} of 60 moved");
        for (key, user) in users.iter().enumerate() {
            let all = admitted(&answers, key);
            assert!(all <= UNITS, "{all} of {user}");
            assert_eq!(used(rig, Seat(6), user).await, all, "{user}");
        }
        assert_in_time(&answers);
        assert_eq!(degraded_per_mille(&answers), 0);
    });
}

#[test]
#[ignore = "long tier"]
fn a_rolling_restart_of_all_nodes_keeps_every_count() {
    run(103, async |_simulation, rig| {
        let users: Vec<String> = (0..10).map(|user| format!("v{user}")).collect();
        let load = Load::start(rig, 103, 0, spec(users.clone(), 20, 16));
        for number in 1..=NODES {
            rig.leave(Seat(number)).await;
            sleep(Duration::from_millis(300)).await;
            rig.start(Seat(number)).unwrap();
            rig.settle(PATIENCE).await.unwrap();
        }
        // Demand exceeds the limit, so every counter ends full.
        sleep(Duration::from_secs(20)).await;
        let answers = load.stop().await;
        sleep(Duration::from_secs(2)).await;
        for (key, user) in users.iter().enumerate() {
            assert!(admitted(&answers, key) <= UNITS, "{user}");
            assert_eq!(used(rig, Seat(1), user).await, UNITS, "{user}");
        }
        assert_in_time(&answers);
        let degraded = degraded_per_mille(&answers);
        assert!(degraded <= 10, "{degraded} of 1000 degraded");
    });
}

#[test]
#[ignore = "long tier"]
fn a_crash_of_an_owner_loses_at_most_what_it_had_not_sent() {
    run(104, async |_simulation, rig| {
        let owner = Seat(2);
        let user = rig.value_at(owner, "user", 0).unwrap();
        let load = Load::start(rig, 104, 0, spec(vec![user.clone()], 5, 20));
        rig.wait_until("900 admitted", PATIENCE, || load.admitted(0) >= 900)
            .await
            .unwrap();
        let _dead = rig.crash(owner);
        sleep(Duration::from_secs(15)).await;
        rig.settle(PATIENCE).await.unwrap();
        let answers = load.stop().await;
        sleep(Duration::from_secs(1)).await;
        let open = answers
            .iter()
            .filter(|one| one.is_admitted() && one.is_degraded());
        let (all, open) = (admitted(&answers, 0), u64::try_from(open.count()).unwrap());
        assert!(all >= UNITS, "{all}");
        assert!(all <= UNITS + UNSENT + open, "{all} with {open} degraded");
        assert_in_time(&answers);
        let used = used(rig, Seat(1), &user).await;
        assert!(all <= used + UNSENT, "{used} counted of {all}");
    });
}

/// The node that decided during the owner's absence keeps its counts.
#[test]
#[ignore = "long tier"]
fn a_crash_right_after_a_return_loses_no_more() {
    for (seed, back_for_ms) in [(105, 0), (106, 100), (107, 2_000)] {
        run(seed, async |_simulation, rig| {
            let owner = Seat(2);
            let user = rig.value_at(owner, "user", 0).unwrap();
            let load = Load::start(rig, seed, 0, spec(vec![user.clone()], 5, 300));
            rig.leave(owner).await;
            let node = rig.start(owner).unwrap();
            let is_active = || node.is_active();
            rig.wait_until("active", PATIENCE, is_active).await.unwrap();
            rig.suspend(owner);
            sleep(Duration::from_secs(5)).await;
            rig.resume(owner);
            sleep(Duration::from_millis(back_for_ms)).await;
            let _dead = rig.crash(owner);
            sleep(Duration::from_secs(6)).await;
            rig.settle(PATIENCE).await.unwrap();
            let answers = load.stop().await;
            sleep(Duration::from_secs(2)).await;
            assert_in_time(&answers);
            let (all, used) = (admitted(&answers, 0), used(rig, Seat(1), &user).await);
            assert!(all > 5 * UNSENT, "{all}");
            assert!(all <= used + UNSENT, "{used} counted of {all}");
        });
    }
}

/// The node can send but not receive, so its peers could believe its reports that they are all down.
#[test]
fn a_node_that_receives_nothing_is_the_only_one_declared_down() {
    run(108, async |_simulation, rig| {
        let deaf = Seat(1);
        let others = || (2..=NODES).map(Seat);
        let generations = || -> Vec<_> {
            let nodes = others().map(|seat| rig.node(seat).unwrap());
            nodes.map(|node| node.view().identity.generation).collect()
        };
        let before = generations();
        let user = rig.value_at(Seat(2), "user", 0).unwrap();
        let entries = others().collect();
        let load = LoadSpec {
            entries,
            ..spec(vec![user.clone()], 5, 60)
        };
        let load = Load::start(rig, 108, 0, load);
        for other in others() {
            rig.network().block(other.address(), deaf.address());
        }
        sleep(Duration::from_secs(8)).await;
        rig.network().heal_all();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let answers = load.stop().await;
        assert_eq!(generations(), before);
        assert_in_time(&answers);
        assert_eq!(degraded_per_mille(&answers), 0);
        assert_eq!(used(rig, deaf, &user).await, admitted(&answers, 0));
    });
}

/// The node and its peers suspect each other, and each refutes the suspicion as soon as it learns of it.
#[test]
#[ignore = "long tier"]
fn a_short_inbound_outage_forces_no_other_node_to_rejoin() {
    run(109, async |_simulation, rig| {
        let seats = || (1..=NODES).map(Seat);
        let generations = || -> BTreeMap<_, _> {
            let nodes = seats().map(|seat| (seat, rig.node(seat).unwrap()));
            nodes
                .map(|(seat, node)| (seat, node.view().identity.generation))
                .collect()
        };
        for (outage_ms, deaf) in [600, 900, 1200, 1600, 2000, 2400, 3000]
            .into_iter()
            .flat_map(|outage_ms| seats().map(move |deaf| (outage_ms, deaf)))
        {
            let mut before = generations();
            for other in seats().filter(|other| *other != deaf) {
                rig.network().block(other.address(), deaf.address());
            }
            sleep(Duration::from_millis(outage_ms)).await;
            rig.network().heal_all();
            sleep(Duration::from_secs(5)).await;
            rig.settle(PATIENCE).await.unwrap();
            let mut after = generations();
            // After a longer outage, the two-second suspicion timeout may expire for the node itself.
            if outage_ms > 1200 {
                before.remove(&deaf);
                after.remove(&deaf);
            }
            assert_eq!(after, before, "{deaf:?} was deaf for {outage_ms} ms");
        }
    });
}
