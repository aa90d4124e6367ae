//! Classifies a stored cell by what its eviction would lose: nothing, some usage, or an exhausted limit.
//!
//! A cell records the rule that last charged it, and is judged under that rule. A cell without a rule holds a ban.
//!
//! The parameter `local` is the current time on this store's clock. A total or a remote series may keep its times on
//! another clock. Its usage is then computed on that clock, but the times in the resulting class are local.

use tollgate_limit::{Algorithm, Nanos, Rule, series::SeriesRef};

use crate::{
    algorithm::{admission::Usage as _, sliding_window},
    counter::{ClockReading, CounterRef, CounterUsage, merge},
    store::{
        ban,
        cell::{self, CounterId, Role, remote, tombstone::Tombstone, total},
        table::Table,
    },
};

/// The classes, in the order in which they are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum EvictionClass {
    /// Removing the cell changes no decision, so it may go at any time.
    Empty,
    /// A tombstone that is still of use. It stays until memory is full.
    Tombstone,
    BelowLimit {
        used: u64,
        /// The time of the last charge, by which equally used cells are ranked.
        updated_at: Nanos,
    },
    /// A counter at its limit, which is evicted only as a last resort. An active ban ranks here too.
    AtLimit {
        /// The time until the counter has room for one unit, or the ban ends.
        recovers_after: Nanos,
    },
}

impl EvictionClass {
    /// The class of any cell, or `None` if it cannot be evicted on its own.
    pub(in crate::store) fn of(table: &Table, cell: &[u64], local: ClockReading) -> Option<Self> {
        match cell::role(cell) {
            Role::Total => Some(Self::of_total(cell, local)),
            Role::Tombstone => Some(Self::of_tombstone(table, cell, local.now)),
            Role::Remote => {
                let class = Self::of_remote(cell, local);
                let id = CounterId::of_cell(cell)?;
                // A total includes the counts of its remote series, so they are evicted together. An empty series adds
                // nothing to the total any more, so it may go alone.
                let goes_with_total = class != Self::Empty && table.total(id).is_some();
                (!goes_with_total).then_some(class)
            }
        }
    }

    /// A tombstone expires after the deleted counts. Once it has been sent, a sum that supersedes it does its job.
    fn of_tombstone(table: &Table, cell: &[u64], now: Nanos) -> Self {
        let is_redundant = |writer| {
            !cell::is_unsent(cell)
                && CounterId::of_cell(cell)
                    .is_some_and(|id| table.superseding(id, writer).is_some())
        };
        match Tombstone::read(cell) {
            Some(it) if it.expiry > now && !is_redundant(it.writer) => Self::Tombstone,
            Some(_) | None => Self::Empty,
        }
    }

    /// Whether [`of`](Self::of) gives `Empty`. This is faster for a remote series, where only the expiry matters.
    pub(in crate::store) fn is_empty(table: &Table, cell: &[u64], local: ClockReading) -> bool {
        if let Some(series) = remote::read(cell)
            && let Some(rule) = cell::rule_of(cell)
        {
            return merge::expires_at(&rule, local, series) <= local.now;
        }
        Self::of(table, cell, local) == Some(Self::Empty)
    }

    pub(in crate::store) fn of_total(cell: &[u64], local: ClockReading) -> Self {
        let Some(state) = total::read(cell) else {
            return Self::Empty;
        };
        let Some(rule) = cell::rule_of(cell) else {
            return Self::of_ban(state.words, local.now);
        };
        // A total that holds a sliding window from another store runs its clock ahead, by its *clock lead*. That keeps
        // the boundaries of the window's slices. For all other totals the lead is zero.
        let total_clock = total::clock(cell, local);
        let usage = CounterUsage::at(&rule, state, total_clock);
        if usage.used() == 0 && !may_hide_a_refund(cell, local) {
            return Self::Empty;
        }
        let clock_lead = Nanos::new(total::clock_lead(cell));
        let local_updated_at = state.updated_at.saturating_sub(clock_lead);
        Self::of_usage(&usage, rule.capacity(), local_updated_at)
    }

