//! Sums the usage of each key, tier and billing period during one interval, within a memory budget.

use std::{
    array,
    fmt::{self, Write as _},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use hashbrown::HashTable;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tollgate_limit::Usage;

use super::{SHARDS, format, shard_of};

/// Above this, the interval ends early.
const HIGH_BYTES: usize = 32 << 20;
/// Above this, the usage of further keys is dropped. It includes the entries that wait for a destination.
const MAX_BYTES: usize = 64 << 20;
/// An entry's share of a table that has just grown, and of the list of labels.
const ENTRY_BYTES: usize = (size_of::<Sum>() + 1) * 16 / 7 + size_of::<Label>() * 3 / 2;

#[derive(Debug)]
pub(crate) struct Meter {
    shards: [Shard; SHARDS],
    open_bytes: AtomicUsize,
    closed_bytes: Arc<AtomicUsize>,
}

/// The alignment keeps two locks out of one cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Shard(Mutex<Table>);

/// Cache misses dominate the cost of metering, so the labels, which checks never read, are stored separately.
#[derive(Debug, Default)]
struct Table {
    sums: HashTable<Sum>,
    labels: Vec<Label>,
    /// How many of the labels the journal has.
    saved_labels: usize,
    has_changes: bool,
}

#[derive(Debug)]
struct Sum {
    /// A hash of the key, the tier, the period and the kind of record.
    series: [u64; 2],
    counts: Counts,
    /// The position of its label.
    position: u32,
    has_changed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Record {
    Checks,
    /// Refunds and settlements, whose attributes are unknown.
    Corrections {
        /// The quarter of an hour in which their checks were made, if the record states it. It does, as `checked`, if
        /// the limit has no billing period and the checks lie in an earlier interval.
        checked: Option<u64>,
    },
}

/// The content of one usage record. The journal stores it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Entry {
    /// Unique within its interval.
    pub(crate) id: usize,
    pub(crate) counts: Counts,
    pub(crate) label: Label,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Label {
    pub(crate) key: [u64; 2],
    pub(crate) period: Option<[u64; 2]>,
    /// Two lines of JSON text: the subject, and members of the record's `data`.
    pub(crate) text: Box<str>,
}

impl Label {
    pub(crate) fn subject(&self) -> &str {
        self.text.split_once('\n').unwrap_or_default().0
    }

    pub(crate) fn members(&self) -> &str {
        self.text.split_once('\n').unwrap_or_default().1
    }
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(from = "(i64, u32, u32, i64)", into = "(i64, u32, u32, i64)")]
pub(crate) struct Counts {
    pub(crate) units: i64,
    pub(crate) refused: u32,
    /// Checks that were admitted without a charge to any counter.
    pub(crate) uncounted: u32,
    pub(crate) uncounted_units: i64,
}

/// What the journal lacks of one shard.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) entries: Vec<Entry>,
    /// The current counts of entries that it has, by id.
    pub(crate) counts: Vec<(usize, Counts)>,
}

/// The entries of an interval that has ended, sorted by id. They count against the budget until they are dropped.
#[derive(Debug)]
pub(crate) struct Closed {
    pub(crate) entries: Vec<Entry>,
    pub(crate) bytes: usize,
    budget: Arc<AtomicUsize>,
}

/// What an addition found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    Low,
    /// The interval should end.
    High,
    /// The counts were not added.
    Overflowed,
}

impl Meter {
    pub(crate) fn new() -> Self {
        Self {
            shards: array::from_fn(|_| Shard::default()),
            open_bytes: AtomicUsize::new(0),
            closed_bytes: Arc::default(),
        }
    }

    /// `members` is called only for an entry's first counts.
    #[inline]
    pub(crate) fn add(
        &self,
        record: Record,
        usage: &Usage,
        counts: Counts,
        members: impl FnOnce() -> String,
    ) -> Fill {
        let variant = match (&usage.tier, usage.period) {
            (None, None) => 0,
            parts => BuildHasherDefault::<DefaultHasher>::default().hash_one(parts),
        };
        let kind = match record {
            Record::Checks => 0,
            Record::Corrections { checked } => checked.map_or(1, |time| time + 2),
        };
        let series = [usage.key.low() ^ variant, usage.key.high() ^ kind];
        let table = &mut *self.shards[shard_of(usage.key)].0.lock();
        table.has_changes = true;
        let Some(sum) = table.sums.find_mut(series[0], |sum| sum.series == series) else {
            return self.insert(table, series, counts, Label::new(usage, &members()));
        };
        sum.counts.add(counts);
        sum.has_changed = true;
        Fill::Low
    }

    #[cold]
    fn insert(&self, table: &mut Table, series: [u64; 2], counts: Counts, label: Label) -> Fill {
        let used =
            self.open_bytes.load(Ordering::Relaxed) + self.closed_bytes.load(Ordering::Relaxed);
        let position = u32::try_from(table.labels.len()).ok();
        let Some(position) = position.filter(|_| used + label.open_bytes() <= MAX_BYTES) else {
            return Fill::Overflowed;
        };
        self.open_bytes
            .fetch_add(label.open_bytes(), Ordering::Relaxed);
        let sum = Sum {
            series,
            counts,
            position,
            has_changed: true,
        };
        table
            .sums
            .insert_unique(series[0], sum, |sum| sum.series[0]);
        table.labels.push(label);
        if self.is_high() {
            Fill::High
        } else {
            Fill::Low
        }
    }

    /// A blocked destination holds a part of the budget, so intervals then end sooner.
    pub(crate) fn is_high(&self) -> bool {
        let held = self
            .closed_bytes
            .load(Ordering::Relaxed)
            .min(MAX_BYTES * 3 / 4);
        self.open_bytes.load(Ordering::Relaxed) + held / 2 > HIGH_BYTES
    }

