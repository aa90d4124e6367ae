//! What a client can do after an admitted request has run: refund its cost, correct it, report a failure or release its
//! concurrency permits. The client passes the check's id, which is a sealed [`Receipt`](crate::Receipt) of the charges.

use std::sync::Arc;

use thiserror::Error;

use crate::{
    decision::NodeId, policy::spec::CostSource, rule::Rule, units::Cost, verdict::Verdict,
};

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
pub struct AmendedLimit {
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
    /// The receipt has expired, or the node that held its counters has restarted.
    #[error("the id is unknown, or older than one hour or the window of its limits")]
    Unknown,
    /// The queue for unreachable owners is full. The receipt is still valid; retry later.
    #[error("too many adjustments are queued for unreachable nodes; retry later")]
    Unreachable,
    /// The receipt does not hold what the action needs, such as a permit to release. The caller's fault.
    #[error("the id has nothing to {action}")]
    Nothing {
        /// The end of the message, which starts with the name of the action.
        action: &'static str,
    },
}
