//! Keeps a counter at one series, however often its key moves to another node.
//!
//! A *series* is one store's counts for a counter, with a writer id and a version. Every store keeps only the highest
//! version under each id. A key's *holder* is the store that currently decides its checks.
//!
//! Say A hands a key off to B, with a series of 7 units. B could start a second series for its own charges, but that
//! costs memory. So B *continues* A's series: B's first charge makes it 8 units, under the same id and at a higher
//! version. That version replaces A's copy everywhere. This is safe only if A has stopped writing the series.
//! [`Slots::continuable`](crate::store::shard::slots::Slots::continuable) names the *slots* (ranges of keys) in which
//! the store may assume that.
//!
//! A failure can leave a counter with several series. Some come from a *standby*, a store that charged the key while
//! the holder was unreachable. B then continues one series, the *base*. It *absorbs* the other stopped series: it adds
//! their units to the base, and replaces each with a *tombstone*, which rejects late copies. For example:
//!
//! | Series | Units before | Afterwards |
//! | --- | --- | --- |
//! | A's, from before it crashed | 7 | The base, which B now writes. It has 7 + 2 + 4 = 13 units. |
//! | B's own | 2 | Absorbed |
//! | That of a standby which has stopped | 4 | Absorbed |
//! | That of a standby which is still charging | 5 | Kept as it is |
//!
//! B does not store the series that it writes separately. It stores the *total* of all series, on which it decides
//! checks, and a read-only copy of each *foreign* series, one that it does not write. The total also carries the id
//! and version of B's series. So B continues the base by building a new total, here 18 again, with the base's id.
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

/// If a standby's series has not been charged for this long, the standby is assumed to have stopped writing it.
const FAILOVER_IDLE: Nanos = Nanos::from_millis(3_600_000);

/// More writes than a key's holder makes between two updates of its replicas.
pub(in crate::store) const VERSION_STEP: u64 = 1 << 20;

type SeriesList = SmallVec<[OwnedSeries; 2]>;

/// Continues one of a counter's series, if the key's slot is continuable. Returns whether it did.
pub(super) fn try_continue(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> bool {
    let slots = shard.slots.continuable(room::pressure(shard));
    slots.contains(id.key) && continue_counter(shard, at, id, rule)
}

/// Continues every counter in the continuable slots that has several series.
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

/// Combines the series of each counter in a nearly full store, so that no counter has to be evicted. Returns whether
/// that freed memory.
pub(in crate::store) fn combine_series_to_free_memory(shard: &mut Shard, now: Nanos) -> bool {
    if !shard.slots.is_continuation_allowed() || !shard.slots.may_have_multiple_series {
        return false;
    }
    shard.slots.may_have_multiple_series = false;
    let bytes_before = shard.bytes();
    continue_all(shard, now, MemoryPressure::NearlyFull);
    shard.trim();
    shard.bytes() < bytes_before
}

/// The rule of a counter's total, or else that of its most recently charged series. Returns `None` if the counter
/// records a ban, which has no rule.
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

/// Replaces a counter's total and its stopped series with a new total, which continues the base. Returns whether it
/// did.
///
/// Only a holder's series can be the base. If all stopped series are from standbys, they are absorbed into a series
/// under this store's own writer id.
fn continue_counter(shard: &mut Shard, at: ClockReading, id: CounterId, rule: &Rule) -> bool {
    let Some(plan) = Plan::new(shard, at, id, rule) else {
        return false;
    };
    let base = choose_base(rule, at, &plan.combined);
    let writer = base.map_or_else(|| shard.writer_ids.as_holder(id.key), |base| base.writer);
    let (sum, clock_lead) = plan.sum(&shard.table, at, id, rule, base);
    let cell_len = sum.new_total(id, Some(writer)).cell_len();
    // If the new total does not fit, inserting it could evict a kept series. The units of that series would stay in the
    // total, and be mistaken for this store's own.
    if !plan.kept.is_empty() && !room::fits(shard, cell_len, Priority::Required) {
        return false;
    }

    shard.slots.record_continuation(id.key);
    // Remove the old total and the combined series, and let the new total use their memory.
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
        // This store's charges may now be in other time slices. A refund must not look for them in the old ones.
        shard.slots.moved_charges.record(at.now, id.key);
    }
    shard.mark_dirty(at.now, id.key);
    true
}

/// What a continuation does with each series of a counter.
struct Plan {
    /// The series that become one: the base and the series to absorb.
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
        // Bans and counters with very short windows are never continued.
        if combined.is_empty() || !id.identity.is_continuable() {
            return None;
        }
        let local = export::local_series(shard, at.now, id);
        let includes_local = local.is_some();
        combined.extend(local);

        // In a token or leaky bucket, each series also lists what the other writers have charged. A kept series would
        // go on listing the charges of an absorbed one. Those charges would count twice, because the base includes them
        // too. So a bucket that keeps any series may continue the base, but must absorb nothing.
        if id.identity.is_bucket() && !kept.is_empty() {
            if includes_local {
                // A total writes only one series. Continuing another would mean absorbing this store's own.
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

    /// Sums all series for the new total. Also returns the total's *clock lead*, which is zero except in a sliding
    /// window.
    ///
    /// A sliding window counts in time slices, and each store cuts slices by its own clock. Say the base's 10 s slices
    /// begin at 7 s, 17 s and so on by this store's clock. The new total then uses a clock that is 3 s ahead, on which
    /// they begin at 10 s and 20 s. The base's counts thus stay in their slices, and expire on time.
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
        // A total has only 32 bits for its lead, so the lead is rounded down.
        let stored_lead = ClockLead::at_most(exact_lead);

        let mut all: SmallVec<[SeriesRef<'_>; 2]> = SmallVec::new();
        for series in self.combined.iter().chain(&self.kept) {
            // With the rounded lead, each slice of the base would overlap two slices of the total. The exact lead lines
            // them up. The other series have unrelated boundaries, and simply use the total's clock.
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
    // This reserved id holds the usage that another node reported when the counter was created. That node still counts
    // the usage, so this store must never send it as its own.
    if series.writer == BASELINE_WRITER {
        return false;
    }
    // The slot is continuable, so every earlier holder is taken to have stopped.
    if is_holder_series(series.writer, series.version) {
        return true;
    }
    // A standby announces that it has stopped by sending the final version. A standby that crashed just goes idle.
    let last_charge = series.borrowed().local_updated_at(now);
    series.version == FINAL_VERSION || last_charge.saturating_add(FAILOVER_IDLE) <= now
}

/// Chooses the base among the series of holders. It prefers an unexpired series, and then the one idle longest.
///
/// A late copy of the base is harmless, because its version is lower. A late copy of an absorbed series counts twice if
/// it arrives after the tombstone is gone. Such late copies come from a lost node or an old disk, and so tend to be of
/// the oldest series. That makes the oldest series the safest base.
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

/// Leaves a tombstone that deletes the copies of an absorbed series. The tombstone is *brief*: it is kept long enough
/// to reach the other stores, and not until the counts expire.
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
    // The tombstone can use the memory of the absorbed series.
    room::reuse_removed(shard, Tombstone::CELL_LEN);
    deletion::delete_series(shard, now, id, &tombstone);
    // The statistics count every series that is added to another as a compaction.
    shard.compactions = shard.compactions.saturating_add(1);
}