    /// What has changed since the last call, or everything for a snapshot.
    pub(crate) fn changes(&self, is_snapshot: bool) -> impl Iterator<Item = Changes> {
        self.shards
            .iter()
            .enumerate()
            .filter_map(move |(shard, table)| {
                let table = &mut *table.0.lock();
                if !(mem::take(&mut table.has_changes) || is_snapshot) || table.labels.is_empty() {
                    return None;
                }
                let saved = mem::replace(&mut table.saved_labels, table.labels.len());
                let mut changes = Changes::default();
                for sum in &mut table.sums {
                    let position = sum.position as usize;
                    let id = position * SHARDS + shard;
                    if is_snapshot || position >= saved {
                        let label = table.labels[position].clone();
                        changes.entries.push(Entry {
                            id,
                            counts: sum.counts,
                            label,
                        });
                    } else if sum.has_changed {
                        changes.counts.push((id, sum.counts));
                    }
                    sum.has_changed = false;
                }
                Some(changes)
            })
    }

    /// Ends the interval.
    pub(crate) fn take(&self) -> Closed {
        let tables = self
            .shards
            .each_ref()
            .map(|shard| mem::take(&mut *shard.0.lock()));
        let mut entries = Vec::with_capacity(tables.iter().map(|table| table.labels.len()).sum());
        for (
            shard,
            Table {
                sums, mut labels, ..
            },
        ) in tables.into_iter().enumerate()
        {
            self.open_bytes.fetch_sub(
                labels.iter().map(Label::open_bytes).sum(),
                Ordering::Relaxed,
            );
            entries.extend(sums.into_iter().map(|sum| Entry {
                id: sum.position as usize * SHARDS + shard,
                counts: sum.counts,
                label: mem::take(&mut labels[sum.position as usize]),
            }));
        }
        self.close(entries)
    }

    pub(crate) fn close(&self, mut entries: Vec<Entry>) -> Closed {
        entries.sort_unstable_by_key(|entry| entry.id);
        let bytes = entries
            .iter()
            .map(|entry| size_of::<Entry>() + entry.label.text.len())
            .sum();
        self.closed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Closed {
            entries,
            bytes,
            budget: Arc::clone(&self.closed_bytes),
        }
    }
}

impl Drop for Closed {
    fn drop(&mut self) {
        self.budget.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Label {
    #[cold]
    fn new(usage: &Usage, members: &str) -> Self {
        let mut text = format!("{}\n{members}", format::subject(&usage.subject, usage.key));
        if let Some(tier) = usage.tier.as_deref() {
            let _infallible = write!(text, r#","tier":{}"#, json!(tier));
        }
        Self {
            key: [usage.key.high(), usage.key.low()],
            period: usage.period,
            text: text.as_str().into(),
        }
    }

    fn open_bytes(&self) -> usize {
        ENTRY_BYTES + self.text.len()
    }
}

impl Counts {
    #[inline]
    pub(crate) fn of_units(usage: &Usage, units: i64) -> Self {
        match usage.is_counted {
            true => Self {
                units,
                ..Self::default()
            },
            false => Self {
                uncounted_units: units,
                ..Self::default()
            },
        }
    }

    #[inline]
    const fn add(&mut self, other: Self) {
        self.units = self.units.saturating_add(other.units);
        self.refused = self.refused.saturating_add(other.refused);
        self.uncounted = self.uncounted.saturating_add(other.uncounted);
        self.uncounted_units = self.uncounted_units.saturating_add(other.uncounted_units);
    }
}

impl From<(i64, u32, u32, i64)> for Counts {
    fn from((units, refused, uncounted, uncounted_units): (i64, u32, u32, i64)) -> Self {
        Self {
            units,
            refused,
            uncounted,
            uncounted_units,
        }
    }
}

impl From<Counts> for (i64, u32, u32, i64) {
    fn from(counts: Counts) -> Self {
        (
            counts.units,
            counts.refused,
            counts.uncounted,
            counts.uncounted_units,
        )
    }
}

/// The members of an event's `data`.
impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, r#""units":{},"refused":{}"#, self.units, self.refused)?;
        if self.uncounted > 0 {
            write!(f, r#","uncounted":{}"#, self.uncounted)?;
        }
        match self.uncounted_units {
            0 => Ok(()),
            units => write!(f, r#","uncounted_units":{units}"#),
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Cost, KeyHash};

    use super::*;

    #[test]
    fn a_full_meter_counts_only_known_keys_until_it_is_written() {
        let meter = Meter::new();
        let add = |number| {
            let usage = Usage {
                key: KeyHash::from_halves(number, number),
                subject: "s".to_owned(),
                tier: None,
                period: None,
                cost: Cost::ONE,
                is_counted: true,
            };
            let members = || "x".repeat((1 << 20) - ENTRY_BYTES - "\"s\"\n".len());
            meter.add(Record::Checks, &usage, Counts::of_units(&usage, 1), members)
        };
        let expected = [&[Fill::Low; 32][..], &[Fill::High; 32], &[Fill::Overflowed]];
        assert_eq!(Vec::from_iter((0..65).map(add)), expected.concat());
        assert_eq!(add(0), Fill::Low);
        let taken = meter.take();
        assert_eq!(add(64), Fill::Overflowed);
        assert_eq!(
            taken
                .entries
                .iter()
                .map(|entry| entry.counts.units)
                .sum::<i64>(),
            65
        );
        drop(taken);
        assert_eq!(add(64), Fill::Low);
    }
}
