//! Decides when a response is marked `degraded`, which tells the client that the count behind it may be too low.
//!
//! Say that a key is at 90 of 100 when the cluster restarts. Until the 90 are read back from disk, the key's owner
//! counts from zero and admits too much. The owner still answers, but marks the response. There are four such cases:
//!
//! 1. A running node is still sending the cluster the counts that it saved to disk before a restart.
//! 2. A stopped node that has saved counts is expected back.
//! 3. This node is cut off from the majority, or is *contested*: peers may be deciding its keys too.
//! 4. The key's slot (its partition of the key space) lost all copies. This case lasts for one window of the limit,
//!    but no longer than five minutes.
//!
//! In this file, `is_restoring` means case 1 or 2, and `is_any_node_restoring` means case 1 alone.
//!
//! The node also reads the mark itself. A client refunds a charge with a token, the *receipt*, and an internal
//! *receipt counter* records that the receipt was used. If that count is too low, the receipt could work twice, so a
//! refund waits while its receipt counter is degraded. Cases 2 to 4 can last minutes, which is too long to wait.
//! Receipt counters are therefore degraded only in case 1, and otherwise the node accepts the risk of a second refund.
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
    /// The slots of case 4.
    pub(crate) lost: Arc<LostSlots>,
    /// The rules by which receipt counters are recognised.
    pub(crate) receipt_rules: OnceLock<Vec<Rule>>,
    /// Whether case 1 or 2 applies: the cluster may lack counts that are on some node's disk.
    is_recovery_incomplete: AtomicBool,
    pub(crate) persistence: OnceLock<Arc<PersistenceState>>,
}

impl Degradation {
    /// Whether a decision on `ask` is degraded. The first test covers cases 1 and 2, and the second cases 3 and 4.
    #[inline]
    pub(crate) fn applies(&self, now: Nanos, ask: &Ask) -> bool {
        if self.is_recovery_incomplete() && self.is_affected_by_restore(&ask.rule) {
            return true;
        }
        let is_contested = now.as_nanos() < self.contested_until.load(Ordering::Relaxed);
        let window = || ask.rule.window().span();
        (self.is_minority() || is_contested || self.lost.affects(now, ask.key.slot(), window))
            && !self.is_receipt_rule(&ask.rule)
    }

    /// Whether case 1 applies to the counters of this rule, so that their saved counts are about to arrive.
    ///
    /// A reset, for example, waits for those counts, because they would otherwise arrive after it and remain.
    /// Nothing waits in case 2, as the stopped node may never return.
    pub(crate) fn awaits_saved_counts(&self, rule: &Rule) -> bool {
        let persistence = self.persistence.get();
        self.is_recovery_incomplete()
            && self.is_affected_by_restore(rule)
            && persistence.is_some_and(|it| it.recovery.is_any_node_restoring())
    }

    fn is_receipt_rule(&self, rule: &Rule) -> bool {
        self.receipt_rules.get().is_some_and(|it| it.contains(rule))
    }

    /// Whether the counters of this rule may lack saved counts, given that case 1 or 2 applies.
    ///
    /// A receipt counter is affected only in case 1. Any other counter is affected if it is saved to disk at all.
    fn is_affected_by_restore(&self, rule: &Rule) -> bool {
        self.persistence.get().is_some_and(|persistence| {
            if self.is_receipt_rule(rule) {
                return persistence.recovery.is_any_node_restoring();
            }
            let are_counts_saved = persistence.journal.selection.includes(&rule.algorithm);
            // Bans are always saved.
            are_counts_saved || rule.ban.is_some()
        })
    }

    /// Whether case 1 or 2 applies.
    pub(crate) fn is_recovery_incomplete(&self) -> bool {
        self.is_recovery_incomplete.load(Ordering::Relaxed)
    }

    pub(crate) fn set_recovery_incomplete(&self, is_restoring: bool) {
        self.is_recovery_incomplete
            .store(is_restoring, Ordering::Relaxed);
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

    /// Degrades decisions until `until`, because peers may be deciding this node's keys.
    ///
    /// For example, peers fail over while this process pauses repeatedly. And if its seed nodes refuse to let it join,
    /// they serve the same keys as a separate cluster.
    pub(crate) fn set_contested(&self, until: Nanos) {
        self.contested_until
            .fetch_max(until.as_nanos(), Ordering::Relaxed);
    }
}
