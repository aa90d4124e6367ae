//! Tests of combining verdicts and listing rollbacks.

use proptest::prelude::*;
use tollgate_limit::{
    Charge, Cost, Decider, Enforcement, LimitCheck, Mode, NodeId, Outcome, Reason, Verdict,
};

use crate::check::plan::{
    Plan,
    tests::{applied_in, five_limits_of_three_owners, placement, plan_at, plan_of},
};
use crate::testing::{admission, nth_node};
use crate::{
    ChargeSource::{self, Fallback, Nowhere, Peer, Store},
    Combiner, LimitVerdict,
};

const BOOT: u64 = 9;

/// Where a charge is rolled back.
#[derive(Debug, PartialEq)]
enum Rollback {
    Owner(Charge),
    Fallback(Charge),
    Peer(NodeId, Charge),
}

struct Combined {
    limits: Vec<LimitCheck>,
    rollbacks: Vec<Rollback>,
}

fn finish(combiner: Combiner, mode: Mode, selected: &[LimitCheck]) -> Combined {
    let (is_refused, mut limits, mut rollbacks) =
        (combiner.is_refused(), selected.to_vec(), Vec::new());
    combiner.write_verdicts(mode, &mut limits, |source, limit, charge| match source {
        _ if !is_refused => {}
        Store => rollbacks.push(Rollback::Owner(charge)),
        Fallback => rollbacks.push(Rollback::Fallback(charge)),
        Peer => rollbacks.push(Rollback::Peer(limit.node.clone(), charge)),
        ChargeSource::Credit | Nowhere => {}
    });
    Combined { limits, rollbacks }
}

fn answer(outcome: Outcome, by: usize, charged_slice: u64) -> LimitVerdict {
    let verdict = Verdict {
        outcome,
        charged_slice,
        ..admission(1)
    };
    LimitVerdict {
        verdict,
        decider: Decider::Owner,
        node: nth_node(by),
        boot: BOOT,
        degraded: false,
    }
}

fn allow(by: usize, slice: u64) -> LimitVerdict {
    answer(Outcome::Allow, by, slice)
}

fn refuse(by: usize) -> LimitVerdict {
    answer(Outcome::Refuse(Reason::LimitExceeded), by, 0)
}

fn charge(selected: &[LimitCheck], limit: usize, slice: u64) -> Charge {
    let LimitCheck {
        key, rule, cost, ..
    } = selected[limit];
    Charge {
        key,
        rule,
        cost,
        slice,
        boot: BOOT,
    }
}

fn charged(combined: &Combined) -> Vec<u64> {
    let limits = combined.limits.iter();
    limits.map(|decision| decision.charged.units()).collect()
}

fn cost(units: u64) -> Cost {
    Cost::new(units).unwrap()
}

fn names(combined: &Combined) -> Vec<&str> {
    let limits = combined.limits.iter();
    limits.map(|decision| decision.limit.name()).collect()
}

/// The limits of `five_limits` that nodes 2 and 1 decide. Node 0 receives the check, and decides limits 1 and 4.
const AT_TWO: &[usize] = &[0, 3];
const AT_ONE: &[usize] = &[2];

fn five_limits() -> (Vec<LimitCheck>, Plan) {
    five_limits_in_mode(Mode::Consume)
}

fn five_limits_in_mode(mode: Mode) -> (Vec<LimitCheck>, Plan) {
    let placement = placement(3);
    let selected = five_limits_of_three_owners(&placement);
    let plan = plan_of(&selected, mode, &placement, 0);
    let remote = plan.remote().iter().map(|group| group.limits.as_slice());
    assert_eq!(remote.collect::<Vec<_>>(), [AT_TWO, AT_ONE]);
    (selected, plan)
}

#[test]
fn one_limit_that_admits_is_listed_and_keeps_its_charge() {
    let placement = placement(1);
    let selected = applied_in(&[3]);
    let plan = plan_at(&selected, &placement, 0);
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Store, plan.local(), [allow(0, 4)]);
    assert!(!combiner.is_refused());
    assert!(!combiner.limits.spilled());
    let combined = finish(combiner, Mode::Consume, &selected);
    assert_eq!(names(&combined), ["l0"]);
    let decision = &combined.limits[0];
    assert_eq!((&decision.node, decision.boot), (&nth_node(0), BOOT));
    assert_eq!(decision.key, selected[0].key);
    assert_eq!(decision.rule, selected[0].rule);
    assert_eq!(charged(&combined), [1]);
    assert_eq!(combined.rollbacks.len(), 0);
}

#[test]
fn after_a_local_refusal_the_others_are_neither_asked_nor_listed() {
    let (selected, plan) = five_limits();
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Store, plan.local(), [allow(0, 4), refuse(0)]);
    assert!(combiner.is_refused());
    let combined = finish(combiner, Mode::Consume, &selected);
    assert_eq!(names(&combined), ["l1", "l4"]);
    assert_eq!(charged(&combined), [0, 0]);
    assert_eq!(
        combined.rollbacks.len(),
        0,
        "a step that refuses charges nothing"
    );
}

