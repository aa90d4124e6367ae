//! Records what a check charged, so that a client can take an [`Action`] after its request has run.
//!
//! A receipt is sealed with the cluster's key and returned in the response's `id` field, so any node can act on it
//! without having remembered the check. It is valid while a charge may still count, for at most one hour.

mod usage_item;

use std::sync::Arc;

use smallvec::SmallVec;
use thiserror::Error;

pub use self::usage_item::UsageItem;
use crate::{
    check_request::CallerTimeout,
    decision::Decision,
    ids::{CheckId, NodeId},
    key::{KeyHash, LimitId},
    policy::{
        ChargedAt, LimitCheck, Policies,
        spec::{CostSource, Counted},
    },
    rule::{Algorithm, Rule},
    tenant::Tenant,
    units::{Cost, Nanos},
    verdict::Verdict,
};

/// The longest that a receipt is valid.
pub const MAX_RECEIPT_TTL: Nanos = Nanos::from_millis(3_600_000);

/// A charge, with everything needed to refund it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    /// The counter's key.
    pub key: KeyHash,
    /// Its rule.
    pub rule: Rule,
    /// What was charged.
    pub cost: Cost,
    /// The time slice or other position that locates the charge on the node that made it; see
    /// [`Verdict::charged_slice`].
    pub slice: u64,
    /// The boot of the node that made the charge. Only this boot's counters hold it.
    pub boot: u64,
}

/// The charge to one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptItem {
    /// The limit's name.
    pub limit: String,
    /// Where its cost came from.
    pub cost_source: CostSource,
    /// Whether the limit counts all requests, or only those that fail.
    pub counted: Counted,
    /// Where the charge is.
    pub at: ChargedAt,
    /// The charge.
    pub charge: Charge,
}

impl ReceiptItem {
    /// `None` if the limit has charged nothing, and expects no cost later.
    fn of(decision: &LimitCheck) -> Option<Self> {
        let at = ChargedAt::of(decision)?;
        Some(Self {
            limit: decision.limit.name().to_owned(),
            cost_source: decision.limit.cost_source().clone(),
            counted: decision.limit.counted(),
            at,
            charge: Charge {
                key: decision.key,
                rule: decision.rule,
                cost: decision.charged,
                slice: decision.verdict.charged_slice,
                boot: decision.boot,
            },
        })
    }

    /// Whether the charge is a concurrency limit's permit.
    #[must_use]
    pub const fn is_permit(&self) -> bool {
        matches!(self.charge.rule.algorithm, Algorithm::Concurrency(_))
    }
}

/// The charges of a check, one for each limit.
pub type ReceiptItems = SmallVec<ReceiptItem, 2>;

/// The record of what a check charged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The check's id.
    pub id: CheckId,
    /// When the check was decided, in Unix seconds on the entry node.
    pub made: u64,
    /// What it charged; empty if it was refused or peeked.
    pub items: ReceiptItems,
    pub terms: ReceiptTerms,
}

impl Receipt {
    /// The receipt for a decision made at Unix second `made`.
    #[must_use]
    pub fn of(decision: &Decision, made: u64) -> Self {
        let items = decision.limits.iter().filter_map(ReceiptItem::of);
        Self {
            id: decision.id,
            made,
            items: items.collect(),
            terms: ReceiptTerms {
                usage: UsageItem::all_of(decision).collect(),
                ..ReceiptTerms::of(decision)
            },
        }
    }

    /// Gives a limit id to each key whose estimate was zero, because its settlement may create the counter.
    ///
    /// A receipt does not name its policy. If several have a limit of that name and window, the counter gets its id
    /// from the key's next check.
    pub fn find_limits(&mut self, policies: &Policies) {
        for item in self
            .items
            .iter_mut()
            .filter(|item| item.charge.cost == Cost::ZERO)
        {
            let window = Some(item.charge.rule.window());
            let limits = policies.iter().flat_map(|(_, policy)| policy.limits());
            let mut limits = limits.filter(|limit| {
                limit.name() == item.limit
                    && limit.representative_rule().map(Rule::window) == window
            });
            if let (Some(limit), None) = (limits.next(), limits.next()) {
                let id = LimitId::configured(limit.policy(), limit.name());
                item.charge.key = item.charge.key.with_limit(id);
            }
        }
    }

