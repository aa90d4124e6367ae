//! The entry node's side: repeats amendments until they are acknowledged.
//!
//! What its owner cannot take any more comes out again, so that it can be sent to the next one. A give-back
//! names a slice of the clock of the boot that charged, which means nothing to another: it comes out as
//! a refund of as much, since the charge has come to the next owner with the other counts. But a permit's
//! number is the same everywhere.
//!
//! Of what was on its way to an owner that is gone nobody knows whether it was done. It comes out too: a crash
//! loses what it did, or it was never there. Only an owner that was cut off one way, and so did it unheard, has
//! then done what another does again. So nothing is sent to an owner that has not answered lately.

use std::collections::VecDeque;

use thiserror::Error;
use tollgate_limit::Nanos;
use tollgate_wire::identity::BootId;

use super::{AMEND_WINDOW, Amendment, Returned};

/// The oldest outstanding amendment is [`AMEND_WINDOW`] numbers back: the owner could not tell it
/// from a repetition any more. Nothing was stored, and what was to be held comes back.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[error("more than {AMEND_WINDOW} amendments are outstanding")]
pub struct QueueFull<H = ()>(pub H);

/// The outstanding amendments towards one owner, each with something that is held as long.
///
/// Invariants: sequence numbers are dense from 0 and never used twice, whatever the owner's boot, so that
/// none is taken for a repetition of another; all outstanding ones lie in one [`AMEND_WINDOW`].
#[derive(Debug)]
pub struct AmendQueue<H = ()> {
    owner: BootId,
    /// The number of the first place, which is taken unless there is none.
    first: u64,
    places: VecDeque<Option<Outstanding<H>>>,
    outstanding: usize,
}

#[derive(Debug)]
struct Outstanding<H> {
    amendment: Amendment,
    sent_at: Option<Nanos>,
    expires: Nanos,
    held: H,
}

impl<H> Outstanding<H> {
    fn returned(self, owner: BootId) -> (Returned, H) {
        let returned = Returned {
            amendment: self.amendment,
            expires: self.expires,
            boot: (!self.amendment.outlives_owner()).then_some(owner),
        };
        (returned, self.held)
    }
}

impl<H> AmendQueue<H> {
    /// Nothing is outstanding towards this boot of the owner.
    #[must_use]
    pub const fn new(owner: BootId) -> Self {
        Self {
            owner,
            first: 0,
            places: VecDeque::new(),
            outstanding: 0,
        }
    }

    /// The owner speaks as this boot. If it is a new one, what was for the old one comes out, for whoever
    /// has its counts.
    pub fn handle_owner(&mut self, owner: BootId) -> Vec<(Returned, H)> {
        if owner == self.owner {
            return Vec::new();
        }
        let returned = self.drain();
        self.owner = owner;
        returned
    }

    /// The owner is gone: all come out, for the next.
    pub fn drain(&mut self) -> Vec<(Returned, H)> {
        let taken = u64::try_from(self.places.len()).unwrap_or(u64::MAX);
        self.first = self.first.saturating_add(taken);
        self.outstanding = 0;
        let places = self.places.drain(..).flatten();
        places.map(|place| place.returned(self.owner)).collect()
    }

    /// The owner does not own the slot (any more): it is not sent again, and comes out for the next.
    pub fn take_back(&mut self, sequence: u64) -> Option<(Returned, H)> {
        let taken = self.take(sequence)?;
        Some(taken.returned(self.owner))
    }

    /// The owner was paused: it has not done it, nor will under this number. It is due under another, an interval from
    /// now: where a charge was made it can be taken back, and before that one has told of it, nowhere else. What
    /// finds no room comes out.
    pub fn renew(&mut self, now: Nanos, sequence: u64) -> Option<(Returned, H)> {
        let (returned, held) = self.take_back(sequence)?;
        match self.push_until(returned.expires, returned.amendment, held) {
            Ok(again) => {
                self.mark_sent(now, again);
                None
            }
            Err(QueueFull(held)) => Some((returned, held)),
        }
    }

