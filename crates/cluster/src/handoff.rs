//! Handoff: how a *slot* (one of 65,536 partitions of the keys) and its counters move from one node to another.
//!
//! Node A *holds* a slot, which means that A has the slot's counters and decides its checks. Then B joins, and the new
//! placement makes B the slot's *owner*, the node that should hold it. If B simply started deciding, A and B would each
//! admit the full limit. So they exchange three messages:
//!
//! | Message | Before it is sent | [`SlotState`] on A | [`SlotState`] on B |
//! | --- | --- | --- | --- |
//! | B sends `Take` | B makes the slot's checks wait | `Held` | `Awaiting` |
//! | A sends `Final` | A stops deciding, and sends its last changes | `HandedOff` | `Awaiting` |
//! | B sends `Acked` | B starts deciding | `HandedOff` | `Held` |
//!
//! While the slot is `HandedOff`, A relays its checks to B. A second after `Acked`, the slot becomes `NotHeld`, and A
//! treats it like any slot of another node.
//!
//! If A learns of the new placement first, A sends `Offer`, which prompts B to send `Take`. Both of these messages are
//! repeated until they are answered.
//!
//! INV-ONE-HOLDER: A stops deciding before B starts. There are three exceptions: the nodes disagree on the placement,
//! one node wrongly considers the other down, or the handoff is late (see below).
//!
//! INV-ACK-BEFORE-FORGET: A drops the slot's counters only after another node has acknowledged them.
//!
//! # When a handoff does not finish
//!
//! - The handoff is late, and a waiting check reaches its deadline. The slot becomes `Overdue` on B. B decides on its
//!   replica until `Final` arrives, although A may still be deciding too.
//! - A crashes. B sends `Take` to a member that has a replica, and that member answers in A's place. If there is no
//!   such member, B starts deciding with whatever counters it has.
//! - B crashes. A still has the counters, and offers them to the next owner. If A is that owner, it resumes deciding.
//! - The placement changes again. B stops waiting, and sends the slot's checks to the new owner.
//!
//! Start reading at `machine`, which receives the events, and `ledger`, which records where each slot stands.

mod accept_offer;
mod assigned_slots;
mod handed_off_slots;
mod ledger;
mod locate_counters;
mod machine;
mod old_owner;
mod placement_change;
mod recovery;
mod retention;
mod slot_states;
mod slots_by_member;
mod subscriptions;
mod take_requests;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use tollgate_limit::{NodeId, SlotSet};

use self::slot_states::NewState;
pub use self::{
    assigned_slots::HandoffView,
    machine::Handoff,
    retention::FORGET_AFTER,
    slot_states::{SlotState, SlotStates},
    take_requests::RETRY,
};

/// A command that the caller of [`Handoff`] must execute.
///
/// A *source* is a member that streams counters to this node. A *follower* is one to which this node streams them.
/// The *final delta* is the last changes that a node sends when it stops deciding a slot.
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
struct Output {
    steps: VecDeque<Step>,
}

#[derive(Debug)]
enum Step {
    Execute(HandoffAction),
    Publish(SlotSet, NewState),
}

impl Output {
    fn push(&mut self, action: HandoffAction) {
        // An empty subscription cancels the previous one. Other empty actions have no effect.
        if !action.slots().is_empty() || matches!(action, HandoffAction::Subscribe(..)) {
            self.steps.push_back(Step::Execute(action));
        }
    }

    /// Queues a change of state, which [`Self::poll`] publishes in its turn.
    fn publish(&mut self, slots: &SlotSet, state: NewState) {
        if !slots.is_empty() {
            self.steps.push_back(Step::Publish(slots.clone(), state));
        }
    }

    /// Publishes the changes at the front of the queue, and returns the action that follows them.
    fn poll(&mut self, states: &SlotStates) -> Option<HandoffAction> {
        loop {
            match self.steps.pop_front()? {
                Step::Execute(action) => return Some(action),
                Step::Publish(slots, state) => states.set(&slots, &state),
            }
        }
    }
}
