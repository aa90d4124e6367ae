//! Replaces several series of a counter with their sum, to save memory.
//!
//! The sum's id names the [`Span`] of its parts, so every store drops the parts when the sum arrives, and ignores their
//! late copies. A fold can therefore never count a unit twice, whoever makes it and whenever.
//!
//! It can lose units: those of a series in the span that this store has not received, and those that a part's writer
//! adds later. So there are only two occasions:
//!
//! - [`fold_stopped`] folds the oldest series once their writers have stopped.
//! - [`make_room_for_series`] folds the idlest neighbours of a full counter.
//!
//! A counter fills up only if faults follow each other faster than compaction. That fold, like clocks that differ by
//! more than 5 s during a fault, can lose some of what was admitted during those faults, but not the key's earlier
//! usage.

use smallvec::SmallVec;
use tollgate_limit::{
    Nanos, Rule,
    series::{
        BASELINE_WRITER, BucketWriters, FINAL_VERSION,
        span::{Span, Tick, supersedes},
    },
};

use super::{
    export,
    merge_series::{self, Incoming},
};
use crate::{
    counter::{ClockReading, merge},
    sabotage::{self, Sabotage},
    store::{
        ClusterState, ban,
        cell::{
            self, CounterId, Part, Role,
            remote::{self, OwnedSeries, SeriesHeader},
            total,
        },
        eviction::class::EvictionClass,
        shard::{Shard, exclusive_slots::MemoryPressure, writer_ids::is_owner_series},
    },
};

/// The most series of a counter. A store refuses a further one if it cannot fold any.
pub(super) const MAX_SERIES: usize = 32;
/// An owner folds earlier, so that its replicas need not.
pub(super) const MAX_OWNER_SERIES: usize = 24;

/// The time for a series to reach the owner. A fallback backfills its counts within a few seconds.
const ARRIVES_WITHIN: Nanos = Nanos::from_millis(10_000);
/// In a settled cluster, a standby ends its idle series within seconds. One that has not after this long has crashed.
const STANDBY_IDLE_IF_SETTLED: Nanos = Nanos::from_millis(60_000);
const STANDBY_IDLE: Nanos = Nanos::from_millis(3_600_000);

/// Folds a counter's series from the oldest up to the first that may still grow. The slot must be continuable, so that
/// all earlier owners have stopped.
pub(in crate::store) fn fold_stopped(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    pressure: MemoryPressure,
) -> bool {
    let standby_idle = match shard.cluster_state {
        ClusterState::Settled | ClusterState::Alone => STANDBY_IDLE_IF_SETTLED,
        ClusterState::Unknown | ClusterState::Unsettled | ClusterState::CutOff => STANDBY_IDLE,
    };
    let arrives_within = match shard.cluster_state {
        _ if sabotage::is(Sabotage::FoldIgnoresPartition) => ARRIVES_WITHIN,
        ClusterState::Settled | ClusterState::Alone | ClusterState::Unknown => ARRIVES_WITHIN,
        // A member that is cut off may have begun a series before it noticed.
        ClusterState::Unsettled | ClusterState::CutOff => STANDBY_IDLE,
    };
    let arrived = match pressure {
        MemoryPressure::Normal => Tick::at(at.to_unix(at.now).saturating_sub(arrives_within)),
        MemoryPressure::NearlyFull => Tick::at(at.to_unix(at.now)),
    };
    let has_stopped = |series: &Candidate| {
        series.span.last <= arrived
            && (series.is_own
                || series.version == FINAL_VERSION
                || is_owner_series(series.writer, series.version)
                || series.updated_at.saturating_add(standby_idle) <= at.now)
    };
    let counter = Candidates::of(shard, at, id);
    let Some((oldest, later)) = counter.series.split_first() else {
        return false;
    };
    let spans = later.iter().scan(oldest.span, |span, series| {
        *span = counter.widen(span.join(series.span));
        counter.within(*span).all(has_stopped).then_some(*span)
    });
    spans.last().is_some_and(|span| fold(shard, at, id, span))
}

