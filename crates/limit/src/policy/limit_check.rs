//! The state of a check on its entry node, from the selection of its limits to the response.
//!
//! Selection lists one [`LimitCheck`] for each limit that applies. The pipeline writes the verdicts into that list, and
//! the response and the receipt are built from it as a [`Decision`](crate::Decision).

use std::{cmp::Reverse, sync::Arc};

use crate::{
    Cost, CounterRequest, DecidedBy, Enforcement, KeyHash, Limit, Nanos, NodeId, Outcome,
    OverrideId, Reason, Rule, Tenant, Usage, Verdict,
};

/// One limit's part of a check.
#[derive(Clone, Debug)]
pub struct LimitCheck {
    pub limit: Arc<Limit>,
    /// The counter's key.
    pub key: KeyHash,
    /// The algorithm and its numbers for this check, after tiers and overrides.
    pub rule: Rule,
    pub cost: Cost,
    pub role: LimitRole,
    pub overridden: Option<Overridden>,
    /// Set if the limit has `fair_by`.
    pub tenant: Option<Tenant>,
    /// The lifetime that the caller wants its receipt to have.
    pub receipt_ttl: Option<Nanos>,
    /// How much longer the caller waits if this limit refuses.
    pub wait_left: Nanos,
    /// An admission without a counter, until the limit is decided.
    pub verdict: Verdict,
    /// The units that the check has added to the counter. Zero if the check was refused.
    pub charged: Cost,
    pub decider: Decider,
    /// The node that decided.
    pub node: NodeId,
    /// The boot of that node. Only this boot's counters hold the charge.
    pub boot: u64,
    /// Whether the verdict may lack counts that exist elsewhere in the cluster.
    pub degraded: bool,
    /// The metered usage for the receipt, with which any node can correct it whatever its policies are by then.
    pub usage: Option<Usage>,
    /// Whether responses show it. Only middleware needs a limit that did nothing but meter an unlimited tier.
    pub is_listed: bool,
}

impl LimitCheck {
    /// A limit that the entry node has selected and not yet decided.
    #[inline]
    #[must_use]
    pub fn new(limit: &Arc<Limit>, selection: CounterRequest, entry: &NodeId) -> Self {
        Self {
            limit: Arc::clone(limit),
            key: selection.key,
            rule: selection.rule,
            cost: selection.cost,
            role: LimitRole::Charge,
            overridden: None,
            tenant: None,
            receipt_ttl: None,
            wait_left: Nanos::ZERO,
            verdict: Verdict::UNCOUNTED,
            charged: Cost::ZERO,
            decider: Decider::Owner,
            node: entry.clone(),
            boot: 0,
            degraded: false,
            usage: None,
            is_listed: true,
        }
    }

    /// Admits the check without a counter. The limit is reported as not enforced, so that it is in no rate limit header.
    pub fn admit_as_unlimited(&mut self) {
        self.rule.enforcement = Enforcement::Shadow;
        self.cost = Cost::ONE;
        self.verdict.remaining = self.rule.open_capacity();
        self.decider = Decider::Override;
    }

    /// The request to send to the key's owner.
    #[must_use]
    pub const fn request(&self) -> CounterRequest {
        CounterRequest {
            key: self.key,
            rule: self.rule,
            cost: match self.role {
                LimitRole::Charge => self.cost,
                LimitRole::NeedsRoom => Cost::ONE,
            },
        }
    }

    /// The name of the check's policy. Empty for an inline limit.
    #[must_use]
    pub fn policy(&self) -> &str {
        match &self.overridden {
            Some(Overridden::Block { policy, .. }) => policy,
            Some(Overridden::Number(_) | Overridden::Unlimited(_)) | None => self.limit.policy(),
        }
    }

    #[inline]
    #[must_use]
    pub fn override_id(&self) -> Option<OverrideId> {
        let (Overridden::Number(id) | Overridden::Unlimited(id) | Overridden::Block { id, .. }) =
            self.overridden.as_ref()?;
        Some(*id)
    }

    #[must_use]
    pub const fn is_block(&self) -> bool {
        matches!(self.overridden, Some(Overridden::Block { .. }))
    }

    /// Whether an override or an unlimited tier has given the verdict, so that no counter is asked.
    #[must_use]
    pub const fn is_uncounted(&self) -> bool {
        matches!(self.decider, Decider::Override)
    }

    /// What a refusal holds for: the check's tenant, or else the whole key.
    #[inline]
    #[must_use]
    pub fn refusal_key(&self) -> KeyHash {
        self.tenant
            .map_or(self.key, |tenant| tenant.part_of(self.key))
    }

    /// Whether the limit refuses the check and is enforced.
    #[must_use]
    pub const fn refuses(&self) -> bool {
        !self.verdict.is_allowed() && self.rule.is_enforced()
    }

