//! Sums each key's usage between two writes, within a memory budget.

use std::{
    array, fmt, mem,
    sync::atomic::{AtomicUsize, Ordering},
};

use hashbrown::HashTable;
use parking_lot::Mutex;
use tollgate_limit::{Cost, DecidedBy, KeyHash, LimitDecision};

use super::{SHARDS, shard_of};

/// Above this, the writer empties the meter before its interval ends.
const HIGH_BYTES: usize = 24 << 20;
/// Above this, the usage of further keys is dropped. It includes the entries that are being written.
const MAX_BYTES: usize = 64 << 20;
/// An entry's share of a table that has just grown.
const ENTRY_BYTES: usize = (size_of::<Sum>() + 1) * 16 / 7 + size_of::<(KeyHash, Box<str>)>() * 2;

#[derive(Debug)]
pub(super) struct Meter {
    shards: [Shard; SHARDS],
    bytes: AtomicUsize,
}

/// One table for each kind of [`Record`]. The alignment keeps two locks out of one cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Shard(Mutex<[Table; 2]>);

/// Cache misses dominate the cost of metering, so the labels, which checks never read, are stored separately.
#[derive(Debug, Default)]
struct Table {
    sums: HashTable<Sum>,
    labels: Vec<(KeyHash, Box<str>)>,
}

/// The alignment keeps a sum within one cache line.
#[derive(Debug)]
#[repr(align(32))]
struct Sum {
    key: KeyHash,
    counts: Counts,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Record {
    Checks,
    /// Refunds and settlements, whose attributes are unknown.
    Corrections,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) key: KeyHash,
    pub(super) counts: Counts,
    pub(super) label: Box<str>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    pub(super) units: i64,
    pub(super) refused: u32,
    /// Checks that were admitted without a charge to any counter.
    pub(super) uncounted: u32,
}

/// What an addition found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fill {
    Low,
    /// The writer should empty the meter.
    High,
    /// The counts were not added.
    Overflowed,
}

impl Meter {
    pub(super) fn new() -> Self {
        Self {
            shards: array::from_fn(|_| Shard::default()),
            bytes: AtomicUsize::new(0),
        }
    }

    /// `label` is called only for a key's first counts since the last [`take`](Self::take).
    #[inline]
    pub(super) fn add(
        &self,
        record: Record,
        key: KeyHash,
        counts: Counts,
        label: impl FnOnce() -> String,
    ) -> Fill {
        let table = &mut self.shards[shard_of(key)].0.lock()[record as usize];
        let Some(sum) = table.counts_mut(key) else {
            let label = label().as_str().into();
            return self.insert(table, Entry { key, counts, label });
        };
        sum.units = sum.units.saturating_add(counts.units);
        sum.refused = sum.refused.saturating_add(counts.refused);
        sum.uncounted = sum.uncounted.saturating_add(counts.uncounted);
        Fill::Low
    }

    #[cold]
    fn insert(&self, table: &mut Table, entry: Entry) -> Fill {
        if self.bytes.load(Ordering::Relaxed) + entry.bytes() > MAX_BYTES {
            return Fill::Overflowed;
        }
        self.bytes.fetch_add(entry.bytes(), Ordering::Relaxed);
        table.insert(entry);
        if self.is_high() {
            Fill::High
        } else {
            Fill::Low
        }
    }

    pub(super) fn is_high(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > HIGH_BYTES
    }

    /// Empties the meter at once. An entry counts against the budget until the iterator yields it.
    pub(super) fn take(&self) -> impl Iterator<Item = Entry> {
        let tables = self
            .shards
            .iter()
            .flat_map(|it| mem::take(&mut *it.0.lock()));
        Vec::from_iter(tables)
            .into_iter()
            .flat_map(Table::into_entries)
            .inspect(|entry| {
                self.bytes.fetch_sub(entry.bytes(), Ordering::Relaxed);
            })
    }
}

impl Table {
    #[inline]
    fn counts_mut(&mut self, key: KeyHash) -> Option<&mut Counts> {
        let sum = self.sums.find_mut(key.low(), |it| it.key == key)?;
        Some(&mut sum.counts)
    }

    fn insert(&mut self, Entry { key, counts, label }: Entry) {
        self.sums
            .insert_unique(key.low(), Sum { key, counts }, |it| it.key.low());
        self.labels.push((key, label));
    }

    fn into_entries(mut self) -> impl Iterator<Item = Entry> {
        let labels = mem::take(&mut self.labels);
        labels.into_iter().filter_map(move |(key, label)| {
            let counts = *self.counts_mut(key)?;
            Some(Entry { key, counts, label })
        })
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        ENTRY_BYTES + self.label.len()
    }
}

impl Counts {
    #[inline]
    pub(super) fn of(one: &LimitDecision) -> Self {
        // A check that the kill switch or an `unlimited` override admits cannot be settled.
        let can_settle = || one.awaits_cost() && one.decided_by != DecidedBy::Switch;
        Self {
            units: one.charged.units().try_into().unwrap_or(i64::MAX),
            refused: one.refuses().into(),
            uncounted: (one.charged == Cost::ZERO && !one.refuses() && !can_settle()).into(),
        }
    }
}

/// The members of an event's `data`.
impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, r#""units":{},"refused":{}"#, self.units, self.refused)?;
        match self.uncounted {
            0 => Ok(()),
            checks => write!(f, r#","uncounted":{checks}"#),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_meter_counts_only_known_keys_until_it_is_written() {
        let meter = Meter::new();
        let add = |number| {
            let counts = Counts {
                units: 1,
                ..Counts::default()
            };
            let label = || "x".repeat((1 << 20) - ENTRY_BYTES);
            meter.add(
                Record::Checks,
                KeyHash::from_halves(number, number),
                counts,
                label,
            )
        };
        let expected = [&[Fill::Low; 24][..], &[Fill::High; 40], &[Fill::Overflowed]];
        assert_eq!(Vec::from_iter((0..65).map(add)), expected.concat());
        assert_eq!(add(0), Fill::Low);
        let taken = meter.take();
        assert_eq!(add(64), Fill::Overflowed);
        assert_eq!(taken.map(|it| it.counts.units).sum::<i64>(), 65);
        assert_eq!(add(64), Fill::Low);
    }
}
