//! Decides when a response is `degraded`: another node may be deciding the same key, or counts may be missing.
//!
//! An owner's or standby's decision is degraded while saved counters are being restored, while this node is cut off
//! from the majority or is *contested* (peers may be deciding its keys), and after the key's slot (its partition of the
//! key space) has lost all copies. On a healthy node the test costs four atomic reads.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use tollgate_limit::{Ask, Nanos, Rule};

use crate::{lost_slots::LostSlots, persistence_state::PersistenceState};

#[derive(Debug, Default)]
pub(crate) struct Degradation {
    minority_of: AtomicUsize,
    /// Until this instant, other nodes may be deciding any of this node's keys.
    contested_until: AtomicU64,
    pub(crate) lost: Arc<LostSlots>,
    /// The rules of the counters that mark receipts (tokens for a refund or release) as used. A
    /// refund is put off while its receipt's counter is degraded, but refunds must keep working
    /// after a loss of nodes. So only a restore from disk degrades these rules.
    pub(crate) receipt_rules: OnceLock<Vec<Rule>>,
    /// Whether saved counters may still be missing.
    is_restoring: AtomicBool,
    pub(crate) saved: OnceLock<Arc<PersistenceState>>,
}

impl Degradation {
    #[inline]
    pub(crate) fn applies(&self, now: Nanos, ask: &Ask) -> bool {
        if self.is_restoring() && self.awaits_saved(&ask.rule) {
            return true;
        }
        let is_contested = now.as_nanos() < self.contested_until.load(Ordering::Relaxed);
        let window = || ask.rule.window().span();
        (self.is_minority() || is_contested || self.lost.affects(now, ask.key.slot(), window))
            && !self.marks_receipts(&ask.rule)
    }

    fn marks_receipts(&self, rule: &Rule) -> bool {
        self.receipt_rules.get().is_some_and(|it| it.contains(rule))
    }

    /// Whether counts of this rule may still arrive from disk. Only bans and the journal's
    /// `selection` are saved. For receipts, only a restore on a running node counts: waiting for a
    /// stopped node to return would delay refunds for minutes.
    fn awaits_saved(&self, rule: &Rule) -> bool {
        self.saved.get().is_some_and(|saved| {
            if self.marks_receipts(rule) {
                saved.exchange.is_any_restoring()
            } else {
                rule.ban.is_some() || saved.journal.selection.includes(&rule.algorithm)
            }
        })
    }

    pub(crate) fn is_restoring(&self) -> bool {
        self.is_restoring.load(Ordering::Relaxed)
    }

    pub(crate) fn set_restoring(&self, is_restoring: bool) {
        self.is_restoring.store(is_restoring, Ordering::Relaxed);
    }

    pub(crate) fn is_minority(&self) -> bool {
        self.minority_of() > 0
    }

    /// The size of the membership whose majority this node has lost, or zero.
    pub(crate) fn minority_of(&self) -> usize {
        self.minority_of.load(Ordering::Relaxed)
    }

    pub(crate) fn set_minority_of(&self, voters: usize) {
        self.minority_of.store(voters, Ordering::Relaxed);
    }

    /// Degrades decisions until `until`, for example while this process pauses repeatedly or its seeds refuse it.
    pub(crate) fn set_contested(&self, until: Nanos) {
        self.contested_until
            .fetch_max(until.as_nanos(), Ordering::Relaxed);
    }
}