    /// Leaves out the charges that a withdrawal does not return: those of leaky buckets. The queued checks keep their
    /// turns, so a refund would give one out twice. The receipt stays valid for as long as before.
    pub fn forfeit_turns(&mut self) {
        self.terms.ttl = Some(self.lifetime());
        self.items
            .retain(|item| !matches!(item.charge.rule.algorithm, Algorithm::LeakyBucket(_)));
    }

    /// Leaves out the charges and usage of all other limits. The receipt stays valid for as long as before, and
    /// so keeps the record of its use in the same place.
    pub fn keep_limits(&mut self, names: &[&str]) {
        self.terms.ttl = Some(self.lifetime());
        self.items.retain(|item| names.contains(&&*item.limit));
        self.terms
            .usage
            .retain(|item| names.contains(&&*item.limit));
    }

    /// How long the receipt is valid: its TTL, or as long as any charge may still count, up to one hour. A charge counts
    /// for its window, its permit's TTL, or the time that a full bucket takes to drain if that is longer.
    #[must_use]
    pub fn lifetime(&self) -> Nanos {
        // Units without a counter never expire.
        if self.terms.usage.iter().any(|item| !item.usage.is_counted) {
            return MAX_RECEIPT_TTL;
        }
        let lifetimes = self.items.iter().map(|item| {
            let rule = &item.charge.rule;
            rule.algorithm.refill_time().max(rule.window().span())
        });
        lifetimes
            .chain(self.terms.ttl)
            .max()
            .unwrap_or(Nanos::ZERO)
            .min(MAX_RECEIPT_TTL)
    }
}

/// What a receipt states besides its charges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReceiptTerms {
    /// The lifetime that the check asked for.
    pub ttl: Option<Nanos>,
    /// The counter and the tenant of each charge to a limit with `fair_by`.
    pub tenants: SmallVec<(KeyHash, Tenant), 1>,
    /// What the check used of metered limits. [`Self::of`] omits it, because sealing needs no copy.
    pub usage: Vec<UsageItem>,
    /// Not sealed: the front end sets it for the caller that redeems the receipt.
    pub caller_timeout: CallerTimeout,
}

impl ReceiptTerms {
    #[inline]
    #[must_use]
    pub fn of(decision: &Decision) -> Self {
        let mut terms = Self::default();
        for limit in decision
            .limits
            .iter()
            .filter(|limit| ChargedAt::of(limit).is_some())
        {
            // A slow failure is refunded after a short window, and must still leave the bill.
            let is_refundable = limit.limit.refunds_responses() && limit.limit.is_metered();
            terms.ttl = terms
                .ttl
                .or(limit.receipt_ttl)
                .max(is_refundable.then_some(MAX_RECEIPT_TTL));
            if let Some(tenant) = limit.tenant {
                terms.tenants.push((limit.key, tenant));
            }
        }
        terms
    }

    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ttl.is_none() && self.tenants.is_empty()
    }

    #[must_use]
    pub fn tenant_of(&self, key: KeyHash) -> Option<Tenant> {
        self.tenants
            .iter()
            .find_map(|(known, tenant)| (*known == key).then_some(*tenant))
    }
}

/// An action on a receipt. Each receipt allows one action, once. Releases may be repeated and then have no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Refunds all charges except permits.
    Refund,
    /// Replaces the estimated cost with the actual one.
    Settle(ActualCosts),
    /// Reports the request's result to the limits that count failures.
    Report(Ending),
    /// Releases the permits.
    Release,
}

/// The argument of [`Action::Settle`]: the actual costs, which replace those that the check estimated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActualCosts {
    /// For the limits that took the cost of the request.
    pub cost: Option<Cost>,
    /// For the limits that took the cost from an attribute of that name.
    pub attributes: Vec<(String, Cost)>,
}

