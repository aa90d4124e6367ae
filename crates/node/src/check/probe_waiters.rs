//! Lets checks wait for a refresh of the [`NegativeCache`].
//!
//! When an entry expires, only one check, the *probe*, goes to the owner. The key's other checks wait for its result.
//! Refused checks wait in the same way for a peek at their other limits.

use std::sync::Arc;

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tollgate_cluster::{NegativeCache, PeekBudget, PeekId, ProbeTicket};
use tollgate_limit::{KeyHash, Nanos};

use crate::clock::{Clock as _, TokioClock};

/// Waiting checks are spread over this many lists by key, so a wake-up can be for another key.
const WAIT_LISTS: usize = 64;

#[derive(Debug)]
pub(crate) struct SharedNegativeCache {
    pub(crate) refusals: NegativeCache,
    pub(crate) peeks: PeekBudget,
    waiters: [Notify; WAIT_LISTS],
}

impl Default for SharedNegativeCache {
    fn default() -> Self {
        Self {
            refusals: NegativeCache::new(),
            peeks: PeekBudget::default(),
            waiters: std::array::from_fn(|_| Notify::new()),
        }
    }
}

impl SharedNegativeCache {
    /// Invalidates a key after a refund or reset.
    pub(crate) fn forget(&self, key: KeyHash) {
        self.refusals.forget(key);
        self.waiters(key).notify_waiters();
    }

    /// Waits for the key's probe to end. May return early.
    pub(super) async fn await_probe(&self, now: Nanos, key: KeyHash, until: Instant) {
        // Subscribe first, so that no wake-up is missed.
        let ended = self.waiters(key).notified();
        if self.refusals.is_probed(now, key) {
            drop(timeout_at(until, ended).await);
        }
    }

    pub(super) fn finish_peek(&self, id: PeekId) {
        self.peeks.finish(id);
        self.waiters(id.refused).notify_waiters();
    }

    /// Waits for a peek to end, at most until `deadline`.
    pub(super) async fn await_peek(&self, clock: &TokioClock, id: PeekId, deadline: Nanos) {
        loop {
            let ended = self.waiters(id.refused).notified();
            if !self.peeks.is_in_flight(clock.now(), id)
                || timeout_at(clock.instant(deadline), ended).await.is_err()
            {
                return;
            }
        }
    }

    fn waiters(&self, key: KeyHash) -> &Notify {
        &self.waiters[usize::try_from(key.low() % (WAIT_LISTS as u64)).unwrap_or(0)]
    }
}

/// Held by the probe. Dropping it wakes the waiting checks; without a call of `finish`, the next one probes instead.
pub(super) struct Probe {
    cache: Arc<SharedNegativeCache>,
    ticket: ProbeTicket,
    is_answered: bool,
}

impl Probe {
    pub(super) fn new(cache: &Arc<SharedNegativeCache>, ticket: ProbeTicket) -> Self {
        Self {
            cache: Arc::clone(cache),
            ticket,
            is_answered: false,
        }
    }

    /// Ends the probe as answered. The work is done by `drop`, which runs when this returns.
    pub(super) fn finish(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        if self.is_answered {
            self.cache.refusals.finish_probe(self.ticket);
        } else {
            self.cache.refusals.cancel_probe(self.ticket);
        }
        self.cache.waiters(self.ticket.key).notify_waiters();
    }
}
