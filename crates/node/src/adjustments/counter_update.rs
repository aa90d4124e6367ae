//! Works out what a client's action does to each counter. Nothing here changes one.
//!
//! A receipt has one item per charged limit:
//!
//! | Action | Items that it affects | Change |
//! | --- | --- | --- |
//! | refund | all but permits | rolls back the charge |
//! | release | permits | rolls back the charge |
//! | settle | all but permits | charges or rolls back the difference to the actual cost |
//! | report a success | limits that count failed requests | rolls back the charge |
//! | report a failure | limits that count failed requests | counts a failure towards a ban |
//!
//! A settlement gives each limit its own cost, because limits count different units. An increase is charged now, and a
//! decrease is refunded from the original charge. A refund also covers a limit that counts failures, but lifts no ban.

use std::{cmp::Ordering, sync::Arc};

use smallvec::SmallVec;
use tollgate_cluster::Adjustment;
use tollgate_limit::{
    Action, ActionError, AdjustedCounter, Change, ChargedAt, Cost, Counted, CounterRequest, Ending,
    LimitCheck, Nanos, Receipt, ReceiptItem, Tenant,
};
use tollgate_wire::identity::BootId;

use super::{CounterReading, backlog::Stop};
use crate::fallback_counters::FALLBACK_BOOT;

/// A placeholder for the age that a rollback states. The real age of the charge is filled in on delivery.
const UNKNOWN_AGE: Nanos = Nanos::MAX;

pub(super) type Updates = SmallVec<CounterUpdate, 2>;

/// What an action does to one counter.
#[derive(Clone, Debug)]
pub(super) struct CounterUpdate {
    limit_name: Arc<str>,
    /// The counter's key and rule, and the cost that was charged.
    pub(super) charge: CounterRequest,
    pub(super) first_stop: Stop,
    pub(super) tenant: Option<Tenant>,
    /// `None` if the counter is only read.
    pub(super) adjustment: Option<Adjustment>,
    /// For a rollback, the boot that made the charge. Only that boot can identify it.
    pub(super) charged_by: Option<BootId>,
}

impl CounterUpdate {
    /// The refund of a cost for which the client has no receipt. It subtracts the cost from the oldest counts.
    fn refund_without_receipt(limit_check: &LimitCheck) -> Self {
        let (request, change) = (limit_check.request(), Change::Refund);
        Self {
            limit_name: limit_check.limit.name().into(),
            charge: request,
            first_stop: Stop::Owner,
            tenant: limit_check.tenant,
            adjustment: (request.cost > Cost::ZERO).then_some(Adjustment { request, change }),
            charged_by: None,
        }
    }

    /// The client's response for this counter. Without a `reading`, it shows the update as pending.
    pub(super) fn response(&self, reading: Option<CounterReading>) -> AdjustedCounter {
        AdjustedCounter {
            limit: Arc::clone(&self.limit_name),
            rule: self.charge.rule,
            now: reading.as_ref().map(|reading| reading.verdict),
            node: reading.map(|reading| reading.owner),
        }
    }
}

/// The updates that an action requires, if the process `own_boot` carries it out.
pub(super) fn updates_for(
    receipt: &Receipt,

    action: &Action,
    own_boot: BootId,
) -> Result<Updates, ActionError> {
    let entry = BootId(receipt.id.boot);
    let mut updates = Updates::new();
    for item in receipt.items.iter().filter(|item| affects(action, item)) {
        let adjustment = match action {
            Action::Refund | Action::Release | Action::Report(Ending::Success) => {
                Some(Adjustment::rollback_of(&item.charge, UNKNOWN_AGE))
            }
            Action::Report(Ending::Failure) => Some(Adjustment {
                request: request_of(item, item.charge.cost),
                change: Change::Failure,
            }),
            Action::Settle(costs) => match costs.cost_of(&item.cost_source)? {
                Some(actual) => correction_to(actual, item),
                None => continue,
            },
        };
        let is_rollback = adjustment.is_some_and(|it| it.is_rollback());
        updates.push(CounterUpdate {
            limit_name: item.limit.as_str().into(),
            charge: request_of(item, item.charge.cost),
            first_stop: first_stop(item, entry, is_rollback, own_boot),
            tenant: receipt.terms.tenant_of(item.charge.key),
            adjustment,
            charged_by: is_rollback.then_some(BootId(item.charge.boot)),
        });
    }
    if updates.is_empty() {
        check_empty_action(receipt, action)?;
    }
    Ok(updates)
}

