//! The new owner's side of a handoff: the *slots* (partitions of the keys) that this node waits for, and from whom.
//!
//! This node sends `Take` to a *source*, a member that streams counters to it, and repeats it until `Final` says that
//! the source has stopped deciding the slots. A source can prompt the `Take` with an `Offer`.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{
    action::{HandoffAction, Output},
    assignment::MAX_VIEW_LAG,
    by_member::SlotsByMember,
};

/// The interval at which an unanswered `Take` or `Offer` is repeated.
pub const RETRY: Nanos = Nanos::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// The members to which this node has a stream, each with its *boot* (run of its process).
    pub(super) connected: BTreeMap<NodeId, BootId>,
    /// Slots that this node owns and does not decide yet, by the member that must hand them off.
    pub(super) awaited: SlotsByMember,
    /// Slots with an unanswered `Take` on a current stream. A `Final` lets this node start deciding only these.
    pub(super) requested: SlotsByMember,
    /// Awaited members that are neither in the member list nor connected, and since when.
    missing_since: BTreeMap<NodeId, Nanos>,
}

impl Incoming {
    pub(super) fn connect(&mut self, source: &NodeId, boot: BootId, output: &mut Output) {
        self.requested.remove(source);
        self.connected.insert(source.clone(), boot);
        self.request(source, &self.awaited.of(source), output);
    }

    pub(super) fn disconnect(&mut self, source: &NodeId) {
        self.connected.remove(source);
        self.requested.remove(source);
    }

    /// Sends `Take` if the source is connected. Otherwise `connect` requests the awaited slots later.
    pub(super) fn request(&mut self, source: &NodeId, slots: &SlotSet, output: &mut Output) {
        if self.connected.contains_key(source) {
            self.requested.add(source, slots);
            output.push(HandoffAction::Take(source.clone(), slots.clone()));
        }
    }

    pub(super) fn await_and_request(&mut self, sources: &SlotsByMember, output: &mut Output) {
        for (source, slots) in sources.iter() {
            self.awaited.add(source, slots);
            self.request(source, slots, output);
        }
    }

    /// Returns the awaited members that have been neither in the member list nor connected for [`MAX_VIEW_LAG`].
    pub(super) fn take_lost(
        &mut self,
        now: Nanos,
        is_member: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let previous = std::mem::take(&mut self.missing_since);
        for (source, _) in self.awaited.iter() {
            if !is_member(source) && !self.connected.contains_key(source) {
                let since = previous.get(source).copied().unwrap_or(now);
                self.missing_since.insert(source.clone(), since);
            }
        }
        let is_lost = |_: &NodeId, since: &mut Nanos| now >= since.saturating_add(MAX_VIEW_LAG);
        let lost = self.missing_since.extract_if(.., is_lost);
        lost.map(|(source, _)| source).collect()
    }
}

/// Offers that this node could not accept, usually because it had yet to learn of the placement that makes it the
/// owner. They are tried again when it does, because checks cannot wait until the member repeats its offer.
#[derive(Debug, Default)]
pub(super) struct EarlyOffers {
    slots: SlotsByMember,
    last_offer_at: Nanos,
}

impl EarlyOffers {
    /// Prepares for a new offer of `slots`: drops earlier offers of them and expired offers, and restarts the expiry.
    pub(super) fn supersede(&mut self, now: Nanos, slots: &SlotSet) {
        self.slots = self.take_recent(now);
        self.slots.remove_slots(slots);
        self.last_offer_at = now;
    }

    pub(super) fn add(&mut self, member: &NodeId, slots: &SlotSet) {
        self.slots.add(member, slots);
    }

    /// Removes and returns all offers. Returns nothing if the last one is [`RETRY`] old: a member repeats its offer, so
    /// an offer that was not repeated has been withdrawn.
    pub(super) fn take_recent(&mut self, now: Nanos) -> SlotsByMember {
        if now >= self.last_offer_at.saturating_add(RETRY) {
            self.slots = SlotsByMember::default();
        }
        std::mem::take(&mut self.slots)
    }
}
