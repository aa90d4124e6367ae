//! Lets a key's new holder go on writing the previous holder's series, instead of starting another.
//!
//! A key's *holder* is the store that decides its checks. It counts in a *series*: counts with a writer id and a
//! version. Every store keeps the highest version under each id, so every further id costs memory on every replica.
//!
//! Say A hands a key off to B, with a series of 7 units. B *continues* that series: its first charge makes it 8 units,
//! under A's id and at a higher version. This is safe only if A has stopped writing.
//! [`Slots::continuable`](crate::store::shard::slots::Slots::continuable) names the *slots* (ranges of keys) in which
//! the store may assume that.
//!
//! After a failure, B may find several series. Some come from a *standby*, a store that charged the key while the
//! holder was unreachable. B then combines all series whose writers have stopped into one, the *base*:
//!
//! | Series | Before | After |
//! | --- | --- | --- |
//! | A's, from before it crashed | 7 | 13. This is the base, which B now writes. |
//! | B's own | 2 | *Absorbed* into the base. A *tombstone* (deletion marker) rejects late copies. |
//! | That of a standby which has stopped | 4 | Absorbed too |
//! | That of a standby which is still charging | 5 | 5. It is *kept*. |
//! | Total | 18 | 18 |
//!
//! B stores the total and a copy of each other store's series. Its own series is the difference, and takes its id and
//! version from the total. So B makes this change by removing three series, and giving a new total the base's id.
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

/// Raising a version by this much overtakes every copy of a series, even one that this store has not received. A holder
/// makes far fewer writes between two updates of its replicas.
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

/// Makes the change that the module's table shows. Returns false if the counter stays as it is.
fn continue_counter(shard: &mut Shard, at: ClockReading, id: CounterId, rule: &Rule) -> bool {
    let Some(plan) = Plan::new(shard, at, id, rule) else {
        return false;
    };
    let base = choose_base(rule, at, &plan.combined);
    // If no holder's series is among them, the series are combined under this store's own id.
    let writer = base.map_or_else(|| shard.writer_ids.as_holder(id.key), |base| base.writer);
    let (sum, clock_lead) = plan.sum(&shard.table, at, id, rule, base);
    let cell_len = sum.new_total(id, Some(writer)).cell_len();
    // Inserting into a full store evicts. An evicted kept series would leave its units in the total, where they would
    // pass for this store's own. So with kept series, insist on free room while it is still possible to back out.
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
        // This store's charges are now in another series. Refunds need to know that.
        shard.slots.moved_charges.record(at.now, id.key);
    }
    shard.mark_dirty(at.now, id.key);
    true
}

/// What a continuation does with each series of a counter.
struct Plan {
    /// The series that become one: the base and the series to absorb.
    combined: SeriesList,
    /// The series that stay as they are.
    kept: SeriesList,
    /// Whether this store has a series of its own, which is then among the `combined`.
    includes_local: bool,
}

impl Plan {
    /// Returns `None` if the counter must stay as it is.
    fn new(shard: &Shard, at: ClockReading, id: CounterId, rule: &Rule) -> Option<Self> {
        let (mut combined, mut kept) = (SeriesList::new(), SeriesList::new());
        let table = &shard.table;
        table.visit_counter(id, |_, cell| match OwnedSeries::of(cell) {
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

        let plan = Self {
            combined,
            kept,
            includes_local,
        };
        if id.identity.is_bucket() && !plan.kept.is_empty() {
            return plan.without_absorbing(rule, at);
        }
        Some(plan)
    }

    /// Reduces the plan to continuing the base, and keeps all other series. Returns `None` if that is impossible.
    ///
    /// A token or leaky bucket needs this if it keeps any series. Its series overlap, because each includes the charges
    /// that its writer had seen from others, listed by writer id. Say kept series K lists 4 units from C. If C were
    /// absorbed, the base would list the same 4 units under its own id, and they would count twice.
    fn without_absorbing(mut self, rule: &Rule, at: ClockReading) -> Option<Self> {
        // A store writes only one series of a counter. It cannot keep its own and continue another.
        if self.includes_local {
            return None;
        }
        let base_writer = choose_base(rule, at, &self.combined)?.writer;
        let is_base = |it: &OwnedSeries| it.writer == base_writer;
        let others: SeriesList;
        (self.combined, others) = self.combined.into_iter().partition(is_base);
        self.kept.extend(others);
        Some(self)
    }

    /// Sums all series for the new total. Also returns the total's *lead*: how far its clock runs ahead of the store's.
    ///
    /// The lead is zero except in a sliding window, which counts in time slices. Say the base's 10 s slices begin at 7
    /// s, 17 s and so on by this store's clock. Moving their counts into slices that begin at 10 s and 20 s would make
    /// them expire late. So the total gets a lead of 3 s, and its slices begin exactly where the base's do.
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
        // A total has only 32 bits for its lead, so it may have to store 2.999 s instead of 3 s.
        let stored_lead = ClockLead::at_most(exact_lead);

        let mut all: SmallVec<[SeriesRef<'_>; 2]> = SmallVec::new();
        for series in self.combined.iter().chain(&self.kept) {
            // Convert each series to the total's clock. Shifted by 2.999 s, the base's slices would miss the total's by
            // 1 ms, and so straddle two of them. The base is therefore shifted by the full 3 s.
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

/// Whether a holder wrote the series. A standby's series has special bits in its writer id, or [`FINAL_VERSION`].
const fn is_of_holder(series: &OwnedSeries) -> bool {
    is_holder_series(series.writer, series.version)
}

/// Whether another store's series may be continued or absorbed, which requires that its writer has stopped.
fn can_combine(series: &OwnedSeries, now: Nanos) -> bool {
    // This reserved id holds the usage that another node reported when the counter was created. That node still counts
    // the usage, so this store must never send it as its own.
    if series.writer == BASELINE_WRITER {
        return false;
    }
    // The slot is continuable, so every earlier holder is taken to have stopped.
    if is_of_holder(series) {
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
    let of_holders = series.iter().filter(|it| is_of_holder(it));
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
/// so the version rises by [`VERSION_STEP`].
///
/// Store C may already have taken that step from 100, a second after A's last charge, and then crashed too. This store
/// comes later, say after five seconds. Each adds the elapsed milliseconds, so this store's 5,000 beats C's 1,000.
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
    let is_of_other_holder =
        is_of_holder(absorbed) && absorbed.writer != shard.writer_ids.as_holder(id.key);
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
    deletion::store_tombstone(shard, now, id, &tombstone);
    // The statistics count every series that is added to another as a compaction.
    shard.compactions = shard.compactions.saturating_add(1);
}
