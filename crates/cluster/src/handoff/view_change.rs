//! Applies a new *view* (member list and placement) to the handoffs of *slots* (partitions of the keys).
//!
//! A view names each slot's *owner*. The slot's *holder*, which decides its checks, may still be another node. When the
//! view changes, this node repairs the handoffs that the change has interrupted, stops waiting for the slots that it no
//! longer owns, and requests those that it now owns. [`ViewHandler::apply`] lists the steps.
//!
//! Nothing happens here to a held slot that has a new owner. This node keeps deciding it until that owner asks for it.

use tollgate_limit::{Nanos, SlotId, SlotSet};
use tollgate_wire::identity::Phase;

use super::{
    action::HandoffAction, by_member::SlotsByMember, ledger::Ledger, locate,
    recovery::RecoveryHandler, slot_states::SlotStates, subscriptions::Subscriptions, view::View,
};
use crate::sabotage::{self, Sabotage};

/// Borrows the parts of the handoff state machine that a change of view affects.
pub(super) struct ViewHandler<'a> {
    /// The previous view, unless this is the first.
    pub(super) before: Option<&'a View>,
    pub(super) after: &'a View,
    /// The latest view older than `before` in which this node was active.
    pub(super) last_active: Option<&'a View>,
    pub(super) ledger: &'a mut Ledger,
    pub(super) subscriptions: &'a mut Subscriptions,
    pub(super) states: &'a SlotStates,
}

impl ViewHandler<'_> {
    pub(super) fn apply(&mut self, now: Nanos) {
        self.subscriptions
            .invalidate(self.ledger.incoming.connected_sources());
        self.clear_outdated_offers();
        self.close_all_if_joining();
        // These two come before `acquire_newly_owned`, which skips the slots that they have opened or requested.
        self.forget_departed_members();
        self.reclaim_from_rejoining_members();
        self.stop_awaiting_unowned(now);
        self.note_slots_still_on_peers(now);
        self.acquire_newly_owned();
        self.ledger.route_to_holders_if_vacant(self.after);
    }

    /// Lets the slots that were offered to a former owner be offered to the new one.
    fn clear_outdated_offers(&mut self) {
        let Some(before) = self.before else { return };
        let has_new_owner = |slot: &SlotId| before.owner(*slot) != self.after.owner(*slot);
        let outdated: SlotSet = self.ledger.offered().iter().filter(has_new_owner).collect();
        self.ledger.clear_offered(&outdated);
    }

    /// A node that is joining again, as after a pause, must decide nothing: others may have taken its slots.
    fn close_all_if_joining(&mut self) {
        // `sabotage` is a deliberate bug that only tests can switch on.
        if self.after.phase == Phase::Joining && !sabotage::is(Sabotage::JoiningNodeOwns) {
            self.ledger.close_all();
        }
    }

    /// Forgets each *boot* (run of a peer's process) that has left the view, and recovers its handoffs.
    fn forget_departed_members(&mut self) {
        let Some(before) = self.before else { return };
        for (member, boot) in before.peer_boots() {
            if self.after.boot(member) != Some(boot) {
                self.ledger.vacancy.remove_holder(member);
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
        // After a check's timeout, this node may have begun to decide some of them on its replica.
        self.ledger.output.push(HandoffAction::Close(unowned));
    }

    /// A peer still holds the slots that it has just ceased to own, so this node must not give its replicas of them
    /// away yet. Slots whose counters this node has yet to deliver are exempt, because this node had them last.
    fn note_slots_still_on_peers(&mut self, now: Nanos) {
        let Some(before) = self.before else { return };
        let moving = locate::moving_from_peers(before, self.after);
        let still_on_peers = moving.without(self.ledger.undelivered());
        self.ledger.note_held_elsewhere(now, &still_on_peers);
    }

    /// Requests the newly owned slots from the members that have their counters, and starts deciding the rest.
    fn acquire_newly_owned(&mut self) {
        let newly_owned = self.newly_owned();
        let mut sources = self.end_vacancy();
        sources.retain_slots(&newly_owned);
        if self.after.phase != Phase::Joining {
            let rest = newly_owned.without(&sources.all());
            sources.add_all(&locate::sources_of(
                &rest,
                self.before,
                self.after,
                self.last_active,
            ));
        }
        let awaited = sources.all();
        self.ledger.open(&newly_owned.without(&awaited));
        self.ledger.make_checks_wait(&awaited);
        self.ledger
            .incoming
            .await_and_request(&sources, &mut self.ledger.output);
    }

    /// The slots that this node owns, and neither holds nor awaits.
    ///
    /// Say B joins, and takes a slot before this node learns that B is active. This node's next view may still assign
    /// the slot to this node, but taking it back would undo the handoff. So a slot that this node owned before and gave
    /// away does not count. If the view never catches up, [`RecoveryHandler`] takes the slot back after a timeout.
    fn newly_owned(&self) -> SlotSet {
        let mut slots = self.after.owned.without(self.ledger.held());
        slots.subtract(&self.ledger.incoming.all_awaited());
        if let Some(before) = self.before {
            let given_away = self.ledger.transfers.all_slots();
            slots.subtract(&given_away.intersection(&before.owned));
        }
        slots
    }

    /// While no member was active, slots had no owners, and checks went straight to the holders. If that *vacancy* has
    /// just ended, sends checks to the owners again, and returns the holders.
    fn end_vacancy(&mut self) -> SlotsByMember {
        let has_ended = self.before.is_some_and(View::is_vacant) && !self.after.is_vacant();
        if !has_ended {
            return SlotsByMember::default();
        }
        let holders = self.ledger.vacancy.end();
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
