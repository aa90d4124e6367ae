//! What of a shard is to be sent: the counters that were written, and those that are sent at once.
//! When the oldest write is due, all are sent, so that one visit to the shard serves many counters.
//!
//! Names keys by their low half; a cell says itself how much of it is unsent, so that a name too many costs a
//! look and a forgotten one nothing but a scan. Knows nothing of cells or locks. Invariant: each list is at most
//! one in [`LIST_SHARE`] of the cells; above that the shard is scanned instead, which then costs no more.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use crate::store::{SEND_AFTER, SHARD_COUNT, cell::Urge};
use crate::units::Nanos;

/// Deadlines are rounded down to a multiple of this, so that many shards share one packet.
const DEADLINE_STEP_NANOS: u64 = 25_000_000;
/// A list names at most one in so many cells.
const LIST_SHARE: usize = 8;
/// The least that a list has room for.
const MIN_LIST: usize = 32;
/// A list grows by one in so many of its entries.
const GROWTH_SHARE: usize = 4;
/// Shards in a word of signals.
const BITS: usize = 64;
const WORDS: usize = SHARD_COUNT / BITS;

/// The lists of a shard.
#[derive(Debug, Default)]
pub(in crate::store) struct Outbox {
    due: Vec<u64>,
    /// When the oldest write must be sent.
    due_at: Nanos,
    urgent: Vec<u64>,
    /// Whether counters are due that the list had no room for.
    is_due_overfull: bool,
    /// Whether counters are urgent that the list had no room for.
    is_urgent_overfull: bool,
    /// Of the store: `None` of a shard alone.
    signals: Option<(Arc<Signals>, usize)>,
}

/// What is to be looked at next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Look {
    /// The counters of that low half of a key.
    Named(u64),
    /// All that is urgent.
    Urgent,
    /// All that is unsent.
    All,
}

impl Outbox {
    /// That of the shard of that number.
    pub(in crate::store) fn new(signals: Arc<Signals>, shard: usize) -> Self {
        Self {
            signals: Some((signals, shard)),
            ..Self::default()
        }
    }

    /// Bytes allocated.
    pub(in crate::store) fn bytes(&self) -> usize {
        let due = self.due.capacity().saturating_mul(size_of::<u64>());
        let urgent = self.urgent.capacity().saturating_mul(size_of::<u64>());
        due.saturating_add(urgent)
    }

    /// Whether the list for that urge takes one more without growing.
    pub(in crate::store) fn has_room(&self, urge: Urge) -> bool {
        let list = if urge == Urge::Urgent {
            &self.urgent
        } else {
            &self.due
        };
        list.len() < list.capacity()
    }

    const fn has_due(&self) -> bool {
        !self.due.is_empty() || self.is_due_overfull
    }

    /// Counters named.
    pub(in crate::store) fn len(&self) -> usize {
        self.due.len().saturating_add(self.urgent.len())
    }

    /// Notes a counter that is sent after a while; `cells` and `affordable` bound the list.
    pub(in crate::store) fn push_due(
        &mut self,
        now: Nanos,
        low: u64,
        (cells, affordable): (usize, usize),
    ) {
        if !self.has_due() {
            let past_step = Nanos::new(now.as_nanos() % DEADLINE_STEP_NANOS);
            self.due_at = now.saturating_sub(past_step).saturating_add(SEND_AFTER);
            if let Some((signals, shard)) = &self.signals {
                signals.raise_due(*shard, self.due_at);
            }
        }
        self.is_due_overfull |= !try_push(&mut self.due, low, cells, affordable);
    }

    /// Notes a counter that is sent at once.
    pub(in crate::store) fn push_urgent(&mut self, low: u64, (cells, affordable): (usize, usize)) {
        let before = self.urgent.len();
        self.is_urgent_overfull |= !try_push(&mut self.urgent, low, cells, affordable);
        if before == 0
            && let Some((signals, shard)) = &self.signals
        {
            signals.raise_urgent(*shard);
        }
    }

    /// Takes the next to look at: the urgent first, then what is old enough.
    pub(in crate::store) fn pop(&mut self, now: Nanos) -> Option<Look> {
        if self.is_urgent_overfull {
            self.is_urgent_overfull = false;
            self.urgent.clear();
            return Some(Look::Urgent);
        }
        if let Some(low) = self.urgent.pop() {
            return Some(Look::Named(low));
        }
        if now < self.due_at {
            return None;
        }
        if std::mem::take(&mut self.is_due_overfull) {
            self.due.clear();
            return Some(Look::All);
        }
        self.due.pop().map(Look::Named)
    }

    /// Puts back what could not be looked at to the end.
    pub(in crate::store) const fn put_back(&mut self, look: Look) {
        match look {
            Look::Named(_) => {}
            Look::Urgent => self.is_urgent_overfull = true,
            Look::All => self.is_due_overfull = true,
        }
    }

    /// Tells the store what is left. Whether something is.
    pub(in crate::store) fn signal(&self) -> bool {
        let is_urgent = !self.urgent.is_empty() || self.is_urgent_overfull;
        let is_due = self.has_due();
        if let Some((signals, shard)) = &self.signals {
            if is_urgent {
                signals.raise_urgent(*shard);
            }
            if is_due {
                signals.due.raise(*shard);
            }
        }
        is_urgent || is_due
    }

