//! Decides whether a response is marked `degraded`, and for which [`Cause`]. The mark tells the client that the count
//! behind the response may be too low.
//!
//! Say that a key is at 90 of 100 when the cluster restarts. Until the 90 are read back from disk, the key's owner
//! counts from zero and admits too much. The owner still answers, but marks the response. Counts can be missing because
//! they are still on a disk, because another node is counting the same key, or because all their copies were lost.
//!
//! An owner assumes that another node is counting unless it can prove its [ownership](tollgate_cluster::Ownership).
//!
//! A standby's response is degraded in those cases, and also if the replica is incomplete or the owner seems to be
//! running. [`standby`] decides that.
//!
//! On a healthy node the test costs a few atomic reads.

mod cause_counts;
mod standby;
mod token_flags;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use tollgate_cluster::{Cause, SlotStates, StallWatch};
use tollgate_limit::{CounterKind, CounterRequest, Nanos, Rule, Series};

use self::cause_counts::CauseCounts;
pub(crate) use self::token_flags::TokenFlags;
use crate::{lost_slots::LostSlots, persistence_state::PersistenceState};

/// The causes that mark all keys until a deadline, which their detector extends for as long as they last.
const TIMED_CAUSES: [Cause; 3] = [Cause::RefusedBySeed, Cause::AddressLost, Cause::Starvation];

#[derive(Debug, Default)]
pub(crate) struct Degradation {
    /// While this node acts as a minority, the size of the whole cluster. Otherwise zero.
    cluster_size_if_minority: AtomicUsize,
    is_cut_off: AtomicBool,
    /// The deadline of each of [`TIMED_CAUSES`].
    marked_until: [AtomicU64; TIMED_CAUSES.len()],
    counts: CauseCounts,
    /// The slots that have lost all copies of their counters.
    pub(crate) lost: Arc<LostSlots>,
    pub(crate) tokens: Arc<TokenFlags>,
    /// The rules by which [receipt counters](Self::is_receipt_rule) are recognised.
    pub(crate) receipt_rules: OnceLock<Vec<Rule>>,
    /// Whether the cluster may lack counts that are on some node's disk. Either that node is restoring them now, or it
    /// is stopped and expected back.
    is_recovery_incomplete: AtomicBool,
    /// Whether this node's own recovery waits for a former member that is not running.
    is_former_member_down: AtomicBool,
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
}

impl Degradation {
    /// Why any decision of this key on this node is degraded, whatever the node's role.
    #[inline]
    pub(crate) fn cause(&self, now: Nanos, request: &CounterRequest) -> Option<Cause> {
        if self.is_recovery_incomplete() && self.is_affected_by_recovery(&request.rule) {
            return Some(Cause::Restore);
        }
        let of_slot = || {
            self.has_lost_counts(now, request)
                .then_some(Cause::LostSlots)
        };
        let cause = self.causes_of_node(now).next().or_else(of_slot);
        cause.filter(|_| !self.is_receipt_rule(&request.rule))
    }

    /// Why an owner's decision is degraded. An owner that does not hold the slot has given up on its handoff.
    #[inline]
    pub(crate) fn cause_as_owner(
        &self,
        now: Nanos,
        slots: &SlotStates,
        stalls: &StallWatch,
        request: &CounterRequest,
    ) -> Option<Cause> {
        let slot = request.key.slot();
        if !slots.holds(slot) {
            return Some(Cause::OverdueHandoff);
        }
        // Read the stall first. The tokens are revoked before the heartbeat that ends it.
        let of_token = match stalls.have_peers_failed_over(now) && self.tokens.has_peers() {
            true => Some(Cause::Stall),
            false => (!self.tokens.is_unmarked(slot)).then(|| self.tokens.cause()),
        };
        self.cause(now, request)
            .or_else(|| of_token.filter(|_| !self.is_receipt_rule(&request.rule)))
    }

    /// The same for a key that another node owns, which may be the owner only of a separate cluster.
    pub(crate) fn cause_as_peer(&self, now: Nanos, request: &CounterRequest) -> Option<Cause> {
        let is_unproven = !self.tokens.is_established() && !self.is_receipt_rule(&request.rule);
        self.cause(now, request)
            .or_else(|| is_unproven.then(|| self.tokens.cause()))
    }

    /// The causes that mark all keys now.
    #[inline]
    pub(crate) fn causes_of_node(&self, now: Nanos) -> impl Iterator<Item = Cause> {
        let timed = TIMED_CAUSES.into_iter().zip(&self.marked_until);
        let current =
            timed.filter(move |(_, until)| now.as_nanos() < until.load(Ordering::Relaxed));
        let minority = self.is_cut_off().then_some(Cause::Minority);
        minority.into_iter().chain(current.map(|(cause, _)| cause))
    }

