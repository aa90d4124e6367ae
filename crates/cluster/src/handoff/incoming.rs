//! Tracks the new owner's side of a handoff: the slots that this node waits for, and from whom.
//!
//! This node sends `Take` to a *source*, a member that streams counters to it, and repeats it until `Final` says that
//! the source has stopped deciding the slots.
//!
//! A slot is usually both *awaited* (its checks wait) and *requested* (a `Take` is unanswered). While the stream to
//! its source is down, a slot is awaited but not requested. If this node has ceased to own a slot since it sent `Take`,
//! the slot is requested but not awaited.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{HandoffAction, Output, slots_by_member::SlotsByMember};

/// The interval at which an unanswered `Take` or `Offer` is repeated.
pub const RETRY: Nanos = Nanos::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Incoming {
    /// The members to which this node has a stream, each with its boot.
    connected: BTreeMap<NodeId, BootId>,
    /// Slots that this node owns and does not decide yet, by the member that must hand them off.
    awaited: SlotsByMember,
    /// Slots with an unanswered `Take` on a current stream. A `Final` lets this node start deciding only these.
    requested: SlotsByMember,
    /// Awaited members that are neither in the member list nor connected, and since when.
    missing_since: BTreeMap<NodeId, Nanos>,
}

// Queries.
impl Incoming {
    pub(super) fn connected_members(&self) -> impl Iterator<Item = &NodeId> {
        self.connected.keys()
    }

    pub(super) fn is_connected(&self, source: &NodeId) -> bool {
        self.connected.contains_key(source)
    }

    pub(super) fn boot_of(&self, source: &NodeId) -> Option<BootId> {
        self.connected.get(source).copied()
    }

    pub(super) const fn awaited(&self) -> &SlotsByMember {
        &self.awaited
    }

    pub(super) fn all_awaited(&self) -> SlotSet {
        self.awaited.all()
    }

    pub(super) fn requested_from(&self, source: &NodeId) -> SlotSet {
        self.requested.of(source)
    }

    pub(super) fn all_requested(&self) -> SlotSet {
        self.requested.all()
    }
}

// Changes.
impl Incoming {
    /// Records a new stream to `source`, and requests the slots that are awaited from it.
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

    pub(super) fn mark_awaited(&mut self, source: &NodeId, slots: &SlotSet) {
        self.awaited.add(source, slots);
    }

    pub(super) fn await_and_request(&mut self, sources: &SlotsByMember, output: &mut Output) {
        for (source, slots) in sources.iter() {
            self.mark_awaited(source, slots);
            self.request(source, slots, output);
        }
    }

    /// Sends `Take` for all awaited slots. A request for a slot that is no longer awaited is not repeated.
    pub(super) fn repeat_requests(&mut self, output: &mut Output) {
        for (source, slots) in self.awaited.clone().iter() {
            self.request(source, slots, output);
        }
    }

    /// Records a `Final` for `slots`, and returns those of them that were requested from `source`.
    pub(super) fn finish_requests(&mut self, source: &NodeId, slots: &SlotSet) -> SlotSet {
        let requested = slots.intersection(&self.requested.of(source));
        self.requested.remove_slots_of(source, slots);
        requested
    }

    /// Ensures that a `Final` for `slots` no longer lets this node start deciding them. No message is sent.
    pub(super) fn cancel_requests(&mut self, slots: &SlotSet) {
        self.requested.remove_slots(slots);
    }

    pub(super) fn stop_awaiting(&mut self, slots: &SlotSet) {
        self.awaited.remove_slots(slots);
    }

    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.stop_awaiting(slots);
        self.cancel_requests(slots);
    }

    /// Expects nothing more from `source`, and returns the slots that were awaited from it.
    pub(super) fn remove_source(&mut self, source: &NodeId) -> SlotSet {
        self.requested.remove(source);
        self.awaited.remove(source)
    }

    /// Notes which awaited sources are neither members nor connected, and returns those missing for `timeout`.
    pub(super) fn expire_missing_sources(
        &mut self,
        now: Nanos,
        timeout: Nanos,
        is_member: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let previously_missing = std::mem::take(&mut self.missing_since);
        let mut expired = Vec::new();
        for (source, _slots) in self.awaited.iter() {
            if is_member(source) || self.is_connected(source) {
                continue;
            }
            let since = previously_missing.get(source).copied().unwrap_or(now);
            if now >= since.saturating_add(timeout) {
                expired.push(source.clone());
            } else {
                self.missing_since.insert(source.clone(), since);
            }
        }
        expired
    }
}
