//! Handoff: how a *slot* (one of 65,536 partitions of the keys) and its counters move from one node to another.
//!
//! A node's *view* (its member list and placement) names each slot's *owner*. The node that currently decides the
//! slot's checks is the *holder*. When the two differ, the holder hands the slot off over the replication stream, on
//! which it is the *source* and the owner is the *follower*:
//!
//! 1. The owner sends `Take` to the holder. If the holder learns of the change before the owner, it sends `Offer`.
//! 2. The holder *closes* the slot (stops deciding), sends its last changes and `Final`, and relays later checks.
//! 3. The owner *opens* the slot (starts deciding) and sends `Acked`. Only then may the old holder drop its counters.
//!
//! Every message is idempotent, and is repeated until it is answered. If the holder has gone, the owner asks the
//! next member that may have the counters, and finally opens the slot on its own replica.
//!
//! On each node, a slot is in one [`SlotState`]:
//!
//! - `Held`: this node holds the slot. `NotHeld`: it does not, and sends checks to the owner.
//! - `HandedOff`: this node has handed the slot to a member, the *recipient*, and relays checks to it.
//! - `Awaiting`: this node owns the slot, and checks wait for the handoff.
//! - `Overdue`: the handoff took too long, so this node decides on its replica meanwhile.
//!
//! The actions are [`HandoffAction`]s. `Take`, `Offer` and `Acked` send those messages. `Open` and `Close` act on the
//! local store. `Give` is step 2. If the holder has crashed, the owner sends `Take` to a node that has only a replica.
//! That is why a node can give a slot that is `NotHeld`.
//!
//! | State | Event | Next state | Action |
//! | --- | --- | --- | --- |
//! | `NotHeld`, `HandedOff` | the view makes this node the owner, and a member has the counters | `Awaiting` | `Take` |
//! | `NotHeld`, `HandedOff` | the view makes this node the owner, and no member has them | `Held` | `Open` |
//! | `Awaiting` | a check reaches its deadline | `Overdue` | `Open` |
//! | `Awaiting`, `Overdue` | `Final` arrives | `Held` | `Open`, `Acked` |
//! | `Awaiting`, `Overdue` | the source has gone | the same, or `Held` if nobody is left to ask | `Take`, or `Open` |
//! | `Awaiting`, `Overdue` | the view names another owner | `NotHeld` | `Close` |
//! | `Held` | the view names another owner | `Held` | `Offer` |
//! | `Held` | `Take` arrives | `HandedOff` | `Give` |
//! | `Held` | this node is declared down and joins again | `NotHeld` | `Close` |
//! | `NotHeld` | `Take` arrives from the owner, and no other member seems to hold the slot | `HandedOff` | `Give` |
//! | `HandedOff` | `Acked` has arrived, this node is not the owner, and a second has passed | `NotHeld` | |
//! | `HandedOff` | the recipient has gone | `Held` if this node is the owner, else `NotHeld` | `Open`, or `Offer` |
//!
//! A member is joining, active or leaving, and only active members own slots. While no member is active, the leaving
//! members keep deciding. Each offers its slots to all members, which forward checks to it. The first member to become
//! active takes the slots from them.
//!
//! INV-ONE-HOLDER: the old holder stops before the new one starts. Two nodes hold a slot only while their views
//! differ, or if one of them wrongly considers the other down.
//!
//! INV-ACK-BEFORE-FORGET: a node drops the counters of a slot that it held only after another node acknowledges them.
//!
//! Start reading at `machine`, which receives the events and passes them to the handlers.

mod action;
mod by_member;
mod doubts;
mod giving;
mod incoming;
mod ledger;
mod locate;
mod machine;
mod offers;
mod recovery;
mod retention;
mod slot_states;
mod subscriptions;
mod takes;
#[cfg(test)]
mod tests;
mod transfers;
mod vacancy;
mod view;
mod view_change;

pub use self::{
    action::HandoffAction,
    incoming::RETRY,
    machine::Handoff,
    retention::FORGET_AFTER,
    slot_states::{SlotState, SlotStates},
    view::HandoffView,
};
