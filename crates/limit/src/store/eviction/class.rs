//! Classifies a stored *cell* by what its eviction would lose: nothing, some usage, or an exhausted limit.
//!
//! Say this store has charged a counter 4 units, and store B has charged it 5. There is a cell for the *total* of 9, on
//! which checks are decided, and a cell for B's 5, a *foreign series*. If B's series is deleted, a *tombstone* cell
//! replaces it, so that a late copy of the series does not count again.
//!
//! A cell is judged under the rule that last charged it. A ban's cell has no rule.

use crate::{
    algorithm::admission::Usage as _,
    counter::{ClockReading, CounterRef, CounterUsage, merge},
    rule::{Algorithm, Rule},
    series::SeriesRef,
    store::{
        ban,
        cell::{
            self, CounterId, Role, foreign,
            tombstone::{Tombstone, TombstoneKind},
            total,
        },
        table::Table,
    },
    units::Nanos,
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
        limit: u64,
        /// The time of the last charge, by which equally used cells are ranked.
        updated_at: Nanos,
    },
    /// A counter at its limit, an active ban, or a tombstone that the replicas must receive.
    Protected {
        /// The time until the counter has room for one unit, the ban ends, or the tombstone expires.
        recovers_after: Nanos,
    },
}

impl EvictionClass {
    /// The class of any cell, or `None` if it cannot be evicted on its own.
    pub(in crate::store) fn of(table: &Table, cell: &[u64], at: ClockReading) -> Option<Self> {
        match cell::role(cell) {
            Role::Total => Some(Self::of_total(cell, at)),
            Role::Tombstone => Some(Self::of_tombstone(cell, at.now)),
            Role::Foreign => {
                let class = Self::of_foreign(cell, at);
                let id = CounterId::of_cell(cell)?;
                // A total includes the counts of its foreign series, so they are evicted together.
                let goes_with_total = class != Self::Empty && table.total(id).is_some();
                (!goes_with_total).then_some(class)
            }
        }
    }

    fn of_tombstone(cell: &[u64], now: Nanos) -> Self {
        let Some(tombstone) = Tombstone::read(cell) else {
            return Self::Empty;
        };
        match tombstone.kind {
            TombstoneKind::Lasting if tombstone.expiry <= now => Self::Empty,
            TombstoneKind::Lasting => Self::Tombstone,
            // The deleted series was added to another. A replica that got the sum alone would count it twice.
            TombstoneKind::Brief if cell::is_unsent(cell) => Self::Protected {
                recovers_after: tombstone.expiry.saturating_sub(now),
            },
            // Even after its expiry, this is needed while a node that is down may return with the series. The store's
            // maintenance drops it once the membership is stable.
            TombstoneKind::Brief => Self::Tombstone,
        }
    }

    /// Whether [`of`](Self::of) gives `Empty`. For a foreign series, this needs neither its usage nor a lookup.
    pub(in crate::store) fn is_empty(table: &Table, cell: &[u64], at: ClockReading) -> bool {
        if let Some(series) = foreign::read(cell)
            && let Some(rule) = cell::rule_of(cell)
        {
            return merge::expires_at(&rule, at, series) <= at.now;
        }
        Self::of(table, cell, at) == Some(Self::Empty)
    }

    pub(in crate::store) fn of_total(cell: &[u64], at: ClockReading) -> Self {
        let Some(state) = total::read(cell) else {
            return Self::Empty;
        };
        let Some(rule) = cell::rule_of(cell) else {
            return Self::of_ban(state.words, at.now);
        };
        // The times in a total are on its own clock, which may run ahead of the store's.
        let total_at = total::clock(cell, at);
        let usage = CounterUsage::at(&rule, state, total_at);
        if usage.used() == 0 && !may_hide_a_refund(cell, &rule, state, total_at) {
            return Self::Empty;
        }
        let clock_lead = Nanos::new(total::clock_lead(cell));
        Self::of_usage(
            &usage,
            rule.capacity(),
            state.updated_at.saturating_sub(clock_lead),
        )
    }