/// The updates for a refund without a receipt. It skips concurrency limits, because only a receipt identifies a permit.
pub(super) fn updates_without_receipt(selected: &[LimitCheck]) -> Updates {
    let refundable = selected
        .iter()
        .filter(|check| !check.limit.is_concurrency() && !check.limit.counts_responses());
    refundable
        .map(CounterUpdate::refund_without_receipt)
        .collect()
}

/// Where a change of this charge must go first. `entry` is the process that received the check.
fn first_stop(item: &ReceiptItem, entry: BootId, is_rollback: bool, own_boot: BootId) -> Stop {
    let decider = BootId(item.charge.boot);
    match item.at {
        ChargedAt::Local if is_rollback || entry == own_boot => Stop::Fallback(entry),
        // A further charge or a failure does not depend on the first charge, so the owner can take
        // it at once.
        _ if !is_rollback => Stop::Owner,
        ChargedAt::Owner if item.is_permit() => Stop::Store(decider),
        // This node's own credit is sent ahead of every adjustment.
        ChargedAt::Owner if decider == FALLBACK_BOOT && entry != own_boot => Stop::Credit(entry),
        ChargedAt::Standby => Stop::Standby(decider),
        ChargedAt::Owner | ChargedAt::Local => Stop::Owner,
    }
}

fn affects(action: &Action, item: &ReceiptItem) -> bool {
    let is_charged = item.charge.cost > Cost::ZERO;
    match action {
        Action::Refund => is_charged && !item.is_permit(),
        Action::Release => item.is_permit(),
        Action::Settle(_) => !item.is_permit(),
        Action::Report(_) => is_charged && item.counted != Counted::Requests,
    }
}

/// Checks an action that affects no item of its receipt.
///
/// That is normally the client's mistake. But a check may have charged nothing without the client knowing, so any
/// action on a receipt without charges is accepted.
fn check_empty_action(receipt: &Receipt, action: &Action) -> Result<(), ActionError> {
    let has_cost = receipt.items.iter().any(|it| it.charge.cost > Cost::ZERO);
    let (action, has_other_charges) = match action {
        // Having nothing to refund is never an error.
        Action::Refund => return Ok(()),
        // Settling can raise a cost of zero, so that counts as a charge.
        Action::Settle(_) => ("settle", !receipt.items.is_empty()),
        Action::Report(_) => ("report on", has_cost),
        Action::Release => ("release", has_cost),
    };
    match has_other_charges {
        true => Err(ActionError::Nothing { action }),
        false => Ok(()),
    }
}

/// The adjustment from the charged to the actual cost: a new charge, or a partial rollback.
fn correction_to(actual: Cost, item: &ReceiptItem) -> Option<Adjustment> {
    let charged = item.charge.cost;
    let change = match actual.cmp(&charged) {
        Ordering::Equal => return None,
        Ordering::Greater => Change::Charge,
        Ordering::Less => Adjustment::rollback_of(&item.charge, UNKNOWN_AGE).change,
    };
    let difference = Cost::new(actual.units().abs_diff(charged.units()));
    let request = request_of(item, difference.unwrap_or(Cost::ZERO));
    Some(Adjustment { request, change })
}

const fn request_of(item: &ReceiptItem, cost: Cost) -> CounterRequest {
    CounterRequest {
        key: item.charge.key,
        rule: item.charge.rule,
        cost,
    }
}
