//! The released forms of a check, and the functions that take them. They convert to and from [`LimitCheck`].

use std::{fmt, pin::Pin, ptr, sync::Arc};

use smallvec::SmallVec;

use crate::*;

/// A limit that applies to a check, and the key of its counter.
#[derive(Clone, Debug)]
pub struct AppliedLimit {
    /// The limit.
    pub limit: Arc<Limit>,
    /// The counter's key.
    pub key: KeyHash,
    /// The algorithm and its numbers for this check, which may depend on an attribute such as `plan`.
    pub rule: Rule,
    /// What the check costs on this limit.
    pub cost: Cost,
}

impl AppliedLimit {
    fn new(limit: &Arc<Limit>, selection: CounterSelection) -> Self {
        Self {
            limit: Arc::clone(limit),
            key: selection.key,
            rule: selection.rule,
            cost: selection.cost,
        }
    }

    /// The request to send to the key's owner, the node that holds its counter.
    #[must_use]
    pub const fn ask(&self) -> Ask {
        Ask {
            key: self.key,
            rule: self.rule,
            cost: self.cost,
        }
    }
}

/// The limits that apply to one check.
pub type AppliedLimits = SmallVec<[AppliedLimit; 2]>;

/// A limit that an override decides without a counter: a block, or a limit that is overridden to `unlimited`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FixedVerdict {
    /// The limit, which has the override's [id](Limit::override_id). Its cost is never charged.
    pub applied: AppliedLimit,
    /// The verdict.
    pub verdict: Verdict,
}

/// One limit's verdict, and the node that gave it.
#[derive(Clone, Debug)]
pub struct LimitDecision {
    /// The limit.
    pub limit: Arc<Limit>,
    /// The counter's key.
    pub key: KeyHash,
    /// The rule that was applied.
    pub rule: Rule,
    /// The units that the check has added to the counter; [`Cost::ZERO`] if the check was refused.
    pub charged: Cost,
    /// The verdict.
    pub verdict: Verdict,
    /// The role of the deciding node.
    pub decided_by: DecidedBy,
    /// The node that decided.
    pub node: NodeId,
    /// The boot of that node. Only this boot's counters hold the charge.
    pub boot: u64,
    /// Whether the verdict may lack counts that exist elsewhere in the cluster.
    pub degraded: bool,
}

/// The response to one check.
#[derive(Clone, Debug)]
pub struct Decision {
    /// The check's id.
    pub id: CheckId,
    /// The limits that applied, if any.
    pub limits: Vec<LimitDecision>,
}

/// The result of starting a check.
pub enum Checked {
    /// The check was decided at once.
    Now(Decision),
    /// The check waits for another node. The future completes within the check's deadline.
    Later(Pin<Box<dyn Future<Output = Decision> + Send>>),
}

impl fmt::Debug for Checked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Now(decision) => f.debug_tuple("Now").field(decision).finish(),
            Self::Later(_) => f.write_str("Later"),
        }
    }
}

impl Checked {
    /// Waits for the decision, if necessary.
    pub async fn decision(self) -> Decision {
        match self {
            Self::Now(decision) => decision,
            Self::Later(decision) => decision.await,
        }
    }
}

#[doc(hidden)]
impl From<Checked> for Checking {
    fn from(checked: Checked) -> Self {
        match checked {
            Checked::Now(decision) => Self::Now((&decision).into()),
            Checked::Later(decision) => Self::Later(Box::pin(async { (&decision.await).into() })),
        }
    }
}

#[doc(hidden)]
impl From<Checking> for Checked {
    fn from(checking: Checking) -> Self {
        match checking {
            Checking::Now(decision) => Self::Now(decision.into()),
            Checking::Later(decision) => Self::Later(Box::pin(async { decision.await.into() })),
        }
    }
}

impl LimitDecision {
    /// Whether the limit refuses the check and is enforced.
    #[must_use]
    pub const fn refuses(&self) -> bool {
        !self.verdict.is_allowed() && self.rule.is_enforced()
    }

    /// Whether the check cost nothing on this limit, but an actual cost can be settled later. For example, a
    /// client checks with a cost of 0, and reports the tokens that the request used once it has finished.
    #[must_use]
    pub fn awaits_cost(&self) -> bool {
        LimitCheck::from(self).awaits_cost()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn refusal_cause(&self) -> Option<RefusalCause> {
        LimitCheck::from(self).refusal_cause()
    }
}

impl Decision {
    /// Whether every limit that is enforced admits the check.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        !self.limits.iter().any(LimitDecision::refuses)
    }

