//! The sliding log and concurrency permits: one timed entry per charge. Usage is the sum of the unexpired entries.
//!
//! The state is `u64` words. Word 0 packs a ring buffer's length (high half) and head index, word 1 is the sum of the
//! costs, and the entries follow. An entry made at `t` counts until just before `t + window`, so no window contains
//! more than the limit. A *permit* is a concurrency limit's entry: it has a unique number, and its window is its TTL.
//!
//! Invariants:
//! - Entries are in order of time.
//! - No entry has a zero cost, so a refunded entry frees its space.
//! - The sum covers all entries, with negative ones counted as zero.
//! - If the ring is full and cannot grow, its two oldest entries become one that expires with the younger. This errs
//!   towards refusing, so a lack of memory cannot reset a limit (P7 in `docs/guarantees.md`).

pub(crate) mod merge;

use crate::{
    algorithm::{admission, sliding_window::to_u64},
    units::{Cost, Nanos, Window},
};

const HEADER_WORDS: usize = 2;
/// An entry's instant, cost and number.
const ENTRY_WORDS: usize = 3;
const MIN_ENTRIES: usize = 3;

pub(crate) const MIN_WORDS: usize = words_for(MIN_ENTRIES);

pub(crate) const fn words_for(entries: usize) -> usize {
    entries
        .saturating_mul(ENTRY_WORDS)
        .saturating_add(HEADER_WORDS)
}

/// A charge or a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    instant: u64,
    /// In two's complement. Negative for another node's refund that was replicated before its charge.
    cost: u64,
    /// The permit's number, or zero in a sliding log.
    number: u64,
}

impl Entry {
    const fn units(&self) -> u64 {
        units_of(self.cost)
    }

    const fn cost_plus(&self, units: u64) -> u64 {
        let sum = self.cost.cast_signed().saturating_add_unsigned(units);
        sum.cast_unsigned()
    }
}

/// The *units* that a signed `cost` counts for: zero if it is negative.
const fn units_of(cost: u64) -> u64 {
    if cost.cast_signed() < 0 { 0 } else { cost }
}

/// A log's usage at one instant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogUsage<'a> {
    ring: Ring<'a>,
    window: Nanos,
    /// The caller's time, from which waits are measured.
    requested: Nanos,
    /// The index of the first unexpired entry.
    first: usize,
    used: u64,
}

impl<'a> LogUsage<'a> {
    /// Reads a log that was last charged at `latest`. If `now` is earlier, expiry uses `latest`.
    pub(crate) fn at(words: &'a [u64], window: Window, latest: Nanos, now: Nanos) -> Self {
        let ring = Ring::of(words);
        let window = window.span();
        let effective = now.max(latest);
        let (mut first, mut used) = (0, ring.sum());
        while let Some(entry) = ring.entry(first)
            && effective.saturating_sub(Nanos::new(entry.instant)) >= window
        {
            used = used.saturating_sub(entry.units());
            first = first.saturating_add(1);
        }
        Self {
            ring,
            window,
            requested: now,
            first,
            used,
        }
    }

    /// Whether the ring is full of unexpired entries.
    pub(crate) fn is_full(&self) -> bool {
        self.first == 0 && self.ring.length() >= self.ring.capacity()
    }

    /// The number of unexpired entries.
    pub(crate) fn live(&self) -> usize {
        self.ring.length().saturating_sub(self.first)
    }

    fn wait_for_end_of(&self, entry: Entry) -> Nanos {
        let end = Nanos::new(entry.instant).saturating_add(self.window);
        end.saturating_sub(self.requested)
    }
}

impl admission::Usage for LogUsage<'_> {
    fn used(&self) -> u64 {
        self.used
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        let mut used = self.used;
        if used <= room {
            return Nanos::ZERO;
        }
        for at in self.first..self.ring.length() {
            let Some(entry) = self.ring.entry(at) else {
                break;
            };
            used = used.saturating_sub(entry.units());
            if used <= room {
                return self.wait_for_end_of(entry);
            }
        }
        self.wait_until_empty()
    }

    fn wait_until_empty(&self) -> Nanos {
        let from_newest = (self.first..self.ring.length()).rev();
        let mut entries = from_newest.filter_map(|at| self.ring.entry(at));
        let last = entries.find(|entry| entry.units() > 0);
        last.map_or(Nanos::ZERO, |entry| self.wait_for_end_of(entry))
    }
}

