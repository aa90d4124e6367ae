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