    /// Whether any limit was decided with counts possibly missing.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.limits.iter().any(|limit| limit.degraded)
    }

    /// How long the caller should delay the request: the longest delay of the enforced limits.
    #[must_use]
    pub fn delay(&self) -> Nanos {
        DecidedCheck::from(self).delay()
    }

    /// The limit that represents the whole response; `None` if no enforced limit applies.
    ///
    /// For a refused check, this is the refusing limit with the longest wait, where "never" is longest. For an admitted
    /// check, it is the limit with the least remaining, and among equals the one that resets last.
    #[must_use]
    pub fn headline(&self) -> Option<&LimitDecision> {
        let check = DecidedCheck::from(self);
        let headline = check.headline()?;
        let position = check
            .limits
            .iter()
            .position(|limit| ptr::eq(limit, headline));
        self.limits.get(position?)
    }

    /// If the check was admitted, marks the rate limits on which it cost nothing, so that the
    /// caller can settle their actual cost later. Do not call it for a check that only reads.
    pub fn mark_costs_pending(&mut self) {
        self.edit(DecidedCheck::mark_costs_pending);
    }

    fn edit(&mut self, change: impl FnOnce(&mut DecidedCheck)) {
        let mut check = DecidedCheck::from(&*self);
        change(&mut check);
        *self = check.into();
    }
}

impl LimitCheck {
    /// Takes the override and the other terms from `limit`, if that is a copy.
    fn from_released(limit: &Arc<Limit>, selection: CounterSelection) -> Self {
        let carried = limit.check().cloned();
        let mut check =
            carried.unwrap_or_else(|| Self::new(limit, selection, &NodeId::placeholder()));
        check.key = selection.key;
        check.rule = selection.rule;
        check
    }

    fn released_limit(&self) -> Arc<Limit> {
        let terms = (&self.overridden, self.tenant, self.receipt_ttl, &self.usage);
        match terms {
            (None, None, None, None) => Arc::clone(&self.limit),
            _ => Arc::new(Limit::carrying(self)),
        }
    }
}

#[doc(hidden)]
impl From<&AppliedLimit> for LimitCheck {
    fn from(applied: &AppliedLimit) -> Self {
        let AppliedLimit {
            key, rule, cost, ..
        } = *applied;
        Self {
            cost,
            ..Self::from_released(&applied.limit, CounterSelection { key, rule, cost })
        }
    }
}

#[doc(hidden)]
impl From<&LimitCheck> for AppliedLimit {
    fn from(check: &LimitCheck) -> Self {
        let LimitCheck {
            key, rule, cost, ..
        } = *check;
        Self::new(
            &check.released_limit(),
            CounterSelection { key, rule, cost },
        )
    }
}

#[doc(hidden)]
impl From<&LimitDecision> for LimitCheck {
    fn from(decision: &LimitDecision) -> Self {
        let LimitDecision {
            key,
            rule,
            charged: cost,
            ..
        } = *decision;
        let mut check = Self::from_released(&decision.limit, CounterSelection { key, rule, cost });
        if !check.is_uncounted() {
            check.decider = Decider::of(decision.decided_by, &decision.verdict);
        }
        Self {
            verdict: decision.verdict,
            charged: decision.charged,
            node: decision.node.clone(),
            boot: decision.boot,
            degraded: decision.degraded,
            ..check
        }
    }
}

#[doc(hidden)]
impl From<LimitCheck> for LimitDecision {
    fn from(check: LimitCheck) -> Self {
        Self {
            limit: check.released_limit(),
            key: check.key,
            rule: check.rule,
            charged: check.charged,
            verdict: check.verdict,
            decided_by: check.decider.reported(),
            node: check.node,
            boot: check.boot,
            degraded: check.degraded,
        }
    }
}

#[doc(hidden)]
impl From<&Decision> for DecidedCheck {
    fn from(decision: &Decision) -> Self {
        Self::new(
            decision.id,
            decision.limits.iter().map(Into::into).collect(),
        )
    }
}

#[doc(hidden)]
impl From<DecidedCheck> for Decision {
    fn from(check: DecidedCheck) -> Self {
        Self {
            id: check.id,
            limits: check.limits.into_iter().map(Into::into).collect(),
        }
    }
}

