//! What a check charged: all that is needed to give it back, settle it or report on it.
//!
//! A receipt travels as the id of the check, sealed by the cluster's key, so that no node has to remember
//! the checks that it answered and any node can act on any of them. Plain values; knows nothing of bytes.

use std::sync::Arc;

use smallvec::SmallVec;
use thiserror::Error;

use crate::{
    decision::{CheckId, Decision, NodeId},
    key::KeyHash,
    policy::spec::{CostSource, Counted},
    rule::{Algorithm, Rule},
    units::{Cost, Nanos},
    verdict::{DecidedBy, Verdict},
};

/// The longest life of an id.
const LONGEST_LIFE: Nanos = Nanos::from_millis(3_600_000);

/// A charge, as its counter needs it to be given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    /// The counter.
    pub key: KeyHash,
    /// Its rule.
    pub rule: Rule,
    /// What was charged.
    pub cost: Cost,
    /// Where it went, on the clock of the node that charged.
    pub slice: u64,
    /// The boot of the node that charged: no other boot's counters hold the charge.
    pub boot: u64,
}

/// Whose counters a charge went to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ChargedAt {
    /// The owner's.
    Owner,
    /// A standby's: only it can take that out of what it has counted in the owner's stead.
    Standby,
    /// The local shares of the entry node, in the boot of the receipt's id.
    Local,
}

/// What one limit was charged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptItem {
    /// The limit's name.
    pub limit: String,
    /// Where its cost came from.
    pub cost_source: CostSource,
    /// What it counts.
    pub counted: Counted,
    /// Where the charge is.
    pub at: ChargedAt,
    /// The charge.
    pub charge: Charge,
}

impl ReceiptItem {
    /// Whether it is a permit.
    #[must_use]
    pub const fn is_permit(&self) -> bool {
        matches!(self.charge.rule.algorithm, Algorithm::Concurrency(_))
    }
}

/// What was charged to each limit.
pub type ReceiptItems = SmallVec<[ReceiptItem; 2]>;

/// What a check charged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Names the check.
    pub id: CheckId,
    /// When it was made, in Unix seconds of the entry node.
    pub made: u64,
    /// What it charged; empty if it was refused or peeked.
    pub items: ReceiptItems,
}

impl Receipt {
    /// The receipt of a decision that was made then.
    #[must_use]
    pub fn of(decision: &Decision, made: u64) -> Self {
        let charged = decision
            .limits
            .iter()
            .filter(|limit| limit.charged > Cost::ZERO);
        let items = charged.filter_map(|limit| {
            let at = match limit.decided_by {
                DecidedBy::Owner => ChargedAt::Owner,
                DecidedBy::Standby => ChargedAt::Standby,
                DecidedBy::Fallback => ChargedAt::Local,
                DecidedBy::Cached | DecidedBy::Switch => return None,
            };
            Some(ReceiptItem {
                limit: limit.limit.name().to_owned(),
                cost_source: limit.limit.cost_source().clone(),
                counted: limit.limit.counted(),
                at,
                charge: Charge {
                    key: limit.key,
                    rule: limit.rule,
                    cost: limit.charged,
                    slice: limit.verdict.charged_slice,
                    boot: limit.boot,
                },
            })
        });
        Self {
            id: decision.id,
            made,
            items: items.collect(),
        }
    }

    /// How long the id lives: as long as what was charged may count, at most an hour. That is the longest window, or the time
    /// in which a full bucket drains; of a permit its time to live.
    #[must_use]
    pub fn life(&self) -> Nanos {
        let lives = self.items.iter().map(|item| {
            let rule = &item.charge.rule;
            rule.algorithm.refill().max(rule.window().span())
        });
        lives.max().unwrap_or(Nanos::ZERO).min(LONGEST_LIFE)
    }
}

/// What is done with what a check charged. Each receipt is good for one of them, once; but permits may
/// be released again and again, to no effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Gives back all that was charged, but for permits.
    Refund,
    /// Puts the real cost in the place of the estimate.
    Settle(Settling),
    /// Tells limits that count failures how it ended.
    Report(Ending),
    /// Gives back the permits.
    Release,
}

/// The real costs of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settling {
    /// For the limits that took the cost of the request.
    pub cost: Option<Cost>,
    /// For the limits that took the cost from an attribute of that name.
    pub attributes: Vec<(String, Cost)>,
}

/// How what was checked for ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ending {
    /// Well: what was charged for it provisionally goes back.
    Success,
    /// Badly: it is counted as a failure.
    Failure,
}

/// One limit after an action.
#[derive(Clone, Debug, PartialEq)]
pub struct AmendedLimit {
    /// Its name.
    pub limit: Arc<str>,
    /// Its rule.
    pub rule: Rule,
    /// What a peek for one unit says now; `None` if the counter's owner has not told in time: it is told
    /// of the change all the same as soon as it can be reached.
    pub now: Option<Verdict>,
    /// The counter's owner, where one is known.
    pub node: Option<NodeId>,
}

/// An action that cannot be done. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ActionError {
    /// Something was done with the receipt before. The caller's fault.
    #[error("the id has already been used")]
    Used,
    /// The receipt's life is over, or its counters were those of a node that has restarted. The caller's
    /// fault, or nobody's.
    #[error("the id is unknown, or older than one hour or the window of its limits")]
    Unknown,
    /// Too much waits for owners that cannot be reached. Nobody's fault: the id is good still, ask again.
    #[error("too many adjustments are queued for unreachable nodes; retry later")]
    Unreachable,
    /// The receipt does not hold what the action needs. The caller's fault.
    #[error("the id has nothing to {action}")]
    Nothing {
        /// The action.
        action: &'static str,
    },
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

    /// A reservation must not outlive its id.
    #[test]
    fn an_id_lives_as_long_as_what_it_charged() {
        for (burst, millis) in [
            (3, 1_000),
            (10, 1_000),
            (1_000, 100_000),
            (1 << 50, 3_600_000),
        ] {
            let rule = Rule::new(Algorithm::TokenBucket(TokenBucket {
                limit: 10,
                window: Window::new(Nanos::from_millis(1_000)).expect("a window in its bounds"),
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
            assert_eq!(receipt.life(), Nanos::from_millis(millis), "of {burst}");
        }
    }
}
