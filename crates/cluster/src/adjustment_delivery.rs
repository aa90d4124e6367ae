//! Delivers an adjustment to a key's owner once, by means of sequence numbers.
//!
//! The sender's [`AdjustmentQueue`] resends each adjustment until the owner acknowledges it. The owner's
//! [`AdjustmentWindow`] remembers the outcome of the sender's last [`ADJUSTMENT_WINDOW`] numbers. A duplicate gets the
//! original's response. An older number is acknowledged but never applied.
//!
//! If the owner restarts, leaves or loses the key, the queue hands the adjustment back for the caller to reroute. The
//! next owner receives the original charge with the key's other counts, so it can refund that charge once the charge
//! has been replicated.
//!
//! An adjustment in flight to a failed owner is rerouted too: even if that owner applied it, the
//! crash has lost the effect. If the owner is in fact alive and only its responses are lost, the
//! adjustment is applied twice. To make that rare, callers send only to responsive owners. Dropping such
//! adjustments instead would prevent repeats, but lose refunds at every crash.

use std::collections::BTreeMap;

use thiserror::Error;
use tollgate_limit::Nanos;
use tollgate_wire::identity::BootId;

use crate::adjustment::{Adjustment, AdjustmentEnvelope};

/// A new adjustment would push the oldest unacknowledged one out of the owner's deduplication window of
/// [`ADJUSTMENT_WINDOW`] sequence numbers. Nothing was queued, and the attached value is returned.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("more than {ADJUSTMENT_WINDOW} adjustments are outstanding")]
pub struct QueueFull<H = ()>(pub H);

/// The unacknowledged adjustments for one owner. Each carries a value `H`, such as a guard, that lives
/// as long as its entry.
///
/// Sequence numbers count up from 0 without gaps and are never reused, even if the owner restarts, so a
/// new adjustment is never mistaken for a duplicate. All outstanding numbers fit in one [`ADJUSTMENT_WINDOW`].
#[derive(Debug)]
pub struct AdjustmentQueue<H = ()> {
    owner: BootId,
    next_sequence: u64,
    entries: BTreeMap<u64, Entry<H>>,
    /// The length of `entries`, which a `const fn` cannot ask for.
    outstanding: usize,
}

#[derive(Debug)]
struct Entry<H> {
    adjustment: Adjustment,
    sent_at: Option<Nanos>,
    expires: Nanos,
    attached: H,
}

impl<H> Entry<H> {
    fn into_envelope(self, owner: BootId) -> (AdjustmentEnvelope, H) {
        let envelope = AdjustmentEnvelope {
            adjustment: self.adjustment,
            expires: self.expires,
            // Some rollbacks identify their charge by a time slice on this owner's monotonic clock,
            // which means nothing to another process.
            boot: (!self.adjustment.suits_any_owner()).then_some(owner),
        };
        (envelope, self.attached)
    }
}

impl<H> AdjustmentQueue<H> {
    /// An empty queue for one boot of the owner.
    #[must_use]
    pub const fn new(owner: BootId) -> Self {
        Self {
            owner,
            next_sequence: 0,
            entries: BTreeMap::new(),
            outstanding: 0,
        }
    }

    /// Records the owner's boot. If the owner has restarted, removes and returns every adjustment for rerouting.
    pub fn set_target_boot(&mut self, owner: BootId) -> Vec<(AdjustmentEnvelope, H)> {
        if owner == self.owner {
            return Vec::new();
        }
        let undelivered = self.drain();
        self.owner = owner;
        undelivered
    }

    /// Returns every adjustment for rerouting, because the owner is gone.
    pub fn drain(&mut self) -> Vec<(AdjustmentEnvelope, H)> {
        self.outstanding = 0;
        let entries = std::mem::take(&mut self.entries).into_values();
        entries
            .map(|entry| entry.into_envelope(self.owner))
            .collect()
    }

