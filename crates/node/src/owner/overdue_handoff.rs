//! Decides when a handoff to this node is overdue.
//!
//! There is no timer for that. A check waits for the counters, and if its time runs out first, the slot becomes
//! `Overdue`. This node then decides on the counts that it has and marks its responses degraded, until the handoff
//! ends.

use tokio::time::timeout_at;
use tollgate_cluster::SlotState;
use tollgate_limit::{CounterRequest, Nanos, SlotSet};

use super::LocalNode;

impl LocalNode {
    /// Waits until each slot of these keys is decided either here or elsewhere, and returns whether that happened by
    /// `until`. If not, the awaited slots become `Overdue`.
    pub(crate) async fn await_handoff(&self, requests: &[CounterRequest], until: Nanos) -> bool {
        let slots: SlotSet = requests.iter().map(|request| request.key.slot()).collect();
        loop {
            // Subscribe first, so that a change right after the test is not missed.
            let changed = self.handoff.changed();
            if !self.is_in_handoff(&slots) {
                return true;
            }
            let wait = timeout_at(self.clock.instant(until), changed);
            if wait.await.is_err() {
                self.stop_waiting_for(&slots);
                return false;
            }
        }
    }

    /// Makes the awaited ones among `slots` overdue.
    fn stop_waiting_for(&self, slots: &SlotSet) {
        // This node is about to count in slots that it does not hold. If the placement changes again, another node ends
        // up with those slots, and needs these counts. So mark the slots as owed. The store opens them only after
        // this closure has returned, so the mark precedes the first charge.
        self.handoff_event(|machine, _now| {
            let overdue = machine.handle_overdue(slots);
            self.owed.record_replica_charges(overdue.iter());
        });
    }

    /// Whether any slot is awaited, or is closed in the store while its `SlotState` lags behind.
    fn is_in_handoff(&self, slots: &SlotSet) -> bool {
        let open = self.store.open_subset(slots);
        slots.iter().any(|slot| match self.slot_states.state(slot) {
            SlotState::Awaiting => true,
            SlotState::Held | SlotState::Overdue => !open.contains(slot),
            SlotState::HandedOff(_) | SlotState::NotHeld => false,
        })
    }
}
