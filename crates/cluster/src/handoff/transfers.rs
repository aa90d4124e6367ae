//! Records the slots that this node has handed off, and to which member, the *recipient*.
//!
//! The record lets this node send the slots again, relay their checks, and take them back if the recipient fails.
//!
//! A slot is *in flight* until the recipient acknowledges it. Its checks are relayed to the recipient until
//! [`RELAY_FOR`] after that. The slot stays on record until it returns to this node or its counters are dropped.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

/// How long this node keeps relaying after the acknowledgement, for members that still send it the slots' checks.
const RELAY_FOR: Nanos = Nanos::from_millis(1_000);

/// The slots that this node has handed off, by recipient. A slot has at most one recipient.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    by_recipient: BTreeMap<NodeId, Transfer>,
}

/// The slots handed to one boot of a recipient. The other sets are subsets of `slots`.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) boot: BootId,
    pub(super) slots: SlotSet,
    /// Sent on the current stream and not acknowledged yet. A repeated request does not send them again.
    in_flight: SlotSet,
    /// Slots for which a third node delivered counters after this node sent the slots. The recipient's acknowledgement
    /// does not cover those counters.
    outdated: SlotSet,
    /// Slots whose checks this node passes on to the recipient.
    pub(super) relayed: SlotSet,
    /// When slots were last sent or acknowledged. All timeouts run from here.
    updated_at: Nanos,
}

// Changes.
impl Transfers {
    /// Records that `slots` were sent to `recipient`, which replaces any earlier recipient.
    ///
    /// If the recipient has restarted, the caller must first remove the transfer to its old boot.
    pub(super) fn record(&mut self, now: Nanos, recipient: &NodeId, boot: BootId, slots: &SlotSet) {
        self.remove_slots(slots);
        let entry = self.by_recipient.entry(recipient.clone());
        let transfer = entry.or_insert_with(|| Transfer {
            boot,
            slots: SlotSet::new(),
            in_flight: SlotSet::new(),
            outdated: SlotSet::new(),
            relayed: SlotSet::new(),
            updated_at: now,
        });
        transfer.slots.extend(slots);
        transfer.in_flight.extend(slots);
        transfer.relayed.extend(slots);
        transfer.updated_at = now;
    }

    /// Records an acknowledgement of `slots`, and returns those of which the recipient now has all counters.
    pub(super) fn acknowledge(
        &mut self,
        now: Nanos,
        recipient: &NodeId,
        slots: &SlotSet,
    ) -> SlotSet {
        let Some(transfer) = self.by_recipient.get_mut(recipient) else {
            return SlotSet::new();
        };
        let acknowledged = slots.intersection(&transfer.slots);
        transfer.in_flight.subtract(&acknowledged);
        transfer.updated_at = now;
        acknowledged.without(&transfer.outdated)
    }

    /// Records that more counters of `slots` have arrived since this node sent them.
    pub(super) fn mark_outdated(&mut self, slots: &SlotSet) {
        for transfer in self.by_recipient.values_mut() {
            transfer
                .outdated
                .extend(&slots.intersection(&transfer.slots));
        }
    }

    /// Lets the recipient's next request send its unacknowledged slots again.
    pub(super) fn allow_resend(&mut self, recipient: &NodeId) {
        if let Some(transfer) = self.by_recipient.get_mut(recipient) {
            transfer.in_flight = SlotSet::new();
        }
    }

    /// Allows a resend to each recipient whose transfer has been idle for `timeout`.
    pub(super) fn expire_in_flight(&mut self, now: Nanos, timeout: Nanos) {
        for transfer in self.by_recipient.values_mut() {
            if transfer.is_idle_for(now, timeout) {
                transfer.in_flight = SlotSet::new();
            }
        }
    }

    pub(super) fn stop_relaying(&mut self, slots: &SlotSet) {
        for transfer in self.by_recipient.values_mut() {
            transfer.relayed.subtract(slots);
        }
    }