    /// Whether the key has a ban by this limit, as opposed to a block. In shadow mode, the ban refuses nothing.
    #[must_use]
    pub fn is_banned(&self) -> bool {
        self.verdict.outcome == Outcome::Refuse(Reason::Banned) && self.rule.ban.is_some()
    }

    /// The advertised limit with the least remaining, and among equals the one that resets last.
    #[inline]
    pub fn tightest<'a>(limits: impl Iterator<Item = &'a Self>) -> Option<&'a Self> {
        limits
            .filter(|limit| limit.is_advertised())
            .min_by_key(|limit| (limit.verdict.remaining, Reverse(limit.verdict.reset_after)))
    }

    /// Whether rate limit headers may show the limit. The room of one that counts responses is no budget of requests.
    #[inline]
    #[must_use]
    pub fn is_advertised(&self) -> bool {
        self.rule.is_enforced() && !(self.limit.counts_responses() && self.verdict.is_allowed())
    }

    /// Whether the check cost nothing on this limit, but an actual cost can be settled later.
    #[inline]
    #[must_use]
    pub fn awaits_cost(&self) -> bool {
        self.charged == Cost::ZERO && self.verdict.is_cost_pending()
    }

    /// What refused the check, where the [`Reason`] alone does not say.
    #[must_use]
    pub fn refusal_cause(&self) -> Option<RefusalCause> {
        if self.verdict.outcome == Outcome::Refuse(Reason::Banned) {
            let may_be_ban = self.rule.ban.is_some() || self.is_block();
            return (!may_be_ban).then_some(RefusalCause::Paused);
        }
        let wanted = self
            .verdict
            .used
            .saturating_add(self.request().cost.units());
        // The limit's own `set_aside` gives the same reason, but only if the cost does not fit.
        let is_share = self.tenant.is_some()
            && self.verdict.outcome == Outcome::Refuse(Reason::SetAside)
            && self.decider != Decider::Fallback
            && (self.rule.set_aside == 0 || wanted <= self.rule.open_capacity());
        is_share.then_some(RefusalCause::FairShare)
    }
}

/// What a check asks of one of its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitRole {
    /// To admit the cost, and to charge it unless the check is a peek.
    Charge,
    /// To have room for one unit. Nothing is charged, because the cost is known only after the request.
    NeedsRoom,
}

/// The node whose counter holds a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChargedAt {
    /// The key's owner: the node that normally decides its checks.
    Owner,
    /// The node that decided while the owner was unreachable. Only that standby can remove the charge from its counts.
    Standby,
    /// The entry node, which decided alone because neither owner nor standby responded.
    Local,
}

impl ChargedAt {
    /// `None` if no counter was involved, or if the limit has charged nothing and expects no cost later.
    #[inline]
    pub fn of(decision: &LimitCheck) -> Option<Self> {
        if decision.charged == Cost::ZERO && !decision.awaits_cost() {
            return None;
        }
        match decision.decider {
            Decider::Owner | Decider::Credit => Some(Self::Owner),
            // Nothing is charged yet: the client will settle the cost later, and that goes to the owner.
            Decider::Standby | Decider::Fallback if decision.awaits_cost() => Some(Self::Owner),
            Decider::Standby => Some(Self::Standby),
            Decider::Fallback => Some(Self::Local),
            Decider::Remembered | Decider::KillSwitch | Decider::Override => None,
        }
    }
}

/// The operator's override that applies to a limit.
#[derive(Clone, Debug)]
pub enum Overridden {
    /// The rule has the override's number.
    Number(OverrideId),
    Unlimited(OverrideId),
    /// The limit is a placeholder, which all policies may share.
    Block {
        id: OverrideId,
        policy: Arc<str>,
    },
}

/// The source of a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decider {
    Owner,
    Standby,
    /// The entry node has refused by what it remembers: an owner's refusal, the key's usage, or its waiters.
    Remembered,
    /// The entry node has admitted the check within the limit's `tolerance`.
    Credit,
    Fallback,
    KillSwitch,
    /// A block, or an `unlimited` override.
    Override,
}

impl Decider {
    /// How responses and metrics name it.
    #[inline]
    #[must_use]
    pub const fn reported(self) -> DecidedBy {
        match self {
            Self::Owner => DecidedBy::Owner,
            Self::Standby => DecidedBy::Standby,
            Self::Remembered | Self::Credit => DecidedBy::Cached,
            Self::Fallback => DecidedBy::Fallback,
            Self::KillSwitch | Self::Override => DecidedBy::Switch,
        }
    }
}

/// A special case of a [`Reason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalCause {
    /// The rest of the bucket is set aside for tenants that have used less.
    FairShare,
    /// A caller has paused the key. On a limit that also bans, a pause cannot be told from a ban.
    Paused,
}

impl RefusalCause {
    /// Its name in responses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FairShare => "fair_share",
            Self::Paused => "paused",
        }
    }
}
