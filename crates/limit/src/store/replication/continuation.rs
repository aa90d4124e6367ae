//! Keeps a counter at one *series* (versioned counts under one writer id), however often its key moves to another node.
//!
//! Say A hands off a series of 7 units. B could start a second series for its own charges, but that costs memory. So B
//! *continues* A's series: its first charge makes that 8 units, under the same id and at a higher version. Every store
//! keeps only the highest version of a series, so this replaces A's copy everywhere, even on an old disk.
//!
//! A failure can leave several series. B then continues one, the *base*, and *absorbs* the others:
//!
//! | Series | Before | After |
//! | --- | --- | --- |
//! | A's, from before it crashed | 7 | The base: B's total writes it, with 7 + 2 + 1 units |
//! | B's own | 2 | Absorbed, and deleted by a brief tombstone |
//! | That of a standby which has stopped | 1 | Absorbed, and deleted by a brief tombstone |
//! | That of a standby which is still charging | 3 | Kept as a *foreign series*, a read-only copy |
//!
//! B's *total*, the stored sum on which it decides checks, is 13 before and after.
//!
//! Invariant: a continuation does not change a counter's usage, or make any of it expire earlier.

use std::cmp::Reverse;

use smallvec::SmallVec;

use super::{deletion, export, outbox::Urgency, sum::Sum};
use crate::{
    counter::{ClockReading, merge},
    rule::Rule,
    series::{BASELINE_WRITER, FINAL_VERSION, SeriesRef},
    store::{
        budget::Priority,
        cell::{
            self, ClockLead, CounterId, Role,
            foreign::{self, OwnedSeries},
            tombstone::{BRIEF_LIFETIME, Tombstone, TombstoneKind},
            total,
        },
        shard::{Shard, room, slots::MemoryPressure, writer_ids::is_holder_series},
        slot_mask::SlotMask,
        table::Table,
    },
    units::Nanos,
};

/// A standby's series that has not been charged for this long has lost its writer.
const FAILOVER_IDLE: Nanos = Nanos::from_millis(3_600_000);

/// More writes than a key's owner makes between two updates of its replicas.
pub(in crate::store) const VERSION_STEP: u64 = 1 << 20;

type SeriesList = SmallVec<[OwnedSeries; 2]>;

