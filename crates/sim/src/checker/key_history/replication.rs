//! Which admissions may not have been replicated when two nodes decided for the same key.

use tollgate_limit::{DecidedBy, Nanos, NodeId};

use super::KeyHistory;
use crate::history::{Answer, Fault, Held};

/// How often a node polls for counters that are due for replication.
pub(in crate::checker) const REPLICATION_POLL: Nanos = Nanos::from_millis(5);
/// A change that is not urgent waits for the end of its round, and then for a packet that it can share.
pub(in crate::checker) const SENT_WITHIN: Nanos = Nanos::from_millis(1_000);
/// Shorter windows are not replicated.
pub(in crate::checker) const MIN_REPLICATED_WINDOW: Nanos = Nanos::from_millis(2_000);
/// The longest that a handoff takes, apart from the delay of one message.
const HANDOFF_TIME: Nanos = Nanos::from_millis(20);

/// Whether another node may have decided for the key without having received this admission.
pub(super) fn is_unreplicated(key: &KeyHistory<'_>, answer: &Answer) -> bool {
    if answer.by == DecidedBy::Standby {
        return true;
    }
    // Later periods of ownership count too: the node may have regained the key without ever replicating this admission.
    let holds = |held: &&&Held| held.boot == answer.boot && answer.earliest() <= held.until;
    key.holds.iter().filter(holds).any(|own| {
        let others = key.holds.iter().filter(|held| held.boot != answer.boot);
        let since =
            others.filter_map(|other| diverged_since(key, own, other).map(|at| (other, at)));
        since.into_iter().any(|(other, since)| {
            answer.latest() >= replicated_until(key, (&own.node, &other.node), since)
        })
    })
}

/// The instant from which two owners may have counted separately. Either both held the key at once, or `other` followed
/// `own` without a handoff. That happens if a node between them was declared down, or one of the two was: such a node
/// drops its slots, and the next owner does not wait for it.
fn diverged_since(key: &KeyHistory<'_>, own: &Held, other: &Held) -> Option<Nanos> {
    if other.since < own.until && own.since < other.until {
        return Some(own.since.max(other.since));
    }
    let terms = &key.history.terms;
    let is_next = own.until <= other.since
        && other.since <= own.until.saturating_add(terms.recovery)
        && !key
            .holds
            .iter()
            .any(|held| held.since < other.since && own.until < held.until);
    let handed_off = own.until.saturating_add(HANDOFF_TIME);
    let late = handed_off.saturating_add(terms.longest_delay) < other.since;
    let is_either = |node: &NodeId| *node == own.node || *node == other.node;
    let mut in_effect = key
        .history
        .faults
        .iter()
        .filter(|fault| key.is_in_effect(fault, own.until));
    let disturbed = in_effect.any(|fault| match fault {
        Fault::Crash { .. } => late,
        Fault::Pause { node, .. } | Fault::Accused { node, .. } => late || is_either(node),
        Fault::Cut { from, to, .. } => late || is_either(from) || is_either(to),
    });
    (is_next && disturbed).then_some(own.until)
}

/// Whether the deciding node became the owner while it was cut off from several peers.
pub(in crate::checker) fn took_over_in_isolation(key: &KeyHistory<'_>, answer: &Answer) -> bool {
    // Ownership is sampled, so its recorded start can be slightly later than the decision.
    let latest = answer.latest().saturating_add(HANDOFF_TIME);
    let holds = |held: &&&Held| {
        held.boot == answer.boot && held.since <= latest && answer.earliest() <= held.until
    };
    let mut own = key.holds.iter().filter(holds);
    own.any(|held| is_isolated(key, &held.node, held.since))
}

/// Whether a node was cut off from several peers. Owner and standby may then both be on the other side, so that the
/// node starts to decide without a replica.
fn is_isolated(key: &KeyHistory<'_>, node: &NodeId, at: Nanos) -> bool {
    let faults = key.history.faults.iter();
    let mut others = faults.filter_map(|fault| match fault {
        Fault::Cut { from, to, .. } if key.is_in_effect(fault, at) && from == node => Some(to),
        Fault::Cut { from, to, .. } if key.is_in_effect(fault, at) && to == node => Some(from),
        Fault::Cut { .. } | Fault::Crash { .. } | Fault::Pause { .. } | Fault::Accused { .. } => {
            None
        }
    });
    others
        .next()
        .is_some_and(|first| others.any(|other| other != first))
}

/// The instant up to which two nodes had replicated everything to each other, if they diverged at `at`.
pub(in crate::checker) fn replicated_until(
    key: &KeyHistory<'_>,
    nodes: (&NodeId, &NodeId),
    at: Nanos,
) -> Nanos {
    let (one, other) = nodes;
    let is_short = key.rule.window().span() < MIN_REPLICATED_WINDOW;
    if is_short || [one, other].iter().any(|node| is_isolated(key, node, at)) {
        return Nanos::ZERO;
    }
    // A node that crashed shortly before may have held the only replica, and no new one exists yet.
    let held_the_replica = |fault: &Fault| match fault {
        Fault::Crash {
            node,
            at: crashed_at,
            ..
        } => {
            let copied = key.replication_from(one, *crashed_at);
            let is_known = !key.history.copies.is_empty();
            key.is_in_effect(fault, at) && (!is_known || copied.is_some_and(|it| it.to == *node))
        }
        Fault::Cut { .. } | Fault::Pause { .. } | Fault::Accused { .. } => false,
    };
    if key.history.faults.iter().any(held_the_replica) {
        return Nanos::ZERO;
    }
    let mut replicated = at;
    loop {
        let in_effect = key.history.faults.iter();
        let in_effect = in_effect
            .filter(|fault| concerns(fault, one, other) && key.is_in_effect(fault, replicated));
        match in_effect.map(Fault::since).min() {
            Some(since) if since < replicated => replicated = since,
            Some(_) | None => break,
        }
    }
    let lag = SENT_WITHIN.saturating_add(REPLICATION_POLL);
    replicated.saturating_sub(lag.saturating_add(key.history.terms.longest_delay))
}

/// Whether a fault affects one of two nodes or the link between them.
pub(in crate::checker) fn concerns(fault: &Fault, one: &NodeId, other: &NodeId) -> bool {
    match fault {
        Fault::Crash { node, .. } | Fault::Pause { node, .. } | Fault::Accused { node, .. } => {
            node == one || node == other
        }
        Fault::Cut { from, to, .. } => (from == one && to == other) || (from == other && to == one),
    }
}
