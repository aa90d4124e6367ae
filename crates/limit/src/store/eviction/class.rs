//! Classifies a stored *cell* by what its eviction would lose: nothing, some usage, or an exhausted limit.
//!
//! Say this store has charged a counter 4 units, and store B has charged it 5. There are three kinds of cell:
//!
//! | Cell | Holds | Its times are on |
//! | --- | --- | --- |
//! | The *total* | The sum of 9, on which checks are decided | This store's clock, possibly shifted |
//! | A *foreign series* | A copy of B's 5 | The clock of B, its *writer* |
//! | A *tombstone* | A record that B's series is deleted, which rejects late copies of it | This store's clock |
//!
//! A cell records the rule that last charged it, and is judged under that rule. A total or a foreign series can also
//! hold a ban instead of counts. Such a cell has no rule.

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
    /// A counter at its limit, which is evicted only as a last resort. An active ban ranks here too, and so does a
    /// tombstone that the replicas must still receive.
    AtLimit {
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
            // A reset leaves a lasting tombstone. Its expiry is so late that the deleted counts have expired by then.
            TombstoneKind::Lasting if tombstone.expiry <= now => Self::Empty,
            TombstoneKind::Lasting => Self::Tombstone,
            // A brief tombstone is left when this store moves B's 5 units into its own counts, and then sends 9 instead
            // of 4. A replica that received the 9 without the tombstone would keep B's 5 too, and count 14.
            TombstoneKind::Brief if cell::is_unsent(cell) => Self::AtLimit {
                recovers_after: tombstone.expiry.saturating_sub(now),
            },
            // A brief tombstone expires after only 30 s, when a node that is down may still return with B's series.
            // So expiry does not make it empty. A background task drops it once no node is missing.
            TombstoneKind::Brief => Self::Tombstone,
        }
    }

    /// Whether [`of`](Self::of) gives `Empty`. This is faster for a foreign series, where only the expiry matters.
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
        // A total that took over another store's sliding window keeps that window's slice boundaries. It does so by
        // running its clock ahead of this store's, by its *clock lead*. For all other totals the lead is zero.
        let total_at = total::clock(cell, at);
        let usage = CounterUsage::at(&rule, state, total_at);
        if usage.used() == 0 && !may_hide_a_refund(cell, &rule, state, total_at) {
            return Self::Empty;
        }
        let clock_lead = Nanos::new(total::clock_lead(cell));
        let local_updated_at = state.updated_at.saturating_sub(clock_lead);
        Self::of_usage(&usage, rule.capacity(), local_updated_at)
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
        // If B refunds a charge that C made, B's series has a negative count. Its usage means nothing without C's
        // series. It ranks as unused, but not as empty, so that it stays until memory is full.
        if has_negative_count(&rule, series) {
            return Self::BelowLimit {
                used: 0,
                limit: 1,
                updated_at: local_updated_at,
            };
        }
        // Most algorithms store times on the writer's clock, so they need the writer's `now`. A fixed window stores
        // Unix times instead. It needs the local `now`, because `at` can convert only local times to Unix time.
        let (updated_at, now) = match &rule.algorithm {
            Algorithm::FixedWindow(_) => (local_updated_at, at.now),
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => (series.updated_at, writer_now),
        };
        let state = CounterRef {
            // This is the number as the cell stores it. For a bucket, it can exceed the rule's `capacity`.
            recorded_capacity: rule.recorded_capacity(),
            updated_at,
            words: series.words,
        };
        let usage = CounterUsage::at(&rule, state, ClockReading { now, ..at });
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
        Self::AtLimit {
            recovers_after: usage.wait_until_within(limit.saturating_sub(1)),
        }
    }
}

/// Whether a total of zero may hold a refund that must not be lost. There are two such cases:
///
/// - B charged 5 and this store refunded them. Without the total, B's charge would count again.
/// - This store charged 5 and refunded them, but has not sent the refund yet. The replicas would keep the charge.
///
/// In both cases, the total is needed only until the charge would have expired.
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
