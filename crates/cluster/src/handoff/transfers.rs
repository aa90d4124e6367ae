//! Records the *slots* (partitions of the keys) that this node has handed off, and to which member, the *recipient*.
//! The record lets this node send the slots again, relay their checks, and take them back if the recipient fails.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

/// The slots that this node has handed off, by recipient. A slot has at most one recipient, and stays here until
/// it returns or its counters are dropped.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    pub(super) by_recipient: BTreeMap<NodeId, Transfer>,
}

/// The slots handed to one *boot* (process run) of a recipient. The other sets are subsets of `slots`.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) boot: BootId,
    pub(super) slots: SlotSet,
    /// Sent on the current stream and not acknowledged yet. A repeated request does not send them again.
    pub(super) in_flight: SlotSet,
    /// Slots for which a third node delivered counters after this node sent the slots. The recipient's acknowledgement
    /// does not cover those counters.
    pub(super) outdated: SlotSet,
    /// Slots whose checks are relayed to the recipient. Relaying ends shortly after the acknowledgement.
    pub(super) relayed: SlotSet,
    /// The time of the last transfer or acknowledgement.
    pub(super) updated_at: Nanos,
}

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

    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.by_recipient.retain(|_, transfer| {
            transfer.remove_slots(slots);
            !transfer.slots.is_empty()
        });
    }

    pub(super) fn boot_of(&self, recipient: &NodeId) -> Option<BootId> {
        self.by_recipient.get(recipient).map(|it| it.boot)
    }

    /// Unites one of the sets of a [`Transfer`] over all recipients.
    pub(super) fn union(&self, set: impl Fn(&Transfer) -> &SlotSet) -> SlotSet {
        let mut union = SlotSet::new();
        for transfer in self.by_recipient.values() {
            union.extend(set(transfer));
        }
        union
    }

    /// The slots of the transfers that were updated less than `age` ago, except those to the `excluded` recipients.
    pub(super) fn recent_except(
        &self,
        now: Nanos,
        age: Nanos,
        excluded: impl Fn(&NodeId) -> bool,
    ) -> SlotSet {
        let mut slots = SlotSet::new();
        for (recipient, transfer) in &self.by_recipient {
            if !excluded(recipient) && !transfer.is_idle_for(now, age) {
                slots.extend(&transfer.slots);
            }
        }
        slots
    }
}

impl Transfer {
    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.slots.subtract(slots);
        self.in_flight.subtract(slots);
        self.outdated.subtract(slots);
        self.relayed.subtract(slots);
    }

    pub(super) fn is_idle_for(&self, now: Nanos, time: Nanos) -> bool {
        now >= self.updated_at.saturating_add(time)
    }
}
