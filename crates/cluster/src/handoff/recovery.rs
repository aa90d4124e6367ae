//! Recovers handoffs of *slots* (partitions of the keys) whose other party has crashed, restarted or gone silent.
//!
//! This node's *view* (member list and placement) names the *owner* of each slot, which should decide the slot's
//! checks. A *handoff* moves the counters and the deciding to that owner. The other party is one of these:
//!
//! - A *source*, from which this node *awaits* slots. This node repeats its request until the source answers.
//! - A *recipient*, to which this node has given slots. This node keeps their counters for a while, and *relays* their
//!   checks to the recipient.
//!
//! This node can own a slot that it has given away. The recipient may have asked on the basis of a different view, or
//! the placement may have changed back since.
//!
//! | Problem | Remedy |
//! | --- | --- |
//! | a source is gone | ask another member; if there is none, decide on the replica that this node has |
//! | a recipient is gone | resume deciding the slots that this node owns, and offer the rest to their owners |
//! | a recipient was declared down and joins again | ask it for the slots that this node owns, and offer the rest |
//! | a recipient does not acknowledge | send the slots again when it repeats its request |
//! | this node still owns a slot 2 s after giving it away | ask the recipient to give it back |
//!
//! The timeouts in this file also end the relaying after a handoff that has succeeded.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{
    by_member::SlotsByMember,
    ledger::Ledger,
    slot_states::{NewState, SlotStates},
    view::View,
};

/// How long this node waits for its view to catch up with a handoff. After that, it trusts the view: it asks for the
/// slots back that it still owns, and gives up on a party that is neither in the view nor connected.
const MAX_VIEW_LAG: Nanos = Nanos::from_millis(2_000);

/// Borrows the parts of the handoff state machine that recovery needs.
pub(super) struct RecoveryHandler<'a> {
    /// The member list and placement, once this node has any.
    pub(super) view: Option<&'a View>,
    /// Records the slots that are awaited (`incoming`) and given away (`transfers`). Its `output` queues the messages
    /// to send, and *publishes* what the checks of each slot must do.
    pub(super) ledger: &'a mut Ledger,
    /// What checks read to find out where a slot is decided.
    pub(super) states: &'a SlotStates,
}

