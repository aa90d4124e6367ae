//! The rule for `degraded`: another node may be deciding the same key, or has decided it unseen.
//!
//! This is the part that applies to owners and standbys alike. A healthy node reads three atomics.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use parking_lot::RwLock;
use tollgate_cluster::{MINORITY_TIMEOUT, Quorum, SlotStates};
use tollgate_limit::{Ask, Nanos, Rule, SlotId, SlotSet};

use crate::{saved::Saved, view::View};

#[derive(Debug, Default)]
pub(crate) struct Degradation {
    minority_of: AtomicUsize,
    /// Nothing in `doubts` applies after this instant.
    doubts_end: AtomicU64,
    doubts: RwLock<Doubts>,
    /// The rules that mark receipts as used. A degraded claim is refused, and releases and refunds
    /// must keep working after a loss of nodes.
    pub(crate) exempt: OnceLock<Vec<Rule>>,
    /// Whether saved counters may still be missing.
    is_restoring: AtomicBool,
    pub(crate) saved: OnceLock<Arc<Saved>>,
}

#[derive(Debug, Default)]
struct Doubts {
    /// Until then standbys may be deciding in this node's place.
    starved_until: Nanos,
    /// Slots taken over from a lost member without a replica.
    orphans: SlotSet,
    orphaned_at: Nanos,
}

impl Degradation {
    /// Whether a decision of this node on that key is degraded.
    #[inline]
    pub(crate) fn applies(&self, now: Nanos, ask: &Ask) -> bool {
        if self.is_restoring() && self.awaits_saved(&ask.rule) {
            return true;
        }
        let has_doubts = now.as_nanos() < self.doubts_end.load(Ordering::Relaxed);
        (self.is_minority() || has_doubts && self.is_in_doubt(now, ask))
            && !self.is_exempt(&ask.rule)
    }

    fn is_exempt(&self, rule: &Rule) -> bool {
        self.exempt.get().is_some_and(|rules| rules.contains(rule))
    }

    /// Receipts wait only for running nodes: an absent one would delay them for minutes.
    fn awaits_saved(&self, rule: &Rule) -> bool {
        self.saved.get().is_some_and(|saved| {
            if self.is_exempt(rule) {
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

    fn is_in_doubt(&self, now: Nanos, ask: &Ask) -> bool {
        let doubts = self.doubts.read();
        let missed_for = ask.rule.window().span().min(MINORITY_TIMEOUT);
        now < doubts.starved_until
            || doubts.orphans.contains(ask.key.slot())
                && now < doubts.orphaned_at.saturating_add(missed_for)
    }

    pub(crate) fn is_minority(&self) -> bool {
        self.minority_of() > 0
    }

    /// The size of the membership whose majority this node has lost, or zero.
    pub(crate) fn minority_of(&self) -> usize {
        self.minority_of.load(Ordering::Relaxed)
    }

    pub(crate) fn set_quorum(&self, quorum: &Quorum) {
        let voters = if quorum.is_minority() {
            quorum.voters()
        } else {
            0
        };
        self.minority_of.store(voters, Ordering::Relaxed);
    }

    pub(crate) fn set_starved(&self, until: Nanos) {
        self.doubts.write().starved_until = until;
        self.doubts_end
            .fetch_max(until.as_nanos(), Ordering::Relaxed);
    }

    /// Finds the slots that this node inherits without their counts. Call it before `states` follows the view.
    pub(crate) fn handle_view(&self, now: Nanos, last: &View, view: &View, states: &SlotStates) {
        let is_own = |slot: &SlotId| view.own.is_some() && view.placement.owner(*slot) == view.own;
        let mut doubts = self.doubts.write();
        let is_recent = now < doubts.orphaned_at.saturating_add(MINORITY_TIMEOUT);
        doubts.orphans = doubts
            .orphans
            .iter()
            .filter(|slot| is_recent && is_own(slot))
            .collect();
        for member in last.members.iter() {
            let is_lost = view
                .members
                .binary_search_by(|it| it.node.cmp(&member.node))
                .is_err();
            let Some(index) = last.placement.index_of(&member.node).filter(|_| is_lost) else {
                continue;
            };
            for slot in (0..=u16::MAX).map(SlotId::new).filter(is_own) {
                if last.placement.owner(slot) == Some(index)
                    && !states.has_copy(slot, member.boot)
                    && !states.holds(slot)
                {
                    doubts.orphans.insert(slot);
                    doubts.orphaned_at = now;
                    let end = now.saturating_add(MINORITY_TIMEOUT);
                    self.doubts_end.store(end.as_nanos(), Ordering::Relaxed);
                }
            }
        }
    }
}
