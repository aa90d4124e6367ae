//! Tells the replication task, the *sender*, which shards have changed counters to send.
//!
//! A store has many *shards*, each behind its own lock. Polling them all would contend with checks. Instead, a shard
//! signals that it is *due* (to be sent by a deadline) or *urgent* (to be sent at once), and only those are locked.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::{store::SHARD_COUNT, units::Nanos};

const SHARDS_PER_WORD: usize = 64;
const BITSET_WORDS: usize = SHARD_COUNT / SHARDS_PER_WORD;

#[derive(Debug)]
pub(in crate::store) struct Signals {
    /// Each shard's deadline.
    due_at: [AtomicU64; SHARD_COUNT],
    urgent: ShardSet,
    due: ShardSet,
    /// Whether any shard may be urgent.
    any_urgent: AtomicBool,
}

impl Default for Signals {
    fn default() -> Self {
        Self {
            due_at: [const { AtomicU64::new(0) }; SHARD_COUNT],
            urgent: ShardSet::default(),
            due: ShardSet::default(),
            any_urgent: AtomicBool::new(false),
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

    /// Signals a shard as due, with the deadline `at`.
    pub(super) fn signal_due_at(&self, shard: usize, at: Nanos) {
        if let Some(due_at) = self.due_at.get(shard) {
            due_at.store(at.as_nanos(), Ordering::Relaxed);
        }
        self.signal_due_again(shard);
    }

    /// Signals a shard as due again, with its previous deadline.
    pub(super) fn signal_due_again(&self, shard: usize) {
        self.due.set(shard);
    }

    pub(super) fn signal_urgent(&self, shard: usize) {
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
