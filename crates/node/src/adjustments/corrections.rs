//! Works out how a client's action changes metered usage. Unlike a counter update, that needs no counter, so it also
//! holds for unlimited tiers and under the kill switch.

use std::{fmt, sync::Arc};

use tollgate_cluster::sabotage::NodeMutant;
use tollgate_limit::{
    Action, ActionError, CheckRequest, Cost, LimitCheck, MeteredCheck, Nanos, Policies, Receipt,
    Subject, Usage,
};

/// Learns of the refunds and settlements of metered limits, once for each receipt. Its calls must not block.
pub trait CorrectionObserver: Send + Sync + fmt::Debug {
    /// Replaces the cost of `usage`. `made` is the Unix second of its check, if a receipt tells it.
    fn correct(&self, limit: &str, usage: &Usage, actual: Cost, made: Option<u64>);

    /// Counts the accepted actions that have not been recorded yet.
    fn count_pending(&self, change: i64);

    /// One of those actions will never be recorded.
    fn abandon_pending(&self);
}

/// The corrections of one action.
#[derive(Debug)]
pub(super) struct Corrections {
    observer: Option<Arc<dyn CorrectionObserver>>,
    items: Vec<Correction>,
    /// The Unix second of the receipt.
    made: Option<u64>,
}

#[derive(Debug)]
struct Correction {
    limit: String,
    usage: Usage,
    actual: Cost,
}

impl Corrections {
    pub(super) fn of_action(
        observer: Option<Arc<dyn CorrectionObserver>>,
        receipt: &Receipt,

        action: &Action,
    ) -> Result<Self, ActionError> {
        let mut items = Vec::new();
        for item in receipt.terms.usage.clone() {
            if let Some(actual) = item.cost_after(action)? {
                items.push(Correction {
                    limit: item.limit,
                    usage: item.usage,
                    actual,
                });
            }
        }
        Ok(Self {
            observer,
            items,
            made: Some(receipt.made),
        })
    }

    /// For a refund without a receipt, which changes the counters of `counted`.
    pub(super) fn of_refund(
        observer: Option<Arc<dyn CorrectionObserver>>,
        policies: &Policies,
        request: &CheckRequest<'_>,
        counted: &[LimitCheck],
        unix: Nanos,
    ) -> Self {
        let mut items = Vec::new();
        if let Subject::Policy { name, attributes } = &request.subject
            && let Some(policy) = policies.policy(name)
        {
            let check = MeteredCheck {
                attributes,
                cost: request.cost,
                call: request.call,
                unix,
            };
            for limit in policy.limits() {
                let Some(selection) = check.apply_metered(policy, limit) else {
                    continue;
                };
                let is_counted = counted.iter().any(|other| other.key == selection.key);
                let usage = check.usage_of_selected(limit, selection, is_counted);
                items.push(Correction {
                    limit: limit.name().to_owned(),
                    usage,
                    actual: Cost::ZERO,
                });
            }
        }
        Self {
            observer,
            items,
            made: None,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) fn count_pending(&self, change: i64) {
        if let Some(observer) = self.observer.as_ref().filter(|_| !self.is_empty()) {
            observer.count_pending(change);
        }
    }

    pub(super) fn abandon(self) {
        if let Some(observer) = self.observer.as_ref().filter(|_| !self.is_empty()) {
            observer.abandon_pending();
        }
    }

    pub(super) fn record(self) {
        if let Some(observer) = self.observer {
            for Correction {
                limit,
                usage,
                actual,
            } in self.items
            {
                observer.correct(&limit, &usage, actual, self.made);
                if actual == Cost::ZERO && NodeMutant::RefundBilledTwice.is_active() {
                    observer.correct(&limit, &usage, actual, self.made);
                    observer.count_pending(1);
                    observer.abandon_pending();
                }
            }
        }
    }
}