    /// The boot of the owner that the amendments are for.
    #[must_use]
    pub const fn owner(&self) -> BootId {
        self.owner
    }

    /// A counter must be changed; that is due at once, and until an instant: as a rule for
    /// [`Amendment::life`] from now, when what it is about has left the counter anyway. Gives its sequence
    /// number. `held` is dropped when the owner has it or it has expired.
    ///
    /// # Errors
    /// [`QueueFull`].
    pub fn push_until(
        &mut self,
        expires: Nanos,
        amendment: Amendment,
        held: H,
    ) -> Result<u64, QueueFull<H>> {
        if self.places.len() >= AMEND_WINDOW {
            return Err(QueueFull(held));
        }
        let Ok(behind) = u64::try_from(self.places.len()) else {
            return Err(QueueFull(held));
        };
        let sequence = self.first.saturating_add(behind);
        self.places.push_back(Some(Outstanding {
            amendment,
            sent_at: None,
            expires,
            held,
        }));
        self.outstanding = self.outstanding.saturating_add(1);
        Ok(sequence)
    }

    /// It is being sent.
    pub fn mark_sent(&mut self, now: Nanos, sequence: u64) {
        let place = self.index_of(sequence);
        let place = place.and_then(|at| self.places.get_mut(at)?.as_mut());
        if let Some(outstanding) = place {
            outstanding.sent_at = Some(now);
        }
    }

    /// The owner has it.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.take(sequence);
    }

    /// Whether the owner has not said yet that it has it.
    #[must_use]
    pub fn is_outstanding(&self, sequence: u64) -> bool {
        let place = self.index_of(sequence).and_then(|at| self.places.get(at));
        place.is_some_and(Option::is_some)
    }

    /// Those to send now: never sent, or sent `retry_interval` ago at least. Each counts as sent when
    /// the iterator has passed it.
    pub fn due(
        &mut self,
        now: Nanos,
        retry_interval: Nanos,
    ) -> impl Iterator<Item = (u64, Amendment)> + use<'_, H> {
        let sequences = self.first..;
        sequences
            .zip(&mut self.places)
            .filter_map(move |(sequence, place)| {
                let outstanding = place.as_mut()?;
                let waits = outstanding
                    .sent_at
                    .is_some_and(|sent_at| now < sent_at.saturating_add(retry_interval));
                if waits {
                    return None;
                }
                outstanding.sent_at = Some(now);
                let amendment = outstanding.amendment.at(now, outstanding.expires);
                Some((sequence, amendment))
            })
    }

    /// Drops those whose window has passed.
    pub fn expire(&mut self, now: Nanos) {
        for place in &mut self.places {
            if place
                .take_if(|outstanding| outstanding.expires <= now)
                .is_some()
            {
                self.outstanding = self.outstanding.saturating_sub(1);
            }
        }
        self.settle();
    }

    /// How many are outstanding.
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
        let index = sequence.checked_sub(self.first)?;
        usize::try_from(index).ok()
    }

    fn take(&mut self, sequence: u64) -> Option<Outstanding<H>> {
        let at = self.index_of(sequence)?;
        let taken = self.places.get_mut(at)?.take()?;
        self.outstanding = self.outstanding.saturating_sub(1);
        self.settle();
        Some(taken)
    }

    fn settle(&mut self) {
        while let Some(None) = self.places.front() {
            self.places.pop_front();
            self.first = self.first.saturating_add(1);
        }
    }
}

impl AmendQueue {
    /// The same for [`Amendment::life`] from now, holding nothing.
    ///
    /// # Errors
    /// [`QueueFull`].
    pub fn push(&mut self, now: Nanos, amendment: Amendment) -> Result<u64, QueueFull> {
        let expires = now.saturating_add(amendment.life());
        self.push_until(expires, amendment, ())
    }
}

#[cfg(test)]
mod tests;
