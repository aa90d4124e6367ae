//! Ownership: without a fault a key has one owner at a time, and a standby decides only if it cannot reach the owner.

use std::ops::RangeInclusive;

use tollgate_limit::{DecidedBy, Nanos, NodeId};

use super::{key_history::KeyHistory, violation::Violation};
use crate::history::{Answer, Fault, Held, SAMPLE_INTERVAL};

/// This close to a change of owner, a key can pass through a node between two samples.
const HANDOFF: Nanos = Nanos::from_millis(100);

/// Compares the deciding nodes with the recorded owners. Does nothing if the history records no owners.
pub(super) fn check(key: &KeyHistory<'_>, violations: &mut Vec<Violation>) {
    if key.holds.is_empty() {
        return;
    }
    two_owners(key, violations);
    for answer in &key.answers {
        let Some(during) = decided_during(key, answer) else {
            continue;
        };
        if answer.degraded {
            continue;
        }
        match answer.by {
            DecidedBy::Owner => no_owner(key, answer, &during, violations),
            DecidedBy::Standby => needless_standby(key, answer, &during, violations),
            DecidedBy::Cached | DecidedBy::Fallback | DecidedBy::Switch => {}
        }
    }
}

fn two_owners(key: &KeyHistory<'_>, violations: &mut Vec<Violation>) {
    for (at, one) in key.holds.iter().enumerate() {
        for other in key.holds.iter().skip(at.saturating_add(1)) {
            let since = one.since.max(other.since);
            let both = one.boot != other.boot && since < one.until.min(other.until);
            if both && !key.is_disturbed(since) {
                violations.push(Violation::TwoOwners {
                    key: key.name.to_owned(),
                    one: one.node.clone(),
                    other: other.node.clone(),
                    at: since,
                });
            }
        }
    }
}

/// When a check was decided, on the clock of the holds. `None` if the holds were inferred from the
/// answers, as in a history without copies, and so cannot contradict them.
fn decided_during(key: &KeyHistory<'_>, answer: &Answer) -> Option<RangeInclusive<Nanos>> {
    if let Some(at) = answer.decided {
        return Some(at..=at);
    }
    let sampled = answer.answered?.saturating_add(SAMPLE_INTERVAL);
    (!key.copies.is_empty()).then_some(answer.asked..=sampled)
}

fn overlaps(held: &Held, during: &RangeInclusive<Nanos>) -> bool {
    held.since <= *during.end() && *during.start() <= held.until
}

fn no_owner(
    key: &KeyHistory<'_>,
    answer: &Answer,
    during: &RangeInclusive<Nanos>,
    violations: &mut Vec<Violation>,
) {
    let at = *during.start();
    // By name: until gossip reports a restart, an entry node labels replies with the previous boot.
    let mut own = key.holds.iter().filter(|held| held.node == answer.node);
    let mut changes = key.holds.iter().flat_map(|held| [held.since, held.until]);
    let near = at.saturating_sub(HANDOFF)..=during.end().saturating_add(HANDOFF);
    let mut may_be_unsampled = || answer.decided.is_none() && changes.any(|it| near.contains(&it));
    if !own.any(|held| overlaps(held, during)) && !may_be_unsampled() {
        violations.push(Violation::NoOwner {
            key: key.name.to_owned(),
            check: answer.check,
            node: answer.node.clone(),
            at,
        });
    }
}

fn needless_standby(
    key: &KeyHistory<'_>,
    answer: &Answer,
    during: &RangeInclusive<Nanos>,
    violations: &mut Vec<Violation>,
) {
    let (at, end) = (*during.start(), *during.end());
    let holders = key.holds.iter().filter(|held| overlaps(held, during));
    let holders: Vec<_> = holders.collect();
    // With two owners, a fault between the standby and either of them justifies the failover.
    let Some(owner) = holders.first() else { return };
    let mut owners = holders.iter();
    if owners.all(|held| could_reach(key, answer, at, held) && could_reach(key, answer, end, held))
    {
        violations.push(Violation::NeedlessStandby {
            key: key.name.to_owned(),
            check: answer.check,
            standby: answer.node.clone(),
            owner: owner.node.clone(),
            at,
        });
    }
}

fn could_reach(key: &KeyHistory<'_>, answer: &Answer, at: Nanos, owner: &Held) -> bool {
    let concerned = |node: &NodeId| *node == owner.node || *node == answer.node;
    // A node with an outdated view still routes to a previous owner.
    let held_before = |node: &NodeId| {
        let mut before = key.holds.iter().filter(|held| held.since <= at);
        before.any(|held| held.node == *node)
    };
    let between = |fault: &&Fault| match fault {
        Fault::Crash { node, .. } => concerned(node) || held_before(node),
        Fault::Pause { node, .. } | Fault::Accused { node, .. } => concerned(node),
        Fault::Cut { from, to, .. } => concerned(from) && concerned(to),
    };
    let faults = key.history.faults.iter().filter(between);
    let excused = faults.into_iter().any(|fault| key.is_in_effect(fault, at));
    let recovery = key.history.terms.recovery;
    let moved = at.saturating_sub(owner.since) <= recovery;
    let mut slowdowns = key.history.slowdowns.iter();
    let slowed = slowdowns.any(|it| *it.start() <= at && at <= it.end().saturating_add(recovery));
    owner.boot != answer.boot && !excused && !moved && !slowed
}
