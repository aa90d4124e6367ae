//! What the handoff state machine tells its caller to do with *slots* (partitions of the keys) and their counters.
//!
//! A *source* is a member that streams counters to this node. A *follower* is one to which this node streams them.
//! The *final delta* is the last changes that a node sends when it stops deciding a slot.

use std::collections::VecDeque;

use tollgate_limit::{NodeId, SlotSet};

use super::slot_states::{NewState, SlotStates};

/// A command that the caller of [`Handoff`](crate::Handoff) must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoffAction {
    /// Let the store decide checks of these slots.
    Open(SlotSet),
    /// Stop deciding checks of these slots, and keep their counters.
    Close(SlotSet),
    /// Drop the counters of these slots.
    Forget(SlotSet),
    /// Replace the set of slots whose counters this source streams to this node.
    Subscribe(NodeId, SlotSet),
    /// Ask a source to hand off these slots.
    Take(NodeId, SlotSet),
    /// Acknowledge a source's final delta.
    Acked(NodeId, SlotSet),
    /// Invite the owner of these slots to take their counters from this node.
    Offer(NodeId, SlotSet),
    /// Close these slots and send their final delta to a follower, with
    /// [`ReplicationSender::start_handoff`](crate::ReplicationSender::start_handoff).
    Give(NodeId, SlotSet),
}

impl HandoffAction {
    /// The slots that the action applies to.
    #[must_use]
    pub const fn slots(&self) -> &SlotSet {
        match self {
            Self::Open(slots) | Self::Close(slots) | Self::Forget(slots) => slots,
            Self::Subscribe(_, slots)
            | Self::Take(_, slots)
            | Self::Acked(_, slots)
            | Self::Offer(_, slots)
            | Self::Give(_, slots) => slots,
        }
    }
}

/// Actions and [`SlotStates`] changes, in order. A change is *published* (shown to checks) only once the actions before
/// it have been executed. For example, checks learn that a slot is held only after the store has opened it.
#[derive(Debug, Default)]
pub(super) struct Output {
    steps: VecDeque<Step>,
}

#[derive(Debug)]
enum Step {
    Execute(HandoffAction),
    Publish(SlotSet, NewState),
}

impl Output {
    pub(super) fn push(&mut self, action: HandoffAction) {
        // An empty subscription cancels the previous one. Other empty actions have no effect.
        if !action.slots().is_empty() || matches!(action, HandoffAction::Subscribe(..)) {
            self.steps.push_back(Step::Execute(action));
        }
    }

    /// Queues a change of state, which [`Self::poll`] publishes in its turn.
    pub(super) fn publish(&mut self, slots: &SlotSet, state: NewState) {
        if !slots.is_empty() {
            self.steps.push_back(Step::Publish(slots.clone(), state));
        }
    }

    /// Publishes the changes at the front of the queue, and returns the action that follows them.
    pub(super) fn poll(&mut self, states: &SlotStates) -> Option<HandoffAction> {
        loop {
            match self.steps.pop_front()? {
                Step::Execute(action) => return Some(action),
                Step::Publish(slots, state) => states.set(&slots, &state),
            }
        }
    }
}