    /// The class of a remote series, ignoring the counter's other series. Counts are `Empty` only once expired.
    pub(in crate::store) fn of_remote(cell: &[u64], local: ClockReading) -> Self {
        let Some(series) = remote::read(cell) else {
            return Self::Empty;
        };
        let writer_now = to_writer_clock(series, local.now);
        let Some(rule) = cell::rule_of(cell) else {
            return Self::of_ban(series.words, writer_now);
        };
        if merge::expires_at(&rule, local, series) <= local.now {
            return Self::Empty;
        }
        let local_updated_at = to_local_clock(series, series.updated_at);
        // If B refunds a charge that C made, B's series has a negative count. That is no usage, so it ranks lowest.
        if has_negative_count(&rule, series) {
            return Self::BelowLimit {
                used: 0,
                updated_at: local_updated_at,
            };
        }
        let (updated_at, now) = match &rule.algorithm {
            // A fixed window is aligned to Unix time, which can be derived only from local times.
            Algorithm::FixedWindow(_) => (local_updated_at, local.now),
            // The other algorithms store times on the writer's clock.
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => (series.updated_at, writer_now),
        };
        let state = CounterRef {
            recorded_capacity: rule.recorded_capacity(),
            updated_at,
            words: series.words,
        };
        let usage = CounterUsage::at(&rule, state, ClockReading { now, ..local });
        Self::of_usage(&usage, rule.capacity(), local_updated_at)
    }

    /// An active ban ranks like a counter at its limit. An ended ban still has a *level*: the number of recent bans,
    /// which makes the next ban longer. The level counts as usage until it has decayed to zero.
    pub(in crate::store) fn of_ban(words: &[u64], now: Nanos) -> Self {
        let recovers_after = ban::remaining(words, now);
        if recovers_after > Nanos::ZERO {
            return Self::AtLimit { recovers_after };
        }
        match ban::level(words, now) {
            0 => Self::Empty,
            used => Self::BelowLimit {
                used,
                updated_at: ban::end(words),
            },
        }
    }

    fn of_usage(usage: &CounterUsage<'_>, limit: u64, updated_at: Nanos) -> Self {
        let used = usage.used();
        if used < limit {
            return Self::BelowLimit { used, updated_at };
        }
        Self::AtLimit {
            recovers_after: usage.wait_until_within(limit.saturating_sub(1)),
        }
    }
}

/// A time before which the cell is not [`Empty`](EvictionClass::Empty), unless it is written or the wall clock steps.
pub(in crate::store) fn empty_at(cell: &[u64], local: ClockReading) -> Nanos {
    let time = match cell::role(cell) {
        Role::Total => total::read(cell).map(|state| match cell::rule_of(cell) {
            Some(rule) => {
                let usage = CounterUsage::at(&rule, state, total::clock(cell, local));
                local.now.saturating_add(usage.wait_until_within(0))
            }
            None => ban::level_zero_at(state.words, 0),
        }),
        Role::Remote => remote::read(cell).map(|series| match cell::rule_of(cell) {
            Some(rule) => merge::expires_at(&rule, local, series),
            None => ban::level_zero_at(series.words, series.clock_offset),
        }),
        Role::Tombstone => Tombstone::read(cell).map(|tombstone| tombstone.expiry),
    };
    time.unwrap_or(Nanos::ZERO)
}

/// Whether a total of zero may hold a refund that must not be lost. There are two such cases:
///
/// - B charged 5 and this store refunded them. Without the total, B's charge would count again.
/// - This store charged 5 and refunded them, but has not sent the refund yet. The replicas would keep the charge.
///
/// In both cases, the total is needed only until the charge would have expired.
fn may_hide_a_refund(cell: &[u64], local: ClockReading) -> bool {
    (total::includes_remote(cell) || cell::is_unsent(cell)) && is_unexpired_total(cell, local)
}

/// Whether the cell is a total of which an older copy could still count.
pub(in crate::store) fn is_unexpired_total(cell: &[u64], local: ClockReading) -> bool {
    let (Role::Total, Some(state), Some(rule)) =
        (cell::role(cell), total::read(cell), cell::rule_of(cell))
    else {
        return false;
    };
    let counts = SeriesRef::from_total(state.updated_at, state.words);
    let total_clock = total::clock(cell, local);
    total_clock.now < merge::expires_at(&rule, total_clock, counts)
}

/// Converts a local time to the clock of the store that wrote a series. The offset may be negative, so this wraps.
const fn to_writer_clock(series: SeriesRef<'_>, local_time: Nanos) -> Nanos {
    Nanos::new(local_time.as_nanos().wrapping_sub(series.clock_offset))
}

const fn to_local_clock(series: SeriesRef<'_>, writer_time: Nanos) -> Nanos {
    Nanos::new(writer_time.as_nanos().wrapping_add(series.clock_offset))
}

/// Whether a series has a count below zero. Only the words of a window are plain counts that can be tested.
fn has_negative_count(rule: &Rule, series: SeriesRef<'_>) -> bool {
    let counts: &[u64] = match &rule.algorithm {
        Algorithm::SlidingWindow(params) => sliding_window::merge::counts_of(params, series),
        // The first two words are the window's start and end.
        Algorithm::FixedWindow(_) => series.words.get(2..).unwrap_or_default(),
        Algorithm::SlidingLog(_)
        | Algorithm::Concurrency(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => &[],
    };
    counts.iter().any(|count| count.cast_signed() < 0)
}