    /// Forgets all names and gives the memory back.
    pub(in crate::store) fn clear(&mut self) {
        self.due = Vec::new();
        self.urgent = Vec::new();
        self.is_due_overfull = false;
        self.is_urgent_overfull = false;
    }

    /// Gives back memory that no name uses.
    pub(in crate::store) fn trim(&mut self) {
        self.due.shrink_to_fit();
        self.urgent.shrink_to_fit();
    }
}

/// Appends to a list unless that would exceed its share of the cells or `affordable` more bytes.
fn try_push(list: &mut Vec<u64>, low: u64, cells: usize, affordable: usize) -> bool {
    let is_full = list.len() == list.capacity();
    let more = if is_full {
        (list.len() / GROWTH_SHARE).max(2)
    } else {
        0
    };
    let fits = list.len() < (cells / LIST_SHARE).max(MIN_LIST)
        && more.saturating_mul(size_of::<u64>()) <= affordable;
    if fits {
        list.reserve_exact(more);
        list.push(low);
    }
    fits
}

/// Which shards have something to send: one look for all of them.
#[derive(Debug)]
pub(in crate::store) struct Signals {
    /// Each shard's deadline, to be read without its lock.
    due_at: [AtomicU64; SHARD_COUNT],
    urgent: Bits,
    due: Bits,
    is_urgent: AtomicBool,
}

impl Default for Signals {
    fn default() -> Self {
        Self {
            due_at: [const { AtomicU64::new(0) }; SHARD_COUNT],
            urgent: Bits::default(),
            due: Bits::default(),
            is_urgent: AtomicBool::new(false),
        }
    }
}

impl Signals {
    /// Takes a shard's signals if it has something to send now.
    pub(in crate::store) fn take(&self, now: Nanos, shard: usize) -> bool {
        let is_due = |at: &AtomicU64| at.load(Ordering::Relaxed) <= now.as_nanos();
        let is_ready = self.urgent.take(shard) || self.due_at.get(shard).is_some_and(is_due);
        if is_ready {
            self.due.take(shard);
        }
        is_ready
    }

    /// The earliest deadline of the pending shards.
    pub(in crate::store) fn next_deadline(&self) -> Option<Nanos> {
        let deadlines = self.pending(0).filter_map(|shard| self.due_at.get(shard));
        deadlines
            .map(|at| Nanos::new(at.load(Ordering::Relaxed)))
            .min()
    }

    /// Whether a shard has something that is sent at once.
    pub(in crate::store) fn has_urgent(&self) -> bool {
        self.is_urgent.load(Ordering::Relaxed)
    }

    /// Takes that: the shards that have it are to be taken after.
    pub(in crate::store) fn take_urgent(&self) -> bool {
        self.is_urgent.swap(false, Ordering::Relaxed)
    }

    /// Says that a shard may have something that is sent at once.
    pub(in crate::store) fn set_urgent(&self) {
        self.is_urgent.store(true, Ordering::Relaxed);
    }

    /// The shards that are due or urgent, starting at `first` and wrapping around.
    pub(in crate::store) fn pending(&self, first: usize) -> impl Iterator<Item = usize> {
        let mut words = [0; WORDS];
        for (word, (due, urgent)) in words.iter_mut().zip(self.due.0.iter().zip(&self.urgent.0)) {
            *word = due.load(Ordering::Relaxed) | urgent.load(Ordering::Relaxed);
        }
        let mut at: usize = 0;
        let shards = std::iter::from_fn(move || {
            while *words.get(at)? == 0 {
                at = at.checked_add(1)?;
            }
            let word = words.get_mut(at)?;
            let bit = usize::try_from(word.trailing_zeros()).ok()?;
            *word &= word.wrapping_sub(1);
            at.checked_mul(BITS)?.checked_add(bit)
        });
        let before = shards.clone().take_while(move |shard| *shard < first);
        shards.skip_while(move |shard| *shard < first).chain(before)
    }

    fn raise_due(&self, shard: usize, at: Nanos) {
        if let Some(due_at) = self.due_at.get(shard) {
            due_at.store(at.as_nanos(), Ordering::Relaxed);
        }
        self.due.raise(shard);
    }

    fn raise_urgent(&self, shard: usize) {
        self.urgent.raise(shard);
        self.set_urgent();
    }
}

/// One bit for each shard. It is set under the shard's lock and taken before it, so that none is missed.
#[derive(Debug, Default)]
pub(in crate::store) struct Bits([AtomicU64; WORDS]);

impl Bits {
    pub(in crate::store) fn raise(&self, shard: usize) {
        let bit = 1_u64.unbounded_shl(u32::try_from(shard % BITS).unwrap_or(0));
        if let Some(word) = self.0.get(shard / BITS) {
            word.fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// Takes the bit of a shard.
    pub(in crate::store) fn take(&self, shard: usize) -> bool {
        let bit = 1_u64.unbounded_shl(u32::try_from(shard % BITS).unwrap_or(0));
        let Some(word) = self.0.get(shard / BITS) else {
            return false;
        };
        word.load(Ordering::Relaxed) & bit != 0
            && word.fetch_and(!bit, Ordering::Relaxed) & bit != 0
    }
}
