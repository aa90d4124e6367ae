//! A node's queue of adjustments (rollbacks, refunds, resets) for one key owner, resent until that owner acknowledges.
//!
//! If the owner restarts, leaves or loses the key, the queue returns the adjustment, and the caller reroutes it. The
//! next owner receives the original charge with the key's other counts, so it can refund that charge.
//!
//! An adjustment in flight to a failed owner may or may not have been applied. It is rerouted anyway,
//! because a crash loses its effect. It is applied twice only if a one-way partition let the request
//! through and dropped the response. Callers therefore send only to owners that responded recently.

use std::collections::VecDeque;

use thiserror::Error;
use tollgate_limit::Nanos;
use tollgate_wire::identity::BootId;

use super::{AMEND_WINDOW, Adjustment, Returned};

/// The oldest outstanding adjustment is [`AMEND_WINDOW`] sequence numbers back, so after one more the
/// owner could no longer deduplicate it. Nothing was queued, and the attached value is returned.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("more than {AMEND_WINDOW} adjustments are outstanding")]
pub struct QueueFull<H = ()>(pub H);

/// The unacknowledged adjustments for one owner. Each carries a value `H`, such as a guard, that lives
/// as long as its entry.
///
/// Sequence numbers count up from 0 without gaps and are never reused, even if the owner restarts, so a
/// new adjustment is never mistaken for a duplicate. All outstanding numbers fit in one [`AMEND_WINDOW`].
#[derive(Debug)]
pub struct AdjustmentQueue<H = ()> {
    owner: BootId,
    /// The sequence number of the front entry, which is never `None`.
    first_sequence: u64,
    entries: VecDeque<Option<Entry<H>>>,
    outstanding: usize,
}

#[derive(Debug)]
struct Entry<H> {
    amendment: Adjustment,
    sent_at: Option<Nanos>,
    expires: Nanos,
    held: H,
}

impl<H> Entry<H> {
    fn returned(self, owner: BootId) -> (Returned, H) {
        let returned = Returned {
            amendment: self.amendment,
            expires: self.expires,
            boot: (!self.amendment.outlives_owner()).then_some(owner),
        };
        (returned, self.held)
    }
}

impl<H> AdjustmentQueue<H> {
    /// An empty queue for one boot of the owner: one run of its process.
    #[must_use]
    pub const fn new(owner: BootId) -> Self {
        Self {
            owner,
            first_sequence: 0,
            entries: VecDeque::new(),
            outstanding: 0,
        }
    }

    /// Records the owner's boot. If the owner has restarted, removes and returns every adjustment for rerouting.
    pub fn handle_owner(&mut self, owner: BootId) -> Vec<(Returned, H)> {
        if owner == self.owner {
            return Vec::new();
        }
        let returned = self.drain();
        self.owner = owner;
        returned
    }

    /// Returns every adjustment for rerouting, because the owner is gone.
    pub fn drain(&mut self) -> Vec<(Returned, H)> {
        let taken = u64::try_from(self.entries.len()).unwrap_or(u64::MAX);
        self.first_sequence = self.first_sequence.saturating_add(taken);
        self.outstanding = 0;
        let entries = self.entries.drain(..).flatten();
        entries.map(|entry| entry.returned(self.owner)).collect()
    }

    /// Removes and returns one adjustment for rerouting, because the owner responded that it does not decide that key.
    pub fn take_back(&mut self, sequence: u64) -> Option<(Returned, H)> {
        let taken = self.take(sequence)?;
        Some(taken.returned(self.owner))
    }

    /// Requeues an adjustment that the owner rejected as too late after a pause. Returns it if the queue is full.
    ///
    /// The owner never applies a rejected number, so the adjustment gets a new one and is due after one retry interval.
    /// It stays with this owner, because no other can undo a charge that has not been replicated yet.
    pub fn renew(&mut self, now: Nanos, sequence: u64) -> Option<(Returned, H)> {
        let (returned, held) = self.take_back(sequence)?;
        match self.push_until(returned.expires, returned.amendment, held) {
            Ok(renewed) => {
                self.mark_sent(now, renewed);
                None
            }
            Err(QueueFull(held)) => Some((returned, held)),
        }
    }

