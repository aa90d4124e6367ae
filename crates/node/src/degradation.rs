//! Decides when a response is marked `degraded`, which tells the client that the count behind it may be too low.
//!
//! A decision by a key's owner or standby is degraded in these cases:
//!
//! 1. A running node is still *restoring*: sending the cluster the counts that it saved to disk before a restart.
//! 2. A stopped node that has saved counts is expected back.
//! 3. This node is cut off from the majority, or is *contested*: peers may be deciding its keys too.
//! 4. The key's slot (its partition of the key space) lost all copies, at most one window or five minutes ago.
//!
//! Only case 1 applies to *receipt counters*. A receipt is the token with which a client refunds a charge, and a counter
//! records its use so that it works only once. If that counter is degraded, a used receipt may look unused, so the
//! refund waits. Cases 2 to 4 can last minutes, so there the node accepts the risk of a second refund instead.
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
    /// Whether case 1 or 2 applies, so that the cluster may lack saved counts.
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

    /// Whether a running node may still deliver saved counts for this rule. Stopped nodes are not awaited.
    pub(crate) fn awaits_saved_counts(&self, rule: &Rule) -> bool {
        let persistence = self.persistence.get();
        self.is_restoring()
            && self.is_affected_by_restore(rule)
            && persistence.is_some_and(|it| it.statuses.is_running_node_restoring())
    }

    fn is_receipt_rule(&self, rule: &Rule) -> bool {
        self.receipt_rules.get().is_some_and(|it| it.contains(rule))
    }

    /// Given that case 1 or 2 applies: whether it affects the counters of this rule.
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

    /// Whether the cluster may lack saved counts. This includes case 2, in which no node is restoring yet.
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

    /// Degrades decisions until `until`, because peers may be deciding this node's keys.
    ///
    /// For example, peers fail over while this process pauses repeatedly. And if its seed nodes refuse to let it join,
    /// they serve the same keys as a separate cluster.
    pub(crate) fn set_contested(&self, until: Nanos) {
        self.contested_until
            .fetch_max(until.as_nanos(), Ordering::Relaxed);
    }
}
