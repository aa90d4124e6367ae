//! Lets checks wait for a refresh of the cached refusals.
//!
//! When an entry expires, only one check, the *probe*, goes to the owner. The key's other checks wait for its result.
//! Refused checks wait in the same way for a peek at their other limits.

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use tollgate_cluster::{PeekId, ProbeTicket};
use tollgate_limit::{KeyHash, Nanos};

use super::OwnerReadings;
use crate::clock::{Clock as _, TokioClock};

impl OwnerReadings {
    /// Waits for the key's probe to end. May return early.
    pub(in crate::check) async fn await_probe(&self, now: Nanos, key: KeyHash, until: Instant) {
        // Subscribe first, so that no wake-up is missed.
        let ended = self.waiters(key).notified();
        if self.refusals.is_probed(now, key) {
            drop(timeout_at(until, ended).await);
        }
    }

    pub(in crate::check) fn finish_peek(&self, id: PeekId) {
        self.peeks.finish(id);
        self.waiters(id.refused).notify_waiters();
    }

    /// Waits for a peek to end, at most until `deadline`.
    pub(in crate::check) async fn await_peek(
        &self,
        clock: &TokioClock,
        id: PeekId,
        deadline: Nanos,
    ) {
        loop {
            let ended = self.waiters(id.refused).notified();
            if !self.peeks.is_in_flight(clock.now(), id)
                || timeout_at(clock.instant(deadline), ended).await.is_err()
            {
                return;
            }
        }
    }
}

/// Held by the probe. Dropping it wakes the waiting checks; without a call of `finish`, the next one probes instead.
pub(in crate::check) struct Probe {
    readings: Arc<OwnerReadings>,
    ticket: ProbeTicket,
    is_answered: bool,
}

impl Probe {
    pub(in crate::check) fn new(readings: &Arc<OwnerReadings>, ticket: ProbeTicket) -> Self {
        Self {
            readings: Arc::clone(readings),
            ticket,
            is_answered: false,
        }
    }

    /// Ends the probe as answered. The work is done by `drop`, which runs when this returns.
    pub(in crate::check) fn finish(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        if self.is_answered {
            self.readings.refusals.finish_probe(self.ticket);
        } else {
            self.readings.refusals.cancel_probe(self.ticket);
        }
        self.readings.waiters(self.ticket.key).notify_waiters();
    }
}
