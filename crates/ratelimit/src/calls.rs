//! The calls in flight, in a ring buffer indexed by request id.
//!
//! All calls have the same timeout, so the oldest id expires first. The ring therefore both routes responses
//! and gives the next deadline. Ids are consecutive and never reused, and each completes at most once.

use std::collections::VecDeque;

use tokio::time::Instant;

#[cfg(test)]
mod tests;

/// The ring spans up to this many times `max` ids, so that one slow response does not block later calls.
const SPAN_PER_CALL: usize = 16;

#[derive(Debug)]
pub(crate) struct Call<R> {
    pub(crate) sent: Instant,
    pub(crate) due: Instant,
    pub(crate) reply: R,
}

/// The result of looking up a response's id.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Taken<R> {
    Call(R),
    /// The call has already completed or timed out.
    Late,
    /// The id was never issued.
    Unknown,
}

#[derive(Debug)]
pub(crate) struct Calls<R> {
    first: u64,
    ring: VecDeque<Option<Call<R>>>,
    live: usize,
    max: usize,
}

impl<R> Calls<R> {
    pub(crate) const fn new(max: usize) -> Self {
        Self {
            first: 1,
            ring: VecDeque::new(),
            live: 0,
            max,
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.live
    }

    /// The id of the next call, if there is room for it.
    pub(crate) fn next_id(&self) -> Option<u64> {
        let span = self.ring.len();
        let room = self.live < self.max && span < self.max.saturating_mul(SPAN_PER_CALL);
        room.then(|| self.first.saturating_add(as_id(span)))
    }

    /// Adds a call under [`next_id`](Self::next_id). Its deadline must not precede those of earlier calls.
    pub(crate) fn push(&mut self, call: Call<R>) {
        self.ring.push_back(Some(call));
        self.live = self.live.saturating_add(1);
    }

    pub(crate) fn take(&mut self, id: u64) -> Taken<R> {
        let Some(place) = id.checked_sub(self.first) else {
            return if id == 0 { Taken::Unknown } else { Taken::Late };
        };
        let place = usize::try_from(place).unwrap_or(usize::MAX);
        let Some(slot) = self.ring.get_mut(place) else {
            return Taken::Unknown;
        };
        let Some(call) = slot.take() else {
            return Taken::Late;
        };
        self.live = self.live.saturating_sub(1);
        self.trim();
        Taken::Call(call.reply)
    }

    pub(crate) fn oldest(&self) -> Option<&Call<R>> {
        self.ring.front()?.as_ref()
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.oldest().map(|call| call.due)
    }

    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<Call<R>> {
        if self.next_due()? > now {
            return None;
        }
        self.pop()
    }

    /// Removes the oldest call.
    pub(crate) fn pop(&mut self) -> Option<Call<R>> {
        let call = self.ring.pop_front()??;
        self.first = self.first.saturating_add(1);
        self.live = self.live.saturating_sub(1);
        self.trim();
        Some(call)
    }

    /// Drops completed calls from the front of the ring.
    fn trim(&mut self) {
        while let Some(None) = self.ring.front() {
            self.ring.pop_front();
            self.first = self.first.saturating_add(1);
        }
    }
}

fn as_id(span: usize) -> u64 {
    u64::try_from(span).unwrap_or(u64::MAX)
}
