//! What the local shares have counted, until it is owed.
//!
//! What a share has counted is taken out of it for the report, and then it starts anew: so not before it has
//! shown for a while whether the owner answers.

use tollgate_limit::SlotSet;

/// Slots in which the local shares have counted.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// Since the last rest.
    pub(super) fresh: SlotSet,
    /// Those that keep counting locally for as long as this node is in a minority.
    pub(super) held: SlotSet,
    /// Before the last rest.
    rested: SlotSet,
}

impl Shared {
    /// Whether all that was counted is owed by now.
    pub(super) const fn is_empty(&self) -> bool {
        self.fresh.is_empty() && self.rested.is_empty()
    }

    /// Those in which anything is not owed yet.
    pub(super) fn slots(&self) -> SlotSet {
        let mut slots = self.fresh.clone();
        slots.extend(&self.rested);
        slots
    }

    /// Another while is over; the slots that are owed now.
    pub(super) fn rest(&mut self) -> SlotSet {
        if self.is_empty() {
            return SlotSet::new();
        }
        let fresh = std::mem::take(&mut self.fresh);
        std::mem::replace(&mut self.rested, fresh)
    }
}
