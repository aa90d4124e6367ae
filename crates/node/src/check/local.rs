//! Decides limits on this node's own counters, as their owner or as their standby (the node with their replica).
//!
//! After a pause of this process, the outcome may be `Undecided`, and the limit's fallback then applies. An owner
//! declines only if the pause was long enough for another node to take over. A standby declines after any pause. A
//! `degraded` decision is possibly inexact.

use smallvec::SmallVec;
use tollgate_cluster::{ChargeSite, LimitVerdict, sabotage::NodeMutant};
use tollgate_limit::{DecidedBy, Nanos, Reason, Rule, Verdict};

use super::Outcome;
use crate::{link::AskGroup, owner::LocalNode, routes::Routes};

/// Decides as the owner. Returns `None`, with nothing charged, if this node has just begun to hand off one of the keys'
/// slots (the partitions of the key space).
pub(super) fn decide_as_owner(
    local: &LocalNode,
    now: Nanos,
    group: AskGroup<'_>,
) -> Option<Outcome> {
    if local.pause.may_be_replaced(now) && !NodeMutant::PausedOwnerDecides.is_active() {
        return Some(Outcome::Undecided);
    }
    // Read this before deciding: counts that arrive after the decision do not make it exact.
    let degraded: SmallVec<[bool; 16]> = group
        .asks
        .chunks(1)
        .map(|ask| local.is_degraded(now, ask))
        .collect();
    let mut verdicts = SmallVec::<[Verdict; 2]>::new();
    if !local.try_decide(now, group, &mut verdicts) {
        return None;
    }
    let answers = verdicts
        .iter()
        .zip(&degraded)
        .map(|(verdict, degraded)| answer(local, *verdict, DecidedBy::Owner, *degraded));
    Some(Outcome::Decided {
        step: ChargeSite::Owner,
        answers: answers.collect(),
    })
}

/// Decides on this node's replica. The decision is degraded if the replica is incomplete, or if
/// another node is known to be counting the same keys (`is_stale`).
pub(super) fn decide_as_standby(
    local: &LocalNode,
    now: Nanos,
    routes: &Routes,
    group: AskGroup<'_>,
    is_stale: bool,
) -> Outcome {
    if local.pause.was_recently_paused(now) {
        return Outcome::Undecided;
    }
    let degraded = is_stale || !local.is_replica_exact(routes, group.asks);
    let mut verdicts = SmallVec::<[Verdict; 2]>::new();
    local.decide_on_replica(now, group.asks, group.mode, &mut verdicts);
    let answers = verdicts
        .iter()
        .map(|verdict| answer(local, *verdict, DecidedBy::Standby, degraded));
    Outcome::Decided {
        // This means that the charge is in this node's store, whatever the node's role.
        step: ChargeSite::Owner,
        answers: answers.collect(),
    }
}

/// An answer of this node that is not degraded.
#[inline]
pub(super) fn exact_answer(
    local: &LocalNode,
    verdict: Verdict,
    decided_by: DecidedBy,
) -> LimitVerdict {
    answer(local, verdict, decided_by, false)
}

pub(super) fn answer(
    local: &LocalNode,
    verdict: Verdict,
    decided_by: DecidedBy,
    degraded: bool,
) -> LimitVerdict {
    LimitVerdict {
        verdict,
        decided_by,
        node: local.node.clone(),
        boot: local.boot.0,
        degraded,
    }
}

/// The verdict of a counter that has no charges.
pub(crate) const fn empty_verdict(rule: &Rule) -> Verdict {
    let (outcome, retry_after) = match rule.open_capacity() {
        0 => (tollgate_limit::Outcome::Refuse(Reason::LimitIsZero), None),
        _ => (tollgate_limit::Outcome::Allow, Some(Nanos::ZERO)),
    };
    Verdict {
        outcome,
        used: 0,
        remaining: rule.open_capacity(),
        retry_after,
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    }
}