    /// The class of a foreign series, ignoring the other series of its counter.
    pub(in crate::store) fn of_foreign(cell: &[u64], at: ClockReading) -> Self {
        let Some(series) = foreign::read(cell) else {
            return Self::Empty;
        };
        let writer_now = to_writer_clock(series, at.now);
        let Some(rule) = cell::rule_of(cell) else {
            return Self::of_ban(series.words, writer_now);
        };
        if merge::expires_at(&rule, at, series) <= at.now {
            return Self::Empty;
        }
        let local_updated_at = to_local_clock(series, series.updated_at);
        // A series with a refund gives no meaningful usage without the series whose charge it refunds. It counts as
        // unused, so it stays until memory is full.
        if has_negative_count(&rule, series) {
            return Self::BelowLimit {
                used: 0,
                limit: 1,
                updated_at: local_updated_at,
            };
        }
        // A fixed window is read on this store's clock, the only one that can be converted to the Unix times in its
        // words. The other algorithms store the writer's times, and are read on its clock.
        let (updated_at, now) = match &rule.algorithm {
            Algorithm::FixedWindow(_) => (local_updated_at, at.now),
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
        let usage = CounterUsage::at(&rule, state, ClockReading { now, ..at });
        Self::of_usage(&usage, rule.capacity(), local_updated_at)
    }

    /// An active ban is protected. Afterwards its level (the number of recent bans, which decays) counts as usage.
    pub(in crate::store) fn of_ban(words: &[u64], now: Nanos) -> Self {
        let recovers_after = ban::remaining(words, now);
        if recovers_after > Nanos::ZERO {
            return Self::Protected { recovers_after };
        }
        match ban::level(words, now) {
            0 => Self::Empty,
            used => Self::BelowLimit {
                used,
                limit: ban::MAX_LEVEL.saturating_add(1),
                updated_at: ban::end(words),
            },
        }
    }

    fn of_usage(usage: &CounterUsage<'_>, limit: u64, updated_at: Nanos) -> Self {
        let used = usage.used();
        if used < limit {
            return Self::BelowLimit {
                used,
                limit,
                updated_at,
            };
        }
        Self::Protected {
            recovers_after: usage.wait_until_within(limit.saturating_sub(1)),
        }
    }
}

/// Whether a total of zero may be the sum of a charge and its refund: B's +5 and this store's -5, or a refund that has
/// not been replicated yet. Other stores still have the charge and would send it back, so the total must stay until the
/// charge expires.
fn may_hide_a_refund(
    cell: &[u64],
    rule: &Rule,
    state: CounterRef<'_>,
    total_at: ClockReading,
) -> bool {
    let counts = SeriesRef::from_total(state.updated_at, state.words);
    (total::includes_foreign(cell) || cell::is_unsent(cell))
        && total_at.now < merge::expires_at(rule, total_at, counts)
}

/// Converts a local time to the clock of the store that wrote a series. The offset may be negative, so this wraps.
const fn to_writer_clock(series: SeriesRef<'_>, local_time: Nanos) -> Nanos {
    Nanos::new(local_time.as_nanos().wrapping_sub(series.clock_offset))
}

const fn to_local_clock(series: SeriesRef<'_>, writer_time: Nanos) -> Nanos {
    Nanos::new(writer_time.as_nanos().wrapping_add(series.clock_offset))
}

/// Whether a window's series has refunded another writer's charge, which leaves a count below zero. False for logs and
/// buckets, whose words are not plain counts.
fn has_negative_count(rule: &Rule, series: SeriesRef<'_>) -> bool {
    let counts: &[u64] = match &rule.algorithm {
        Algorithm::SlidingWindow(_) => series.words,
        // The first two words are the window's start and end.
        Algorithm::FixedWindow(_) => series.words.get(2..).unwrap_or_default(),
        Algorithm::SlidingLog(_)
        | Algorithm::Concurrency(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => &[],
    };
    counts.iter().any(|count| count.cast_signed() < 0)
}
