//! Applies a new view to the handoffs of slots.
//!
//! To *open* a slot is to start deciding it, and to *close* it is to stop. Say that A holds a slot, and a new view
//! makes B the owner. Each node has something to do:
//!
//! - B asks A for the slot and *awaits* it: checks wait until A has sent the counters, or until their deadline. If no
//!   member has the counters, B opens the slot at once.
//! - A keeps deciding until B asks. In case B's view is behind, A must *offer* the slot to B, which prompts B to ask.
//! - Any other node notes that A probably still holds the slot.
//!
//! This node plays all three parts, for different slots. It also repairs the handoffs that the change has interrupted.
//!
//! Only active members own slots. A view without an active member is *vacant*. During a vacancy, the holders keep
//! deciding, and offer their slots to everyone. The other members record those offers, and send checks straight to the
//! holders.

use tollgate_limit::{Nanos, SlotId, SlotSet};
use tollgate_wire::identity::Phase;

use super::{
    HandoffAction, ledger::Ledger, locator, recovery::RecoveryHandler, slot_states::SlotStates,
    slots_by_member::SlotsByMember, subscriptions::Subscriptions, view::View,
};
use crate::sabotage::{self, Sabotage};

/// Borrows the parts of the handoff state machine that a change of view affects.
pub(super) struct ViewHandler<'a> {
    /// The previous view, unless this is the first.
    pub(super) before: Option<&'a View>,
    pub(super) after: &'a View,
    /// The latest view older than `before` in which this node was active. If `before` is vacant, this view tells where
    /// the counters are.
    pub(super) last_active: Option<&'a View>,
    /// Records which slots this node holds, awaits or has given away, and queues the messages to send.
    pub(super) ledger: &'a mut Ledger,
    /// The slots whose counters each peer streams to this node.
    pub(super) subscriptions: &'a mut Subscriptions,
    /// What checks read to find out where a slot is decided.
    pub(super) states: &'a SlotStates,
}

