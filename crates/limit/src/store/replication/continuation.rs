//! Keeps a counter at one series, however often its key moves to another node.
//!
//! A *series* is a counter's versioned counts under one *writer* id, and every store keeps the highest version of each.
//! A store decides checks on the counter's *total*: its own series plus the *foreign* series that it has received.
//! To *continue* a foreign series is to go on writing it under the same id. Say A hands off a series of 7 units.
//! B's first charge makes that 8 units at a higher version, which replaces A's copy everywhere, even on an old disk.
//!
//! A failure can leave several series. The store then continues one, the *base*, and *absorbs* the others: it adds
//! their counts to the base, and deletes their copies with *brief* (short-lived) tombstones. What it may do depends on
//! the kind:
//!
//! | Series | Written by | Its writer has *stopped* | Can be the base |
//! | --- | --- | --- | --- |
//! | Holder series | A store that decided the key's *slot* (range of keys) | Yes: see [`continuable_slots`] | Yes |
//! | Failover series | A standby, while the owner was unreachable | Once it is finalized, or idle for an hour | No |
//!
//! A *finalized* series has the version [`FINAL_VERSION`]. The store leaves a series alone until its writer has stopped.
//!
//! Invariant: a continuation does not change a counter's usage, or make any of it expire earlier.

use std::cmp::Reverse;

use smallvec::SmallVec;

use super::{export, outbox::Urgency, retirement, tenure, tombstone, total::Sum};
use crate::{
    counter::{ClockReading, merge},
    rule::Rule,
    series::{BASELINE_WRITER, FINAL_VERSION, SeriesRef},
    store::{
        cell::{self, CounterId, Part, Phase, Role, Snapshot, Tombstone},
        shard::{ALL_SLOTS, Shard, slot_bit},
    },
    units::Nanos,
};

/// A failover series that has not been finalized or charged for this long has lost its writer.
const FAILOVER_IDLE: Nanos = Nanos::from_millis(3_600_000);

/// More writes than a holder makes between two updates of its replicas.
const VERSION_STEP: u64 = 1 << 20;

type Snapshots = SmallVec<[Snapshot; 2]>;

/// A counter's series, grouped by what a continuation does with them.
struct Selection {
    /// The base and the series to absorb. This store's own series is among them.
    stopped: Snapshots,
    /// The series that stay foreign.
    kept: Snapshots,
    had_total: bool,
}

/// The version that every store keeps, after two stores have written the same series.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Winner {
    Local,
    Received,
}

/// The mask of the slots in which the shard may continue series. Each is *open*: this store decides its checks.
///
/// Normally a slot must also be *exclusive*: every store that decided it earlier is known to have stopped writing.
/// A nearly full store waives that, because an eviction would lose a whole count. The risk is small: only the majority
/// of a cluster may continue series, and a node stops writing its series when it notices that it has lost the majority.
const fn continuable_slots(shard: &Shard, is_nearly_full: bool) -> u64 {
    let slots = if is_nearly_full && shard.tenure.may_continue_series {
        ALL_SLOTS
    } else {
        shard.tenure.exclusive
    };
    slots & shard.open_slots & !shard.tenure.closing
}

