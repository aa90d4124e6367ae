//! Decides limits on this node's own counters, as the owner or the standby of their keys.
//!
//! After a pause of this process, either role may decline with `Undecided`. An owner declines only if the pause was
//! long enough for another node to take over. A standby declines after any pause.

use smallvec::SmallVec;
use tollgate_cluster::{Cause, ChargeSource, LimitVerdict, sabotage::NodeMutant};
use tollgate_limit::{Decider, Nanos, Reason, Rule, Verdict};

use super::running_check::GroupOutcome;
use crate::{link::RequestGroup, owner::LocalNode, routes::Routes};

/// Decides as the owner. Returns `None`, with nothing charged, if this node has just begun to hand off one of the keys'
/// slots.
pub(super) fn decide_as_owner(
    local: &LocalNode,
    now: Nanos,
    group: RequestGroup<'_>,
) -> Option<GroupOutcome> {
    if local.may_be_replaced(now) && !NodeMutant::PausedOwnerDecides.is_active() {
        return Some(GroupOutcome::Undecided);
    }
    // Read this before deciding: counts that arrive after the decision do not make it exact.
    let causes: SmallVec<Option<Cause>, 16> = group
        .requests
        .chunks(1)
        .map(|request| local.cause_as_owner(now, request))
        .collect();
    let mut verdicts = SmallVec::<Verdict, 2>::new();
    if !local.try_decide(now, group, &mut verdicts) {
        return None;
    }
    for (request, cause) in group.requests.chunks(1).zip(&causes) {
        local.degradation.count(now, *cause, request);
    }
    let verdicts = verdicts
        .iter()
        .zip(&causes)
        .map(|(verdict, cause)| own_verdict(local, *verdict, Decider::Owner, cause.is_some()));
    Some(GroupOutcome::Decided {
        source: ChargeSource::Store,
        verdicts: verdicts.collect(),
    })
}

/// What a failover has revealed about this node's replica.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replica {
    MayBeCurrent,
    /// Another node is known to be counting the same keys.
    Stale,
}

/// Decides on this node's replica. The decision is degraded if the replica is stale or incomplete.
pub(super) fn decide_as_standby(
    local: &LocalNode,
    now: Nanos,
    routes: &Routes,
    group: RequestGroup<'_>,
    replica: Replica,
) -> GroupOutcome {
    if local.stalls.is_late(now) {
        return GroupOutcome::Undecided;
    }
    let cause = local
        .cause_as_standby(routes, group.requests)
        .or_else(|| (replica == Replica::Stale).then_some(Cause::OwnerRunning));
    local.degradation.count(now, cause, group.requests);
    let mut verdicts = SmallVec::<Verdict, 2>::new();
    local.decide_on_replica(now, group, &mut verdicts);
    let verdicts = verdicts
        .iter()
        .map(|verdict| own_verdict(local, *verdict, Decider::Standby, cause.is_some()));
    GroupOutcome::Decided {
        source: ChargeSource::Store,
        verdicts: verdicts.collect(),
    }
}

/// A verdict of this node that is not degraded.
#[inline]
pub(super) fn exact_verdict(local: &LocalNode, verdict: Verdict, decider: Decider) -> LimitVerdict {
    own_verdict(local, verdict, decider, false)
}

pub(super) fn own_verdict(
    local: &LocalNode,
    verdict: Verdict,
    decider: Decider,
    degraded: bool,
) -> LimitVerdict {
    LimitVerdict {
        verdict,
        decider,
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