#[test]
fn a_refusal_rolls_back_the_charges_of_other_steps() {
    let (selected, plan) = five_limits();
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Store, plan.local(), [allow(0, 11), allow(0, 14)]);
    assert!(!combiner.is_refused());
    combiner.record_group(Peer, AT_ONE, [refuse(1)]);
    combiner.record_group(Peer, AT_TWO, [allow(2, 20), allow(2, 23)]);
    let combined = finish(combiner, Mode::Consume, &selected);
    assert_eq!(names(&combined), ["l0", "l1", "l2", "l3", "l4"]);
    assert_eq!(
        charged(&combined),
        [0; 5],
        "a rolled-back charge is not reported"
    );
    let expected = [
        Rollback::Peer(nth_node(2), charge(&selected, 0, 20)),
        Rollback::Owner(charge(&selected, 1, 11)),
        Rollback::Peer(nth_node(2), charge(&selected, 3, 23)),
        Rollback::Owner(charge(&selected, 4, 14)),
    ];
    assert_eq!(combined.rollbacks.as_slice(), expected);
}

#[test]
fn a_fallback_charge_is_rolled_back_locally_and_a_fixed_verdict_is_not() {
    let (selected, plan) = five_limits();
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Nowhere, plan.local(), [allow(0, 0), allow(0, 0)]);
    combiner.record_group(Peer, AT_ONE, [refuse(1)]);
    combiner.record_group(Fallback, &AT_TWO[..1], [allow(0, 5)]);
    combiner.record_group(Nowhere, &AT_TWO[1..], [allow(0, 5)]);
    let combined = finish(combiner, Mode::Consume, &selected);
    let expected = [Rollback::Fallback(charge(&selected, 0, 5))];
    assert_eq!(combined.rollbacks.as_slice(), expected);
}

#[test]
fn a_peek_charges_and_rolls_back_nothing() {
    for refusal in [false, true] {
        let (selected, peek) = five_limits_in_mode(Mode::Peek);
        assert_eq!(peek.mode(), Mode::Peek);
        let mut combiner = Combiner::new(&selected);
        combiner.record_group(Store, peek.local(), [allow(0, 1), allow(0, 1)]);
        let last_answer = if refusal { refuse(1) } else { allow(1, 1) };
        combiner.record_group(Peer, AT_ONE, [last_answer]);
        let combined = finish(combiner, peek.mode(), &selected);
        assert_eq!(charged(&combined), [0; 3]);
        assert_eq!(combined.rollbacks.len(), 0);
    }
}

/// A limit with a cost of zero has nothing to roll back.
#[test]
fn each_limit_is_charged_its_own_cost() {
    let (mut selected, plan) = five_limits();
    for (limit, units) in selected.iter_mut().zip([5, 0, 7, 1, 2]) {
        limit.cost = cost(units);
    }
    let settle = |last_answer| {
        let mut combiner = Combiner::new(&selected);
        combiner.record_group(Store, plan.local(), [allow(0, 11), allow(0, 14)]);
        combiner.record_group(Peer, AT_TWO, [allow(2, 20), allow(2, 23)]);
        combiner.record_group(Peer, AT_ONE, [last_answer]);
        finish(combiner, Mode::Consume, &selected)
    };
    let admitted = settle(allow(1, 30));
    assert_eq!(charged(&admitted), [5, 0, 7, 1, 2]);
    assert_eq!(admitted.rollbacks.len(), 0);
    let refused = settle(refuse(1));
    assert_eq!(charged(&refused), [0; 5]);
    let expected = [
        Rollback::Peer(nth_node(2), charge(&selected, 0, 20)),
        Rollback::Peer(nth_node(2), charge(&selected, 3, 23)),
        Rollback::Owner(charge(&selected, 4, 14)),
    ];
    assert_eq!(refused.rollbacks.as_slice(), expected);
    assert_eq!(charge(&selected, 0, 20).cost, cost(5));
}

/// A fixed or cached verdict leaves no charge to refund or roll back.
#[test]
fn a_verdict_without_a_counter_is_not_charged() {
    let (selected, plan) = five_limits();
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Nowhere, plan.local(), [allow(0, 0), allow(0, 0)]);
    combiner.record_group(Fallback, AT_TWO, [allow(0, 0), allow(0, 0)]);
    let combined = finish(combiner, Mode::Consume, &selected);
    assert_eq!(names(&combined), ["l0", "l1", "l3", "l4"]);
    assert_eq!(charged(&combined), [1, 0, 1, 0]);
}

fn in_shadow(selected: &mut [LimitCheck], limits: &[usize]) {
    for limit in limits {
        selected[*limit].rule.enforcement = Enforcement::Shadow;
    }
}