impl FixedVerdict {
    fn of(check: &LimitCheck) -> Self {
        Self {
            applied: check.into(),
            verdict: check.verdict,
        }
    }
}

impl Policy {
    /// The limits that apply to a check, in the order of the file; none if an exemption matches. A limit that
    /// needs a missing attribute is left out and tallied as skipped.
    ///
    /// # Errors
    /// Those of [`Limit::apply`], or [`CheckError::OnlyConcurrency`] if only concurrency limits match a
    /// [`CallKind::Check`]. Both are the caller's fault.
    pub fn select(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        call: CallKind,
    ) -> Result<AppliedLimits, CheckError> {
        let mut applied = AppliedLimits::new();
        self.select_into(attributes, cost, call, &mut applied)?;
        Ok(applied)
    }

    /// As [`select`](Self::select), but fills an empty list, which saves copying it.
    ///
    /// # Errors
    /// Those of [`select`](Self::select).
    pub fn select_into(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        call: CallKind,
        applied: &mut AppliedLimits,
    ) -> Result<(), CheckError> {
        self.select_each(
            attributes,
            cost,
            call,
            MissingCost::SkipLimit,
            |limit, selection| {
                applied.push(AppliedLimit::new(limit, selection));
            },
        )
    }

    /// As [`select`](Self::select), for a check whose costs are estimates. A limit whose cost attribute is missing
    /// applies with a cost of zero, so that the caller can report the actual cost later.
    ///
    /// # Errors
    /// Those of [`select`](Self::select).
    pub fn select_for_reservation(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
    ) -> Result<AppliedLimits, CheckError> {
        let mut applied = AppliedLimits::new();
        self.select_each(
            attributes,
            cost,
            CallKind::Check,
            MissingCost::ChargeZero,
            |limit, selection| {
                applied.push(AppliedLimit::new(limit, selection));
            },
        )?;
        Ok(applied)
    }
}

impl OverrideIndex {
    /// The block that refuses a check of the policy called `name`, if any.
    #[must_use]
    pub fn find_block(
        &self,
        (name, policy): (&str, &Policy),
        attributes: &Attributes<'_>,
        unix_ms: u64,
    ) -> Option<FixedVerdict> {
        let block = self.block_check((name, policy), attributes, unix_ms, &NodeId::placeholder());
        block.as_ref().map(FixedVerdict::of)
    }

    /// Changes the limits that [`Policy::select`] returned for a check. An override with a number
    /// replaces its limit, or adds it if the check's tier was unlimited. A limit that is overridden to
    /// `unlimited` is removed, and returned with its fixed verdict.
    ///
    /// # Errors
    /// Those of [`Limit::apply`], for a limit whose tier is unlimited but which an override gives a number.
    pub fn apply(
        &self,
        policy: (&str, &Policy),
        attributes: &Attributes<'_>,
        terms: (Cost, CallKind),
        unix_ms: u64,
        applied: &mut AppliedLimits,
    ) -> Result<Vec<FixedVerdict>, CheckError> {
        let mut checks = applied.iter().map(Into::into).collect();
        let entry = NodeId::placeholder();
        self.override_limits(policy, attributes, terms, unix_ms, &entry, &mut checks)?;
        let (counted, unlimited) =
            checks.split_at(checks.partition_point(|check| !check.is_uncounted()));
        *applied = counted.iter().map(Into::into).collect();
        Ok(unlimited.iter().map(FixedVerdict::of).collect())
    }
}

impl DelayCap {
    /// Shortens the queue of each enforced leaky bucket to the units that drain within the options' `max_delay`. With
    /// [`CheckOptions::yields`], the check also leaves the queue's last place to other callers.
    #[must_use]
    pub fn apply(limits: &mut [AppliedLimit], options: CheckOptions) -> Self {
        let mut checks: Vec<_> = limits.iter().map(Into::into).collect();
        let cap = Self::shorten(&mut checks, options);
        for (applied, check) in limits.iter_mut().zip(checks) {
            applied.rule = check.rule;
        }
        cap
    }

    /// Makes the decision describe the configured queues. A turn that is too late is refused as `queue_full`.
    pub fn restore(&self, decision: &mut Decision) {
        decision.edit(|check| self.restore_in(check));
    }
}

impl Receipt {
    /// The receipt for a decision made at Unix second `made`.
    #[must_use]
    pub fn of(decision: &Decision, made: u64) -> Self {
        Self::of_check(&decision.into(), made)
    }
}
