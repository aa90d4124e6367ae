//! Searches every order of events in small clusters for a violation of INV-ONE-TOKEN.

mod world;

use std::{
    collections::{BTreeSet, VecDeque},
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use self::world::{Budget, Clause, Step, World};

#[derive(Clone, Copy, Debug)]
struct Scenario {
    members: usize,
    newcomers: usize,
    budget: Budget,
}

impl Scenario {
    /// With one roll call, one handoff and one timeout.
    const fn of(members: usize, newcomers: usize) -> Self {
        let budget = Budget {
            roll_calls: 1,
            handoffs: 1,
            timeouts: 1,
            stops: 0,
            absences: 0,
            failovers: 0,
        };
        Self {
            members,
            newcomers,
            budget,
        }
    }

    const fn with_handoffs(mut self, handoffs: u8) -> Self {
        self.budget.handoffs = handoffs;
        self
    }

    const fn with_rival_caller(mut self) -> Self {
        self.budget.roll_calls += 1;
        self.budget.timeouts += 1;
        self
    }

    const fn with_stop(mut self) -> Self {
        self.budget.stops += 1;
        self
    }

    /// The standby counts during an absence of the owner.
    const fn with_failover(mut self) -> Self {
        self.budget.failovers += 1;
        self.with_absence()
    }

    const fn with_absence(mut self) -> Self {
        self.budget.absences += 1;
        self
    }
}

fn fingerprint(world: &World) -> u64 {
    let mut hasher = DefaultHasher::new();
    world.hash(&mut hasher);
    hasher.finish()
}

/// A breadth-first search. Returns the number of states, or the shortest counterexample.
fn search(scenario: Scenario, without: Option<Clause>) -> Result<usize, (&'static str, Vec<Step>)> {
    let first = World::new(
        scenario.members,
        scenario.newcomers,
        scenario.budget,
        without,
    );
    let mut queue = VecDeque::from([(first, Vec::new())]);
    let mut seen = BTreeSet::new();
    let mut recovered = BTreeSet::new();
    while let Some((mut world, path)) = queue.pop_front() {
        for step in world.steps() {
            let mut next = world.clone();
            let path = || [&path[..], &[step]].concat();
            next.apply(step).map_err(|violation| (violation, path()))?;
            if seen.insert(fingerprint(&next)) {
                queue.push_back((next, path()));
            }
        }
        if without.is_none() {
            world.heal();
            if recovered.insert(fingerprint(&world)) && !world.recovers() {
                return Err(("the marks never end", path));
            }
        }
    }
    Ok(seen.len())
}

#[expect(clippy::print_stdout, reason = "the documented figures")]
fn assert_safe(scenario: Scenario) {
    println!("{scenario:?}: {} states", search(scenario, None).unwrap());
}

/// Small scenarios, each with the clauses that it needs.
const THREE_NODES: [(Scenario, &[Clause]); 8] = [
    (
        Scenario::of(3, 0).with_handoffs(3),
        &[
            Clause::OnlyTheTokenIsGranted,
            Clause::HolderClaims,
            Clause::UndeliveredCountsClaim,
            Clause::SameResponderVersion,
            Clause::CallerStartsEpoch,
        ],
    ),
    (
        Scenario::of(3, 0).with_rival_caller().with_stop(),
        &[Clause::ResponderStartsEpoch],
    ),
    (
        Scenario::of(3, 0).with_absence(),
        &[
            Clause::MinorityHasNoTokens,
            Clause::PauseRevokes,
            Clause::RevocationStartsEpoch,
        ],
    ),
    (
        Scenario::of(3, 0).with_failover().with_handoffs(0),
        &[Clause::OwedCountsClaim],
    ),
    (
        Scenario::of(2, 0).with_rival_caller().with_handoffs(3),
        &[Clause::SameCallerVersion, Clause::SameRound],
    ),
    (
        Scenario::of(2, 1).with_stop(),
        &[Clause::SameMembers, Clause::RecipientIsKnownToAll],
    ),
    (
        Scenario::of(2, 1).with_absence().with_handoffs(0),
        &[Clause::MinorityEstablishesNoPeer],
    ),
    (
        Scenario::of(1, 2).with_stop(),
        &[Clause::OwnSeedsRespond, Clause::PeersSeedsRespond],
    ),
];

#[test]
fn three_nodes_never_have_two_unmarked_owners_and_can_always_get_one() {
    for (scenario, _) in THREE_NODES {
        assert_safe(scenario);
    }
}

#[test]
fn every_clause_is_needed() {
    for (scenario, clauses) in THREE_NODES {
        for clause in clauses {
            assert!(search(scenario, Some(*clause)).is_err(), "{clause:?}");
        }
    }
}

#[test]
#[ignore = "long tier"]
fn four_nodes_never_have_two_unmarked_owners_and_can_always_get_one() {
    assert_safe(Scenario::of(4, 0).with_handoffs(2));
    assert_safe(Scenario::of(4, 0).with_rival_caller());
    assert_safe(Scenario::of(4, 0).with_absence());
    assert_safe(Scenario::of(3, 1).with_stop());
    assert_safe(Scenario::of(2, 2));
}

#[test]
#[ignore = "long tier"]
fn overlapping_faults_leave_one_unmarked_owner() {
    assert_safe(Scenario::of(3, 0).with_rival_caller().with_handoffs(2));
    assert_safe(Scenario::of(3, 0).with_absence().with_handoffs(2));
    assert_safe(Scenario::of(3, 0).with_absence().with_stop());
    assert_safe(Scenario::of(3, 0).with_failover());
    assert_safe(Scenario::of(2, 1).with_absence().with_stop());
    assert_safe(Scenario::of(1, 2).with_stop().with_handoffs(2));
}