impl ActualCosts {
    /// The actual cost of a limit; `None` if none is given for its source, or its cost is fixed.
    ///
    /// # Errors
    /// [`ActionError::Nothing`] if the cost is a sum, such as `read+written`, and only some terms are given. A receipt
    /// records only the estimated total, so the other terms cannot be filled in.
    pub fn cost_of(&self, source: &CostSource) -> Result<Option<Cost>, ActionError> {
        let actual = source.actual_cost(self.cost, &self.attributes);
        actual.map_err(|_partial| ActionError::Nothing {
            action: "settle unless every attribute of a summed cost is given",
        })
    }

    /// The first term of the sum that was not given, if [`cost_of`](Self::cost_of) fails.
    #[must_use]
    pub fn missing_term(&self, source: &CostSource) -> Option<String> {
        let actual = source.actual_cost(self.cost, &self.attributes);
        actual.err().map(|missing| missing.0)
    }
}

/// The result of the request that a check admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ending {
    /// The request succeeded, so the charge that the check made in case of a failure is refunded.
    Success,
    /// The request failed and is counted as a failure.
    Failure,
}

/// A limit's state after an action.
#[derive(Clone, Debug, PartialEq)]
pub struct AdjustedCounter {
    /// Its name.
    pub limit: Arc<str>,
    /// Its rule.
    pub rule: Rule,
    /// The verdict that a check of one unit would get now; `None` if the owner did not respond in time. The action is
    /// still delivered once the owner is reachable.
    pub now: Option<Verdict>,
    /// The counter's owner, if known.
    pub node: Option<NodeId>,
}

/// A rejected action. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ActionError {
    /// The receipt has already been used. The caller's fault.
    #[error("the id has already been used")]
    Used,
    /// The receipt has expired, is older than the used receipts that fit in memory, or the node that held its counters
    /// has restarted.
    #[error(
        "the id is unknown, or older than one hour or the window of its limits, or older than the used ids that fit in the nodes' memory"
    )]
    Unknown,
    /// A counter may be on a node that is down, this node is stopping, or the queue for unreachable owners is full. The
    /// receipt is still valid; retry later.
    #[error(
        "a node with the counters is down or stopping, or too many adjustments are queued for unreachable nodes; retry later"
    )]
    Unreachable,
    /// The receipt does not hold what the action needs, such as a permit to release. The caller's fault.
    #[error("the id has nothing to {action}")]
    Nothing {
        /// The end of the message, which starts with the name of the action.
        action: &'static str,
    },
}

#[cfg(test)]
mod tests {
    use super::{Charge, ChargedAt, Receipt, ReceiptItem};
    use crate::{
        ids::CheckId,
        key::KeyHash,
        policy::spec::{CostSource, Counted},
        rule::{Algorithm, Rule, TokenBucket},
        units::{Cost, Nanos, Window},
    };

    /// A charge must stay refundable while it counts.
    #[test]
    fn a_receipt_lives_as_long_as_its_charges() {
        for (burst, millis) in [
            (3, 1_000),
            (10, 1_000),
            (1_000, 100_000),
            (1 << 50, 3_600_000),
        ] {
            let rule = Rule::new(Algorithm::TokenBucket(TokenBucket::new(
                10,
                Window::new(Nanos::from_millis(1_000)).expect("a valid window"),
                burst,
            )));
            let item = ReceiptItem {
                limit: "tokens".to_owned(),
                cost_source: CostSource::default(),
                counted: Counted::Requests,
                at: ChargedAt::Owner,
                charge: Charge {
                    key: KeyHash::from_halves(1, 2),
                    rule,
                    cost: Cost::ONE,
                    slice: 0,
                    boot: 0,
                },
            };
            let receipt = Receipt {
                terms: super::ReceiptTerms::default(),
                id: CheckId { boot: 0, number: 0 },
                made: 0,
                items: [item].into_iter().collect(),
            };
            assert_eq!(receipt.lifetime(), Nanos::from_millis(millis), "of {burst}");
        }
    }
}