    /// The boot that the queued adjustments are for.
    #[must_use]
    pub const fn owner(&self) -> BootId {
        self.owner
    }

    /// Queues an adjustment, due at once, and returns its sequence number.
    ///
    /// `expires` is normally [`Adjustment::life`] from now. `held` is dropped on acknowledgement or expiry.
    ///
    /// # Errors
    /// [`QueueFull`] if the outstanding numbers already span the owner's window.
    pub fn push_until(
        &mut self,
        expires: Nanos,
        amendment: Adjustment,
        held: H,
    ) -> Result<u64, QueueFull<H>> {
        if self.entries.len() >= AMEND_WINDOW {
            return Err(QueueFull(held));
        }
        let Ok(offset) = u64::try_from(self.entries.len()) else {
            return Err(QueueFull(held));
        };
        let sequence = self.first_sequence.saturating_add(offset);
        self.entries.push_back(Some(Entry {
            amendment,
            sent_at: None,
            expires,
            held,
        }));
        self.outstanding = self.outstanding.saturating_add(1);
        Ok(sequence)
    }

    /// Records that the caller has sent this adjustment itself.
    pub fn mark_sent(&mut self, now: Nanos, sequence: u64) {
        let entry = self.index_of(sequence);
        let entry = entry.and_then(|at| self.entries.get_mut(at)?.as_mut());
        if let Some(outstanding) = entry {
            outstanding.sent_at = Some(now);
        }
    }

    /// Removes an adjustment that the owner has acknowledged.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.take(sequence);
    }

    /// Whether the adjustment is still queued.
    #[must_use]
    pub fn is_outstanding(&self, sequence: u64) -> bool {
        let entry = self.index_of(sequence).and_then(|at| self.entries.get(at));
        entry.is_some_and(Option::is_some)
    }

    /// The adjustments that were never sent, or last sent at least `retry_interval` ago. Each is marked
    /// as sent when the iterator yields it.
    pub fn due(
        &mut self,
        now: Nanos,
        retry_interval: Nanos,
    ) -> impl Iterator<Item = (u64, Adjustment)> + use<'_, H> {
        let sequences = self.first_sequence..;
        sequences
            .zip(&mut self.entries)
            .filter_map(move |(sequence, entry)| {
                let outstanding = entry.as_mut()?;
                let is_recent = outstanding
                    .sent_at
                    .is_some_and(|sent_at| now < sent_at.saturating_add(retry_interval));
                if is_recent {
                    return None;
                }
                outstanding.sent_at = Some(now);
                let amendment = outstanding.amendment.aged_to(now, outstanding.expires);
                Some((sequence, amendment))
            })
    }

    /// Drops expired adjustments.
    pub fn expire(&mut self, now: Nanos) {
        for entry in &mut self.entries {
            if entry
                .take_if(|outstanding| outstanding.expires <= now)
                .is_some()
            {
                self.outstanding = self.outstanding.saturating_sub(1);
            }
        }
        self.trim_front();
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

    fn index_of(&self, sequence: u64) -> Option<usize> {
        let index = sequence.checked_sub(self.first_sequence)?;
        usize::try_from(index).ok()
    }

    fn take(&mut self, sequence: u64) -> Option<Entry<H>> {
        let at = self.index_of(sequence)?;
        let taken = self.entries.get_mut(at)?.take()?;
        self.outstanding = self.outstanding.saturating_sub(1);
        self.trim_front();
        Some(taken)
    }

    fn trim_front(&mut self) {
        while let Some(None) = self.entries.front() {
            self.entries.pop_front();
            self.first_sequence = self.first_sequence.saturating_add(1);
        }
    }
}

impl AdjustmentQueue {
    /// Queues an adjustment for its full [`Adjustment::life`], with no attached value.
    ///
    /// # Errors
    /// [`QueueFull`] if the outstanding numbers already span the owner's window.
    pub fn push(&mut self, now: Nanos, amendment: Adjustment) -> Result<u64, QueueFull> {
        let expires = now.saturating_add(amendment.life());
        self.push_until(expires, amendment, ())
    }
}

#[cfg(test)]
mod tests;
