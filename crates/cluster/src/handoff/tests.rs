//! Tests of handoff between several nodes.

mod world;

use proptest::prelude::*;
use tollgate_limit::{Nanos, SlotId, SlotSet};
use tollgate_wire::identity::Phase;

use self::world::World;
use super::{Handoff, HandoffAction};
use crate::testing::nth_node as name;

#[derive(Clone, Copy, Debug)]
enum Step {
    Gossip(usize),
    Connect(usize),
    Deliver(usize),
    Disconnect(usize),
    Wait(u64),
    Check(usize),
    Overdue(usize),
    Join(usize),
    Activate(usize),
    Leave(usize),
    Depart(usize),
    Crash(usize),
    DeclareDown(usize),
}

const NODES: usize = 5;

fn apply(world: &mut World, step: Step) {
    let active = world.nodes.values().filter(|n| n.phase == Phase::Active);
    let active = active.count();
    let in_phase = |world: &World, which: usize, phase| {
        let node = world.nodes.get(&name(which % NODES));
        node.is_some_and(|node| node.phase == phase)
    };
    match step {
        Step::Gossip(which) => drop(world.gossip(which)),
        Step::Connect(which) => drop(world.connect(which)),
        Step::Deliver(which) => drop(world.deliver(which)),
        Step::Disconnect(which) => world.disconnect(which),
        Step::Wait(millis) => world.wait(millis),
        Step::Check(which) => world.check(which),
        Step::Overdue(which) => {
            let node = name(which % NODES);
            if world.nodes.contains_key(&node) {
                drop(world.overdue(&node));
            }
        }
        Step::Join(which) => {
            let node = name(which % NODES);
            if !world.nodes.contains_key(&node) {
                world.join(&node);
            }
        }
        Step::Activate(which) => {
            let node = name(which % NODES);
            let is_warm = world.nodes.get(&node).is_some_and(|n| n.machine.is_warm());
            if in_phase(world, which, Phase::Joining) && is_warm {
                world.set_phase(&node, Phase::Active);
            }
        }
        Step::Leave(which) if active > 1 && in_phase(world, which, Phase::Active) => {
            world.set_phase(&name(which % NODES), Phase::Leaving);
        }
        Step::Depart(which) => {
            let node = name(which % NODES);
            let is_drained = world.nodes.get(&node);
            let is_drained = is_drained.is_some_and(|n| n.machine.is_drained());
            if in_phase(world, which, Phase::Leaving) && is_drained {
                world.depart(&node);
            }
        }
        Step::Crash(which) if world.nodes.len() > 1 => world.crash(&name(which % NODES)),
        // This may hit the last active node, so that all are joining.
        Step::DeclareDown(which)
            if world.nodes.len() > 1 && in_phase(world, which, Phase::Active) =>
        {
            world.declare_down(&name(which % NODES));
        }
        Step::Leave(_) | Step::Crash(_) | Step::DeclareDown(_) => {}
    }
}

fn planned() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => any::<usize>().prop_map(Step::Gossip),
        6 => any::<usize>().prop_map(Step::Connect),
        30 => any::<usize>().prop_map(Step::Deliver),
        1 => any::<usize>().prop_map(Step::Disconnect),
        4 => (1_u64..150).prop_map(Step::Wait),
        20 => any::<usize>().prop_map(Step::Check),
        3 => any::<usize>().prop_map(Step::Overdue),
        3 => any::<usize>().prop_map(Step::Join),
        4 => any::<usize>().prop_map(Step::Activate),
        1 => any::<usize>().prop_map(Step::Leave),
        3 => any::<usize>().prop_map(Step::Depart),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => planned(),
        1 => any::<usize>().prop_map(Step::Crash),
        1 => any::<usize>().prop_map(Step::DeclareDown),
    ]
}

