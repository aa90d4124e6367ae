//! Decides when an owner makes a refund wait, because its charge may still arrive.
//!
//! Say that a member stalls before it has replicated a charge of 10, and that the new owner gets
//! the refund. It would find nothing to subtract, and the 10 would return with the member. So the
//! owner rejects a refund that finds too few units, and the sender keeps it in its backlog. The
//! wait is bounded, because the member may never return.

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_cluster::{Adjustment, MINORITY_TIMEOUT};
use tollgate_limit::{Algorithm, Ask, Change, Nanos, Rule, Slots};

use crate::{degraded_responses::Degradation, owner::LocalNode, view::View};

/// How long after a failure a refund waits for its units, unless its charge is known to precede the failure.
const SHORT_REFUND_WAIT: Nanos = Nanos::from_millis(30_000);
/// The time in which peers report what they have counted during a pause of this node.
const REPORT_WAIT: Nanos = Nanos::from_millis(3_000);

/// The recent events that can keep charges from their owner.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    /// When a member last went down without leaving.
    last_failure_at: AtomicU64,
    /// When this process last resumed from a pause in which peers could fail over.
    last_pause_at: AtomicU64,
}

impl LocalNode {
    /// Adjusts a counter that this node decides. Returns false, with nothing changed, if the sender must try again:
    /// the slot is closed, or the charge to undo is not here and may still arrive.
    pub(crate) fn try_adjust(&self, now: Nanos, view: &View, adjustment: &Adjustment) -> bool {
        let Adjustment { ask, change } = adjustment;
        let is_refund = !matches!(change, Change::Charge | Change::Failure | Change::Reset);
        // Just after a partition, this node still decides slots whose owners have had the counters all along.
        let owner = view.placement.owner(ask.key.slot());
        let has_other_owner = owner.is_some() && owner != view.own;
        // A refund without a receipt does not wait for the token, because it would take later charges.
        let lacks_token =
            *change != Change::Refund && !self.degradation.tokens.is_unmarked(ask.key.slot());
        // A rollback that is tied to one process is sent only to the process that made the charge.
        let may_lack_charge = ((has_other_owner || lacks_token) && adjustment.suits_any_owner())
            || (self.pause.was_recently_paused(now) && !view.members.is_empty())
            || self.may_regain_charge(now, adjustment);
        let is_applied = match is_refund && may_lack_charge {
            true => self.store.refund_if_charged(now, ask, *change, Slots::Open),
            false => self.store.adjust_if_open(now, ask, *change),
        };
        // Without a receipt, missing units look the same as units that were never charged.
        if !is_applied
            && *change == Change::Refund
            && self.slot_states.holds(ask.key.slot())
            && self.outages.may_be_unreplicated(now, adjustment)
        {
            self.backlog.record_waiting_refund(now);
        }
        self.activity.mark_counter_changed();
        is_applied
    }

    /// Whether the key's owner may lack the charge that an adjustment undoes, and a restore or a returning node would
    /// bring it back.
    pub(crate) fn may_regain_charge(&self, now: Nanos, adjustment: &Adjustment) -> bool {
        let ask = &adjustment.ask;
        let is_missing = self.degradation.awaits_saved_counts(&ask.rule)
            || self.degradation.awaits_missing_node(now, ask);
        (is_missing && adjustment.suits_any_owner())
            || self.outages.may_be_unreplicated(now, adjustment)
    }
}

impl Outages {
    /// Whether a recent stall may have kept counts from the owner. A stalled member returns with the charges that it
    /// had not replicated, and lacks those made in its place. The refund of such a charge takes other units meanwhile,
    /// so the refund of a later charge can find too few as well.
    pub(crate) fn may_be_unreplicated(
        &self,
        now: Nanos,
        Adjustment { ask, change }: &Adjustment,
    ) -> bool {
        let since = |at: &AtomicU64| now.saturating_sub(Nanos::new(at.load(Ordering::Relaxed)));
        let longest_wait = match (change, ask.rule.algorithm) {
            // A permit has a number, so only one from before the failure can be missing.
            (Change::GiveBack { age, .. }, Algorithm::Concurrency(_)) => MINORITY_TIMEOUT.min(*age),
            (Change::GiveBack { age, .. } | Change::RefundOf { age }, _) => {
                (*age).clamp(SHORT_REFUND_WAIT, MINORITY_TIMEOUT)
            }
            (Change::Refund, _) if often_exceeds_usage(ask) => return false,
            (Change::Refund, _) => SHORT_REFUND_WAIT,
            (Change::Charge | Change::Failure | Change::Reset, _) => return false,
        };
        since(&self.last_failure_at) < longest_wait || since(&self.last_pause_at) < REPORT_WAIT
    }

    pub(crate) fn record_pause(&self, now: Nanos) {
        self.last_pause_at.store(now.as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn record_failure(&self, now: Nanos) {
        self.last_failure_at
            .store(now.as_nanos(), Ordering::Relaxed);
    }
}

impl Degradation {
    /// Whether saved counts for this rule are being restored right now, and so are about to arrive.
    ///
    /// A reset, for example, waits for those counts, because they would otherwise arrive after it and remain. It does
    /// not wait for a stopped node, as it may never return.
    pub(crate) fn awaits_saved_counts(&self, rule: &Rule) -> bool {
        self.is_recovery_incomplete()
            && self.is_affected_by_recovery(rule)
            && self.is_restore_in_progress()
    }

    /// Whether such counts may be on a node that is down. The wait for that node can take five minutes.
    pub(crate) fn awaits_missing_node(&self, now: Nanos, ask: &Ask) -> bool {
        let is_on_missing_disk = self.is_recovery_incomplete()
            && self.is_saved_to_disk(&ask.rule)
            && (self.is_former_member_down() || !self.is_restore_in_progress());
        is_on_missing_disk || self.has_lost_counts(now, ask)
    }
}

/// Whether a refund without a receipt finds too few units even in a healthy cluster: it resets its key, or a bucket
/// drains its cost within the wait. If it waited, it would take later charges.
fn often_exceeds_usage(Ask { rule, cost, .. }: &Ask) -> bool {
    let is_bucket = matches!(
        rule.algorithm,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
    );
    let drains_soon = u128::from(rule.algorithm.refill_time().as_nanos())
        * u128::from(cost.units())
        <= u128::from(SHORT_REFUND_WAIT.as_nanos()) * u128::from(rule.capacity());
    cost.units() >= rule.open_capacity() || (is_bucket && drains_soon)
}
