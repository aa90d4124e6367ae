//! Tracks this node's replicas of other members' *slots* (key partitions), and when to drop unneeded counters.
//!
//! A *subscription* asks a member, the *source*, to stream some slots. A replica becomes *complete* when the source's
//! full copy has arrived. It stays so until the slot leaves the subscription or the source's *boot* (run of its
//! process) ends. [`Retention`] expires a slot's counters [`FORGET_AFTER`] after the node last needed them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{by_member::SlotsByMember, incoming::Incoming, slot_states::SlotStates};

/// How long a node keeps the counters of a slot that it no longer holds or replicates.
pub const FORGET_AFTER: Nanos = Nanos::from_millis(10_000);

/// The most deadlines that a [`Retention`] tracks. Further slots join the last deadline and postpone it.
const MAX_DEADLINES: usize = 64;

/// The slots that this node subscribes to, and those of which it has a complete replica.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// The subscription that each source was sent on its current stream.
    sent: SlotsByMember,
    /// The sources whose subscription `update` must recompute.
    stale: BTreeSet<NodeId>,
    /// The complete replicas, by source, with the boot that sent them.
    complete: BTreeMap<NodeId, (BootId, SlotSet)>,
}

impl Subscriptions {
    /// Marks every subscription as stale after a view (member list or placement) change.
    pub(super) fn invalidate<'a>(&mut self, connected: impl Iterator<Item = &'a NodeId>) {
        self.stale.extend(connected.cloned());
        self.stale.extend(self.complete.keys().cloned());
    }

    pub(super) fn handle_connected(&mut self, states: &SlotStates, source: &NodeId, boot: BootId) {
        self.discard_if(states, source, |from| from != boot);
        self.sent.remove(source);
        self.stale.insert(source.clone());
    }

    pub(super) fn handle_disconnected(&mut self, source: &NodeId) {
        self.sent.remove(source);
    }

    pub(super) fn handle_copied(
        &mut self,
        states: &SlotStates,
        source: &NodeId,
        boot: BootId,
        slots: &SlotSet,
    ) {
        let slots = slots.intersection(&self.sent.of(source));
        states.set_replica(&slots, source, boot);
        let entry = self.complete.entry(source.clone());
        let (_, complete) = entry.or_insert_with(|| (boot, SlotSet::new()));
        complete.extend(&slots);
    }

    /// Stops treating the replicas from `source` as complete if they came from a boot that `has_ended`.
    pub(super) fn discard_if(
        &mut self,
        states: &SlotStates,
        source: &NodeId,
        has_ended: impl Fn(BootId) -> bool,
    ) {
        if self.complete.get(source).is_some_and(|it| has_ended(it.0))
            && let Some((_, slots)) = self.complete.remove(source)
        {
            states.clear_replica(&slots);
        }
    }

    /// The slots of which this node has a complete replica from that boot of `source`.
    pub(super) fn complete(&self, source: &NodeId, boot: BootId) -> Option<&SlotSet> {
        let (from, slots) = self.complete.get(source)?;
        (*from == boot).then_some(slots)
    }

    /// Returns the subscriptions that have changed. A source streams the slots `assigned` to this
    /// node as replicas, and those awaited from it in a handoff. Other slots cease to be complete.
    pub(super) fn update(
        &mut self,
        states: &SlotStates,
        assigned: &SlotsByMember,
        incoming: &Incoming,
    ) -> Vec<(NodeId, SlotSet)> {
        let awaited = &incoming.awaited;
        // `awaited` changes without `invalidate`. So recompute its sources now, and again in the next
        // call, when nothing may be awaited from them any more.
        let awaited_sources = awaited.iter().map(|(source, _)| source.clone());
        let mut to_recompute = std::mem::replace(&mut self.stale, awaited_sources.collect());
        to_recompute.extend(self.stale.iter().cloned());
        let mut changed = Vec::new();
        for source in &to_recompute {
            let mut desired = assigned.of(source);
            desired.extend(&awaited.of(source));
            let is_connected = incoming.connected.contains_key(source);
            if is_connected && desired == self.sent.of(source) {
                continue;
            }
            if let Some((_, complete)) = self.complete.get_mut(source) {
                let obsolete = complete.without(&desired);
                complete.subtract(&obsolete);
                states.clear_replica(&obsolete);
            }
            if is_connected {
                self.sent.remove(source);
                self.sent.add(source, &desired);
                changed.push((source.clone(), desired));
            }
        }
        changed
    }
}

/// Expires a slot [`FORGET_AFTER`] after it was last needed. A slot that is needed never expires.
#[derive(Debug, Default)]
pub(super) struct Retention {
    needed: SlotSet,
    /// Disjoint sets, in the order of their deadlines.
    expiring: VecDeque<(Nanos, SlotSet)>,
}

impl Retention {
    pub(super) fn set_needed(&mut self, now: Nanos, needed: SlotSet) {
        if needed == self.needed {
            return;
        }
        let (idle, added) = (self.needed.without(&needed), needed.without(&self.needed));
        self.needed = needed;
        for (_, slots) in &mut self.expiring {
            slots.subtract(&added);
        }
        self.expiring.retain(|(_, slots)| !slots.is_empty());
        if idle.is_empty() {
            return;
        }
        let deadline = now.saturating_add(FORGET_AFTER);
        if self.expiring.len() < MAX_DEADLINES {
            self.expiring.push_back((deadline, idle));
        } else if let Some((last, slots)) = self.expiring.back_mut() {
            *last = deadline;
            slots.extend(&idle);
        }
    }

    pub(super) fn take_expired(&mut self, now: Nanos) -> SlotSet {
        let mut expired = SlotSet::new();
        while let Some((_, slots)) = self.expiring.pop_front_if(|(at, _)| *at <= now) {
            expired.extend(&slots);
        }
        expired
    }

    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        self.expiring.front().map(|(at, _)| *at)
    }
}
