//! Decides limits on this node's own counters, in one of three roles:
//!
//! - As the owner of their keys.
//! - As their *standby*, on its replica of an unreachable owner's counters.
//! - By each limit's `fallback` setting, when neither owner nor standby can decide.
//!
//! After a pause of this process, the first two roles may decline with `Undecided`. An owner declines only if the pause
//! was long enough for another node to take over. A standby declines after any pause. A `degraded` verdict is possibly
//! inexact.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_cluster::{ChargeSite, LimitVerdict, sabotage::NodeMutant};
use tollgate_limit::{AppliedLimit, DecidedBy, Nanos, Reason, Rule, Verdict};

use super::running_check::{GroupOutcome, RunningCheck};
use crate::{
    fallback_counters::FallbackCounters,
    link::AskGroup,
    owner::LocalNode,
    routes::{RouteTable, Routes},
};

/// Decides as the owner. Returns `None`, with nothing charged, if this node has just begun to hand off one of the keys'
/// slots (the partitions of the key space).
pub(super) fn decide_as_owner(
    local: &LocalNode,
    now: Nanos,
    group: AskGroup<'_>,
) -> Option<GroupOutcome> {
    // A `NodeMutant` is a deliberate bug that only tests switch on.
    if local.pause.may_be_replaced(now) && !NodeMutant::PausedOwnerDecides.is_active() {
        return Some(GroupOutcome::Undecided);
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
    let verdicts = verdicts
        .iter()
        .zip(&degraded)
        .map(|(verdict, degraded)| own_verdict(local, *verdict, DecidedBy::Owner, *degraded));
    Some(GroupOutcome::Decided {
        site: ChargeSite::Owner,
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
    group: AskGroup<'_>,
    replica: Replica,
) -> GroupOutcome {
    if local.pause.was_recently_paused(now) {
        return GroupOutcome::Undecided;
    }
    let degraded = replica == Replica::Stale || !local.is_replica_exact(routes, group.asks);
    let mut verdicts = SmallVec::<[Verdict; 2]>::new();
    local.decide_on_replica(now, group.asks, group.mode, &mut verdicts);
    let verdicts = verdicts
        .iter()
        .map(|verdict| own_verdict(local, *verdict, DecidedBy::Standby, degraded));
    GroupOutcome::Decided {
        // This means that the charge is in this node's store, whatever the node's role.
        site: ChargeSite::Owner,
        verdicts: verdicts.collect(),
    }
}

/// Decides limits by their `fallback` settings.
#[derive(Clone, Debug)]
pub(super) struct FallbackDecider {
    pub(super) local: Arc<LocalNode>,
    pub(super) routes: Arc<RouteTable>,
    pub(super) counters: Arc<FallbackCounters>,
}

impl FallbackDecider {
    /// Records the verdicts of `outcome` in the check, and decides those of `limits` that it leaves undecided.
    pub(super) fn record_or_decide(
        &self,
        now: Nanos,
        check: &mut RunningCheck,
        limits: &[usize],
        outcome: GroupOutcome,
    ) {
        match outcome {
            GroupOutcome::Decided { site, verdicts } => {
                check.combiner.record(site, limits, verdicts);
            }
            GroupOutcome::Undecided => self.decide(now, check, limits),
            GroupOutcome::Split(outcomes) => {
                for (limit, outcome) in limits.iter().zip(outcomes) {
                    self.record_or_decide(now, check, &[*limit], outcome);
                }
            }
        }
    }

    /// Decides the limits with these indices, and records their verdicts in the check.
    pub(super) fn decide(&self, now: Nanos, check: &mut RunningCheck, limits: &[usize]) {
        let Self {
            local, counters, ..
        } = self;
        let active_members = self.routes.load().view.placement.members().len();
        // A fair fallback divides a limit by the number of members. A minority sees only its own side of the partition,
        // so it uses the size of the whole cluster.
        let members = active_members.max(local.degradation.cluster_size_if_minority());
        let applied: SmallVec<[_; 2]> = limits.iter().map(|limit| &check.applied[*limit]).collect();
        // A node that has a key's counts normally decides on them, and does not fall back. The exceptions are a cluster
        // in which all nodes are stopping, and a minority partition. The fallback then starts from those counts.
        for applied in &applied {
            if (active_members == 0 || lacks_majority(local, applied))
                && let Some(known) = local.store.read(now, applied.key, &applied.rule)
            {
                counters.start_from(now, applied, known.used, members);
            }
        }
        let decided = counters.decide(now, &applied, check.params.mode, members);
        if decided.is_charged {
            self.schedule_reports(&applied);
        }
        let degraded = true;
        let verdicts = decided.verdicts.into_iter();
        let verdicts = verdicts.map(|it| own_verdict(local, it, DecidedBy::Fallback, degraded));
        check
            .combiner
            .record(ChargeSite::Fallback, limits, verdicts);
    }

    /// Notes that the owners of these limits must later be sent the charges.
    fn schedule_reports(&self, limits: &[&AppliedLimit]) {
        let unreported = &self.local.unreported;
        for applied in limits {
            match lacks_majority(&self.local, applied) {
                true => unreported.record_minority_charge(applied.key.slot()),
                false => unreported.record_fallback_charge(applied.key.slot()),
            }
        }
    }
}

/// Whether a limit uses its fallback because this node is on the minority side of a partition.
pub(super) fn lacks_majority(local: &LocalNode, applied: &AppliedLimit) -> bool {
    local.degradation.is_minority() && applied.limit.falls_back_in_minority()
}

/// A verdict of this node that is not degraded.
#[inline]
pub(super) fn exact_verdict(
    local: &LocalNode,
    verdict: Verdict,
    decided_by: DecidedBy,
) -> LimitVerdict {
    own_verdict(local, verdict, decided_by, false)
}

fn own_verdict(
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