impl ViewHandler<'_> {
    pub(super) fn apply(&mut self, now: Nanos) {
        // The new view may assign other replicas to this node, so all subscriptions must be recomputed afterwards.
        self.subscriptions
            .invalidate(self.ledger.incoming.connected_members());
        // A's part.
        self.clear_outdated_offers();
        // Repairs. They come before B's part, which skips the slots that they have opened or requested.
        self.close_all_if_joining();
        self.forget_departed_members();
        self.reclaim_from_rejoining_members();
        self.stop_awaiting_unowned(now);
        // The part of any other node.
        self.note_slots_still_on_peers(now);
        // B's part.
        self.acquire_newly_owned();
        // In a vacant view, there are no owners to send checks to.
        self.ledger.route_to_holders_if_vacant(self.after);
    }

    /// The ledger remembers which slots this node has offered. Clears that mark where the owner has changed, so that
    /// the new owner gets an offer at once.
    fn clear_outdated_offers(&mut self) {
        let Some(before) = self.before else { return };
        let has_new_owner = |slot: &SlotId| before.owner(*slot) != self.after.owner(*slot);
        let outdated: SlotSet = self.ledger.offered().iter().filter(has_new_owner).collect();
        self.ledger.clear_offered(&outdated);
    }

    /// A node that is joining again, as after a pause, must decide nothing: others may have taken its slots.
    fn close_all_if_joining(&mut self) {
        if self.after.phase == Phase::Joining && !sabotage::is(Sabotage::JoiningNodeOwns) {
            self.ledger.close_all();
        }
    }

    /// Forgets each boot that has left the view, and recovers its handoffs.
    fn forget_departed_members(&mut self) {
        let Some(before) = self.before else { return };
        for (member, boot) in before.peer_boots() {
            if self.after.boot(member) != Some(boot) {
                self.ledger.holders.remove(member);
                self.recovery().handle_member_gone(member, boot);
                self.subscriptions
                    .handle_source_gone(self.states, member, boot);
                self.states.remove_peer(member, boot);
            }
        }
    }

    /// A member that was declared down joins again with the same boot. It decides no slots, but still has its counters.
    fn reclaim_from_rejoining_members(&mut self) {
        let Some(before) = self.before else { return };
        for (member, boot) in before.peer_boots() {
            let is_same_boot = self.after.boot(member) == Some(boot);
            if is_same_boot && !before.is_joining(member) && self.after.is_joining(member) {
                self.recovery().handle_member_rejoining(member);
            }
        }
    }

    /// Stops waiting for the slots that this node no longer owns. The member that it waited for may still hold them.
    fn stop_awaiting_unowned(&mut self, now: Nanos) {
        let unowned = self
            .ledger
            .incoming
            .all_awaited()
            .without(&self.after.owned);
        self.ledger.incoming.stop_awaiting(&unowned);
        self.ledger.route_to_owner(&unowned);
        self.ledger.note_held_elsewhere(now, &unowned);
        // If a waiting check reached its deadline, the store has been deciding the slot on a replica since. End that.
        self.ledger.output.push(HandoffAction::Close(unowned));
    }

    /// Notes the slots that a running peer has just ceased to own, and so probably still holds.
    ///
    /// Say that the view moves a slot from A to B, and this node has a replica. If B wrongly believes that A has
    /// crashed, B asks this node for the replica, and A and B would both decide. The note delays this node's answer,
    /// which gives A time to offer the slot to B.
    fn note_slots_still_on_peers(&mut self, now: Nanos) {
        let Some(before) = self.before else { return };
        let moving = locator::moving_from_peers(before, self.after);
        // A slot is *undelivered* if this node gave it away or closed it, and no member has acknowledged its counters.
        // B needs those counters from this node, so B's request is no mistake, and is not delayed.
        let still_on_peers = moving.without(self.ledger.undelivered());
        self.ledger.note_held_elsewhere(now, &still_on_peers);
    }

    /// Requests the newly owned slots from the members that have their counters, and starts deciding the rest.
    fn acquire_newly_owned(&mut self) {
        let newly_owned = self.newly_owned();
        // After a vacancy, the recorded offers say who holds each slot. Other slots are located by comparing the views.
        let mut to_ask = self.end_vacancy();
        to_ask.retain_slots(&newly_owned);
        // A joining node owns no slots, so it has nothing to locate.
        if self.after.phase != Phase::Joining {
            let rest = newly_owned.without(&to_ask.all());
            to_ask.add_all(&locator::sources_of(
                &rest,
                self.before,
                self.after,
                self.last_active,
            ));
        }
        let awaited = to_ask.all();
        self.ledger.open(&newly_owned.without(&awaited));
        self.ledger.make_checks_wait(&awaited);
        self.ledger
            .incoming
            .await_and_request(&to_ask, &mut self.ledger.output);
    }

    /// The slots that this node owns and neither holds nor awaits, except those that it owned before and has given
    /// away.
    ///
    /// Say that B finishes joining, and its own view makes it the owner of one of this node's slots. B asks for the
    /// slot, and this node gives it without consulting its own view, in which B is still joining. This node's next view
    /// may still be behind, and name this node as the owner. Taking the slot back would undo a correct handoff. If the
    /// view never catches up, [`RecoveryHandler`] takes the slot back after a timeout.
    fn newly_owned(&self) -> SlotSet {
        let mut slots = self.after.owned.without(self.ledger.held());
        slots.subtract(&self.ledger.incoming.all_awaited());
        if let Some(before) = self.before {
            let given_away = self.ledger.transfers.all_slots();
            slots.subtract(&given_away.intersection(&before.owned));
        }
        slots
    }

    /// If a vacancy has just ended, sends checks to the owners again, and returns the members that hold the slots.
    fn end_vacancy(&mut self) -> SlotsByMember {
        let has_ended = self.before.is_some_and(View::is_vacant) && !self.after.is_vacant();
        if !has_ended {
            return SlotsByMember::default();
        }
        let holders = std::mem::take(&mut self.ledger.holders);
        let held_by_peers = holders.all().without(self.ledger.held());
        self.ledger.route_to_owner(&held_by_peers);
        holders
    }

    const fn recovery(&mut self) -> RecoveryHandler<'_> {
        RecoveryHandler {
            view: Some(self.after),
            ledger: self.ledger,
            states: self.states,
        }
    }
}