    /// Stops relaying the slots of each transfer that has been idle for [`RELAY_FOR`], and returns those slots. The
    /// `exempt` slots stay relayed. They must include every unacknowledged slot.
    pub(super) fn expire_relays(&mut self, now: Nanos, exempt: &SlotSet) -> SlotSet {
        let mut expired = SlotSet::new();
        for transfer in self.by_recipient.values_mut() {
            if transfer.is_idle_for(now, RELAY_FOR) {
                expired.extend(&transfer.relayed.without(exempt));
                transfer.relayed.intersect(exempt);
            }
        }
        expired
    }

    pub(super) fn remove(&mut self, recipient: &NodeId) -> Option<Transfer> {
        self.by_recipient.remove(recipient)
    }

    /// Removes `slots`, and the transfers that are then empty.
    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.forget_slots(slots);
        self.by_recipient
            .retain(|_, transfer| !transfer.slots.is_empty());
    }

    /// Removes `slots`, but keeps every transfer, and with it the recipient's boot.
    pub(super) fn forget_slots(&mut self, slots: &SlotSet) {
        for transfer in self.by_recipient.values_mut() {
            transfer.slots.subtract(slots);
            transfer.in_flight.subtract(slots);
            transfer.outdated.subtract(slots);
            transfer.relayed.subtract(slots);
        }
    }
}

// Queries.
impl Transfers {
    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Transfer)> {
        self.by_recipient.iter()
    }

    pub(super) fn has_recipient(&self, member: &NodeId) -> bool {
        self.by_recipient.contains_key(member)
    }

    pub(super) fn boot_of(&self, recipient: &NodeId) -> Option<BootId> {
        self.by_recipient.get(recipient).map(|it| it.boot)
    }

    pub(super) fn slots_of(&self, recipient: &NodeId) -> SlotSet {
        let transfer = self.by_recipient.get(recipient);
        transfer.map(|it| it.slots.clone()).unwrap_or_default()
    }

    pub(super) fn in_flight_to(&self, recipient: &NodeId) -> SlotSet {
        let transfer = self.by_recipient.get(recipient);
        transfer.map(|it| it.in_flight.clone()).unwrap_or_default()
    }

    pub(super) fn all_slots(&self) -> SlotSet {
        self.union_of(|transfer| &transfer.slots)
    }

    pub(super) fn all_in_flight(&self) -> SlotSet {
        self.union_of(|transfer| &transfer.in_flight)
    }

    pub(super) fn all_relayed(&self) -> SlotSet {
        self.union_of(|transfer| &transfer.relayed)
    }

    /// The recipient and the slots of each transfer that was updated less than `time` ago.
    pub(super) fn updated_within(
        &self,
        now: Nanos,
        time: Nanos,
    ) -> impl Iterator<Item = (&NodeId, &SlotSet)> {
        let recent = self
            .iter()
            .filter(move |(_, it)| !it.is_idle_for(now, time));
        recent.map(|(recipient, it)| (recipient, &it.slots))
    }

    /// The recipient and the slots of each transfer that was last updated at least `time` ago.
    pub(super) fn idle_for(
        &self,
        now: Nanos,
        time: Nanos,
    ) -> impl Iterator<Item = (&NodeId, &SlotSet)> {
        let idle = self.iter().filter(move |(_, it)| it.is_idle_for(now, time));
        idle.map(|(recipient, it)| (recipient, &it.slots))
    }

    /// Whether a timeout may yet change a transfer. `owned` is the slots that this node owns, if it knows them.
    pub(super) fn has_pending_timeout(&self, owned: Option<&SlotSet>) -> bool {
        let Some(owned) = owned else {
            return !self.by_recipient.is_empty();
        };
        self.by_recipient.values().any(|transfer| {
            // If the placement still assigns a slot to this node, it asks for the slot back after a timeout.
            let may_be_reclaimed = !transfer.slots.intersection(owned).is_empty();
            let has_relay_to_end = !transfer.relayed.without(owned).is_empty();
            may_be_reclaimed || has_relay_to_end || !transfer.in_flight.is_empty()
        })
    }

    fn union_of(&self, set: impl Fn(&Transfer) -> &SlotSet) -> SlotSet {
        let mut union = SlotSet::new();
        for transfer in self.by_recipient.values() {
            union.extend(set(transfer));
        }
        union
    }
}

impl Transfer {
    fn is_idle_for(&self, now: Nanos, time: Nanos) -> bool {
        now >= self.updated_at.saturating_add(time)
    }
}