/// Continues one of a counter's series, if its slot allows that. Returns whether it did.
pub(super) fn try_continue(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> bool {
    continuable_slots(shard, shard.is_nearly_full()) & slot_bit(id.key) != 0
        && continue_counter(shard, at, id, rule)
}

/// Replaces a counter's total and its stopped series with one total, which continues the base. Returns whether it did.
/// If no series can be the base, the total gets this store's own writer id.
fn continue_counter(shard: &mut Shard, at: ClockReading, id: CounterId, rule: &Rule) -> bool {
    let Some(selection) = select(shard, at, id, rule) else {
        return false;
    };
    let base = choose_base(rule, at, &selection.stopped);
    let writer = base.map_or_else(|| shard.local_writer(id.key), |it| it.writer);
    let (sum, phase) = sum_on_clock_of_base(shard, at, (id, rule), &selection, base);
    let length = sum.cell_length(id, Some(writer));
    // Making room could evict a kept series. Its counts would stay in the sum, and pass for this store's own.
    if !selection.kept.is_empty() && !shard.has_room(length) {
        return false;
    }

    shard.tenure.has_forced_continuation |= shard.tenure.exclusive & slot_bit(id.key) == 0;
    shard.table.remove_total(id);
    for series in &selection.stopped {
        shard.table.remove_writer(id, series.writer);
    }
    shard.trim_unless_room(length);
    let total = sum.store(shard, at.now, id, rule, Some(writer));
    cell::set_phase(total, phase);
    if let Some(base) = base {
        cell::set_version(total, version_above_copies(base, at.now));
    }
    resend(shard, at.now, id);
    for absorbed in selection.stopped.iter().filter(|it| it.writer != writer) {
        leave_brief_tombstone(shard, at.now, id, rule, absorbed);
    }
    if selection.had_total {
        shard.tenure.record_moved_charges(at.now, slot_bit(id.key));
    }
    shard.note_write(at.now, id.key);
    true
}

/// Decides which of a counter's series to combine. Returns `None` if the counter must stay as it is.
fn select(shard: &Shard, at: ClockReading, id: CounterId, rule: &Rule) -> Option<Selection> {
    let mut selection = group_foreign_series(shard, at.now, id);
    let Selection {
        stopped,
        kept,
        had_total,
    } = &mut selection;
    if stopped.is_empty() || !is_continuable(id) {
        return None;
    }
    let local = export::local_snapshot(shard, at.now, id);
    *had_total = local.is_some();
    stopped.extend(local);
    // A bucket's series also reports what the other writers have charged. If A absorbed B while C is kept, C would go
    // on reporting B's charges, which would count twice. So such a bucket may continue its base, but absorbs nothing.
    if id.identity.is_bucket() && !kept.is_empty() {
        if *had_total {
            return None;
        }
        let base = choose_base(rule, at, stopped)?.writer;
        let (only_base, others): (Snapshots, Snapshots) =
            stopped.drain(..).partition(|it| it.writer == base);
        *stopped = only_base;
        kept.extend(others);
    }
    Some(selection)
}

/// Groups a counter's foreign series by whether their writers have stopped.
fn group_foreign_series(shard: &Shard, now: Nanos, id: CounterId) -> Selection {
    let (mut stopped, mut kept) = (Snapshots::new(), Snapshots::new());
    shard.table.visit_counter(id, |_, cell| {
        let Some(series) = cell::foreign_series(cell) else {
            return;
        };
        let is_idle = series.local_updated_at(now).saturating_add(FAILOVER_IDLE) <= now;
        let version = cell::version(cell);
        let has_stopped =
            is_idle || version == FINAL_VERSION || tenure::is_holder_series(series.writer, version);
        // A seed is usage that another node already counts, so this store must never send it as its own.
        if has_stopped && series.writer != BASELINE_WRITER {
            stopped.push(Snapshot::of(cell));
        } else {
            kept.push(Snapshot::of(cell));
        }
    });
    Selection {
        stopped,
        kept,
        had_total: false,
    }
}

/// The holder series that has been idle longest. One that has not expired is preferred.
///
/// An old copy of the base is harmless, because its version is lower. An old copy of an absorbed series counts twice if
/// it arrives after its tombstone is gone. Such late copies come from a lost node or an old disk, which have old
/// series.
fn choose_base<'a>(rule: &Rule, at: ClockReading, stopped: &'a [Snapshot]) -> Option<&'a Snapshot> {
    let candidates = stopped.iter();
    let candidates = candidates.filter(|it| tenure::is_holder_series(it.writer, it.version));
    candidates.max_by_key(|candidate| {
        let series = candidate.series();
        let unexpired = series.filter(|series| merge::expires_at(rule, at, *series) > at.now);
        let idleness = unexpired.map(|it| Reverse(it.local_updated_at(at.now)));
        (idleness, candidate.writer)
    })
}

