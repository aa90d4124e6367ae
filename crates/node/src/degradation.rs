//! Decides when a response is `degraded`: another node may be deciding the same key, or counts may be missing.
//!
//! An owner's or standby's decision is degraded:
//!
//! 1. while counts for its rule may still arrive from a disk;
//! 2. while this node is cut off from the majority, or is *contested* (peers may be deciding its keys);
//! 3. after the key's slot (its partition of the key space) has lost all copies.
//!
//! *Receipt counters* are an exception. A receipt is the token with which a client refunds a charge, and a counter
//! records its use so that it works only once. A refund waits for as long as that counter is degraded, and must not
//! wait minutes for a lost node. So only a restore on a running node degrades a receipt counter.
//!
//! On a healthy node the test costs four atomic reads.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use tollgate_limit::{Ask, Nanos, Rule};

use crate::{lost_slots::LostSlots, persistence_state::PersistenceState};

#[derive(Debug, Default)]
pub(crate) struct Degradation {
    /// While this node is cut off from the majority, the size of the whole cluster. Otherwise zero.
    cluster_size_if_minority: AtomicUsize,
    /// Until this instant, other nodes may be deciding any of this node's keys.
    contested_until: AtomicU64,
    pub(crate) lost: Arc<LostSlots>,
    /// The rules by which receipt counters are recognised.
    pub(crate) receipt_rules: OnceLock<Vec<Rule>>,
    /// Whether the cluster may lack saved counters: a running node is restoring them, or a stopped node that has some
    /// is expected back.
    is_restoring: AtomicBool,
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
}

impl Degradation {
    #[inline]
    pub(crate) fn applies(&self, now: Nanos, ask: &Ask) -> bool {
        if self.is_restoring() && self.is_affected_by_restore(&ask.rule) {
            return true;
        }
        let is_contested = now.as_nanos() < self.contested_until.load(Ordering::Relaxed);
        let window = || ask.rule.window().span();
        (self.is_minority() || is_contested || self.lost.affects(now, ask.key.slot(), window))
            && !self.is_receipt_rule(&ask.rule)
    }

    fn is_receipt_rule(&self, rule: &Rule) -> bool {
        self.receipt_rules.get().is_some_and(|it| it.contains(rule))
    }

    /// During a restore: whether it affects the counters of this rule.
    fn is_affected_by_restore(&self, rule: &Rule) -> bool {
        self.persistence.get().is_some_and(|persistence| {
            if self.is_receipt_rule(rule) {
                return persistence.statuses.is_running_node_restoring();
            }
            let are_counts_saved = persistence.journal.selection.includes(&rule.algorithm);
            // Bans are always saved.
            are_counts_saved || rule.ban.is_some()
        })
    }

    pub(crate) fn is_restoring(&self) -> bool {
        self.is_restoring.load(Ordering::Relaxed)
    }

    pub(crate) fn set_restoring(&self, is_restoring: bool) {
        self.is_restoring.store(is_restoring, Ordering::Relaxed);
    }

    pub(crate) fn is_minority(&self) -> bool {
        self.cluster_size_if_minority() > 0
    }

    pub(crate) fn cluster_size_if_minority(&self) -> usize {
        self.cluster_size_if_minority.load(Ordering::Relaxed)
    }

    pub(crate) fn set_cluster_size_if_minority(&self, size: usize) {
        self.cluster_size_if_minority.store(size, Ordering::Relaxed);
    }

    /// Degrades decisions until `until`, for example while this process pauses repeatedly or its seeds refuse it.
    pub(crate) fn set_contested(&self, until: Nanos) {
        self.contested_until
            .fetch_max(until.as_nanos(), Ordering::Relaxed);
    }
}
