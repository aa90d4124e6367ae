//! Recovers handoffs of *slots* (partitions of the keys) whose other party has crashed, restarted or gone silent.
//!
//! The other party is a *source*, from which this node awaits slots, or a *recipient*, to which it has given some.
//!
//! | Problem | Remedy |
//! | --- | --- |
//! | a source is gone | ask another member for its replica, or else start deciding on this node's own |
//! | a recipient is gone | decide the slots that this node owns again, and offer the others to their owners |
//! | a recipient was declared down and joins again | ask it for the slots that this node owns |
//! | a recipient does not acknowledge | send the slots again when it repeats its request |

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{
    by_member::SlotsByMember,
    ledger::Ledger,
    slot_states::{NewState, SlotStates},
    view::View,
};

/// How long the view may lag behind a handoff. After that, a node requests back the slots that it handed off but
/// still owns in its view. It also stops waiting for a member that is neither in the view nor connected.
const MAX_VIEW_LAG: Nanos = Nanos::from_millis(2_000);

/// Borrows the parts of the handoff state machine that recovery needs.
pub(super) struct RecoveryHandler<'a> {
    /// The member list and placement, once this node has any.
    pub(super) view: Option<&'a View>,
    pub(super) ledger: &'a mut Ledger,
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

    /// Requests this node's slots back from a member that is joining again, and so has stopped deciding them. That
    /// member still has the newest counts.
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

    /// Stops relaying the checks of slots whose handoff finished a while ago. They go to the owner from then on.
    fn finish_relaying(&mut self, now: Nanos) {
        let mut unfinished = self.owned();
        unfinished.extend(self.ledger.undelivered());
        let finished = self.ledger.transfers.expire_relays(now, &unfinished);
        self.ledger.output.publish(&finished, NewState::NotHeld);
    }

    /// Awaits the slots that this node gave away [`MAX_VIEW_LAG`] ago and still owns, so that the next retry requests
    /// them. Their recipient took them on the strength of a view that this node never received.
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
    /// The first choice is a member to which this node once gave the slot. The second is the slot's *successor*, which
    /// would own it without this node. The successor may have received the slot from `gone`, or may have taken the slot
    /// over before this node became its owner.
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

    /// Undoes the handoffs to `gone`. This node decides those slots that it owns again, on the counters that it kept.
    fn give_up_on_recipient(&mut self, gone: &NodeId) {
        let Some(boot) = self.ledger.transfers.boot_of(gone) else {
            return;
        };
        let to_reopen = self.cancel_transfer(gone);
        self.ledger.open(&to_reopen);
        self.states.remove_peer(gone, boot);
    }

    /// Undoes the handoffs to `recipient`, and returns those of their slots that this node owns.
    fn cancel_transfer(&mut self, recipient: &NodeId) -> SlotSet {
        let owned = self.owned();
        self.ledger.cancel_transfer(recipient, &owned)
    }

    fn owned(&self) -> SlotSet {
        self.view
            .map_or_else(SlotSet::new, |view| view.owned.clone())
    }
}
