//! Compares buckets with successive or concurrent owners against one bucket that receives every charge.

use proptest::{prelude::*, sample::Index};
use tollgate_limit::{Algorithm, Nanos, Rule, TokenBucket};

use super::{Node, START, Sent, UNIT, cost, leaky_bucket, token_bucket, window};
use crate::counter::refund_by_position;

/// The most series that a deciding store holds without compacting.
const MAX_WRITERS: usize = 8;

fn merge_all(node: &mut Node, now: u64, from: &[Sent], order: &[Index]) {
    // Deliver some in arbitrary order with repeats, then all of them.
    for index in order {
        if !from.is_empty() {
            node.merge(now, index.get(from));
        }
    }
    for sent in from {
        node.merge(now, sent);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Charge(u64),
    Refund(u64),
    /// Refunds the newest charge since the last handoff.
    RefundLast,
    /// Refunds any charge since the last handoff.
    RefundCharge(Index),
    Pass(u64),
    /// Hands off to an earlier owner, which still has its total, or to a new one.
    Move(usize, bool, Vec<Index>),
}

fn step() -> impl Strategy<Value = Step> {
    let order = prop::collection::vec(any::<Index>(), 0..4);
    prop_oneof![
        6 => (1..9_u64).prop_map(Step::Charge),
        3 => (1..9_u64).prop_map(Step::Refund),
        3 => Just(Step::RefundLast),
        3 => any::<Index>().prop_map(Step::RefundCharge),
        3 => (0..6 * UNIT).prop_map(Step::Pass),
        4 => (0..MAX_WRITERS, any::<bool>(), order)
            .prop_map(|(to, is_new, order)| Step::Move(to, is_new, order)),
    ]
}

/// Hands off to another node and returns its index. Creates at most [`MAX_WRITERS`] nodes.
fn hand_off(
    (nodes, owner): (&mut Vec<Node>, usize),
    now: u64,
    (to, is_new, order): (usize, bool, &[Index]),
) -> usize {
    let sent = nodes[owner].send(now);
    let owner = if is_new && nodes.len() < MAX_WRITERS {
        let number = nodes.len();
        nodes.push(Node::new(nodes[owner].rule, number, 1000 * number as u64));
        number
    } else {
        to % nodes.len()
    };
    merge_all(&mut nodes[owner], now, &sent, order);
    owner
}

fn refund_charge(node: &mut Node, now: u64, (position, units): (u64, u64)) {
    let (rule, age) = (node.rule, Nanos::new(now - START));
    node.write(now, |counter, at| {
        refund_by_position(&rule, counter, at, (position, age, cost(units)))
    });
}

fn check_one_owner_at_a_time(rule: Rule, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut reference = Node::new(rule, usize::MAX, 0);
    let mut nodes = vec![Node::new(rule, 0, 0)];
    let (mut now, mut owner, mut issued) = (START, 0, Vec::new());
    for step in steps {
        match step {
            Step::Charge(units) => {
                let positions =
                    [&mut reference, &mut nodes[owner]].map(|it| it.charge(now, *units, 0));
                issued.push((positions, *units));
            }
            Step::Refund(units) => {
                for node in [&mut reference, &mut nodes[owner]] {
                    node.refund(now, *units, Nanos::ZERO);
                }
            }
            // Always refund the newest: the refund of an older charge depends on the owner's history.
            Step::RefundLast | Step::RefundCharge(_) => {
                if let Some((positions, units)) = issued.pop() {
                    for (node, position) in [&mut reference, &mut nodes[owner]]
                        .into_iter()
                        .zip(positions)
                    {
                        refund_charge(node, now, (position, units));
                    }
                }
            }
            Step::Pass(nanos) => now += nanos,
            Step::Move(to, is_new, order) => {
                owner = hand_off((&mut nodes, owner), now, (*to, *is_new, order));
                issued.clear();
            }
        }
        prop_assert_eq!(
            nodes[owner].used(now),
            reference.used(now),
            "after {:?}",
            step
        );
    }
    Ok(())
}

/// The drain time of a bucket that only ever received the `unrefunded` charges.
fn level_of(unrefunded: &[(u64, u64)], now: u64) -> u64 {
    let (mut level, mut last) = (0_u64, START);
    for (at, units) in unrefunded {
        level = level.saturating_sub(at - last) + units * UNIT;
        last = *at;
    }
    level.saturating_sub(now - last)
}

fn check_unrefunded_charges(rule: Rule, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut nodes = vec![Node::new(rule, 0, 0)];
    let (mut now, mut owner) = (START, 0);
    // The unrefunded charges, and the refundable ones with their position if the current owner made them.
    let (mut unrefunded, mut issued) = (Vec::new(), Vec::new());
    for step in steps {
        let node = &mut nodes[owner];
        match step {
            Step::Charge(units) => {
                issued.push((unrefunded.len(), Some(node.charge(now, *units, 0))));
                unrefunded.push((now, *units));
            }
            Step::RefundCharge(index) if !issued.is_empty() => {
                let (which, position) = issued.swap_remove(index.index(issued.len()));
                let (at, units) = unrefunded[which];
                unrefunded[which].1 = 0;
                let age = Nanos::new(now - at);
                match position {
                    Some(position) => refund_charge(node, now, (position, units)),
                    None => {
                        node.refund(now, units, age);
                    }
                }
            }
            // These steps name no particular charge.
            Step::Refund(_) | Step::RefundLast | Step::RefundCharge(_) => {}
            Step::Pass(nanos) => now += nanos,
            Step::Move(to, is_new, order) => {
                owner = hand_off((&mut nodes, owner), now, (*to, *is_new, order));
                issued.iter_mut().for_each(|(_, position)| *position = None);
            }
        }
        let (used, expected) = (nodes[owner].used(now), level_of(&unrefunded, now));
        prop_assert!(
            used * UNIT >= expected,
            "{used} of {expected} ns after {step:?}"
        );
    }
    Ok(())
}

/// A refund on an empty bucket creates a series without parameters, which may be the newest.
#[test]
fn an_uncharged_bucket_does_not_set_the_drain_rate() {
    let steps = [
        Step::Move(0, true, vec![]),
        Step::Refund(1),
        Step::Move(0, false, vec![]),
        Step::Charge(8),
        Step::Move(0, true, vec![]),
        Step::Refund(1),
        Step::Move(0, true, vec![]),
        Step::Pass(UNIT),
    ];
    for rule in [token_bucket(), leaky_bucket()] {
        check_one_owner_at_a_time(rule, &steps).expect("one bucket");
    }
}

/// Node 0 has node 1's empty series. It learns of node 1's refund from node 2's level first, and then from node 1.
#[test]
fn a_refund_applies_once_if_another_level_includes_it_first() {
    for rule in [token_bucket(), leaky_bucket()] {
        let [mut first, mut second, mut third] = [0, 1, 2].map(|number| Node::new(rule, number, 0));
        second.refund(START, 1, Nanos::ZERO);
        merge_all(&mut first, START, &second.send(START), &[]);
        first.charge(START, 3, 0);
        merge_all(&mut second, START, &first.send(START), &[]);
        second.refund(START, 2, Nanos::ZERO);
        second.charge(START, 1, 0);
        merge_all(&mut third, START, &second.send(START), &[]);
        third.charge(START, 4, 0);
        for sent in third.send(START).iter().rev() {
            first.merge(START, sent);
        }
        assert_eq!(first.used(START), 6);
    }
}

/// Ten reservations of 4 are settled at 1 each after a rolling restart.
#[test]
fn the_next_owner_refunds_what_charges_still_contribute() {
    let mut nodes = [0, 1].map(|number| Node::new(token_bucket(), number, 1000 * number as u64));
    for _ in 0..10 {
        nodes[0].charge(START, 4, 0);
    }
    let moved = START + 2 * UNIT;
    let sent = nodes[0].send(moved);
    merge_all(&mut nodes[1], moved, &sent, &[]);
    let now = START + 7 * UNIT;
    let age = Nanos::new(now - START + UNIT);
    for _ in 0..10 {
        nodes[1].refund(now, 3, age);
    }
    // Seven of the ten units have drained. One slice's drain (40 / 7) may stay, plus one for the handoff.
    let used = nodes[1].used(now);
    assert!((3..=3 + 2 * 6).contains(&used), "{used}");
}

#[derive(Clone, Debug)]
enum Event {
    Charge(u64),
    /// Refunds a charge that the node has made or merged.
    Refund(Index),
    Send,
    Deliver(Index),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (1..9_u64).prop_map(Event::Charge),
        2 => any::<Index>().prop_map(Event::Refund),
        3 => Just(Event::Send),
        5 => any::<Index>().prop_map(Event::Deliver),
    ]
}

