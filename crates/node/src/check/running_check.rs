//! Holds the state of one check while the pipeline decides it.
//!
//! A check can fall under several limits, whose counters may be on different nodes. The limits that one node decides
//! together, charging all of them or none, are a *group*. They have the same [`LimitRole`]. Deciding a group gives a [`GroupOutcome`], whose verdicts
//! are then recorded in the [`RunningCheck`].

use smallvec::SmallVec;
use tollgate_cluster::{ChargeSource, Combiner, Indices, LimitVerdict, sabotage::NodeMutant};
use tollgate_limit::{
    Call, CheckId, CounterRequest, LimitCheck, LimitRole, Mode, Nanos, Tenant, Tenants,
    TraceContext,
};

use crate::link::RequestGroup;

/// A check in progress. The pipeline refers to a limit by its index in `limits`.
#[derive(Clone)]
pub(super) struct RunningCheck {
    pub(super) params: CheckParams,
    pub(super) limits: Vec<LimitCheck>,
    /// Collects the verdict of each limit as it arrives.
    pub(super) combiner: Combiner,
}

impl RunningCheck {
    #[inline]
    pub(super) fn new(params: CheckParams, selected: Vec<LimitCheck>) -> Self {
        Self {
            params,
            combiner: Combiner::new(&selected),
            limits: selected,
        }
    }

    /// Whether a limit has refused, so that the remaining ones must not be charged.
    pub(super) const fn is_refused(&self) -> bool {
        self.combiner.is_refused()
    }

    /// The number of limits that have a counter and this role.
    pub(super) fn count(&self, role: LimitRole) -> usize {
        let counted = self.limits.iter().filter(|it| !it.is_uncounted());
        counted.filter(|it| it.role == role).count()
    }

    /// Those of `limits` that have this role.
    #[inline]
    pub(super) fn with_role(&self, limits: &[usize], role: LimitRole) -> Indices {
        let limits = limits.iter().copied();
        limits.filter(|it| self.limits[*it].role == role).collect()
    }

    /// The parameters with which a group is decided.
    #[inline]
    pub(super) fn params_for(&self, group: &[usize]) -> CheckParams {
        let role = group.first().map(|limit| self.limits[*limit].role);
        CheckParams {
            mode: self.params.mode_for(role.unwrap_or(LimitRole::Charge)),
            ..self.params
        }
    }

    /// Records a verdict that no counter was charged for.
    pub(super) fn record_uncharged(&mut self, limit: usize, verdict: LimitVerdict) {
        self.combiner
            .record_group(ChargeSource::Nowhere, &[limit], [verdict]);
    }

    #[inline]
    pub(super) fn tenants(&self, limits: &[usize]) -> Tenants {
        tenants_of(limits.iter().map(|limit| &self.limits[*limit]))
    }

    /// A limit's request, with the key by which its refusals are cached.
    #[inline]
    pub(super) fn refusal_request(&self, limit: usize) -> CounterRequest {
        CounterRequest {
            key: self.limits[limit].refusal_key(),
            ..self.limits[limit].request()
        }
    }

    pub(super) fn requests(&self, limits: &[usize]) -> CounterRequests {
        let mut requests = CounterRequests::new();
        for limit in limits {
            requests.push(self.limits[*limit].request());
        }
        requests
    }
}

/// The tenant of each limit, or nothing if none has one.
#[inline]
pub(super) fn tenants_of<'a>(limits: impl Iterator<Item = &'a LimitCheck> + Clone) -> Tenants {
    let tenants = limits.map(|limit| limit.tenant);
    match tenants.clone().any(|tenant| tenant.is_some()) {
        true => tenants.collect(),
        false => Tenants::new(),
    }
}

/// Limits in the form that an owner decides: key, rule and cost.
pub(super) type CounterRequests = SmallVec<CounterRequest, 2>;

/// The parameters that all limits of a check share.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct CheckParams {
    pub(super) id: CheckId,
    /// When the check arrived, or resumed after waiting.
    pub(super) now: Nanos,
    pub(super) deadline: Nanos,
    /// The deadline without any extension, if the caller could wait for a throttled member.
    pub(super) extendable_deadline: Option<Nanos>,
    pub(super) mode: Mode,
    pub(super) call: Call,
    /// Whether the check may still wait for counters that their previous owner is handing off to this node.
    pub(super) may_await_handoff: bool,
    /// Whether later checks of the key must not overtake this one. Such a check never waits for another check's
    /// response, because a later check could be sent during that wait.
    pub(super) is_ordered: bool,
    /// Whether a limit with a `tolerance` may admit the check before its owner is charged.
    pub(super) may_use_credit: bool,
    /// The parent of the spans that peers record.
    pub(super) trace: Option<TraceContext>,
}

impl CheckParams {
    pub(super) const fn mode_for(&self, role: LimitRole) -> Mode {
        match role {
            LimitRole::Charge => self.mode,
            LimitRole::NeedsRoom => Mode::Peek,
        }
    }

    /// The request to decide `requests` together.
    pub(super) fn group<'a>(
        &self,
        requests: &'a [CounterRequest],
        tenants: &'a [Option<Tenant>],
        finality: Finality,
    ) -> RequestGroup<'a> {
        RequestGroup {
            requests,
            tenants,
            mode: self.mode,
            is_provisional: finality == Finality::Provisional
                && self.mode == Mode::Consume
                // The simulator injects this bug to test its checker.
                && !NodeMutant::PartialChargeIsFinal.is_active(),
        }
    }
}

/// Whether a group's charge is expected to stay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finality {
    Final,
    /// Another group of the check is still undecided, and its refusal would roll this charge back.
    Provisional,
}

/// How the attempt to decide one group ended.
pub(super) enum GroupOutcome {
    /// One verdict per limit. A rollback of the charge must go to `source`.
    Decided {
        source: ChargeSource,
        verdicts: SmallVec<LimitVerdict, 2>,
    },
    /// No node decided, so each limit's `fallback` setting applies.
    Undecided,
    /// The limits were retried separately: one outcome per limit.
    Split(Vec<Self>),
}
