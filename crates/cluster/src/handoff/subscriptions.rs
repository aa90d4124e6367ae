//! Tracks this node's replicas of other members' slots.
//!
//! A *subscription* asks a member, the *source*, to stream some slots. A replica becomes *complete* when the source's
//! full copy has arrived. It stays so until the slot leaves the subscription or the source's boot ends. Each change is
//! copied to [`SlotStates`], where a failover reads it without a lock.
//!
//! A joining node subscribes to the slots that it will own, and waits for their copies before it becomes active.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{NodeId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::{
    incoming::Incoming, slot_states::SlotStates, slots_by_member::SlotsByMember, view::View,
};

/// The slots that this node subscribes to, and those of which it has a complete replica.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// The subscription that each source was sent on its current stream.
    sent: SlotsByMember,
    /// The sources whose subscription `update` must recompute.
    stale: BTreeSet<NodeId>,
    /// The complete replicas, by source.
    complete: BTreeMap<NodeId, CompleteReplicas>,
}

#[derive(Debug)]
struct CompleteReplicas {
    /// The boot of the source that sent them.
    boot: BootId,
    slots: SlotSet,
}

impl Subscriptions {
    /// Marks every subscription as stale after a change of view.
    pub(super) fn invalidate<'a>(&mut self, connected: impl Iterator<Item = &'a NodeId>) {
        self.stale.extend(connected.cloned());
        self.stale.extend(self.complete.keys().cloned());
    }

    pub(super) fn handle_connected(&mut self, states: &SlotStates, source: &NodeId, boot: BootId) {
        let has_restarted = self.complete.get(source).is_some_and(|it| it.boot != boot);
        if has_restarted {
            self.discard_complete(states, source);
        }
        self.sent.remove(source);
        self.stale.insert(source.clone());
    }

    pub(super) fn handle_disconnected(&mut self, source: &NodeId) {
        self.sent.remove(source);
    }

    /// `source` has sent a full copy of `slots`. Those that are still subscribed become complete.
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
        let complete = entry.or_insert_with(|| CompleteReplicas {
            boot,
            slots: SlotSet::new(),
        });
        complete.slots.extend(&slots);
    }

    /// That boot of `source` has left the member list.
    pub(super) fn handle_source_gone(
        &mut self,
        states: &SlotStates,
        source: &NodeId,
        boot: BootId,
    ) {
        if self.complete(source, boot).is_some() {
            self.discard_complete(states, source);
        }
    }

    /// The slots of which this node has a complete replica from that boot of `source`.
    pub(super) fn complete(&self, source: &NodeId, boot: BootId) -> Option<&SlotSet> {
        let complete = self.complete.get(source)?;
        (complete.boot == boot).then_some(&complete.slots)
    }

    /// Whether a joining node knows which slots it will own, and has a complete replica of each. True for other nodes.
    /// `holders` has the slots that each member has offered to this node.
    pub(super) fn is_warm(&self, view: &View, holders: &SlotsByMember) -> bool {
        if view.phase != Phase::Joining {
            return true;
        }
        // The view normally tells which slots this node will own. The exception is a cluster whose other members are
        // all leaving, or joining too. A joiner that this node has not met could then be taking slots over. Leaving
        // members offer all that they hold to everyone, so this node waits until their offers add up to every slot.
        // A joining node holds no slot itself, so it then knows every holder.
        let knows_slots = view.knows_future_slots || holders.all() == SlotSet::all();
        knows_slots && self.has_all_replicas(view)
    }

    /// Whether every replica that `view` assigns to this node is complete.
    fn has_all_replicas(&self, view: &View) -> bool {
        view.replicated.iter().all(|(owner, slots)| {
            let Some(boot) = view.boot(owner) else {
                // An owner that is not in the member list cannot send a copy, so do not wait for one.
                return true;
            };
            let complete = self.complete(owner, boot);
            complete.is_some_and(|complete| slots.without(complete).is_empty())
        })
    }

    /// Returns the subscriptions that have changed. A source streams the slots `assigned` to this node as replicas, and
    /// those that this node awaits from it in a handoff. Other slots cease to be complete.
    pub(super) fn update(
        &mut self,
        states: &SlotStates,
        assigned: &SlotsByMember,
        incoming: &Incoming,
    ) -> Vec<(NodeId, SlotSet)> {
        let mut changed = Vec::new();
        for source in self.drain_stale(incoming.awaited()) {
            let mut desired = assigned.of(&source);
            desired.extend(&incoming.awaited().of(&source));
            let is_connected = incoming.is_connected(&source);
            if is_connected && desired == self.sent.of(&source) {
                continue;
            }
            self.retain_complete(states, &source, &desired);
            if is_connected {
                self.sent.remove(&source);
                self.sent.add(&source, &desired);
                changed.push((source, desired));
            }
        }
        changed
    }

    /// Returns the sources whose subscription may have changed.
    ///
    /// This type is not told when the `awaited` slots change. So a source with awaited slots is always returned. It is
    /// also marked for the next call, which must unsubscribe if those slots have arrived by then.
    fn drain_stale(&mut self, awaited: &SlotsByMember) -> BTreeSet<NodeId> {
        let mut stale_now = std::mem::take(&mut self.stale);
        for (source, _slots) in awaited.iter() {
            stale_now.insert(source.clone());
            self.stale.insert(source.clone());
        }
        stale_now
    }

    fn retain_complete(&mut self, states: &SlotStates, source: &NodeId, subscribed: &SlotSet) {
        if let Some(complete) = self.complete.get_mut(source) {
            let obsolete = complete.slots.without(subscribed);
            complete.slots.subtract(&obsolete);
            states.clear_replica(&obsolete);
        }
    }

    fn discard_complete(&mut self, states: &SlotStates, source: &NodeId) {
        if let Some(complete) = self.complete.remove(source) {
            states.clear_replica(&complete.slots);
        }
    }
}