/// Continues one of a counter's series, if its slot allows that. Returns whether it did.
pub(super) fn try_continue(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> bool {
    let slots = shard.slots.continuable(room::pressure(shard));
    slots.contains(id.key) && continue_counter(shard, at, id, rule)
}

/// Continues every counter that has several series, where its slot allows that.
pub(super) fn continue_all(shard: &mut Shard, now: Nanos, pressure: MemoryPressure) {
    let slots = shard.slots.continuable(pressure);
    if slots == SlotMask::NONE || shard.table.foreign_count() == 0 {
        return;
    }
    for id in shard.table.counters_with(Role::Foreign, slots) {
        if shard.table.series_count(id) >= 2
            && let Some(rule) = newest_rule(&shard.table, now, id)
        {
            continue_counter(shard, shard.clock(now), id, &rule);
        }
    }
}

/// Continues the counters of a nearly full store, so that none has to be evicted. Returns whether that freed memory.
pub(in crate::store) fn continue_to_free_memory(shard: &mut Shard, now: Nanos) -> bool {
    if !shard.slots.is_continuation_allowed() || !shard.slots.may_have_multiple_series {
        return false;
    }
    shard.slots.may_have_multiple_series = false;
    let bytes_before = shard.bytes();
    continue_all(shard, now, MemoryPressure::NearlyFull);
    shard.trim();
    shard.bytes() < bytes_before
}

/// The rule of a counter's total, or else that of its most recently charged series. `None` for a ban.
fn newest_rule(table: &Table, now: Nanos, id: CounterId) -> Option<Rule> {
    if let Some(total) = table.total(id) {
        return cell::rule_of(total);
    }
    let (mut newest_charge, mut rule) = (None, None);
    table.visit_counter(id, |_, cell| {
        if let Some(series) = foreign::read(cell)
            && newest_charge.is_none_or(|newest| series.local_updated_at(now) > newest)
        {
            newest_charge = Some(series.local_updated_at(now));
            rule = cell::rule_of(cell);
        }
    });
    rule
}

/// Replaces a counter's total and its stopped series with one total, which continues the base. Returns whether it did.
/// If no series can be the base, the total gets this store's own writer id.
fn continue_counter(shard: &mut Shard, at: ClockReading, id: CounterId, rule: &Rule) -> bool {
    let Some(plan) = Plan::new(shard, at, id, rule) else {
        return false;
    };
    let base = choose_base(rule, at, &plan.combined);
    let writer = base.map_or_else(|| shard.writer_ids.as_holder(id.key), |base| base.writer);
    let (sum, clock_lead) = plan.sum(&shard.table, at, id, rule, base);
    let cell_len = sum.new_total(id, Some(writer)).cell_len();
    // Making room could evict a kept series. Its counts would stay in the sum, and pass for this store's own.
    if !plan.kept.is_empty() && !room::fits(shard, cell_len, Priority::Required) {
        return false;
    }

    shard.slots.record_continuation(id.key);
    shard.table.remove_total(id);
    for series in &plan.combined {
        shard.table.remove_writer(id, series.writer);
    }
    room::reuse_removed(shard, cell_len);

    let new_total = sum.insert_as_total(shard, at.now, id, rule, Some(writer));
    total::set_clock_lead(new_total, clock_lead);
    if let Some(base) = base {
        total::set_version(new_total, version_above_copies(base, at.now));
    }
    resend(shard, at.now, id);

    for absorbed in plan.combined.iter().filter(|it| it.writer != writer) {
        delete_absorbed(shard, at.now, id, rule, absorbed);
    }
    if plan.includes_local {
        shard.slots.moved_charges.record(at.now, id.key);
    }
    shard.mark_dirty(at.now, id.key);
    true
}

/// What a continuation does with each series of a counter.
struct Plan {
    /// The base and the series to absorb.
    combined: SeriesList,
    /// The series that stay foreign.
    kept: SeriesList,
    /// Whether this store has a series of its own, which is then among the `combined`.
    includes_local: bool,
}

impl Plan {
    /// Returns `None` if the counter must stay as it is.
    fn new(shard: &Shard, at: ClockReading, id: CounterId, rule: &Rule) -> Option<Self> {
        let (mut combined, mut kept) = (SeriesList::new(), SeriesList::new());
        shard
            .table
            .visit_counter(id, |_, cell| match OwnedSeries::of(cell) {
                Some(series) if can_combine(&series, at.now) => combined.push(series),
                Some(series) => kept.push(series),
                None => {}
            });
        if combined.is_empty() || !id.identity.is_continuable() {
            return None;
        }
        let local = export::local_series(shard, at.now, id);
        let includes_local = local.is_some();
        combined.extend(local);

        // A bucket's series also reports what the other writers have charged. If A absorbed B while C is kept, C would
        // go on reporting B's charges, which would count twice. So such a bucket may continue, but absorbs nothing.
        if id.identity.is_bucket() && !kept.is_empty() {
            if includes_local {
                return None;
            }
            let base_writer = choose_base(rule, at, &combined)?.writer;
            for series in std::mem::take(&mut combined) {
                if series.writer == base_writer {
                    combined.push(series);
                } else {
                    kept.push(series);
                }
            }
        }
        Some(Self {
            combined,
            kept,
            includes_local,
        })
    }

    /// Sums all series for the new total. Also returns how far that total's clock must run ahead of the store's, to
    /// keep the base's slice boundaries in a sliding window. The lead is zero for other algorithms.
    fn sum(
        &self,
        table: &Table,
        at: ClockReading,
        id: CounterId,
        rule: &Rule,
        base: Option<&OwnedSeries>,
    ) -> (Sum, ClockLead) {
        let base = base.map(OwnedSeries::borrowed);
        let exact_lead = base.map_or(0, |base| merge::grid_offset(rule, base));
        let stored_lead = ClockLead::at_most(exact_lead);

        let mut all: SmallVec<[SeriesRef<'_>; 2]> = SmallVec::new();
        for series in self.combined.iter().chain(&self.kept) {
            // The stored lead is rounded. The base moves by the exact one, so that each of its slices fills one slice.
            let is_base = base.is_some_and(|base| base.writer == series.writer);
            let lead = if is_base {
                exact_lead
            } else {
                stored_lead.as_nanos()
            };
            all.push(series.borrowed().ahead_by(lead));
        }
        let mut sum = Sum::of(table, at.ahead_by(stored_lead.as_nanos()), id, rule, &all);
        // A bucket records who charged it. The charges of the combined series now belong to the total's writer.
        let combined = self.combined.iter().map(OwnedSeries::borrowed);
        merge::inherit_charges(rule, &mut sum.words, at.now, base, combined);
        (sum, stored_lead)
    }
}

/// Whether a foreign series may be continued or absorbed, which requires that its writer has stopped.
fn can_combine(series: &OwnedSeries, now: Nanos) -> bool {
    // A baseline is usage that another node already counts, so this store must never send it as its own.
    if series.writer == BASELINE_WRITER {
        return false;
    }
    // In a slot that allows continuation, every earlier holder (a store that decided its checks) has stopped.
    if is_holder_series(series.writer, series.version) {
        return true;
    }
    // A standby says that it has stopped by sending the final version.
    let last_charge = series.borrowed().local_updated_at(now);
    series.version == FINAL_VERSION || last_charge.saturating_add(FAILOVER_IDLE) <= now
}

/// The holder's series that has been idle longest. One that has not expired is preferred.
///
/// An old copy of the base is harmless, because its version is lower. An old copy of an absorbed series counts twice if
/// it arrives after its tombstone is gone. Such late copies come from a lost node or an old disk, which have old
/// series.
fn choose_base<'a>(
    rule: &Rule,
    at: ClockReading,
    series: &'a [OwnedSeries],
) -> Option<&'a OwnedSeries> {
    let of_holders = series
        .iter()
        .filter(|it| is_holder_series(it.writer, it.version));
    of_holders.max_by_key(|candidate| {
        let series = candidate.borrowed();
        let is_unexpired = merge::expires_at(rule, at, series) > at.now;
        // `None` ranks below every time, and `Reverse` puts the oldest charge on top.
        let idleness = is_unexpired.then(|| Reverse(series.local_updated_at(at.now)));
        (idleness, series.writer)
    })
}