impl RecoveryHandler<'_> {
    /// One *boot* (process run) of a member has left the view. Recovers the slots that were moving to or from it.
    pub(super) fn handle_member_gone(&mut self, member: &NodeId, boot: BootId) {
        self.give_up_on_source(member);
        if self.ledger.transfers.boot_of(member) == Some(boot) {
            self.give_up_on_recipient(member);
        }
    }

    /// A message has come from `boot` of a member. Slots that an earlier boot received have vanished with it.
    pub(super) fn recover_if_restarted(&mut self, member: &NodeId, boot: BootId) {
        let recipient_boot = self.ledger.transfers.boot_of(member);
        if recipient_boot.is_some_and(|it| it != boot) {
            self.give_up_on_recipient(member);
        }
    }

    /// Asks a recipient that is joining again for the slots that this node owns. That member still has the newest
    /// counts. But a joining member decides nothing, so checks wait here instead of being relayed to it.
    pub(super) fn handle_member_rejoining(&mut self, member: &NodeId) {
        let to_reclaim = self.cancel_transfer(member);
        let ledger = &mut *self.ledger;
        ledger.output.publish(&to_reclaim, NewState::Awaiting);
        ledger.incoming.mark_awaited(member, &to_reclaim);
        ledger
            .incoming
            .request(member, &to_reclaim, &mut ledger.output);
    }

    /// Applies all timeouts. `backoff` is the extra delay between a member's repeated requests under load.
    pub(super) fn apply_timeouts(&mut self, now: Nanos, backoff: Nanos) {
        self.give_up_on_missing_members(now);
        // A recipient that has not acknowledged in time gets the slots again with its next request.
        self.ledger.transfers.expire_in_flight(now, backoff);
        self.finish_relaying(now);
        self.reclaim_owned_slots(now);
    }

    /// Gives up on sources and recipients that have been neither in the view nor connected for [`MAX_VIEW_LAG`].
    fn give_up_on_missing_members(&mut self, now: Nanos) {
        let view = self.view;
        let is_member = |node: &NodeId| view.is_some_and(|view| view.boot(node).is_some());
        let mut recipients = Vec::new();
        for (recipient, _slots) in self.ledger.transfers.idle_for(now, MAX_VIEW_LAG) {
            if !is_member(recipient) && !self.ledger.incoming.is_connected(recipient) {
                recipients.push(recipient.clone());
            }
        }
        let sources = self
            .ledger
            .incoming
            .expire_missing_sources(now, MAX_VIEW_LAG, is_member);
        for source in &sources {
            self.give_up_on_source(source);
        }
        for recipient in &recipients {
            self.give_up_on_recipient(recipient);
        }
    }

    /// Stops relaying the checks of slots whose handoff finished a while ago. Those checks go to the owner from then
    /// on.
    ///
    /// Relaying continues for a slot whose counters are not acknowledged yet. It also continues for a slot that this
    /// node owns, because this node would otherwise send the checks to itself.
    fn finish_relaying(&mut self, now: Nanos) {
        let mut keep_relaying = self.owned();
        keep_relaying.extend(self.ledger.undelivered());
        let finished = self.ledger.transfers.expire_relays(now, &keep_relaying);
        self.ledger.output.publish(&finished, NewState::NotHeld);
    }

    /// Awaits the slots that this node gave away [`MAX_VIEW_LAG`] ago and still owns. The retry timer then requests
    /// them, as it does all awaited slots.
    ///
    /// Checks need not wait. The recipient still decides these slots, so this node keeps relaying to it.
    fn reclaim_owned_slots(&mut self, now: Nanos) {
        let reclaimable = self.owned().without(&self.ledger.incoming.all_awaited());
        for (recipient, given) in self.ledger.transfers.idle_for(now, MAX_VIEW_LAG) {
            self.ledger
                .incoming
                .mark_awaited(recipient, &given.intersection(&reclaimable));
        }
    }

    /// Requests the slots that were awaited from `gone` elsewhere, or else decides them on this node's replica.
    fn give_up_on_source(&mut self, gone: &NodeId) {
        let orphans = self.ledger.incoming.remove_source(gone);
        let sources = self.next_sources(&orphans, gone);
        self.ledger.open(&orphans.without(&sources.all()));
        self.ledger
            .incoming
            .await_and_request(&sources, &mut self.ledger.output);
    }

    /// Picks a new source for each of the `orphans`, the slots that this node awaited from `gone`.
    ///
    /// 1. The first choice is a running member to which this node gave the slot earlier. That member received the
    ///    counters, and may still be deciding the slot.
    /// 2. The second choice is the slot's *successor*, which would own the slot without this node. The successor may
    ///    have received the slot from `gone`, or may have taken it over before this node became the owner.
    fn next_sources(&self, orphans: &SlotSet, gone: &NodeId) -> SlotsByMember {
        let mut sources = SlotsByMember::default();
        let Some(view) = self.view else {
            return sources;
        };
        let owned = orphans.intersection(&view.owned);
        for (recipient, transfer) in self.ledger.transfers.iter() {
            if recipient != gone && view.boot(recipient) == Some(transfer.boot()) {
                sources.add(recipient, &transfer.slots().intersection(&owned));
            }
        }
        let without_source = owned.without(&sources.all());
        for (successor, slots) in view.successors(&without_source).iter() {
            if successor != gone {
                sources.add(successor, slots);
            }
        }
        sources
    }

    /// Undoes the handoffs to `gone`. This node resumes deciding the slots that it owns, on the counters that it kept.
    fn give_up_on_recipient(&mut self, gone: &NodeId) {
        let Some(boot) = self.ledger.transfers.boot_of(gone) else {
            return;
        };
        let to_reopen = self.cancel_transfer(gone);
        self.ledger.open(&to_reopen);
        // No check may be relayed to that process any more.
        self.states.remove_peer(gone, boot);
    }

    /// Undoes the handoffs to `recipient`, and returns the slots that this node owns. The other slots will be offered
    /// to their owners.
    fn cancel_transfer(&mut self, recipient: &NodeId) -> SlotSet {
        let owned = self.owned();
        self.ledger.cancel_transfer(recipient, &owned)
    }

    fn owned(&self) -> SlotSet {
        self.view
            .map_or_else(SlotSet::new, |view| view.owned.clone())
    }
}
