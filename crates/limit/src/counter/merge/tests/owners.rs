//! Buckets that go from owner to owner, or have several at once, against one bucket that saw it all.

use proptest::{prelude::*, sample::Index};

use super::{Node, START, Sent, WINDOW, leaky_bucket, token_bucket, window};
use crate::{
    counter::{refund, refund_at},
    rule::{Algorithm, Rule, TokenBucket},
    units::{Cost, Nanos},
};

/// Time in which one unit drains.
const UNIT: u64 = WINDOW / 40;
/// Writers of which a store that decides holds all series.
const MOST_WRITERS: usize = 8;

fn cost(units: u64) -> Cost {
    Cost::new(units).expect("a cost in its bounds")
}

/// Takes units back; returns how many went.
fn take_back(node: &mut Node, now: u64, units: u64) -> u64 {
    let (rule, before) = (node.rule, node.used(now));
    node.write(now, |held, at| {
        refund(&rule, held, at, (cost(units), Nanos::ZERO))
    });
    before - node.used(now)
}

fn take_all(node: &mut Node, now: u64, from: &[Sent], order: &[Index]) {
    // Any of them in any order and as often as it comes, then each once.
    for index in order {
        if !from.is_empty() {
            node.take(now, index.get(from));
        }
    }
    for sent in from {
        node.take(now, sent);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Charge(u64),
    Refund(u64),
    /// What was charged last since the last move.
    GiveBackLast,
    /// Of what was charged since the last move.
    GiveBack(Index),
    Pass(u64),
    /// Another decides from now on: one that has its total still, or else a new one.
    Move(usize, bool, Vec<Index>),
}

fn step() -> impl Strategy<Value = Step> {
    let order = prop::collection::vec(any::<Index>(), 0..4);
    prop_oneof![
        6 => (1..9_u64).prop_map(Step::Charge),
        3 => (1..9_u64).prop_map(Step::Refund),
        3 => Just(Step::GiveBackLast),
        3 => any::<Index>().prop_map(Step::GiveBack),
        3 => (0..6 * UNIT).prop_map(Step::Pass),
        4 => (0..MOST_WRITERS, any::<bool>(), order)
            .prop_map(|(to, is_new, order)| Step::Move(to, is_new, order)),
    ]
}

/// Makes another node the owner, or none new of more than [`MOST_WRITERS`].
fn copy_to(
    (nodes, owner): (&mut Vec<Node>, usize),
    now: u64,
    (to, is_new, order): (usize, bool, &[Index]),
) -> usize {
    let sent = nodes[owner].send(now);
    let owner = if is_new && nodes.len() < MOST_WRITERS {
        let number = nodes.len();
        nodes.push(Node::new(nodes[owner].rule, number, 1000 * number as u64));
        number
    } else {
        to % nodes.len()
    };
    take_all(&mut nodes[owner], now, &sent, order);
    owner
}

fn give_back_at(node: &mut Node, now: u64, (place, units): (u64, u64)) {
    let rule = node.rule;
    node.write(now, |held, at| {
        refund_at(
            &rule,
            held,
            at,
            (place, Nanos::new(now - START), cost(units)),
        )
    });
}

fn check_one_owner_at_a_time(rule: Rule, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut truth = Node::new(rule, usize::MAX, 0);
    let mut nodes = vec![Node::new(rule, 0, 0)];
    let (mut now, mut owner, mut made) = (START, 0, Vec::new());
    for step in steps {
        match step {
            Step::Charge(units) => {
                let places = [&mut truth, &mut nodes[owner]].map(|it| it.charge(now, *units, 0));
                made.push((places, *units));
            }
            Step::Refund(units) => {
                for node in [&mut truth, &mut nodes[owner]] {
                    take_back(node, now, *units);
                }
            }
            // How much of an older one goes back hangs on what the owner saw of the time before.
            Step::GiveBackLast | Step::GiveBack(_) => {
                if let Some((places, units)) = made.pop() {
                    for (node, place) in [&mut truth, &mut nodes[owner]].into_iter().zip(places) {
                        give_back_at(node, now, (place, units));
                    }
                }
            }
            Step::Pass(nanos) => now += nanos,
            Step::Move(to, is_new, order) => {
                owner = copy_to((&mut nodes, owner), now, (*to, *is_new, order));
                made.clear();
            }
        }
        prop_assert_eq!(nodes[owner].used(now), truth.used(now), "after {:?}", step);
    }
    Ok(())
}

/// What a bucket holds, in the time that it takes to drain, that was only ever charged what stands.
fn level_of(standing: &[(u64, u64)], now: u64) -> u64 {
    let (mut level, mut last) = (0_u64, START);
    for (at, units) in standing {
        level = level.saturating_sub(at - last) + units * UNIT;
        last = *at;
    }
    level.saturating_sub(now - last)
}

fn check_what_stands(rule: Rule, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut nodes = vec![Node::new(rule, 0, 0)];
    let (mut now, mut owner) = (START, 0);
    // What stands, and what of it may go back; its place where this owner charged it.
    let (mut standing, mut made) = (Vec::new(), Vec::new());
    for step in steps {
        let node = &mut nodes[owner];
        match step {
            Step::Charge(units) => {
                made.push((standing.len(), Some(node.charge(now, *units, 0))));
                standing.push((now, *units));
            }
            Step::GiveBack(index) if !made.is_empty() => {
                let (which, place) = made.swap_remove(index.index(made.len()));
                let (at, units) = standing[which];
                standing[which].1 = 0;
                let age = Nanos::new(now - at);
                match place {
                    Some(place) => give_back_at(node, now, (place, units)),
                    None => {
                        node.write(now, |held, at| refund(&rule, held, at, (cost(units), age)));
                    }
                }
            }
            // Says of nothing in particular that it does not stand.
            Step::Refund(_) | Step::GiveBackLast | Step::GiveBack(_) => {}
            Step::Pass(nanos) => now += nanos,
            Step::Move(to, is_new, order) => {
                owner = copy_to((&mut nodes, owner), now, (*to, *is_new, order));
                made.iter_mut().for_each(|(_, place)| *place = None);
            }
        }
        let (used, stands) = (nodes[owner].used(now), level_of(&standing, now));
        prop_assert!(
            used * UNIT >= stands,
            "{used} of {stands} ns after {step:?}"
        );
    }
    Ok(())
}

/// A refund where nothing is makes a series of a bucket without numbers, and it may be the newest.
#[test]
fn a_bucket_that_was_never_charged_says_nothing_of_how_others_drain() {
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

/// As reservations that are settled after a rolling restart, in another order: ten of 4, for 1 each.
#[test]
fn the_next_owner_takes_back_what_charges_still_add() {
    let mut nodes = [0, 1].map(|number| Node::new(token_bucket(), number, 1000 * number as u64));
    for _ in 0..10 {
        nodes[0].charge(START, 4, 0);
    }
    let moved = START + 2 * UNIT;
    let sent = nodes[0].send(moved);
    take_all(&mut nodes[1], moved, &sent, &[]);
    let now = START + 7 * UNIT;
    let (rule, age) = (nodes[1].rule, Nanos::new(now - START + UNIT));
    for _ in 0..10 {
        nodes[1].write(now, |held, at| refund(&rule, held, at, (cost(3), age)));
    }
    // Of ten units seven have flowed out, and a seventh of forty may stay, as late as the slices came over.
    let used = nodes[1].used(now);
    assert!((3..=3 + 2 * 6).contains(&used), "{used}");
}

#[derive(Clone, Debug)]
enum Deed {
    Charge(u64),
    /// Of a charge that the node has or knows of, once.
    Refund(Index),
    Send,
    Deliver(Index),
}

fn deed() -> impl Strategy<Value = Deed> {
    prop_oneof![
        4 => (1..9_u64).prop_map(Deed::Charge),
        2 => any::<Index>().prop_map(Deed::Refund),
        3 => Just(Deed::Send),
        5 => any::<Index>().prop_map(Deed::Deliver),
    ]
}

/// A charge that was made and not given back.
#[derive(Clone, Copy, Debug)]
struct Made {
    at: u64,
    units: u64,
    writer: usize,
    version: u64,
}

impl Made {
    fn is_known_to(&self, node: &Node) -> bool {
        let known = node.foreign.get(&self.writer).map(|held| held.version);
        node.number == self.writer || known >= Some(self.version)
    }

    /// Takes back what has not flowed out.
    fn take_back(&self, node: &mut Node, now: u64) {
        let (rule, age) = (node.rule, Nanos::new(now - self.at));
        node.write(now, |held, at| {
            refund(&rule, held, at, (cost(self.units), age))
        });
    }
}

/// Charges a node and the one that saw it all.
fn charge_both(node: &mut Node, truth: &mut Node, (now, units): (u64, u64)) -> Made {
    node.charge(now, units, 0);
    truth.charge(now, units, 0);
    Made {
        at: now,
        units,
        writer: node.number,
        version: node.version,
    }
}

/// A charge that the node knows of, and that does not go back again.
fn to_refund(node: &Node, made: &mut Vec<Made>, which: Index) -> Option<Made> {
    let is_known = !made.is_empty() && which.get(made).is_known_to(node);
    is_known.then(|| made.swap_remove(which.index(made.len())))
}

/// Does all that with three owners; returns what each and one more hold when all has arrived, what one bucket of
/// the rule `truth` holds, and what was given back.
fn with_three_owners(
    rule: Rule,
    steps: &[(usize, Deed, u64)],
    truth: Rule,
) -> (Vec<u64>, u64, u64) {
    let mut nodes = [0, 1, 2].map(|number| Node::new(rule, number, 0));
    let mut truth = Node::new(truth, 3, 0);
    let (mut now, mut given) = (START, 0);
    let (mut under_way, mut made) = (Vec::<Sent>::new(), Vec::new());
    for (at, deed, pause) in steps {
        now += pause;
        let node = &mut nodes[*at];
        match deed {
            Deed::Charge(units) => made.push(charge_both(node, &mut truth, (now, *units))),
            Deed::Refund(which) => {
                if let Some(charge) = to_refund(node, &mut made, *which) {
                    let before = node.used(now);
                    charge.take_back(node, now);
                    let went = before - node.used(now);
                    take_back(&mut truth, now, went);
                    given += went;
                }
            }
            Deed::Send => under_way.extend(node.send(now)),
            Deed::Deliver(index) if !under_way.is_empty() => {
                node.take(now, index.get(&under_way));
            }
            Deed::Deliver(_) => {}
        }
    }
    let last: Vec<_> = nodes.iter().flat_map(|node| node.send(now)).collect();
    let mut nodes = Vec::from(nodes);
    nodes.push(Node::new(rule, 4, 0));
    for node in &mut nodes {
        last.iter().for_each(|sent| node.take(now, sent));
    }
    let used = nodes.iter().map(|node| node.used(now)).collect();
    (used, truth.used(now), given)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn one_owner_after_the_other_is_one_bucket(
        steps in prop::collection::vec(step(), 1..50),
    ) {
        for rule in [token_bucket(), leaky_bucket()] {
            check_one_owner_at_a_time(rule, &steps)?;
        }
    }

    /// Whatever goes back, in any order: never so much that the level is below what the charges that stand make it.
    #[test]
    fn what_stands_is_counted_by_one_owner_after_the_other(
        steps in prop::collection::vec(step(), 1..50),
    ) {
        for rule in [token_bucket(), leaky_bucket()] {
            check_what_stands(rule, &steps)?;
        }
    }

    /// Of what several admit at once nothing is lost.
    #[test]
    fn several_owners_count_no_less_than_one(
        steps in prop::collection::vec((0..3_usize, deed(), Just(0)), 1..50),
    ) {
        for rule in [token_bucket(), leaky_bucket()] {
            let (used, truth, _) = with_three_owners(rule, &steps, rule);
            prop_assert!(used.iter().all(|used| *used >= truth), "{used:?} of {truth}");
        }
    }

    /// Each has drained by itself: all together no more than that, and what one gave back and another did not know of
    /// when it drained.
    #[test]
    fn several_owners_lose_no_more_than_each_drains(
        steps in prop::collection::vec((0..3_usize, deed(), 0..3 * UNIT), 1..50),
    ) {
        let rule = token_bucket();
        let faster = Rule::new(Algorithm::TokenBucket(TokenBucket {
            limit: 3 * 40,
            window: window(),
            burst: 40,
        }));
        let charges: Vec<_> = steps.iter().filter(|(_, deed, _)| !matches!(deed, Deed::Refund(_))).cloned().collect();
        for steps in [steps, charges] {
            let (used, truth, given) = with_three_owners(rule, &steps, faster);
            prop_assert!(used.iter().all(|used| *used + given >= truth), "{used:?} of {truth}");
        }
    }

    /// Two that each hear of all that the other does at once are one bucket.
    #[test]
    fn two_owners_that_tell_each_other_at_once_are_one_bucket(
        steps in prop::collection::vec((0..2_usize, deed(), 0..3 * UNIT), 1..50),
    ) {
        let rule = token_bucket();
        let mut nodes = [0, 1].map(|number| Node::new(rule, number, 0));
        let mut truth = Node::new(rule, 3, 0);
        let (mut now, mut made) = (START, Vec::new());
        for (at, deed, pause) in &steps {
            now += pause;
            let node = &mut nodes[*at];
            match deed {
                Deed::Charge(units) => made.push(charge_both(node, &mut truth, (now, *units))),
                Deed::Refund(which) => {
                    // Of one charge alone as much goes back as the slices of each tell.
                    if let Some(charge) = to_refund(node, &mut made, *which) {
                        take_back(node, now, charge.units);
                        take_back(&mut truth, now, charge.units);
                    }
                }
                Deed::Deliver(_) | Deed::Send => {}
            }
            for (from, to) in [(0, 1), (1, 0)] {
                for sent in nodes[from].send(now) {
                    nodes[to].take(now, &sent);
                }
            }
            for node in &nodes {
                prop_assert_eq!(node.used(now), truth.used(now), "after {:?}", deed);
            }
        }
    }
}
