//! The counting algorithms. Each has a `merge` submodule that combines the counts of several nodes.
//!
//! An algorithm is a set of pure functions on a counter's state, which it borrows as a [`CounterRef`] or a
//! [`CounterMut`]. The store owns the state, and `crate::counter` dispatches from a rule to its algorithm.
//!
//! | Module | Algorithms |
//! | --- | --- |
//! | `sliding_window` | `sliding-window` |
//! | `fixed_window` | `fixed-window`, aligned to the epoch or to a calendar |
//! | `log` | `sliding-log`, `concurrency` |
//! | `bucket` | `token-bucket`, `leaky-bucket` |
//!
//! No algorithm decides by itself: it computes the usage, and `admission` turns that into a verdict.
//! `grid` counts per slice of time, for the sliding window and for a bucket's history of recent charges.

pub(crate) mod admission;
pub(crate) mod bucket;
pub(crate) mod fixed_window;
mod grid;
pub(crate) mod log;
pub(crate) mod sliding_window;

use tollgate_limit::{
    Nanos, Rule,
    series::{SeriesRef, last_update},
};

/// A counter's state, borrowed for reading.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CounterRef<'a> {
    /// The capacity of the rule that last charged the counter, or its ceiling for a bucket. See
    /// [`Rule::recorded_capacity`].
    pub(crate) recorded_capacity: u64,
    /// The time of the last charge. A bucket's refunds and merges advance it too.
    pub(crate) updated_at: Nanos,
    /// The counts, in the layout of the counter's algorithm.
    pub(crate) words: &'a [u64],
}

impl CounterRef<'_> {
    pub(crate) const fn empty(rule: &Rule, now: Nanos) -> Self {
        Self {
            recorded_capacity: rule.recorded_capacity(),
            updated_at: now,
            words: &[],
        }
    }

    /// A bucket's [ceiling](tollgate_limit::Algorithm::ceiling) at its last write.
    const fn last_ceiling(self) -> u64 {
        self.recorded_capacity
    }
}

/// A counter's state, borrowed for writing. The fields are those of [`CounterRef`].
#[derive(Debug)]
pub(crate) struct CounterMut<'a> {
    pub(crate) recorded_capacity: u64,
    pub(crate) updated_at: &'a mut Nanos,
    pub(crate) words: &'a mut [u64],
}

impl CounterMut<'_> {
    pub(crate) const fn view(&self) -> CounterRef<'_> {
        CounterRef {
            recorded_capacity: self.recorded_capacity,
            updated_at: *self.updated_at,
            words: self.words,
        }
    }

    pub(crate) const fn reborrow(&mut self) -> CounterMut<'_> {
        CounterMut {
            recorded_capacity: self.recorded_capacity,
            updated_at: self.updated_at,
            words: self.words,
        }
    }

    /// Dates a new total by the last charge in `series`, the replicas from which it is built.
    fn date_by_last_charge<'s>(&mut self, series: impl Iterator<Item = SeriesRef<'s>>, now: Nanos) {
        if let Some(last_charge) = last_update(series, now) {
            *self.updated_at = last_charge;
        }
    }

    /// Sets `updated_at` to `time`, unless it is later already.
    pub(crate) fn advance_to(&mut self, time: Nanos) {
        *self.updated_at = time.max(*self.updated_at);
    }
}

/// The units that a stored count stands for. A count is negative if another node's refund was replicated before its
/// charge, and then stands for zero.
const fn units_in(count: i64) -> u64 {
    if count < 0 { 0 } else { count.cast_unsigned() }
}

fn to_u64(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

/// A counter that owns its state, for tests without a store.
#[cfg(test)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnedCounter {
    pub(crate) recorded_capacity: u64,
    pub(crate) updated_at: Nanos,
    pub(crate) words: Vec<u64>,
}

#[cfg(test)]
impl OwnedCounter {
    pub(crate) fn zeroed(length: usize, recorded_capacity: u64) -> Self {
        Self {
            recorded_capacity,
            updated_at: Nanos::ZERO,
            words: vec![0; length],
        }
    }

    pub(crate) fn view(&self) -> CounterRef<'_> {
        CounterRef {
            recorded_capacity: self.recorded_capacity,
            updated_at: self.updated_at,
            words: &self.words,
        }
    }

    pub(crate) fn edit(&mut self) -> CounterMut<'_> {
        CounterMut {
            recorded_capacity: self.recorded_capacity,
            updated_at: &mut self.updated_at,
            words: &mut self.words,
        }
    }
}