/// Drops expired entries and appends one, or adds to the last if both are unnumbered and of the same instant. Does not
/// check the limit. Returns the entry's instant.
pub(crate) fn charge(
    words: &mut [u64],
    window: Window,
    latest: &mut Nanos,
    (now, units): (Nanos, u64),
    number: u64,
) -> Nanos {
    let instant = now.max(*latest);
    let usage = LogUsage::at(words, window, *latest, now);
    let (first, used) = (usage.first, usage.used);
    let mut ring = RingMut::of(words);
    ring.drop_first(first, used);
    *latest = instant;
    if number == 0 && ring.add_to_last(instant, units) {
        return instant;
    }
    ring.push(Entry {
        instant: instant.as_nanos(),
        cost: units,
        number,
    });
    instant
}

/// Identifies the entry to refund.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Locator {
    /// A sliding log's entry, by its instant.
    Instant(u64),
    /// A permit, by its number.
    Number(u64),
}

/// Refunds from one entry, down to zero. Returns whether the state changed.
pub(crate) fn refund_at(words: &mut [u64], locator: Locator, cost: Cost) -> bool {
    let mut ring = RingMut::of(words);
    let length = ring.view().length();
    let found = (0..length).find(|at| {
        ring.view().entry(*at).is_some_and(|entry| match locator {
            Locator::Instant(instant) => entry.instant == instant,
            Locator::Number(number) => entry.number == number && number != 0,
        })
    });
    found.is_some_and(|at| ring.take_from(at, cost.units()) > 0)
}

/// Refunds from the oldest unexpired entries first. Returns whether the state changed.
pub(crate) fn refund(
    words: &mut [u64],
    window: Window,
    (latest, now): (Nanos, Nanos),
    cost: Cost,
) -> bool {
    let first = LogUsage::at(words, window, latest, now).first;
    let mut ring = RingMut::of(words);
    let mut remaining = cost.units();
    let (mut at, entries) = (first, ring.view().length());
    for _ in first..entries {
        let before = ring.view().length();
        remaining = remaining.saturating_sub(ring.take_from(at, remaining));
        // If the entry was removed, the next one now has its index.
        at = at.saturating_add(usize::from(ring.view().length() == before));
    }
    remaining < cost.units()
}

/// Copies a log's entries into the larger allocation `longer`, when the ring grows.
pub(crate) fn copy_to(words: &[u64], longer: &mut [u64]) {
    longer.fill(0);
    let mut ring = RingMut::of(longer);
    entries_of(words).for_each(|entry| ring.push(entry));
}

/// All entries of a log, oldest first.
fn entries_of(words: &[u64]) -> impl Iterator<Item = Entry> {
    let ring = Ring::of(words);
    (0..ring.length().min(ring.capacity())).filter_map(move |at| ring.entry(at))
}

#[derive(Clone, Copy, Debug)]
struct Ring<'a> {
    words: &'a [u64],
}

impl<'a> Ring<'a> {
    const fn of(words: &'a [u64]) -> Self {
        Self { words }
    }

    fn capacity(&self) -> usize {
        self.words.len().saturating_sub(HEADER_WORDS) / ENTRY_WORDS
    }

    fn head(&self) -> usize {
        let packed = self.words.first().copied().unwrap_or(0);
        usize::try_from(packed & u64::from(u32::MAX)).unwrap_or(0)
    }

    fn length(&self) -> usize {
        let packed = self.words.first().copied().unwrap_or(0);
        usize::try_from(packed >> u32::BITS).unwrap_or(0)
    }

    fn sum(&self) -> u64 {
        self.words.get(1).copied().unwrap_or(0)
    }

    /// The index of the first word of the entry that is `at` places from the head.
    fn word_index(&self, at: usize) -> usize {
        let ring = self.capacity().max(1);
        let index = self.head().saturating_add(at).checked_rem(ring);
        words_for(index.unwrap_or(0))
    }

