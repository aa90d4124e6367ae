//! The records of a node that hands *slots* (key partitions) off to *followers*, the members that receive its counters.
//!
//! A [`PendingTake`] is a follower's unanswered request (`Take`), which expires unless the follower repeats it. A
//! [`Transfer`] records the slots sent to a follower, so that this node can resend or reclaim them, and relay checks.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

/// A request that is not repeated expires after one to two of these periods.
const REQUEST_LIFETIME: Nanos = Nanos::from_millis(300);

/// The slots that this node has handed off, by recipient. A slot has at most one recipient, and stays here until
/// it returns or its counters are dropped.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    pub(super) by_recipient: BTreeMap<NodeId, Transfer>,
}

/// The slots handed to a *recipient*: one boot (process run) of a follower. The other sets are subsets of `slots`.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) boot: BootId,
    pub(super) slots: SlotSet,
    /// Sent on the current stream and not acknowledged yet. A repeated `Take` does not send them again.
    pub(super) in_flight: SlotSet,
    /// Slots that gained counters after this node sent them. The recipient's acknowledgement does not cover those.
    pub(super) outdated: SlotSet,
    /// Slots whose checks are relayed to the recipient.
    pub(super) relayed: SlotSet,
    /// The time of the last transfer or acknowledgement.
    pub(super) updated_at: Nanos,
}

impl Transfers {
    /// Records that `slots` were sent to `recipient`, which replaces any earlier recipient.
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

    pub(super) fn union(&self, set: impl Fn(&Transfer) -> &SlotSet) -> SlotSet {
        let mut union = SlotSet::new();
        for transfer in self.by_recipient.values() {
            union.extend(set(transfer));
        }
        union
    }

    /// The slots of the transfers that were updated less than `age` ago, except those to the `excluded` recipients.
    pub(super) fn recent(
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

/// The slots of one follower's `Take` that this node has not answered yet. A follower repeats its request while it
/// waits, so a slot that it stops requesting expires.
#[derive(Debug)]
pub(super) struct PendingTake {
    slots: SlotSet,
    /// The slots that were requested since `period_start`.
    repeated: SlotSet,
    period_start: Nanos,
    extended_at: Nanos,
}

impl PendingTake {
    pub(super) const fn new(now: Nanos) -> Self {
        Self {
            slots: SlotSet::new(),
            repeated: SlotSet::new(),
            period_start: now,
            extended_at: now,
        }
    }

    pub(super) fn add(&mut self, now: Nanos, slots: &SlotSet) {
        if !slots.without(&self.slots).is_empty() {
            self.extended_at = now;
        }
        self.slots.extend(slots);
        self.repeated.extend(slots);
    }

    /// Ends the period once it has lasted `REQUEST_LIFETIME + 2 * backoff`, and drops the slots that were not requested
    /// during it. `backoff` is the follower's extra delay between requests.
    pub(super) fn expire(&mut self, now: Nanos, backoff: Nanos) {
        let lifetime = REQUEST_LIFETIME
            .saturating_add(backoff)
            .saturating_add(backoff);
        if now >= self.period_start.saturating_add(lifetime) {
            self.slots = std::mem::take(&mut self.repeated);
            self.period_start = now;
        }
    }

    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.slots.subtract(slots);
        self.repeated.subtract(slots);
    }

    pub(super) const fn slots(&self) -> &SlotSet {
        &self.slots
    }

    /// Whether every slot has been pending for `time`, measured from when the request last gained a slot.
    pub(super) fn has_waited(&self, now: Nanos, time: Nanos) -> bool {
        now >= self.extended_at.saturating_add(time)
    }
}