/// An unrefunded charge.
#[derive(Clone, Copy, Debug)]
struct Charged {
    at: u64,
    units: u64,
    writer: usize,
    version: u64,
}

impl Charged {
    fn is_known_to(&self, node: &Node) -> bool {
        let known = node.remote.get(&self.writer).map(|series| series.version);
        node.number == self.writer || known >= Some(self.version)
    }

    /// Refunds the part that has not drained.
    fn refund_units(&self, node: &mut Node, now: u64) {
        node.refund(now, self.units, Nanos::new(now - self.at));
    }
}

/// Charges a node and the reference bucket.
fn charge_both(node: &mut Node, reference: &mut Node, (now, units): (u64, u64)) -> Charged {
    node.charge(now, units, 0);
    reference.charge(now, units, 0);
    Charged {
        at: now,
        units,
        writer: node.number,
        version: node.version,
    }
}

/// Picks a charge that the node knows and removes it from the refundable ones.
fn to_refund(node: &Node, issued: &mut Vec<Charged>, which: Index) -> Option<Charged> {
    let is_known = !issued.is_empty() && which.get(issued).is_known_to(node);
    is_known.then(|| issued.swap_remove(which.index(issued.len())))
}

/// Runs the steps on three owners. Returns the final usage of each and of a new node, the usage of one bucket
/// with the rule `reference`, and the units refunded.
fn with_three_owners(
    rule: Rule,
    steps: &[(usize, Event, u64)],
    reference: Rule,
) -> (Vec<u64>, u64, u64) {
    let mut nodes = [0, 1, 2].map(|number| Node::new(rule, number, 0));
    let mut reference = Node::new(reference, 3, 0);
    let (mut now, mut given) = (START, 0);
    let (mut in_flight, mut issued) = (Vec::<Sent>::new(), Vec::new());
    for (at, event, pause) in steps {
        now += pause;
        let node = &mut nodes[*at];
        match event {
            Event::Charge(units) => issued.push(charge_both(node, &mut reference, (now, *units))),
            Event::Refund(which) => {
                if let Some(charge) = to_refund(node, &mut issued, *which) {
                    let before = node.used(now);
                    charge.refund_units(node, now);
                    let refunded_units = before - node.used(now);
                    reference.refund(now, refunded_units, Nanos::ZERO);
                    given += refunded_units;
                }
            }
            Event::Send => in_flight.extend(node.send(now)),
            Event::Deliver(index) if !in_flight.is_empty() => {
                node.merge(now, index.get(&in_flight));
            }
            Event::Deliver(_) => {}
        }
    }
    let last: Vec<_> = nodes.iter().flat_map(|node| node.send(now)).collect();
    let mut nodes = Vec::from(nodes);
    nodes.push(Node::new(rule, 4, 0));
    for node in &mut nodes {
        last.iter().for_each(|sent| node.merge(now, sent));
    }
    let used = nodes.iter().map(|node| node.used(now)).collect();
    (used, reference.used(now), given)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn successive_owners_match_one_bucket(
        steps in prop::collection::vec(step(), 1..50),
    ) {
        for rule in [token_bucket(), leaky_bucket()] {
            check_one_owner_at_a_time(rule, &steps)?;
        }
    }

    /// Refunds in any order never take the level below that of the unrefunded charges.
    #[test]
    fn successive_owners_count_all_unrefunded_charges(
        steps in prop::collection::vec(step(), 1..50),
    ) {
        for rule in [token_bucket(), leaky_bucket()] {
            check_unrefunded_charges(rule, &steps)?;
        }
    }

    /// No charge of concurrent owners is lost.
    #[test]
    fn several_owners_count_no_less_than_one(
        steps in prop::collection::vec((0..3_usize, event(), Just(0)), 1..50),
    ) {
        for rule in [token_bucket(), leaky_bucket()] {
            let (used, reference, _) = with_three_owners(rule, &steps, rule);
            prop_assert!(used.iter().all(|used| *used >= reference), "{used:?} of {reference}");
        }
    }

    /// The under-count is at most the owners' independent drains plus the refunds that another owner had not
    /// seen.
    #[test]
    fn several_owners_lose_no_more_than_each_drains(
        steps in prop::collection::vec((0..3_usize, event(), 0..3 * UNIT), 1..50),
    ) {
        let rule = token_bucket();
        let faster = Rule::new(Algorithm::TokenBucket(TokenBucket::new(3 * 40, window(), 40)));
        let charges: Vec<_> = steps.iter().filter(|(_, event, _)| !matches!(event, Event::Refund(_))).cloned().collect();
        for steps in [steps, charges] {
            let (used, reference, given) = with_three_owners(rule, &steps, faster);
            prop_assert!(used.iter().all(|used| *used + given >= reference), "{used:?} of {reference}");
        }
    }

    #[test]
    fn two_owners_with_instant_replication_match_one_bucket(
        steps in prop::collection::vec((0..2_usize, event(), 0..3 * UNIT), 1..50),
    ) {
        let rule = token_bucket();
        let mut nodes = [0, 1].map(|number| Node::new(rule, number, 0));
        let mut reference = Node::new(rule, 3, 0);
        let (mut now, mut issued) = (START, Vec::new());
        for (at, event, pause) in &steps {
            now += pause;
            let node = &mut nodes[*at];
            match event {
                Event::Charge(units) => issued.push(charge_both(node, &mut reference, (now, *units))),
                Event::Refund(which) => {
                    // Refund by amount, because a refund by charge depends on each node's history.
                    if let Some(charge) = to_refund(node, &mut issued, *which) {
                        node.refund(now, charge.units, Nanos::ZERO);
                        reference.refund(now, charge.units, Nanos::ZERO);
                    }
                }
                Event::Deliver(_) | Event::Send => {}
            }
            for (from, to) in [(0, 1), (1, 0)] {
                for sent in nodes[from].send(now) {
                    nodes[to].merge(now, &sent);
                }
            }
            for node in &nodes {
                prop_assert_eq!(node.used(now), reference.used(now), "after {:?}", event);
            }
        }
    }
}
