//! Classifies a stored *cell* by what its loss would cost: empty (nothing), below its limit, or at its limit (most).
//!
//! A cell is a counter's *total* (the sum of all stores' counts), a *foreign series* (the counts of one other store,
//! its *writer*) or a *tombstone* (a record of a deleted series). Only empty cells are dropped while memory suffices.
//!
//! The classes are eviction priorities, so a cell without usage is not always empty. If dropping it would undo a
//! deletion or a refund, it counts as below its limit, and one kind of tombstone even counts as at its limit.
//!
//! `at` is the present: `at.now` on this store's monotonic clock, and `at.unix_origin` to convert that to Unix time.

use crate::{
    algorithm::admission::Usage as _,
    counter::{CounterRef, CounterUsage, Moment, merge},
    rule::{Algorithm, Rule},
    series::SeriesRef,
    store::{
        ban,
        cell::{self, CounterId, Role},
        table::Table,
    },
    units::Nanos,
};

/// A cell's usage at one instant, under the rule that last charged it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum CellUsage {
    /// Removing the cell changes no decision.
    Empty,
    BelowLimit {
        used: u64,
        limit: u64,
        /// The time of the last charge, by which equally used cells are ranked.
        latest: Nanos,
    },
    /// The cell is evicted last. A counter's limit is exhausted, and one unit becomes free after this time.
    AtLimit { recovers_after: Nanos },
}

impl CellUsage {
    /// The usage of any cell. `None` for a non-empty foreign series whose counter has a total: it
    /// is evicted only with that total.
    pub(in crate::store) fn of(table: &Table, cell: &[u64], at: Moment) -> Option<Self> {
        match cell::role(cell) {
            Role::Total => Some(Self::of_total(cell, at)),
            Role::Tombstone => Some(Self::of_tombstone(cell, at.now)),
            Role::Foreign => {
                let usage = Self::of_foreign(cell, at);
                let id = CounterId::of_cell(cell)?;
                (usage == Self::Empty || table.total(id).is_none()).then_some(usage)
            }
        }
    }

    /// A *brief* tombstone deletes a series whose counts were added into another series. Any other records a deletion.
    fn of_tombstone(cell: &[u64], now: Nanos) -> Self {
        let lifetime_left = cell::expiry(cell).saturating_sub(now);
        if cell::is_brief(cell) {
            // A replica that got the sum without this tombstone would count the series twice. So the
            // tombstone is evicted last until it is sent. It is never empty: an absent node may return
            // with the series, so the store's sweep drops it only once the cluster has settled.
            if cell::is_unsent(cell) {
                return Self::AtLimit {
                    recovers_after: lifetime_left,
                };
            }
        } else if lifetime_left == Nanos::ZERO {
            return Self::Empty;
        }
        Self::barely_used(Nanos::ZERO)
    }

    /// Whether [`of`](Self::of) gives `Empty`. For a foreign series, this needs neither its usage nor a lookup.
    pub(in crate::store) fn is_empty(table: &Table, cell: &[u64], at: Moment) -> bool {
        if let Some(series) = cell::foreign_series(cell)
            && let Some(rule) = cell::rule_of(cell)
        {
            return merge::expires_at(&rule, at, series) <= at.now;
        }
        Self::of(table, cell, at) == Some(Self::Empty)
    }

    pub(in crate::store) fn of_total(cell: &[u64], at: Moment) -> Self {
        let Some(state) = cell::read(cell) else {
            return Self::Empty;
        };
        let Some(rule) = cell::rule_of(cell) else {
            // Only a ban has no rule.
            return Self::of_ban(state.words, at.now);
        };
        // A total's clock may run ahead of the store's by its *phase*, to keep the slice boundaries of
        // a sliding window that it took over from another store.
        let at = cell::clock(cell, at);
        let usage = CounterUsage::at(&rule, state, at);
        // A total of zero may be another store's +5 and this store's refund of -5, or a refund that replicas have not
        // seen yet. Dropping it would bring the charges back, so it stays until they expire.
        let may_hide_a_refund = || {
            (cell::includes_foreign(cell) || cell::is_unsent(cell))
                && at.now
                    < merge::expires_at(&rule, at, SeriesRef::from_total(state.latest, state.words))
        };
        if usage.used() == 0 && !may_hide_a_refund() {
            return Self::Empty;
        }
        let local_latest = state.latest.saturating_sub(Nanos::new(cell::phase(cell)));
        Self::against_limit(&usage, rule.capacity(), local_latest)
    }

    /// The usage of a foreign series, ignoring the other series of its counter.
    pub(in crate::store) fn of_foreign(cell: &[u64], at: Moment) -> Self {
        let Some(series) = cell::foreign_series(cell) else {
            return Self::Empty;
        };
        // `offset` is this store's clock minus the writer's. It may be negative, so the arithmetic wraps.
        let writer_now = Nanos::new(at.now.as_nanos().wrapping_sub(series.offset));
        let Some(rule) = cell::rule_of(cell) else {
            // Only a ban has no rule.
            return Self::of_ban(series.words, writer_now);
        };
        if merge::expires_at(&rule, at, series) <= at.now {
            return Self::Empty;
        }
        let local_latest = Nanos::new(series.latest.as_nanos().wrapping_add(series.offset));
        if has_negative_count(&rule, series) {
            return Self::barely_used(local_latest);
        }
        // A fixed window is read on this store's clock, the only one that can be converted to the Unix
        // times in its words. The other algorithms store the writer's times, and are read on its clock.
        let (latest, now) = match &rule.algorithm {
            Algorithm::FixedWindow(_) => (local_latest, at.now),
            Algorithm::SlidingWindow(_)
            | Algorithm::SlidingLog(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => (series.latest, writer_now),
        };
        let state = CounterRef {
            recorded_capacity: rule.recorded_capacity(),
            latest,
            words: series.words,
        };
        let usage = CounterUsage::at(&rule, state, Moment { now, ..at });
        Self::against_limit(&usage, rule.capacity(), local_latest)
    }

    /// An active ban is at its limit. Afterwards its level (the number of recent bans, which decays) counts as usage.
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
                latest: ban::end(words),
            },
        }
    }

    fn against_limit(usage: &CounterUsage<'_>, limit: u64, latest: Nanos) -> Self {
        let used = usage.used();
        if used < limit {
            return Self::BelowLimit {
                used,
                limit,
                latest,
            };
        }
        Self::AtLimit {
            recovers_after: usage.wait_until_within(limit.saturating_sub(1)),
        }
    }

    /// The lowest usage above `Empty`: the cell stays until memory is full, and then goes before any with a count.
    const fn barely_used(latest: Nanos) -> Self {
        Self::BelowLimit {
            used: 0,
            limit: 1,
            latest,
        }
    }
}

/// Whether the series has refunded another writer's charge, which leaves a count below zero.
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