/// Makes room in a counter for the series of `writer`. Returns false if that is impossible.
pub(super) fn make_room_for_series(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    writer: u64,
) -> bool {
    let most = match shard.slots.is_open(id.key) {
        true => MAX_OWNER_SERIES,
        false => MAX_SERIES,
    };
    if shard.table.series_count(id) < most {
        return true;
    }
    if id.identity.part() == Part::Ban {
        return drop_oldest_ban(shard, id);
    }
    let counter = Candidates::of(shard, at, id);
    let staying = counter.series.iter();
    let count = staying.filter(|it| !supersedes(writer, it.writer)).count();
    if count < most {
        return true;
    }
    // The largest series has the usage from before the fault, which an overlapping sum of another store would replace.
    // A span that reaches into the future would swallow series that have yet to begin. The writer of the oldest series
    // may be running across a partition.
    let now = Tick::at(at.to_unix(at.now));
    let oldest = counter.series.first().map(|series| series.writer);
    let largest = largest_series(shard, at, id);
    let risk = |span: &Span| {
        let is_in_use = |it: &Candidate| it.is_own || Some(it.writer) == oldest;
        let last_charge = counter.within(*span).map(|it| it.updated_at).max();
        let has_series_in_use = counter.within(*span).any(is_in_use);
        let has_largest = counter.within(*span).any(|it| Some(it.writer) == largest);
        (has_largest, span.last > now, has_series_in_use, last_charge)
    };
    let pairs = counter.series.iter().zip(counter.series.iter().skip(1));
    let spans = pairs.map(|(older, newer)| counter.widen(older.span.join(newer.span)));
    let spans = spans.filter(|span| !span.overlaps(Span::of(writer)));
    let safest = spans.min_by_key(risk);
    safest.is_some_and(|span| fold(shard, at, id, span)) || count < MAX_SERIES
}

/// The writer with the most units. If clocks differ, that need not be the oldest.
fn largest_series(shard: &Shard, at: ClockReading, id: CounterId) -> Option<u64> {
    let rule = shard.table.newest_rule(at.now, id)?;
    let all = shard.table.series_except(id, BASELINE_WRITER).into_iter();
    let all = all.chain(export::local_series(shard, at.now, id));
    let largest = all.max_by_key(|series| merge::charged_units(&rule, series.borrowed()));
    largest
        .filter(|_| !sabotage::is(Sabotage::FoldSparesOnlyOldest))
        .map(|series| series.writer)
}

/// Each ban includes the earlier bans that its writer knew, so the one that decays first adds least.
fn drop_oldest_ban(shard: &mut Shard, id: CounterId) -> bool {
    let bans = shard.table.remote_series(id).into_iter();
    let oldest = bans.min_by_key(|ban| ban::level_zero_at(ban.words, ban.clock_offset));
    let Some(writer) = oldest.map(|ban| ban.writer) else {
        return false;
    };
    shard.table.remove_writer(id, writer);
    true
}

/// Replaces the series in `span` with their sum. Returns false if the counter stays as it is.
fn fold(shard: &mut Shard, at: ClockReading, id: CounterId, span: Span) -> bool {
    if !id.identity.can_combine_series() || !shard.budget.may_fold() {
        return false;
    }
    let Some(rule) = shard.table.newest_rule(at.now, id) else {
        return false;
    };
    let writer = span.sum_writer();
    let mut all = shard.table.series_except(id, writer).into_vec();
    all.extend(export::local_series(shard, at.now, id));
    all.sort_by_key(|series| (Span::of(series.writer).first, series.writer));
    let (parts, others): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|series| supersedes(writer, series.writer));

    let oldest = parts
        .get(..1)
        .filter(|_| sabotage::is(Sabotage::FoldKeepsOnlyOldest));
    let sum = add_up(
        shard,
        at,
        id,
        &rule,
        writer,
        [oldest.unwrap_or(&parts), &others],
    );
    let incoming = Incoming {
        id,
        rule: Some(rule),
        header: SeriesHeader {
            writer,
            version: sum.version,
            recorded_capacity: rule.recorded_capacity(),
            updated_at: sum.updated_at,
            clock_offset: sum.clock_offset,
        },
        words: Some(&sum.words),
    };
    merge_series::store(shard, at, &incoming);
    shard.compactions = shard.compactions.saturating_add(1);
    true
}

