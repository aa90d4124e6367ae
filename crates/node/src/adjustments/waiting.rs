//! Decides when an owner makes a refund wait, because its charge may still arrive.
//!
//! Say that a member stalls before it has replicated a charge of 10, and that the new owner gets
//! the refund. It would find nothing to subtract, and the 10 would return with the member. So the
//! owner rejects a refund that finds too few units, and the sender keeps it in its backlog. The
//! wait is bounded, because the member may never return.
//!
//! | After | The refund waits for up to |
//! | --- | --- |
//! | any member goes down or returns | five minutes while a member is absent; otherwise the charge's age, from 30 s to five minutes. Without a receipt, 30 s |
//! | the counter's owner stalls | 3 s |
//!
//! It waits only while the backlog is under three quarters full. It applies as soon as the counter has enough units, or
//! when that time ends, so it can subtract from later charges. A refund without a receipt may never have been charged,
//! so its wait raises the warning `lost_adjustments`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollgate_cluster::{Adjustment, MINORITY_TIMEOUT};
use tollgate_limit::{Algorithm, Change, CounterRequest, Nanos, Rule};

use crate::degraded_responses::Degradation;

/// How long after a member's failure or return a refund waits for its units, unless its charge is
/// older or a member is still absent.
const SHORT_REFUND_WAIT: Nanos = Nanos::from_millis(30_000);
/// The time in which peers backfill what they have counted during a pause of this node.
const BACKFILL_WAIT: Nanos = Nanos::from_millis(3_000);
/// A node notices within this time that it has lost the majority.
const MINORITY_KNOWN_AFTER: Nanos = Nanos::from_millis(10_000);
/// Every waiting refund is tried again within this time.
const LAST_RETRY: Nanos = Nanos::from_millis(5_000);

/// The recent events that can keep charges from their owner.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    /// When a member last went down without leaving, or returned from that.
    last_failure_at: AtomicU64,
    /// When this process last resumed from a pause in which peers could fail over.
    last_pause_at: AtomicU64,
    is_member_absent: AtomicBool,
    /// When a counter last changed on this node.
    last_change_at: AtomicU64,
    /// Whether this node was busy when it last lost the majority, and has yet to report that.
    was_cut_off_under_load: AtomicBool,
}

impl Outages {
    /// Whether a recent stall may have kept counts from the owner. A stalled member returns with
    /// the charges that it had not replicated, and lacks those made in its place. The refund of
    /// such a charge takes other units meanwhile, so the refund of a later charge can find too few
    /// as well.
    pub(crate) fn may_be_unreplicated(
        &self,
        now: Nanos,
        Adjustment { request, change }: &Adjustment,
    ) -> bool {
        let longest_wait = match (change, request.rule.algorithm) {
            // A permit has a number, so only one from before the failure can be missing.
            (Change::Rollback { age, .. }, Algorithm::Concurrency(_)) => MINORITY_TIMEOUT.min(*age),
            (Change::Rollback { .. } | Change::RefundOf { .. }, _) if self.is_member_absent() => {
                MINORITY_TIMEOUT
            }
            (Change::Rollback { age, .. } | Change::RefundOf { age }, _) => {
                (*age).clamp(SHORT_REFUND_WAIT, MINORITY_TIMEOUT)
            }
            (Change::Refund, _) if often_exceeds_usage(request) => return false,
            (Change::Refund, _) => SHORT_REFUND_WAIT,
            (Change::Renew { .. } | Change::Charge | Change::Failure | Change::Reset, _) => {
                return false;
            }
        };
        since(&self.last_failure_at, now) < longest_wait
            || since(&self.last_pause_at, now) < BACKFILL_WAIT
    }

    /// Whether the longest wait has just ended, although a member is still absent.
    pub(crate) fn has_just_given_up(&self, now: Nanos) -> bool {
        let last_retries = MINORITY_TIMEOUT..MINORITY_TIMEOUT.saturating_add(LAST_RETRY);
        self.is_member_absent() && last_retries.contains(&since(&self.last_failure_at, now))
    }

    fn is_member_absent(&self) -> bool {
        self.is_member_absent.load(Ordering::Relaxed)
    }

    pub(crate) fn set_member_absent(&self, is_absent: bool) {
        self.is_member_absent.store(is_absent, Ordering::Relaxed);
    }

    pub(crate) fn record_change(&self, now: Nanos) {
        self.last_change_at.store(now.as_nanos(), Ordering::Relaxed);
    }

    pub(crate) fn record_minority(&self, now: Nanos) {
        let is_busy = since(&self.last_change_at, now) < MINORITY_KNOWN_AFTER;
        self.was_cut_off_under_load
            .store(is_busy, Ordering::Relaxed);
    }

    /// Whether a split that has now healed began while requests were in flight. One whose response
    /// was lost has counted on both sides. No node can tell which, if any. True once per split.
    pub(crate) fn take_split_under_load(&self) -> bool {
        self.was_cut_off_under_load.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn record_stall(&self, now: Nanos) {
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
    /// A reset, for example, waits for those counts, because they would otherwise arrive after it
    /// and remain. It does not wait for a stopped node, as it may never return.
    pub(crate) fn awaits_saved_counts(&self, rule: &Rule) -> bool {
        self.is_recovery_incomplete()
            && self.is_affected_by_recovery(rule)
            && self.is_restore_in_progress()
    }

    /// Whether such counts may be on a node that is down. The wait for that node can take five
    /// minutes.
    pub(crate) fn awaits_missing_node(&self, now: Nanos, request: &CounterRequest) -> bool {
        let is_on_missing_disk = self.is_recovery_incomplete()
            && self.is_saved_to_disk(&request.rule)
            && (self.is_former_member_down() || !self.is_restore_in_progress());
        is_on_missing_disk || self.has_lost_counts(now, request)
    }
}

fn since(event: &AtomicU64, now: Nanos) -> Nanos {
    now.saturating_sub(Nanos::new(event.load(Ordering::Relaxed)))
}

/// Whether a refund without a receipt finds too few units even in a healthy cluster: it resets its
/// key, or a bucket drains its cost within the wait. If it waited, it would take later charges.
fn often_exceeds_usage(CounterRequest { rule, cost, .. }: &CounterRequest) -> bool {
    let is_bucket = matches!(
        rule.algorithm,
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
    );
    let drains_soon = u128::from(rule.algorithm.refill_time().as_nanos())
        * u128::from(cost.units())
        <= u128::from(SHORT_REFUND_WAIT.as_nanos()) * u128::from(rule.capacity());
    cost.units() >= rule.open_capacity() || (is_bucket && drains_soon)
}
