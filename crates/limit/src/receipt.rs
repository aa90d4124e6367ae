//! Receipts, which record what a check charged, so that the client can refund or correct the charges later.
//!
//! A receipt is sealed with the cluster's key and returned in the response's `id` field, so any node can act on it
//! without having remembered the check. It is valid while a charge may still count, for at most one hour. The *entry
//! node* is the node that received the check, and a *boot* is a number that identifies one run of a node's process.

use smallvec::SmallVec;

use crate::{
    decision::{CheckId, Decision, LimitDecision},
    key::KeyHash,
    policy::spec::{CostSource, Counted},
    rule::{Algorithm, Rule},
    units::{Cost, Nanos},
    verdict::DecidedBy,
};

const MAX_LIFETIME: Nanos = Nanos::from_millis(3_600_000);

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
    /// [`Verdict::charged_slice`](crate::Verdict::charged_slice).
    pub slice: u64,
    /// The boot of the node that made the charge. Only this boot's counters hold it.
    pub boot: u64,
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
    /// `None` if no counter was involved.
    fn of(decision: &LimitDecision) -> Option<Self> {
        match decision.decided_by {
            DecidedBy::Owner => Some(Self::Owner),
            // Nothing is charged yet: the client will settle the cost later, and that goes to the owner.
            DecidedBy::Standby | DecidedBy::Fallback if decision.awaits_cost() => Some(Self::Owner),
            DecidedBy::Standby => Some(Self::Standby),
            DecidedBy::Fallback => Some(Self::Local),
            // Neither a cached refusal nor the kill switch charges a counter.
            DecidedBy::Cached | DecidedBy::Switch => None,
        }
    }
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
    fn of(decision: &LimitDecision) -> Option<Self> {
        if decision.charged == Cost::ZERO && !decision.awaits_cost() {
            return None;
        }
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
pub type ReceiptItems = SmallVec<[ReceiptItem; 2]>;

/// The record of what a check charged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The check's id.
    pub id: CheckId,
    /// When the check was decided, in Unix seconds on the entry node.
    pub made: u64,
    /// What it charged; empty if it was refused or peeked.
    pub items: ReceiptItems,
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
        }
    }

    /// How long the receipt is valid: as long as any charge may still count, up to one hour. A charge counts
    /// for its window, its permit's TTL, or the time that a full bucket takes to drain if that is longer.
    #[must_use]
    pub fn lifetime(&self) -> Nanos {
        let lifetimes = self.items.iter().map(|item| {
            let rule = &item.charge.rule;
            rule.algorithm.refill_time().max(rule.window().span())
        });
        lifetimes.max().unwrap_or(Nanos::ZERO).min(MAX_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::{Charge, ChargedAt, Receipt, ReceiptItem};
    use crate::{
        decision::CheckId,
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
            let rule = Rule::new(Algorithm::TokenBucket(TokenBucket {
                limit: 10,
                window: Window::new(Nanos::from_millis(1_000)).expect("a valid window"),
                burst,
            }));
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
                id: CheckId { boot: 0, number: 0 },
                made: 0,
                items: [item].into_iter().collect(),
            };
            assert_eq!(receipt.lifetime(), Nanos::from_millis(millis), "of {burst}");
        }
    }
}