fn add_up(
    shard: &Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
    writer: u64,
    [parts, others]: [&[OwnedSeries]; 2],
) -> OwnedSeries {
    // A sliding window's counts expire later each time that they move to other slices. So the sum has the slices of the
    // total, if that stays, and otherwise those of the oldest part.
    let lead = match shard.table.total(id) {
        Some(total) if !supersedes(writer, shard.writer_ids.of_total(id.key, total)) => {
            total::clock_lead(total)
        }
        Some(_) | None => {
            let parts = Vec::from_iter(parts.iter().map(OwnedSeries::borrowed));
            let oldest = parts.first();
            oldest.map_or(0, |oldest| merge::grid_offset(rule, *oldest, &parts))
        }
    };
    let [parts, others] = [parts, others]
        .map(|list| Vec::from_iter(list.iter().map(|it| it.borrowed().ahead_by(lead))));
    let deleted = shard.table.deleted_writers(id);
    let writers = BucketWriters::new(writer, &deleted);
    let (updated_at, words) = merge::fold(rule, at.ahead_by(lead), &parts, &others, writers);
    OwnedSeries {
        writer,
        // If two owners make the same sum, the one that goes on writing it wins.
        version: 1,
        updated_at,
        clock_offset: lead.wrapping_neg(),
        words,
    }
}

/// What a counter holds, without the counts.
struct Candidates {
    /// Oldest first.
    series: SmallVec<Candidate, 4>,
    tombstones: SmallVec<Span, 2>,
}

struct Candidate {
    writer: u64,
    version: u64,
    span: Span,
    /// The last charge, on the local clock.
    updated_at: Nanos,
    is_own: bool,
}

impl Candidates {
    /// Also removes the expired series, which would widen a sum for nothing.
    fn of(shard: &mut Shard, at: ClockReading, id: CounterId) -> Self {
        let (mut series, mut tombstones) = (SmallVec::<Candidate, 4>::new(), SmallVec::new());
        let mut expired = SmallVec::<u64, 2>::new();
        shard.table.visit_counter(id, |_, cell| {
            let writer = shard.writer_ids.of_cell(id.key, cell);
            match cell::role(cell) {
                Role::Tombstone => tombstones.push(Span::of(writer)),
                Role::Remote if EvictionClass::is_empty(&shard.table, cell, at) => {
                    expired.push(writer);
                }
                role @ (Role::Remote | Role::Total) => series.push(Candidate {
                    writer,
                    version: cell::version(cell),
                    span: Span::of(writer),
                    updated_at: remote::read(cell).map_or(at.now, |it| it.local_updated_at(at.now)),
                    is_own: role == Role::Total,
                }),
            }
        });
        for writer in expired {
            shard.table.remove_writer(id, writer);
        }
        series.sort_unstable_by_key(|it| (it.span.first, it.writer));
        Self { series, tombstones }
    }

    fn within(&self, span: Span) -> impl Iterator<Item = &Candidate> {
        self.series.iter().filter(move |it| span.overlaps(it.span))
    }

    /// Extends a span over every sum that it overlaps, since it would otherwise lose to that sum or drop some of it.
    fn widen(&self, span: Span) -> Span {
        let all = self.series.iter().map(|it| it.span);
        let all = all.chain(self.tombstones.iter().copied());
        let wider = all.filter(|it| span.overlaps(*it)).fold(span, Span::join);
        if wider == span {
            span
        } else {
            self.widen(wider)
        }
    }
}
