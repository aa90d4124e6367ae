//! Queues changed counters until the replication task, the *sender*, takes them.
//!
//! A counter is *due* (to be sent by a deadline) or *urgent* (to be sent at once), as [`urgency`] decides. Each shard
//! has an [`Outbox`] with one deadline, set by its oldest write, so one visit sends all its changes. Polling all shards
//! would contend with checks. Instead, an outbox raises [`Signals`], and the sender locks only the shards that have
//! done so.
//!
//! The queues are only hints, since each cell records whether it is unsent. A duplicate entry costs one lookup, and an
//! entry that does not fit causes a scan of the shard.
//!
//! Invariant: a queue has at most one entry for every [`CELLS_PER_ENTRY`] cells, or
//! [`MIN_QUEUE_LIMIT`] entries in a small shard. Beyond that, a scan is no more expensive.

use std::{
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tollgate_limit::{Nanos, SHARD_COUNT};

use super::urgency::{Rounds, Urgency};

/// With this many due keys in each shard, a whole round's changes would leave in a burst that delays checks.
const FULL_BATCH: usize = 8;
const CELLS_PER_ENTRY: usize = 8;
const MIN_QUEUE_LIMIT: usize = 32;
/// A full queue grows by its length divided by this.
const GROWTH_DIVISOR: usize = 4;
const SHARDS_PER_WORD: usize = 64;
const BITSET_WORDS: usize = SHARD_COUNT / SHARDS_PER_WORD;

/// One shard's queues of changed keys. A key is a 128-bit hash, and an entry is its low 64 bits.
#[derive(Debug)]
pub(in crate::store) struct Outbox {
    due: Vec<u64>,
    /// When the oldest write must be sent.
    deadline: Nanos,
    urgent: Vec<u64>,
    /// A key did not fit into `due`, so the shard must be scanned.
    due_overflowed: bool,
    /// The same for `urgent`.
    urgent_overflowed: bool,
    signals: Arc<Signals>,
    /// This shard's number in the signals.
    shard: usize,
}

/// What limits the growth of a queue.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct QueueBounds {
    /// The number of cells in the shard.
    pub(in crate::store) cells: usize,
    /// The unused part of the shard's budget.
    pub(in crate::store) spare_bytes: usize,
}

/// What the sender should export next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// The unsent counters of one key, from either queue.
    Key { hash: u64 },
    /// All urgent counters of the shard.
    ScanUrgent,
    /// All due counters of the shard.
    ScanDue,
}

impl Outbox {
    pub(in crate::store) const fn new(signals: Arc<Signals>, shard: usize) -> Self {
        Self {
            due: Vec::new(),
            deadline: Nanos::ZERO,
            urgent: Vec::new(),
            due_overflowed: false,
            urgent_overflowed: false,
            signals,
            shard,
        }
    }

    /// See [`Store::set_replicated`](crate::Store::set_replicated).
    #[inline]
    pub(in crate::store) fn is_replicated(&self) -> bool {
        self.signals.is_replicated.load(Ordering::Relaxed)
    }

    /// The number of entries in both queues.
    pub(in crate::store) fn len(&self) -> usize {
        self.due.len().saturating_add(self.urgent.len())
    }

    pub(in crate::store) fn bytes(&self) -> usize {
        let due = self.due.capacity().saturating_mul(size_of::<u64>());
        let urgent = self.urgent.capacity().saturating_mul(size_of::<u64>());
        due.saturating_add(urgent)
    }

    /// Whether the queue for `urgency` takes one more entry without growing.
    pub(in crate::store) fn has_room(&self, urgency: Urgency) -> bool {
        let queue = if urgency == Urgency::Urgent {
            &self.urgent
        } else {
            &self.due
        };
        queue.len() < queue.capacity()
    }

    /// Queues a key to be sent by the shard's deadline, which the first such key sets.
    pub(in crate::store) fn push_due(&mut self, now: Nanos, hash: u64, bounds: QueueBounds) {
        if !self.has_due() {
            self.deadline = self.signals.rounds().end(now);
            self.signals.signal_due_at(self.shard, self.deadline);
        }
        self.due_overflowed |= !try_push(&mut self.due, hash, bounds);
        if self.due.len() == FULL_BATCH {
            self.make_due(Rounds::SHORTEST.end(now));
        }
    }

