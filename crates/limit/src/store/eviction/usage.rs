//! Tells eviction what the loss of a stored *cell* would cost: nothing, some usage, or an exhausted limit.
//!
//! Say this node has charged a counter 4 units, and node B has charged it 5. The store has a cell for the *total* of 9,
//! on which checks are decided, and a cell for B's 5, a *foreign series* whose *writer* is B. If B's series is deleted,
//! a *tombstone* cell replaces it, so that a late copy of the series does not count again.
//!
//! The result, a [`CellUsage`], is really an eviction priority. `Empty` cells may be dropped at any time, `BelowLimit`
//! cells when memory is full, and `AtLimit` cells last. So a cell without usage ranks above `Empty` if dropping it
//! would undo a deletion or a refund.
//!
//! `at` is the present: `at.now` on this store's monotonic clock, and `at.unix_origin` to convert that to Unix time.

use crate::{
    algorithm::admission::Usage as _,
    counter::{ClockReading, CounterRef, CounterUsage, merge},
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
    /// The cell is evicted last. After this time, its counter has room for one unit, or its tombstone expires.
    AtLimit { recovers_after: Nanos },
}

impl CellUsage {
    /// The usage of any cell. `None` for a non-empty foreign series whose counter has a total: it
    /// is evicted only with that total.
    pub(in crate::store) fn of(table: &Table, cell: &[u64], at: ClockReading) -> Option<Self> {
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

    /// Ranks a tombstone by why its series was deleted.
    ///
    /// | The series was | The tombstone is | Priority |
    /// | --- | --- | --- |
    /// | reset | unexpired | barely used |
    /// | reset | expired | `Empty` |
    /// | *compacted*: added into another series | not yet sent to the replicas | `AtLimit` |
    /// | compacted | sent | barely used |
    fn of_tombstone(cell: &[u64], now: Nanos) -> Self {
        let lifetime_left = cell::expiry(cell).saturating_sub(now);
        let is_from_compaction = cell::is_brief(cell);
        if is_from_compaction {
            // A replica that got the sum without this tombstone would count the series twice. Even an expired
            // tombstone is needed while a node that is down may return with the series. So the store's periodic
            // sweep drops it, once the membership is stable.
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
    pub(in crate::store) fn is_empty(table: &Table, cell: &[u64], at: ClockReading) -> bool {
        if let Some(series) = cell::foreign_series(cell)
            && let Some(rule) = cell::rule_of(cell)
        {
            return merge::expires_at(&rule, at, series) <= at.now;
        }
        Self::of(table, cell, at) == Some(Self::Empty)
    }

    pub(in crate::store) fn of_total(cell: &[u64], at: ClockReading) -> Self {
        let Some(state) = cell::read(cell) else {
            return Self::Empty;
        };
        let Some(rule) = cell::rule_of(cell) else {
            // Only a ban has no rule.
            return Self::of_ban(state.words, at.now);
        };
        // A total's clock may run ahead of the store's by its *phase*. Say this node took over a sliding window whose
        // 10 s slices begin at 7 s, 17 s and so on. A phase of 3 s keeps those boundaries.
        let total_at = cell::on_clock_of(cell, at);
        let usage = CounterUsage::at(&rule, state, total_at);
        // A total of zero may hide a refund: B's +5 and this node's -5, or a refund that this node has not replicated
        // yet. Other nodes still have the charge, and would send it back. So the total stays until the charge expires.
        let may_hide_a_refund = || {
            let total = SeriesRef::from_total(state.updated_at, state.words);
            (cell::includes_foreign(cell) || cell::is_unsent(cell))
                && total_at.now < merge::expires_at(&rule, total_at, total)
        };
        if usage.used() == 0 && !may_hide_a_refund() {
            return Self::Empty;
        }
        let local_latest = state
            .updated_at
            .saturating_sub(Nanos::new(cell::phase(cell)));
        Self::against_limit(&usage, rule.capacity(), local_latest)
    }

    /// The usage of a foreign series, ignoring the other series of its counter.
    pub(in crate::store) fn of_foreign(cell: &[u64], at: ClockReading) -> Self {
        let Some(series) = cell::foreign_series(cell) else {
            return Self::Empty;
        };
        // `offset` is this store's clock minus the writer's. It may be negative, so the arithmetic wraps.
        let writer_now = Nanos::new(at.now.as_nanos().wrapping_sub(series.clock_offset));
        let Some(rule) = cell::rule_of(cell) else {
            // Only a ban has no rule.
            return Self::of_ban(series.words, writer_now);
        };
        if merge::expires_at(&rule, at, series) <= at.now {
            return Self::Empty;
        }
        let local_latest = Nanos::new(
            series
                .updated_at
                .as_nanos()
                .wrapping_add(series.clock_offset),
        );
        // A series with a refund gives no meaningful usage without the series whose charge it refunds.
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
            | Algorithm::Concurrency(_) => (series.updated_at, writer_now),
        };
        let state = CounterRef {
            recorded_capacity: rule.recorded_capacity(),
            updated_at: latest,
            words: series.words,
        };
        let usage = CounterUsage::at(&rule, state, ClockReading { now, ..at });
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