/// New nodes replace nodes 0 and 1, on a host where a message can take seconds.
fn slow() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => any::<usize>().prop_map(Step::Gossip),
        30 => any::<usize>().prop_map(Step::Deliver),
        6 => (100_u64..300).prop_map(Step::Wait),
        4 => any::<usize>().prop_map(Step::Check),
        4 => any::<usize>().prop_map(Step::Activate),
        1 => (0_usize..2).prop_map(Step::Leave),
    ]
}

/// Lets all joining nodes become active, and all leaving nodes stop.
fn end(world: &mut World) {
    for _phase in 0..2 {
        world.settle();
        for number in 0..NODES {
            apply(world, Step::Activate(number));
            apply(world, Step::Depart(number));
        }
    }
    // A node whose source has gone never becomes warm, and activates after a timeout.
    let nodes: Vec<_> = world.nodes.keys().cloned().collect();
    for node in nodes {
        if world.nodes[&node].phase == Phase::Joining {
            world.set_phase(&node, Phase::Active);
        }
    }
    world.settle();
}

/// Fewer cases than usual, because each runs five nodes for up to 250 steps.
fn config() -> ProptestConfig {
    let usual = ProptestConfig::default();
    ProptestConfig {
        cases: usual.cases / 4,
        ..usual
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn planned_handoffs_lose_no_counts(steps in prop::collection::vec(planned(), 0..250)) {
        let mut world = World::new();
        for step in steps {
            apply(&mut world, step);
        }
        // Planned moves are exact.
        prop_assert_eq!(world.held_twice, 0);
        end(&mut world);
        world.assert_settled();
    }

    #[test]
    #[ignore = "slow"]
    fn slow_handoffs_create_no_second_holder(steps in prop::collection::vec(slow(), 100..250)) {
        // Nodes wait only a second for a slow holder. After that, slot tokens mark the second holder's responses.
        prop_assert_eq!(after_slow_steps(&steps, 500).held_twice, 0);
    }

    #[test]
    #[ignore = "slow"]
    fn slower_handoffs_lose_no_counts(steps in prop::collection::vec(slow(), 100..250)) {
        after_slow_steps(&steps, 4_500);
    }

    #[test]
    #[ignore = "slow"]
    fn the_cluster_settles_after_faults(steps in prop::collection::vec(any_step(), 0..250)) {
        let mut world = World::new();
        for step in steps {
            apply(&mut world, step);
        }
        end(&mut world);
        world.assert_settled();
        world.wait(20_000);
        world.assert_settled();
    }
}

/// Takes the steps of the first `millis`, and asserts that the cluster then settles.
fn after_slow_steps(steps: &[Step], millis: u64) -> World {
    let mut world = active(2);
    for number in 2..NODES {
        world.join(&name(number));
    }
    world.settle();
    let until = world.now.saturating_add(Nanos::from_millis(millis));
    for step in steps {
        if world.now < until {
            apply(&mut world, *step);
        }
    }
    world.settle();
    world.assert_settled();
    world
}

/// One active node, and one that is joining.
fn with_joiner() -> World {
    let mut world = World::new();
    world.join(&name(1));
    world.settle();
    world
}

/// A cluster whose nodes have joined one after the other.
fn active(nodes: usize) -> World {
    let mut world = World::new();
    for number in 1..nodes {
        world.join(&name(number));
        world.settle();
        world.set_phase(&name(number), Phase::Active);
        world.settle();
    }
    world
}

#[test]
fn a_single_node_holds_all_slots() {
    let world = World::new();
    let node = &world.nodes[&name(0)];
    assert_eq!(node.held, SlotSet::all());
    assert!(node.machine.states().holds(SlotId::new(0)));
    assert_eq!(node.machine.poll_timeout(), None::<Nanos>);
}

/// A node joins, and the stream breaks while the final delta is in flight.
fn lose_the_final_delta() -> World {
    let mut world = with_joiner();
    for which in 0..512 {
        world.check(which);
    }
    world.set_phase(&name(1), Phase::Active);
    // Deliver the `Take`, and nothing after it.
    while world.nodes[&name(0)].held == SlotSet::all() {
        assert!(world.deliver(0));
    }
    assert!(world.nodes[&name(1)].held.is_empty());
    world.disconnect(0);
    world.disconnect(0);
    world.settle();
    world
}

#[test]
fn an_unacknowledged_transfer_is_repeated() {
    lose_the_final_delta().assert_settled();
}

/// Nodes 1 and 2 become active together, and cannot connect to each other. Node 0 answers node 1 first, so node 1
/// gets some slots that node 2 owns.
fn with_unconnected_newcomers() -> World {
    let mut world = World::new();
    for number in 1..=3 {
        world.join(&name(number));
    }
    world.settle();
    world.separate(&name(1), &name(2));
    world.set_phase(&name(1), Phase::Active);
    world.set_phase(&name(2), Phase::Active);
    world
}

fn awaited(world: &World, node: usize) -> usize {
    world.nodes[&name(node)].machine.moving().0
}

#[test]
fn a_former_holder_withholds_its_replica_for_a_second() {
    let mut world = with_unconnected_newcomers();
    world.run_for(900);
    assert_eq!(world.held_twice, 0);
    assert!(awaited(&world, 2) > 0);
    world.run_for(200);
    assert_eq!(awaited(&world, 2), 0);
}

#[test]
fn an_abandoned_request_gets_no_replica() {
    let slots = SlotSet::from_fn(|_| true);
    let gives = |machine: &mut Handoff| {
        let actions = Vec::from_iter(std::iter::from_fn(|| machine.poll_action()));
        actions.contains(&HandoffAction::Give(name(2), slots.clone()))
    };
    for backoff in [130, 1_000] {
        let mut machine = Handoff::new();
        machine.set_backoff(Nanos::from_millis(backoff));
        machine.handle_take(Nanos::ZERO, &name(1), &slots);
        machine.handle_take(Nanos::ZERO, &name(2), &slots);
        let later = Nanos::from_millis(1_000);
        machine.handle_timeout(later);
        assert!(!gives(&mut machine));
        machine.handle_take(later, &name(2), &slots);
        assert!(gives(&mut machine));
    }
}

#[test]
fn a_request_that_follows_the_acknowledgement_gets_no_second_final() {
    let mut world = active(2);
    let given = world.nodes[&name(1)].held.clone();
    let now = world.now;
    let machine = &mut world.nodes.get_mut(&name(0)).unwrap().machine;
    machine.handle_take(now, &name(1), &given);
    machine.handle_acked(now, &name(1), &given);
    while machine.poll_action().is_some() {}
    machine.handle_take(now, &name(1), &given);
    assert_eq!(machine.poll_action(), None);
    // A member that keeps asking does need the slots.
    let later = now.saturating_add(Nanos::from_millis(1_001));
    machine.handle_take(later, &name(1), &given);
    assert_eq!(
        machine.poll_action(),
        Some(HandoffAction::Give(name(1), given))
    );
}

/// More counters of a slot arrive while the recipient's acknowledgement is in flight.
#[test]
fn an_acknowledgement_covers_only_the_counters_that_were_sent() {
    let mut world = active(3);
    world.assert_settled();
    let given = world.nodes[&name(1)].held.clone();
    let now = world.now;
    let machine = &mut world.nodes.get_mut(&name(0)).unwrap().machine;
    let recent = given.intersection(&machine.ledger.transfers.slots_of(&name(1)));
    assert!(!recent.is_empty());
    machine.handle_final(now, &name(2), &recent);
    machine.handle_acked(now, &name(1), &recent);
    assert_eq!(machine.outgoing(), recent);
    // A second transfer releases them.
    machine.handle_take(now, &name(1), &recent);
    machine.handle_acked(now, &name(1), &recent);
    assert!(machine.outgoing().is_empty());
}

#[cfg(any(debug_assertions, feature = "sabotage"))]
#[test]
fn a_source_that_forgets_too_early_is_noticed() {
    crate::sabotage::set(Some(crate::sabotage::Sabotage::DeleteBeforeAck));
    let lost = std::panic::catch_unwind(|| lose_the_final_delta().assert_settled());
    crate::sabotage::set(None);
    lost.unwrap_err();
}

#[cfg(any(debug_assertions, feature = "sabotage"))]
#[test]
fn a_joining_node_that_decides_is_noticed() {
    let join = || with_joiner().held_twice;
    assert_eq!(join(), 0);
    crate::sabotage::set(Some(crate::sabotage::Sabotage::JoiningNodeOwns));
    let held_twice = join();
    crate::sabotage::set(None);
    assert!(held_twice > 0);
}

/// A slot is copied, requested, sent, opened and acknowledged.
#[test]
fn counters_arrive_before_the_new_owner_decides() {
    let mut world = with_joiner();
    let joiner = &world.nodes[&name(1)];
    assert!(joiner.machine.is_warm());
    assert!(joiner.held.is_empty(), "it owns nothing yet");
    world.set_phase(&name(1), Phase::Active);
    world.settle();
    world.assert_settled();
    assert_eq!(world.held_twice, 0);
    world.set_phase(&name(0), Phase::Leaving);
    assert!(!world.nodes[&name(0)].machine.is_drained());
    world.settle();
    assert!(world.nodes[&name(0)].machine.is_drained());
    world.depart(&name(0));
    world.settle();
    world.assert_settled();
    assert_eq!(world.nodes[&name(1)].held, SlotSet::all());
    assert_eq!(world.held_twice, 0);
}

/// All nodes rejoin after a pause of the whole cluster.
#[test]
fn after_all_rejoin_the_first_active_node_awaits_the_counters_of_the_others() {
    let mut world = active(2);
    let others = world.nodes[&name(1)].held.clone();
    for number in 0..2 {
        world.set_phase(&name(number), Phase::Joining);
    }
    world.settle();
    assert!(world.nodes.values().all(|node| node.held.is_empty()));
    world.set_phase(&name(0), Phase::Active);
    let first = &world.nodes[&name(0)];
    assert_eq!(first.held, SlotSet::all().without(&others));
    world.settle();
    assert_eq!(world.nodes[&name(0)].held, SlotSet::all());
    world.set_phase(&name(1), Phase::Active);
    world.settle();
    world.assert_settled();
    assert_eq!(world.held_twice, 0);
}

#[test]
fn after_all_rejoin_the_counters_of_a_crashed_node_come_from_its_standbys() {
    let mut world = active(3);
    for number in 0..3 {
        world.set_phase(&name(number), Phase::Joining);
    }
    world.settle();
    world.crash(&name(2));
    world.settle();
    world.set_phase(&name(0), Phase::Active);
    let left = world.placement(vec![name(0), name(1)]);
    let own = SlotSet::from_fn(|slot| left.owner(slot) == left.index_of(&name(0)));
    assert_eq!(world.nodes[&name(0)].held, own);
    world.settle();
    assert_eq!(world.nodes[&name(0)].held, SlotSet::all());
}

#[test]
fn an_overdue_slot_is_open_until_it_has_another_owner() {
    let mut world = with_joiner();
    world.set_phase(&name(1), Phase::Active);
    let overdue = world.overdue(&name(1));
    assert!(overdue.len() > 10_000, "half of the slots are awaited");
    assert_eq!(world.nodes[&name(1)].open, overdue);
    assert_eq!(
        world.overdue(&name(1)),
        SlotSet::new(),
        "a slot becomes overdue once"
    );
    world.set_phase(&name(1), Phase::Leaving);
    assert_eq!(world.nodes[&name(1)].open, SlotSet::new());
    world.settle();
    world.assert_settled();
}

/// A node drops the slots of which it is neither owner nor standby.
#[test]
fn slots_of_other_nodes_are_eventually_dropped() {
    let mut world = active(4);
    let begun = world.now;
    world.assert_settled();
    let forgot = |world: &World| world.nodes[&name(0)].forgot;
    let before = forgot(&world);
    world.wait(12_000);
    assert!(world.now > begun);
    assert!(forgot(&world) > before.max(10_000));
    world.settle();
    world.assert_settled();
}