    /// Brings the shard's deadline forward.
    pub(super) fn make_due(&mut self, at: Nanos) {
        if self.has_due() {
            self.deadline = self.deadline.min(at);
            self.signals.signal_due_at(self.shard, self.deadline);
        }
    }

    /// Queues a key to be sent at once.
    pub(in crate::store) fn push_urgent(&mut self, hash: u64, bounds: QueueBounds) {
        let was_empty = self.urgent.is_empty();
        self.urgent_overflowed |= !try_push(&mut self.urgent, hash, bounds);
        if was_empty {
            self.signals.signal_urgent(self.shard);
        }
    }

    /// Takes the next piece of work. Urgent keys come first. The keys in the `due` queue wait for the deadline.
    pub(super) fn pop(&mut self, now: Nanos) -> Option<Work> {
        if std::mem::take(&mut self.urgent_overflowed) {
            self.urgent.clear();
            return Some(Work::ScanUrgent);
        }
        if let Some(hash) = self.urgent.pop() {
            return Some(Work::Key { hash });
        }
        if now < self.deadline {
            return None;
        }
        if std::mem::take(&mut self.due_overflowed) {
            self.due.clear();
            return Some(Work::ScanDue);
        }
        self.due.pop().map(|hash| Work::Key { hash })
    }

    /// Puts back a scan that stopped at the batch limit.
    pub(super) const fn requeue(&mut self, work: Work) {
        match work {
            Work::Key { .. } => {}
            Work::ScanUrgent => self.urgent_overflowed = true,
            Work::ScanDue => self.due_overflowed = true,
        }
    }

    /// Signals the work that remains after a visit, because [`Signals::take_if_ready`] has cleared the shard's signals.
    pub(super) fn signal_remaining(&self) {
        if !self.urgent.is_empty() || self.urgent_overflowed {
            self.signals.signal_urgent(self.shard);
        }
        if self.has_due() {
            self.signals.signal_due_again(self.shard);
        }
    }

    /// Empties both queues and frees their memory.
    pub(in crate::store) fn clear(&mut self) {
        self.due = Vec::new();
        self.urgent = Vec::new();
        self.due_overflowed = false;
        self.urgent_overflowed = false;
    }

    pub(in crate::store) fn trim(&mut self) {
        self.due.shrink_to_fit();
        self.urgent.shrink_to_fit();
    }

    const fn has_due(&self) -> bool {
        !self.due.is_empty() || self.due_overflowed
    }
}

/// Appends to a queue unless that would exceed its bounds. Returns whether it did.
fn try_push(queue: &mut Vec<u64>, hash: u64, bounds: QueueBounds) -> bool {
    let is_full = queue.len() == queue.capacity();
    let growth = if is_full {
        (queue.len() / GROWTH_DIVISOR).max(2)
    } else {
        0
    };
    let fits = queue.len() < (bounds.cells / CELLS_PER_ENTRY).max(MIN_QUEUE_LIMIT)
        && growth.saturating_mul(size_of::<u64>()) <= bounds.spare_bytes;
    if fits {
        queue.reserve_exact(growth);
        queue.push(hash);
    }
    fits
}

/// Tells the sender which shards have counters to send.
#[derive(Debug)]
pub(in crate::store) struct Signals {
    /// Each shard's deadline.
    due_at: [AtomicU64; SHARD_COUNT],
    urgent: ShardSet,
    due: ShardSet,
    any_urgent: AtomicBool,
    /// Relaxed ordering suffices: a full copy takes each shard's lock after setting this, and so does a later write.
    is_replicated: AtomicBool,
    round_nanos: AtomicU64,
}

impl Default for Signals {
    fn default() -> Self {
        Self {
            due_at: [const { AtomicU64::new(0) }; SHARD_COUNT],
            urgent: ShardSet::default(),
            due: ShardSet::default(),
            any_urgent: AtomicBool::new(false),
            is_replicated: AtomicBool::new(true),
            round_nanos: AtomicU64::new(Rounds::within(Nanos::MAX).nanos.get()),
        }
    }
}

impl Signals {
    /// If a shard is urgent or past its deadline, clears its signals and returns true. The caller must then visit it.
    ///
    /// `shard` must come from [`Self::pending`]. Any other shard has a stale deadline, and would seem ready.
    pub(super) fn take_if_ready(&self, now: Nanos, shard: usize) -> bool {
        let has_passed = |at: &AtomicU64| at.load(Ordering::Relaxed) <= now.as_nanos();
        let is_ready = self.urgent.take(shard) || self.due_at.get(shard).is_some_and(has_passed);
        if is_ready {
            self.due.take(shard);
        }
        is_ready
    }