    /// Removes and returns one adjustment for rerouting, because the owner responded that it does not decide that key.
    pub fn remove(&mut self, sequence: u64) -> Option<(AdjustmentEnvelope, H)> {
        let taken = self.entries.remove(&sequence)?;
        self.outstanding = self.entries.len();
        Some(taken.into_envelope(self.owner))
    }

    /// Requeues an adjustment that the owner rejected as `TooLate`, because it may have waited through a pause of the
    /// owner's process. Returns it for rerouting if the queue is full.
    ///
    /// The owner never applies a rejected number, so the adjustment gets a new one and is due after one retry interval.
    /// It stays with this owner, because no other can undo a charge that has not been replicated yet.
    pub fn requeue(&mut self, now: Nanos, sequence: u64) -> Option<(AdjustmentEnvelope, H)> {
        let (envelope, attached) = self.remove(sequence)?;
        match self.push_until(envelope.expires, envelope.adjustment(), attached) {
            Ok(new_sequence) => {
                // Nothing is sent yet. Marking it as sent delays it by one retry interval.
                self.mark_sent(now, new_sequence);
                None
            }
            Err(QueueFull(attached)) => Some((envelope, attached)),
        }
    }

    /// The boot that the queued adjustments are for.
    #[must_use]
    pub const fn target_boot(&self) -> BootId {
        self.owner
    }

    /// Queues an adjustment, due at once, and returns its sequence number.
    ///
    /// `expires` is normally [`Adjustment::lifetime`] from now. `attached` is dropped on acknowledgement or expiry.
    ///
    /// # Errors
    /// [`QueueFull`] if the outstanding numbers already span the owner's window.
    pub fn push_until(
        &mut self,
        expires: Nanos,
        adjustment: Adjustment,
        attached: H,
    ) -> Result<u64, QueueFull<H>> {
        let sequence = self.next_sequence;
        let oldest = self.entries.keys().next();
        // `WINDOW` is `ADJUSTMENT_WINDOW` as a `u64`.
        if oldest.is_some_and(|oldest| sequence.saturating_sub(*oldest) >= WINDOW) {
            return Err(QueueFull(attached));
        }
        let entry = Entry {
            adjustment,
            sent_at: None,
            expires,
            attached,
        };
        self.entries.insert(sequence, entry);
        self.next_sequence = sequence.saturating_add(1);
        self.outstanding = self.entries.len();
        Ok(sequence)
    }

    /// Records that the caller has sent this adjustment itself.
    pub fn mark_sent(&mut self, now: Nanos, sequence: u64) {
        if let Some(entry) = self.entries.get_mut(&sequence) {
            entry.sent_at = Some(now);
        }
    }

    /// Removes an adjustment that the owner has acknowledged.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.remove(sequence);
    }

    /// Whether the adjustment is still queued.
    #[must_use]
    pub fn is_outstanding(&self, sequence: u64) -> bool {
        self.entries.contains_key(&sequence)
    }

    /// The adjustments that were never sent, or last sent at least `retry_interval` ago. Each is marked
    /// as sent when the iterator yields it.
    pub fn due(
        &mut self,
        now: Nanos,
        retry_interval: Nanos,
    ) -> impl Iterator<Item = (u64, Adjustment)> + use<'_, H> {
        let is_due = move |sent_at: Nanos| now >= sent_at.saturating_add(retry_interval);
        let entries = self.entries.iter_mut();
        let due = entries.filter(move |(_, entry)| entry.sent_at.is_none_or(is_due));
        due.map(move |(sequence, entry)| {
            entry.sent_at = Some(now);
            (
                *sequence,
                entry.adjustment.with_current_age(now, entry.expires),
            )
        })
    }

    /// Drops expired adjustments.
    pub fn expire(&mut self, now: Nanos) {
        self.entries.retain(|_, entry| now < entry.expires);
        self.outstanding = self.entries.len();
    }

    /// The number of outstanding adjustments.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.outstanding
    }

    /// Whether nothing is outstanding.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.outstanding == 0
    }
}