    /// Marks all keys until at least `until`, for one of [`TIMED_CAUSES`].
    pub(crate) fn mark_until(&self, cause: Cause, until: Nanos) {
        let index = TIMED_CAUSES.iter().position(|timed| *timed == cause);
        debug_assert!(index.is_some(), "{cause:?} has no deadline");
        if let Some(index) = index {
            self.marked_until[index].fetch_max(until.as_nanos(), Ordering::Relaxed);
        }
    }

    /// Counts a decision of these limits, if it has a cause. Claims of receipts are no responses, and do not count.
    #[inline]
    pub(crate) fn count(&self, now: Nanos, cause: Option<Cause>, requests: &[CounterRequest]) {
        let Some(cause) = cause else { return };
        for _ in requests
            .iter()
            .filter(|request| !self.is_receipt_rule(&request.rule))
        {
            self.counts.increment(now, cause);
        }
    }

    /// The causes that have marked a response in the last minute.
    pub(crate) fn recent_causes(&self, now: Nanos) -> impl Iterator<Item = Cause> {
        let causes = Cause::ALL.iter().copied();
        causes.filter(move |cause| self.counts.is_recent(now, *cause))
    }

    /// How many decisions each cause has marked.
    pub(crate) fn totals(&self) -> impl Iterator<Item = (Cause, u64)> {
        Cause::ALL
            .iter()
            .map(|cause| (*cause, self.counts.total(*cause)))
    }

    pub(crate) fn is_former_member_down(&self) -> bool {
        self.is_former_member_down.load(Ordering::Relaxed)
    }

    pub(crate) fn set_former_member_down(&self, is_down: bool) {
        self.is_former_member_down.store(is_down, Ordering::Relaxed);
    }

    /// Whether an incomplete recovery degrades the counters of this rule.
    pub(crate) fn is_affected_by_recovery(&self, rule: &Rule) -> bool {
        match self.is_receipt_rule(rule) {
            true => self.is_restore_in_progress(),
            false => self.is_saved_to_disk(rule),
        }
    }

    /// Whether this is the rule of the internal counters that record which receipts have been used.
    ///
    /// If such a count is too low, a receipt could work twice, so a refund waits while that counter is degraded. Only a
    /// restore in progress ends soon enough to wait for. The other causes can last minutes, so they do not degrade
    /// these counters, and the node accepts the risk of a second refund.
    pub(crate) fn is_receipt_rule(&self, rule: &Rule) -> bool {
        self.receipt_rules.get().is_some_and(|it| it.contains(rule))
    }

    /// Whether a series marks a receipt as used.
    pub(crate) fn is_claim(&self, series: &Series) -> bool {
        let mut rules = self.receipt_rules.get().into_iter().flatten();
        rules.any(|rule| series.counter == CounterKind::Charges(rule.algorithm))
    }

    /// Whether a running node is sending the cluster the counts that it saved before a restart.
    pub(crate) fn is_restore_in_progress(&self) -> bool {
        let persistence = self.persistence.get();
        persistence.is_some_and(|it| it.recovery.is_any_node_restoring())
    }

    pub(crate) fn is_saved_to_disk(&self, rule: &Rule) -> bool {
        self.persistence
            .get()
            .is_some_and(|it| it.journal.saves(rule))
    }

    /// Whether the key's slot recently lost all copies. "Recently" is one window, but at most five minutes.
    #[inline]
    pub(crate) fn has_lost_counts(&self, now: Nanos, request: &CounterRequest) -> bool {
        let window = || request.rule.window().span();
        self.lost.affects(now, request.key.slot(), window)
    }

    pub(crate) fn is_recovery_incomplete(&self) -> bool {
        self.is_recovery_incomplete.load(Ordering::Relaxed)
    }

    pub(crate) fn set_recovery_incomplete(&self, is_incomplete: bool) {
        self.is_recovery_incomplete
            .store(is_incomplete, Ordering::Relaxed);
    }

    /// Whether this node cannot reach a majority of the cluster, however long ago it lost it.
    #[inline]
    pub(crate) fn is_cut_off(&self) -> bool {
        self.is_cut_off.load(Ordering::Relaxed)
    }

    pub(crate) fn set_cut_off(&self, is_cut_off: bool) {
        self.is_cut_off.store(is_cut_off, Ordering::Relaxed);
    }

    /// Whether this node is cut off and still waits for the majority, which it does for five minutes.
    pub(crate) fn is_minority(&self) -> bool {
        self.cluster_size_if_minority() > 0
    }

    pub(crate) fn cluster_size_if_minority(&self) -> usize {
        self.cluster_size_if_minority.load(Ordering::Relaxed)
    }

    pub(crate) fn set_cluster_size_if_minority(&self, size: usize) {
        self.cluster_size_if_minority.store(size, Ordering::Relaxed);
    }
}