/// A shadow refusal affects no other limit, even in the same step.
#[test]
fn a_shadow_refusal_neither_blocks_nor_rolls_back() {
    let (mut selected, plan) = five_limits();
    in_shadow(&mut selected, &[1, 2]);
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Store, plan.local(), [refuse(0), allow(0, 14)]);
    assert!(!combiner.is_refused(), "the others must be asked");
    combiner.record_group(Peer, AT_TWO, [allow(2, 20), allow(2, 23)]);
    combiner.record_group(Peer, AT_ONE, [refuse(1)]);
    assert!(!combiner.is_refused());
    let combined = finish(combiner, Mode::Consume, &selected);
    assert_eq!(names(&combined), ["l0", "l1", "l2", "l3", "l4"]);
    assert_eq!(charged(&combined), [1, 0, 0, 1, 1]);
    assert_eq!(combined.rollbacks.len(), 0);
}

/// A shadow limit that refused was not charged, so it has nothing to roll back.
#[test]
fn shadow_charges_are_rolled_back_too() {
    let (mut selected, plan) = five_limits();
    in_shadow(&mut selected, &[0, 1, 3, 4]);
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Store, plan.local(), [refuse(0), allow(0, 14)]);
    combiner.record_group(Peer, AT_TWO, [allow(2, 20), refuse(2)]);
    combiner.record_group(Peer, AT_ONE, [refuse(1)]);
    assert!(combiner.is_refused());
    let combined = finish(combiner, Mode::Consume, &selected);
    let expected = [
        Rollback::Peer(nth_node(2), charge(&selected, 0, 20)),
        Rollback::Owner(charge(&selected, 4, 14)),
    ];
    assert_eq!(combined.rollbacks.as_slice(), expected);
    assert_eq!(charged(&combined), [0; 5]);
}

#[test]
fn a_refusing_step_does_not_charge_its_shadow_limits() {
    let (mut selected, plan) = five_limits();
    in_shadow(&mut selected, &[1]);
    let mut combiner = Combiner::new(&selected);
    combiner.record_group(Store, plan.local(), [allow(0, 4), refuse(0)]);
    assert!(combiner.is_refused());
    let combined = finish(combiner, Mode::Consume, &selected);
    assert_eq!(combined.rollbacks.len(), 0);
    assert_eq!(charged(&combined), [0, 0]);
}

#[test]
fn a_charge_on_credit_is_reported_whether_or_not_the_check_is_refused() {
    let (selected, _) = five_limits();
    for (other, is_kept) in [(allow(1, 0), true), (refuse(1), false)] {
        let mut combiner = Combiner::new(&selected);
        combiner.record_group(ChargeSource::Credit, &[0], [allow(0, 5)]);
        combiner.record_group(Peer, &[1], [other]);
        let mut charges = Vec::new();
        let mut limits = selected.clone();
        combiner.write_verdicts(Mode::Consume, &mut limits, |source, _, charge| {
            charges.push((source, charge));
        });
        assert_eq!(charges[0], (ChargeSource::Credit, charge(&selected, 0, 5)));
        assert_eq!(charges.len(), 1 + usize::from(is_kept));
        assert_eq!(limits[0].charged > Cost::ZERO, is_kept);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// INV-REFUSAL-KEEPS-NOTHING: after the rollbacks, nothing is charged if an enforced limit refused.
    /// Otherwise each limit that admitted is charged its cost.
    #[test]
    fn a_check_charges_all_its_limits_or_none(
        refusals in prop::collection::vec(any::<bool>(), 5),
        shadows in prop::collection::vec(any::<bool>(), 5),
        costs in prop::collection::vec(0_u64..4, 5),
    ) {
        let (mut selected, plan) = five_limits();
        for (limit, selected) in selected.iter_mut().enumerate() {
            selected.cost = cost(costs[limit]);
            if shadows[limit] {
                selected.rule.enforcement = Enforcement::Shadow;
            }
        }
        let blocks = |limit: &usize| refusals[*limit] && !shadows[*limit];
        let mut combiner = Combiner::new(&selected);
        // What the counters hold, by limit.
        let mut held = [0_u64; 5];
        let mut refused = false;
        let mut steps = vec![(Store, plan.local())];
        steps.extend(plan.remote().iter().map(|group| (Peer, group.limits.as_slice())));
        for (step, limits) in steps {
            if step == Peer && refused && limits.len() == 1 {
                continue;
            }
            let answers = limits.iter().map(|limit| match refusals[*limit] {
                true => refuse(1),
                false => allow(1, 0),
            });
            combiner.record_group(step, limits, answers);
            let step_refuses = limits.iter().any(blocks);
            for limit in limits {
                if !step_refuses && !refusals[*limit] {
                    held[*limit] = costs[*limit];
                }
            }
            refused |= step_refuses;
        }
        prop_assert_eq!(combiner.is_refused(), refused);
        let combined = finish(combiner, Mode::Consume, &selected);
        for back in &combined.rollbacks {
            let (Rollback::Owner(back) | Rollback::Fallback(back) | Rollback::Peer(_, back)) =
                back;
            let limit = selected.iter().position(|selected| selected.key == back.key).unwrap();
            prop_assert_eq!(held[limit], back.cost.units(), "it was charged, and is rolled back once");
            held[limit] = 0;
        }
        if refused {
            prop_assert_eq!(held, [0; 5]);
        }
        let reported: u64 = charged(&combined).iter().sum();
        prop_assert_eq!(reported, held.iter().sum::<u64>(), "the response matches the counters");
    }
}