/// A version above that of any copy of a stopped series.
///
/// Say A crashed at version 105, and this store has only received version 100. A replica that has 105 would ignore 101,
/// so the version rises by [`VERSION_STEP`]. Another store may have taken the same step from 100 and then crashed too.
/// The step therefore grows by one for each millisecond of idleness, so that the later continuation is the higher one.
fn version_above_copies(stopped: &OwnedSeries, now: Nanos) -> u64 {
    let idle_for = now.saturating_sub(stopped.borrowed().local_updated_at(now));
    let step = VERSION_STEP.saturating_add(idle_for.ceil_millis());
    stopped.version.saturating_add(step).min(FINAL_VERSION)
}

/// Queues a total whose version has changed without a write.
pub(super) fn resend(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(cell) = shard.table.total_mut(id) else {
        return;
    };
    cell::mark_unsent(cell);
    let urgency = if total::is_urgent(cell) {
        Urgency::Urgent
    } else {
        Urgency::Due
    };
    shard.schedule_if_replicated(now, id, urgency);
}

/// Leaves a tombstone that deletes the copies of an absorbed series.
fn delete_absorbed(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
    absorbed: &OwnedSeries,
) {
    // Another holder never writes its series again, so the tombstone also covers versions that have not arrived here.
    // A standby, or this store, may write under the same id again, and the tombstone must not delete those writes.
    let is_of_other_holder = is_holder_series(absorbed.writer, absorbed.version)
        && absorbed.writer != shard.writer_ids.as_holder(id.key);
    let tombstone = Tombstone {
        writer: absorbed.writer,
        version: if is_of_other_holder {
            version_above_copies(absorbed, now)
        } else {
            absorbed.version
        },
        recorded_capacity: rule.recorded_capacity(),
        expiry: now.saturating_add(BRIEF_LIFETIME),
        kind: TombstoneKind::Brief,
    };
    room::reuse_removed(shard, Tombstone::CELL_LEN);
    deletion::delete_series(shard, now, id, &tombstone);
    shard.compactions = shard.compactions.saturating_add(1);
}