/// Sums all series for the new total, and returns that total's *phase*: how far its clock runs ahead of the store's.
/// The phase keeps the base's slice boundaries in a sliding window. It is zero for other algorithms.
fn sum_on_clock_of_base(
    shard: &Shard,
    at: ClockReading,
    (id, rule): (CounterId, &Rule),
    Selection { stopped, kept, .. }: &Selection,
    base: Option<&Snapshot>,
) -> (Sum, Phase) {
    let base = base.and_then(Snapshot::series);
    let exact_phase = base.map_or(0, |series| merge::grid_offset(rule, series));
    let phase = Phase::at_most(exact_phase);
    // The stored phase is rounded. The base is shifted by the exact one, so that each of its slices fills one slice.
    let shift = |writer| match base {
        Some(base) if base.writer == writer => exact_phase,
        Some(_) | None => phase.as_nanos(),
    };
    let all = stopped.iter().chain(kept).filter_map(Snapshot::series);
    let all: SmallVec<[SeriesRef<'_>; 2]> = all.map(|it| it.ahead_by(shift(it.writer))).collect();
    let mut sum = Sum::of(&shard.table, at.ahead_by(phase.as_nanos()), id, rule, &all);
    // A bucket records who charged it. The stopped writers' charges now belong to the total's writer.
    let inherited = stopped.iter().filter_map(Snapshot::series);
    merge::inherit_charges(rule, &mut sum.words, at.now, base, inherited);
    (sum, phase)
}

/// A version above that of any copy of a stopped series.
///
/// Say A crashed at version 105, and this store has only received version 100. A replica that has 105 would ignore 101,
/// so the version rises by [`VERSION_STEP`]. Another store may have taken the same step from 100 and then crashed too.
/// The step therefore grows by one for each millisecond of idleness, so that the later continuation is the higher one.
fn version_above_copies(stopped: &Snapshot, now: Nanos) -> u64 {
    let latest = stopped.series().map_or(now, |it| it.local_updated_at(now));
    let step = VERSION_STEP.saturating_add(now.saturating_sub(latest).ceil_millis());
    stopped.version.saturating_add(step).min(FINAL_VERSION)
}

/// Queues a total whose version has changed without a write.
fn resend(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(total) = shard.table.total_mut(id) else {
        return;
    };
    cell::mark_unsent(total);
    let urgency = if cell::is_urgent(total) {
        Urgency::Urgent
    } else {
        Urgency::Due
    };
    shard.schedule_if_replicated(now, id, urgency);
}

/// Handles a `received` series that this store is still writing, at a later `version`. Another store has wrongly
/// assumed that this store stopped, and has continued the series. Only one version can survive, so the one with more
/// units wins.
pub(super) fn resolve_conflict(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    received: SeriesRef<'_>,
    version: u64,
) -> Winner {
    let local = export::local_snapshot(shard, now, id);
    if let Some(local) = local.as_ref().and_then(Snapshot::series)
        && let Some(total) = shard.table.total_mut(id)
        && let Some(rule) = cell::rule_of(total)
        && merge::charged_units(&rule, local) > merge::charged_units(&rule, received)
    {
        cell::set_version(total, version.saturating_add(VERSION_STEP));
        resend(shard, now, id);
        return Winner::Local;
    }
    // Stop writing the series, so that the caller can replace it. Writer ids change per slot, so the whole slot
    // retires.
    shard.tenure.closing |= slot_bit(id.key);
    retirement::retire(shard, now);
    Winner::Received
}

/// Bans are not sums, and counters that are not replicated expire within seconds.
pub(super) const fn is_continuable(id: CounterId) -> bool {
    !matches!(id.identity.part(), Part::Ban) && id.identity.is_replicated()
}

/// Deletes the copies of a series that the base has absorbed.
fn leave_brief_tombstone(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
    absorbed: &Snapshot,
) {
    // Another holder never writes its series again, so the tombstone also covers versions that have not arrived here.
    // A standby, or this store, may write under the same id again, and the tombstone must not delete those writes.
    let is_of_other_holder = tenure::is_holder_series(absorbed.writer, absorbed.version)
        && absorbed.writer != shard.local_writer(id.key);
    let tombstone = Tombstone {
        writer: absorbed.writer,
        version: if is_of_other_holder {
            version_above_copies(absorbed, now)
        } else {
            absorbed.version
        },
        recorded_capacity: rule.recorded_capacity(),
        expiry: now.saturating_add(tombstone::BRIEF_LIFETIME),
        is_brief: true,
    };
    shard.trim_unless_room(cell::length(0));
    tombstone::insert(shard, now, id, &tombstone);
    shard.compactions = shard.compactions.saturating_add(1);
}

/// Adds the empty total of a new counter. If a reset has left the tombstone of a holder series in an exclusive slot,
/// the total continues that series at a higher version. The tombstone is then unnecessary, and the key needs only one
/// cell.
pub(in crate::store) fn insert_new_total(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    (recorded_capacity, words): (u64, usize),
) -> &mut [u64] {
    let mut deleted = None;
    if shard.table.tombstone_count() > 0
        && shard.tenure.exclusive & shard.open_slots & slot_bit(id.key) != 0
    {
        shard.table.visit_counter(id, |_, cell| {
            let (writer, version) = (cell::writer(cell), cell::version(cell));
            if cell::role(cell) == Role::Tombstone
                && !cell::is_brief(cell)
                && tenure::is_holder_series(writer, version)
            {
                deleted = deleted.max(Some((writer, version)));
            }
        });
    }
    let Some((writer, version)) = deleted else {
        return shard.insert_total(now, id, (recorded_capacity, now), words);
    };
    shard.table.remove_writer(id, writer);
    shard
        .table
        .raise_version_floor(version.saturating_add(VERSION_STEP));
    let total = shard.insert_total_as(now, id, (recorded_capacity, now), words, Some(writer));
    // Only the total now keeps the deleted version out. This flag keeps it stored even if it is refunded to zero.
    cell::set_includes_foreign(total);
    total
}

/// Combines the series of the shard's counters, so that none has to be evicted. Returns whether that freed memory.
pub(in crate::store) fn compact_for_room(shard: &mut Shard, now: Nanos) -> bool {
    if !shard.tenure.may_continue_series || !std::mem::take(&mut shard.tenure.may_compact) {
        return false;
    }
    let before = shard.bytes();
    let is_nearly_full = true;
    continue_all(shard, now, is_nearly_full);
    shard.trim();
    shard.bytes() < before
}

/// Combines the series of every counter that has several, under the rule of its total or else of its newest series.
pub(super) fn continue_all(shard: &mut Shard, now: Nanos, is_nearly_full: bool) {
    let slots = continuable_slots(shard, is_nearly_full);
    if slots == 0 || shard.table.foreign_count() == 0 {
        return;
    }
    for id in shard.counters_with(Role::Foreign, slots) {
        let (mut count, mut newest) = (0_usize, None);
        shard.table.visit_counter(id, |_, cell| {
            let latest = match (cell::role(cell), cell::foreign_series(cell)) {
                (Role::Total, _) => Nanos::MAX,
                (Role::Foreign, Some(series)) => series.local_updated_at(now),
                (Role::Foreign | Role::Tombstone, _) => return,
            };
            count = count.saturating_add(1);
            if newest.as_ref().is_none_or(|(other, _)| latest > *other) {
                newest = Some((latest, cell::rule_of(cell)));
            }
        });
        if let (2.., Some((_, Some(rule)))) = (count, newest) {
            continue_counter(shard, shard.moment(now), id, &rule);
        }
    }
}