    fn entry(&self, at: usize) -> Option<Entry> {
        if at >= self.length() {
            return None;
        }
        let index = self.word_index(at);
        match self.words.get(index..index.saturating_add(ENTRY_WORDS))? {
            [instant, cost, number] => Some(Entry {
                instant: *instant,
                cost: *cost,
                number: *number,
            }),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct RingMut<'a> {
    words: &'a mut [u64],
}

impl<'a> RingMut<'a> {
    const fn of(words: &'a mut [u64]) -> Self {
        Self { words }
    }

    const fn view(&self) -> Ring<'_> {
        Ring::of(self.words)
    }

    /// Drops the oldest entries. `sum` is the cost of the remaining ones.
    fn drop_first(&mut self, dropped: usize, sum: u64) {
        let view = self.view();
        let head = view.head().saturating_add(dropped);
        let head = head.checked_rem(view.capacity().max(1)).unwrap_or(0);
        let length = view.length().saturating_sub(dropped);
        self.set_header((head, length), sum);
    }

    fn set_header(&mut self, (head, length): (usize, usize), sum: u64) {
        if let [packed, total, ..] = self.words {
            *packed = to_u64(length).unbounded_shl(u32::BITS) | to_u64(head);
            *total = sum;
        }
    }

    /// Adds to the last entry if it has the same instant and no number. Returns whether it did.
    fn add_to_last(&mut self, instant: Nanos, units: u64) -> bool {
        let view = self.view();
        let Some(last) = view.length().checked_sub(1) else {
            return false;
        };
        let Some(entry) = view.entry(last) else {
            return false;
        };
        if entry.instant != instant.as_nanos() || entry.number != 0 {
            return false;
        }
        self.set_cost(last, entry.cost_plus(units));
        true
    }

    fn push(&mut self, entry: Entry) {
        if self.view().length() >= self.view().capacity() {
            self.merge_oldest();
        }
        let view = self.view();
        let (head, length) = (view.head(), view.length());
        let sum = view.sum().saturating_add(entry.units());
        self.set(length, entry);
        self.set_header((head, length.saturating_add(1)), sum);
    }

    /// Frees a place by merging the oldest entry into the next one.
    fn merge_oldest(&mut self) {
        let view = self.view();
        let (oldest, next) = (view.entry(0), view.entry(1));
        let units = oldest.map_or(0, |oldest| oldest.units());
        // A negative cost in either entry is discarded, which can only over-count.
        if let Some(next) = next.filter(|_| units > 0) {
            self.set_cost(1, next.units().saturating_add(units));
        }
        let sum = self.view().sum().saturating_sub(units);
        self.drop_first(1, sum);
    }

    /// Refunds up to `units` from an entry and removes it if nothing remains. Returns the units refunded.
    fn take_from(&mut self, at: usize, units: u64) -> u64 {
        let Some(entry) = self.view().entry(at) else {
            return 0;
        };
        let taken = units.min(entry.units());
        self.set_cost(at, entry.cost.wrapping_sub(taken));
        // A negative cost never equals `taken`, so such an entry stays until its charge arrives.
        if taken == entry.cost {
            self.remove(at);
        }
        taken
    }

    /// Removes a zero-cost entry by shifting the older ones, which costs no more than the search that found it.
    fn remove(&mut self, at: usize) {
        for index in (0..at).rev() {
            if let Some(entry) = self.view().entry(index) {
                self.set(index.saturating_add(1), entry);
            }
        }
        let sum = self.view().sum();
        self.drop_first(1, sum);
    }

    fn set(&mut self, at: usize, entry: Entry) {
        let index = self.view().word_index(at);
        let words = self.words.get_mut(index..index.saturating_add(ENTRY_WORDS));
        if let Some([instant, cost, number]) = words {
            (*instant, *cost, *number) = (entry.instant, entry.cost, entry.number);
        }
    }

    fn set_cost(&mut self, at: usize, new_cost: u64) {
        let view = self.view();
        let index = view.word_index(at).saturating_add(1);
        let (head, length, sum) = (view.head(), view.length(), view.sum());
        if let Some(cost) = self.words.get_mut(index) {
            let sum = sum.saturating_sub(units_of(*cost));
            let sum = sum.saturating_add(units_of(new_cost));
            *cost = new_cost;
            self.set_header((head, length), sum);
        }
    }
}

#[cfg(test)]
mod tests;
