//! Recovers handoffs of slots whose other party has crashed, restarted or gone silent.
//!
//! A handoff moves a slot's counters from a *source* to a *recipient*. The recipient then *opens* the slot: it starts
//! deciding the slot's checks. If either party fails halfway, no node decides the slot, unless the other party acts.
//!
//! As the recipient, this node *awaits* the slot: it repeats its request until the source answers. If the source is
//! gone, this node asks another member. If there is none to ask, it opens the slot with its own replica.
//!
//! As the source, this node keeps the counters for a while, and relays the slot's checks to the recipient. So it can
//! undo the handoff. What it does depends on who owns the slot by then:
//!
//! | Problem | If this node owns the slot | If another node does |
//! | --- | --- | --- |
//! | the recipient is gone | open the slot again | offer the slot to that node |
//! | the recipient was declared down, and joins again | ask for the slot back | offer the slot to that node |
//! | none, but time has passed | ask for the slot back | stop relaying |
//!
//! This node can own a slot that it has given away, because the recipient may have had a different view, or the
//! placement may have changed back.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{
    ledger::Ledger,
    slot_states::{NewState, SlotStates},
    slots_by_member::SlotsByMember,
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
    /// One boot of a member has left the view. Recovers the slots that were moving to or from it.
    pub(super) fn handle_member_gone(&mut self, member: &NodeId, boot: BootId) {
        self.give_up_on_source(member);
        // A newer boot of the member may already have taken slots. That handoff stands.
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
        let to_reclaim = self.ledger.cancel_transfer(member, &self.owned());
        let ledger = &mut *self.ledger;
        // This makes the checks wait. The next two calls fetch the slots.
        ledger.output.publish(&to_reclaim, NewState::Awaiting);
        ledger.incoming.mark_awaited(member, &to_reclaim);
        ledger
            .incoming
            .request(member, &to_reclaim, &mut ledger.output);
    }

    /// Applies all timeouts. `backoff` is the extra delay between a member's repeated requests under load.
    pub(super) fn apply_timeouts(&mut self, now: Nanos, ack_timeout: Nanos, backoff: Nanos) {
        let max_lag = MAX_VIEW_LAG.saturating_add(backoff);
        self.give_up_on_missing_members(now, max_lag);
        // A recipient that has not acknowledged in time gets the slots again with its next request.
        self.ledger
            .transfers
            .expire_in_flight(now, ack_timeout.saturating_add(backoff));
        self.finish_relaying(now);
        self.reclaim_owned_slots(now, max_lag);
    }

    /// Gives up on sources and recipients that have been neither in the view nor connected for `max_lag`.
    fn give_up_on_missing_members(&mut self, now: Nanos, max_lag: Nanos) {
        let view = self.view;
        let is_member = |node: &NodeId| view.is_some_and(|view| view.boot(node).is_some());
        let mut recipients = Vec::new();
        for (recipient, _slots) in self.ledger.transfers.idle_for(now, max_lag) {
            // `incoming` tracks this node's streams to all members, including recipients.
            if !is_member(recipient) && !self.ledger.incoming.is_connected(recipient) {
                recipients.push(recipient.clone());
            }
        }
        let sources = self
            .ledger
            .incoming
            .expire_missing_sources(now, max_lag, is_member);
        for source in &sources {
            self.give_up_on_source(source);
        }
        for recipient in &recipients {
            self.give_up_on_recipient(recipient);
        }
    }

    /// Stops relaying the checks of slots whose handoff finished a while ago, and sends them to the owner instead.
    ///
    /// Relaying continues for a slot whose counters are not acknowledged yet. It also continues for a slot that this
    /// node owns, because this node would otherwise send the checks to itself.
    fn finish_relaying(&mut self, now: Nanos) {
        let mut keep_relaying = self.owned();
        keep_relaying.extend(self.ledger.undelivered());
        let finished = self.ledger.transfers.expire_relays(now, &keep_relaying);
        self.ledger.output.publish(&finished, NewState::NotHeld);
    }

    /// Takes back the slots that this node gave away `max_lag` ago and still owns. Marking them as awaited is
    /// enough, because the retry timer sends the request. Meanwhile the recipient decides them, so checks do not wait.
    fn reclaim_owned_slots(&mut self, now: Nanos, max_lag: Nanos) {
        let reclaimable = self.owned().without(&self.ledger.incoming.all_awaited());
        for (recipient, given) in self.ledger.transfers.idle_for(now, max_lag) {
            self.ledger
                .incoming
                .mark_awaited(recipient, &given.intersection(&reclaimable));
        }
    }

    /// Requests the slots that were awaited from `gone` elsewhere, and opens those for which there is no member to ask.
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
    /// 1. The first choice is a running member to which this node gave the slot earlier. Say that this node gave the
    ///    slot to B, later became the owner again, and asked C. If C is gone, B may never have passed the slot on.
    /// 2. The second choice is the slot's successor, which would own the slot without this node. The successor may have
    ///    received the slot from `gone`, or may have taken it over before this node became the owner.
    fn next_sources(&self, orphans: &SlotSet, gone: &NodeId) -> SlotsByMember {
        let mut sources = SlotsByMember::default();
        let Some(view) = self.view else {
            return sources;
        };
        let owned = orphans.intersection(&view.owned);
        for (recipient, transfer) in self.ledger.transfers.iter() {
            if recipient != gone && view.boot(recipient) == Some(transfer.boot) {
                sources.add(recipient, &transfer.slots.intersection(&owned));
            }
        }
        let remaining = owned.without(&sources.all());
        for (successor, slots) in view.group_by_successor(&remaining).iter() {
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
        let to_reopen = self.ledger.cancel_transfer(gone, &self.owned());
        self.ledger.open(&to_reopen);
        // No check may be relayed to that process any more.
        self.states.remove_peer(gone, boot);
    }

    fn owned(&self) -> SlotSet {
        self.view
            .map_or_else(SlotSet::new, |view| view.owned.clone())
    }
}