impl AdjustmentQueue {
    /// Queues an adjustment for its full [`Adjustment::lifetime`], with no attached value.
    ///
    /// # Errors
    /// [`QueueFull`] if the outstanding numbers already span the owner's window.
    pub fn push(&mut self, now: Nanos, adjustment: Adjustment) -> Result<u64, QueueFull> {
        let expires = now.saturating_add(adjustment.lifetime());
        self.push_until(expires, adjustment, ())
    }
}

/// How many recent sequence numbers the owner can deduplicate.
pub const ADJUSTMENT_WINDOW: usize = 1_024;

/// [`ADJUSTMENT_WINDOW`] in the type of sequence numbers.
const WINDOW: u64 = 1_024;

/// What the owner does with an adjustment. All but `Refused` are acknowledged, so the sender stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// Not seen before: apply it.
    Fresh,
    /// Already applied: change nothing.
    Repeated,
    /// Rejected now or earlier: change nothing and reject it again. It must never be applied later,
    /// because the sender reroutes a rejected adjustment.
    Refused,
    /// Older than the window, so possibly applied: change nothing.
    TooOld,
}

/// The sequence numbers seen from one sender, as a sliding window like the anti-replay window of DTLS.
///
/// INV-GIVEN-BACK-ONCE: in any order of arrival, a sequence number is `Fresh` at most once, and never
/// after it was `Refused`.
#[derive(Clone, Debug)]
pub struct AdjustmentWindow {
    /// One above the highest number seen.
    next: u64,
    /// For each `n` of the `WINDOW` numbers below `next`, at `n % WINDOW`: what became of it.
    states: [State; ADJUSTMENT_WINDOW],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Unseen,
    Applied,
    Refused,
}

impl AdjustmentWindow {
    /// An empty window.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            next: 0,
            states: [State::Unseen; ADJUSTMENT_WINDOW],
        }
    }

    /// Records an adjustment that this node can apply.
    pub fn accept(&mut self, sequence: u64) -> Acceptance {
        self.record(sequence, State::Applied)
    }

    /// Records an adjustment that this node cannot apply, such as one for a key that it does not decide.
    pub fn refuse(&mut self, sequence: u64) -> Acceptance {
        self.record(sequence, State::Refused)
    }

    /// Marks an accepted adjustment as refused, because applying it failed.
    pub fn mark_refused(&mut self, sequence: u64) {
        if let Some(state) = self.state_of(sequence) {
            *state = State::Refused;
        }
    }

    /// Gives a new number the state `if_unseen`. A known number keeps its state.
    fn record(&mut self, sequence: u64, if_unseen: State) -> Acceptance {
        // `self.next` cannot advance past `u64::MAX`, so that number cannot be tracked.
        if sequence < self.next.saturating_sub(WINDOW) || sequence == u64::MAX {
            return Acceptance::TooOld;
        }
        self.advance_to(sequence);
        let Some(state) = self.state_of(sequence) else {
            return Acceptance::TooOld;
        };
        let before = *state;
        if before == State::Unseen {
            *state = if_unseen;
        }
        match before {
            State::Unseen if if_unseen == State::Applied => Acceptance::Fresh,
            State::Unseen | State::Refused => Acceptance::Refused,
            State::Applied => Acceptance::Repeated,
        }
    }

    /// Slides the window forward, if necessary, to include `sequence`. Resets the entries that it reuses.
    fn advance_to(&mut self, sequence: u64) {
        for new in self.next.max(sequence.saturating_sub(WINDOW))..=sequence {
            if let Some(state) = self.state_of(new) {
                *state = State::Unseen;
            }
        }
        self.next = self.next.max(sequence.saturating_add(1));
    }

    fn state_of(&mut self, sequence: u64) -> Option<&mut State> {
        let index = usize::try_from(sequence % WINDOW).ok()?;
        self.states.get_mut(index)
    }
}

impl Default for AdjustmentWindow {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests;