    /// The earliest deadline of the pending shards.
    pub(super) fn next_deadline(&self) -> Option<Nanos> {
        let deadlines = self.pending(0).filter_map(|shard| self.due_at.get(shard));
        deadlines
            .map(|at| Nanos::new(at.load(Ordering::Relaxed)))
            .min()
    }

    pub(super) fn has_urgent(&self) -> bool {
        self.any_urgent.load(Ordering::Relaxed)
    }

    /// Clears and returns the store-wide flag. Call it before visiting the shards, so that a write during the visits
    /// sets the flag again. The flag only makes the sender come sooner: the shards' own bits record what to send.
    pub(super) fn take_any_urgent(&self) -> bool {
        self.any_urgent.swap(false, Ordering::Relaxed)
    }

    pub(super) fn set_replicated(&self, is_replicated: bool) {
        self.is_replicated.store(is_replicated, Ordering::Relaxed);
    }

    pub(super) fn rounds(&self) -> Rounds {
        NonZeroU64::new(self.round_nanos.load(Ordering::Relaxed))
            .map_or(Rounds::SHORTEST, |nanos| Rounds { nanos })
    }

    pub(super) fn set_rounds(&self, rounds: Rounds) {
        self.round_nanos
            .store(rounds.nanos.get(), Ordering::Relaxed);
    }

    pub(super) fn set_any_urgent(&self) {
        self.any_urgent.store(true, Ordering::Relaxed);
    }

    /// The shards that are due or urgent, starting at `first` and wrapping around.
    pub(super) fn pending(&self, first: usize) -> impl Iterator<Item = usize> {
        let mut words = [0; BITSET_WORDS];
        for (word, (due, urgent)) in words.iter_mut().zip(self.due.0.iter().zip(&self.urgent.0)) {
            *word = due.load(Ordering::Relaxed) | urgent.load(Ordering::Relaxed);
        }
        // Yields the set bits of the snapshot in ascending order: `word & (word - 1)` clears the lowest.
        let mut index: usize = 0;
        let shards = std::iter::from_fn(move || {
            while *words.get(index)? == 0 {
                index = index.checked_add(1)?;
            }
            let word = words.get_mut(index)?;
            let bit = usize::try_from(word.trailing_zeros()).ok()?;
            *word &= word.wrapping_sub(1);
            index.checked_mul(SHARDS_PER_WORD)?.checked_add(bit)
        });
        let before = shards.clone().take_while(move |shard| *shard < first);
        shards.skip_while(move |shard| *shard < first).chain(before)
    }

    fn signal_due_at(&self, shard: usize, at: Nanos) {
        if let Some(due_at) = self.due_at.get(shard) {
            due_at.store(at.as_nanos(), Ordering::Relaxed);
        }
        self.signal_due_again(shard);
    }

    /// Signals a shard as due again, with its previous deadline.
    fn signal_due_again(&self, shard: usize) {
        self.due.set(shard);
    }

    fn signal_urgent(&self, shard: usize) {
        self.urgent.set(shard);
        self.set_any_urgent();
    }
}

/// An atomic bit for each shard. A thread that changes a counter sets the bit under the shard's lock, and the sender
/// clears it before taking that lock, so it misses no write.
#[derive(Debug, Default)]
struct ShardSet([AtomicU64; BITSET_WORDS]);

impl ShardSet {
    fn set(&self, shard: usize) {
        if let Some(word) = self.0.get(shard / SHARDS_PER_WORD) {
            word.fetch_or(Self::bit(shard), Ordering::Relaxed);
        }
    }

    /// Clears a shard's bit, and returns whether it was set.
    fn take(&self, shard: usize) -> bool {
        let bit = Self::bit(shard);
        let Some(word) = self.0.get(shard / SHARDS_PER_WORD) else {
            return false;
        };
        word.load(Ordering::Relaxed) & bit != 0
            && word.fetch_and(!bit, Ordering::Relaxed) & bit != 0
    }

    fn bit(shard: usize) -> u64 {
        1_u64.unbounded_shl(u32::try_from(shard % SHARDS_PER_WORD).unwrap_or(0))
    }
}
