//! Keeps a counter at one *series* (the versioned counts of one *writer*), however often its key changes hands.
//!
//! The store decides on a counter's *total*, which holds its own series, and keeps the *foreign* series of other
//! writers beside it. `tenure` says when the operations here are allowed:
//!
//! - [`retire`] turns the total into a foreign series, when its slot has been closed.
//! - [`take_over`] turns a foreign series into the total, under the same writer id. Say A hands off 7 units.
//!   B's first charge makes that 8 units at a higher version, which replaces A's series everywhere, also on an old disk.
//!
//! A failure can leave several series. `take_over` then continues the oldest, adds the others to it, and leaves a
//! *brief tombstone* for each, which deletes their copies. [`sweep`] drops those tombstones once no copy can remain.
//!
//! Invariant: these operations do not change a counter's usage, or make any of it expire earlier.

use std::cmp::Reverse;

use smallvec::SmallVec;

use super::{
    export,
    outbox::Urgency,
    tenure::{self, ClusterState},
    tombstone,
    total::Sum,
};
use crate::{
    counter::{Moment, merge},
    rule::Rule,
    series::{LAST_VERSION, SEED, SeriesRef},
    store::{
        cell::{self, CounterId, Part, Phase, Role, Snapshot, Tombstone},
        shard::{Shard, slot_bit},
    },
    units::Nanos,
};

/// A standby makes a slot's failover series final after this long without a charge to one of them.
const FAILOVER_ENDS_AFTER: Nanos = Nanos::from_millis(5_000);
/// A failover series that is not final after this long without a charge has lost its writer.
const FAILOVER_IDLE: Nanos = Nanos::from_millis(3_600_000);

/// More writes than a holder makes between two updates of its replicas.
const VERSION_STEP: u64 = 1 << 20;

type Parts = SmallVec<[Snapshot; 2]>;

/// Retires the totals of the shard's closed slots, and gives those slots new writer ids.
#[cold]
pub(in crate::store) fn retire(shard: &mut Shard, now: Nanos) {
    let slots = std::mem::take(&mut shard.tenure.closing);
    let ids = counters(shard, slots, Role::Total);
    for id in &ids {
        retire_total(shard, now, *id);
    }
    shard.advance_epochs(slots);
    if !ids.is_empty() {
        shard.trim();
    }
}

fn retire_total(shard: &mut Shard, now: Nanos, id: CounterId) {
    let (Some(series), Some(total)) = (export::local_part(shard, now, id), shard.table.total(id))
    else {
        return;
    };
    let (mut header, mut is_unsent) = (series.header(total), cell::is_unsent(total));
    // Only the last version tells the holder that a failover series has ended.
    if !tenure::is_holder_series(series.writer, series.version) && is_continuable(id) {
        (header.version, is_unsent) = (LAST_VERSION, true);
    }
    let rule = cell::rule_of(total);
    let length = cell::series_length(id, &header, rule.as_ref(), series.words.len());
    shard.table.remove_total(id);
    // The writer may also have a tombstone, from a reset before this total.
    shard.table.remove_writer(id, series.writer);
    shard.trim_unless_room(length);
    shard.insert_cell(now, id.key, length, |cell| {
        cell::init_foreign(cell, id, &header, &series.words);
        cell::mark_retired(cell);
        if is_unsent {
            cell::mark_unsent(cell);
        }
    });
    if is_unsent {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
    shard.tenure.handle_rebuilt(now, slot_bit(id.key));
}

/// The slots in which the shard may continue series: the exclusive ones, or all open ones if it is about to evict.
/// A writer that is alive but cut off has then retired its series, and an eviction would lose the whole count.
const fn continuable_slots(shard: &Shard, is_full: bool) -> u64 {
    let slots = if is_full && shard.tenure.is_enabled {
        u64::MAX
    } else {
        shard.tenure.exclusive
    };
    slots & shard.open_slots & !shard.tenure.closing
}

/// Calls [`take_over`] if the counter's slot allows it.
pub(super) fn try_take_over(shard: &mut Shard, at: Moment, id: CounterId, rule: &Rule) -> bool {
    continuable_slots(shard, shard.is_nearly_full()) & slot_bit(id.key) != 0
        && take_over(shard, at, id, rule)
}

/// Replaces a counter's total and its stopped series with a total that continues one of them. Returns whether it did.
fn take_over(shard: &mut Shard, at: Moment, id: CounterId, rule: &Rule) -> bool {
    let (mut stopped, mut running) = foreign_parts(shard, at.now, id);
    if stopped.is_empty() || !is_continuable(id) {
        return false;
    }
    let local = export::local_part(shard, at.now, id);
    let had_total = local.is_some();
    stopped.extend(local);
    // A bucket's series lists the writers that its level includes, so a running one would bring absorbed ones back.
    if id.identity.is_bucket() && !running.is_empty() {
        let Some(kept) = heir(rule, at, &stopped).filter(|_| !had_total) else {
            return false;
        };
        let kept = kept.writer;
        let (heir, others): (Parts, Parts) = stopped.into_iter().partition(|it| it.writer == kept);
        stopped = heir;
        running.extend(others);
    }
    let heir = heir(rule, at, &stopped);
    let heir_series = heir.and_then(Snapshot::series);
    let writer = heir.map_or_else(|| shard.local_writer(id.key), |it| it.writer);
    let exact_phase = heir_series.map_or(0, |series| merge::phase(rule, series));
    let phase = Phase::at_most(exact_phase);
    // The heir's slices map one to one, as if it had arrived later by the rounding error.
    let shift = |id| {
        if id == writer {
            exact_phase
        } else {
            phase.as_nanos()
        }
    };
    let all = stopped.iter().chain(&running).filter_map(Snapshot::series);
    let all: SmallVec<[SeriesRef<'_>; 2]> = all.map(|it| it.ahead_by(shift(it.writer))).collect();
    let mut sum = Sum::of(&shard.table, at.ahead_by(phase.as_nanos()), id, rule, &all);
    let inherited = stopped.iter().filter_map(Snapshot::series);
    merge::inherit_charges(rule, &mut sum.words, at.now, heir_series, inherited);

    let length = sum.cell_length(id, Some(writer));
    // An eviction could take a running series, whose counts would then pass for this store's own.
    if !running.is_empty() && !shard.has_room(length) {
        return false;
    }

    shard.tenure.was_forced |= shard.tenure.exclusive & slot_bit(id.key) == 0;
    shard.table.remove_total(id);
    for part in &stopped {
        shard.table.remove_writer(id, part.writer);
    }
    shard.trim_unless_room(length);
    let total = sum.store(shard, at.now, id, rule, Some(writer));
    cell::set_phase(total, phase);
    if let Some(heir) = heir {
        cell::set_version(total, version_beyond(heir, at.now));
    }
    resend(shard, at.now, id);
    for part in stopped.iter().filter(|it| it.writer != writer) {
        absorb(shard, at.now, id, rule, part);
    }
    if had_total {
        shard.tenure.handle_rebuilt(at.now, slot_bit(id.key));
    }
    shard.note_write(at.now, id.key);
    true
}

/// A version above any copy of a stopped series. If its writer crashed, some replica may have later versions than this
/// store, and would ignore a mere increment. Those may include such a step themselves, so the step grows with time.
fn version_beyond(part: &Snapshot, now: Nanos) -> u64 {
    let latest = part.series().map_or(now, |series| series.local_latest(now));
    let step = VERSION_STEP.saturating_add(now.saturating_sub(latest).ceil_millis());
    part.version.saturating_add(step).min(LAST_VERSION)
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

/// Handles a later `version` of a series that this store is writing: another store took this one for stopped. All stores
/// must keep the same one, and the larger loses less. Returns whether that is this store's, which then outranks `other`.
pub(super) fn resolve_conflict(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    other: SeriesRef<'_>,
    version: u64,
) -> bool {
    let local = export::local_part(shard, now, id);
    if let Some(local) = local.as_ref().and_then(Snapshot::series)
        && let Some(total) = shard.table.total_mut(id)
        && let Some(rule) = cell::rule_of(total)
        && merge::charged_units(&rule, local) > merge::charged_units(&rule, other)
    {
        cell::set_version(total, version.saturating_add(VERSION_STEP));
        resend(shard, now, id);
        return true;
    }
    shard.tenure.closing |= slot_bit(id.key);
    retire(shard, now);
    false
}

/// Bans are not sums, and counters that are not replicated expire within seconds.
const fn is_continuable(id: CounterId) -> bool {
    !matches!(id.identity.part(), Part::Ban) && id.identity.is_replicated()
}

/// A counter's foreign series in an exclusive slot: those whose writers have stopped, and the rest.
fn foreign_parts(shard: &Shard, now: Nanos, id: CounterId) -> (Parts, Parts) {
    let (mut stopped, mut running) = (Parts::new(), Parts::new());
    shard.table.visit_counter(id, |_, cell| {
        let Some(series) = cell::foreign_series(cell) else {
            return;
        };
        let is_idle = series.local_latest(now).saturating_add(FAILOVER_IDLE) <= now;
        let version = cell::version(cell);
        let has_stopped =
            is_idle || version == LAST_VERSION || tenure::is_holder_series(series.writer, version);
        if has_stopped && series.writer != SEED {
            stopped.push(Snapshot::of(cell));
        } else {
            running.push(Snapshot::of(cell));
        }
    });
    (stopped, running)
}

/// The series to continue. A copy of any other counts twice if it outlives its tombstone. So this is the live series
/// that has been idle longest, which is the one that a lost node or an old disk has.
fn heir<'a>(rule: &Rule, at: Moment, stopped: &'a [Snapshot]) -> Option<&'a Snapshot> {
    let candidates = stopped.iter();
    let candidates = candidates.filter(|it| tenure::is_holder_series(it.writer, it.version));
    candidates.max_by_key(|part| {
        let live = part.series();
        let live = live.filter(|series| merge::expires_at(rule, at, *series) > at.now);
        (live.map(|it| Reverse(it.local_latest(at.now))), part.writer)
    })
}

/// Leaves a brief tombstone for a series that the total now includes.
fn absorb(shard: &mut Shard, now: Nanos, id: CounterId, rule: &Rule, part: &Snapshot) {
    // A standby may write its series again. So may this store, which has the last version of its own.
    let has_ended = tenure::is_holder_series(part.writer, part.version)
        && part.writer != shard.local_writer(id.key);
    let tombstone = Tombstone {
        writer: part.writer,
        version: if has_ended {
            version_beyond(part, now)
        } else {
            part.version
        },
        recorded_capacity: rule.recorded_capacity(),
        expiry: now.saturating_add(tombstone::BRIEF_LIFETIME),
        is_brief: true,
    };
    shard.trim_unless_room(cell::length(0));
    tombstone::insert(shard, now, id, &tombstone);
    shard.compactions = shard.compactions.saturating_add(1);
}

/// Adds the empty total of a new counter. After a reset it continues a deleted series, whose tombstone it replaces.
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
        .retire_version(version.saturating_add(VERSION_STEP));
    let total = shard.insert_total_as(now, id, (recorded_capacity, now), words, Some(writer));
    // The total now does the tombstone's job, so it must stay even if it is refunded to zero.
    cell::set_includes_foreign(total);
    total
}

/// Compacts the shard's counters so that none has to be evicted. Returns whether that freed memory.
pub(in crate::store) fn compact_for_room(shard: &mut Shard, now: Nanos) -> bool {
    if !shard.tenure.is_enabled || !std::mem::take(&mut shard.tenure.may_compact) {
        return false;
    }
    let before = shard.bytes();
    compact(shard, now, true);
    shard.trim();
    shard.bytes() < before
}

/// Retires the failover series of each closed slot in which one has not been charged since `idle_since`.
pub(super) fn end_failovers(shard: &mut Shard, now: Nanos, idle_since: Nanos) {
    if shard.open_slots == u64::MAX || shard.table.total_count() == 0 {
        return;
    }
    let cells = shard.table.cells().map(|(_, cell)| cell);
    let totals = cells.filter(|cell| cell::role(cell) == Role::Total);
    let idle = totals.filter(|cell| cell::read(cell).is_some_and(|it| it.latest <= idle_since));
    let slots = idle
        .filter_map(cell::key_of)
        .fold(0, |slots, key| slots | slot_bit(key));
    shard.tenure.closing |= slots & !shard.open_slots;
    shard.retire_if_closed(now, u64::MAX);
}

/// Applies the state of the cluster. A store that has just been cut off stops writing its series.
pub(super) fn handle_cluster(shard: &mut Shard, now: Nanos, state: ClusterState) {
    let open_slots = shard.open_slots;
    if state == ClusterState::CutOff && shard.tenure.is_enabled {
        shard.close(open_slots);
        shard.open_slots = open_slots;
    }
    shard.tenure.handle_cluster(now, state, open_slots);
}

/// Retires, compacts and drops what `state` allows.
pub(super) fn sweep(shard: &mut Shard, now: Nanos, state: ClusterState) {
    handle_cluster(shard, now, state);
    shard.retire_if_closed(now, u64::MAX);
    compact(shard, now, shard.is_nearly_full());
    // While a node is absent or restoring, it may have a copy of an absorbed series, or a reset of a failover series.
    let is_settled = matches!(state, ClusterState::Settled | ClusterState::Alone);
    if is_settled {
        end_failovers(shard, now, now.saturating_sub(FAILOVER_ENDS_AFTER));
    }
    if is_settled && shard.table.tombstone_count() > 0 {
        let cells = shard.table.cells();
        let expired = cells.filter(|(_, cell)| cell::is_brief(cell) && cell::expiry(cell) <= now);
        let expired: Vec<_> = expired.map(|(handle, _)| handle).collect();
        shard.needs_trim |= !expired.is_empty();
        shard.table.remove_all(expired);
    }
    if shard.needs_trim {
        shard.trim();
    }
}

/// Takes over every counter that has more than one series.
fn compact(shard: &mut Shard, now: Nanos, is_full: bool) {
    let slots = continuable_slots(shard, is_full);
    if slots == 0 || shard.table.foreign_count() == 0 {
        return;
    }
    for id in counters(shard, slots, Role::Foreign) {
        let (mut count, mut newest) = (0_usize, None);
        shard.table.visit_counter(id, |_, cell| {
            let latest = match (cell::role(cell), cell::foreign_series(cell)) {
                (Role::Total, _) => Nanos::MAX,
                (Role::Foreign, Some(series)) => series.local_latest(now),
                (Role::Foreign | Role::Tombstone, _) => return,
            };
            count = count.saturating_add(1);
            if newest.as_ref().is_none_or(|(other, _)| latest > *other) {
                newest = Some((latest, cell::rule_of(cell)));
            }
        });
        if let (2.., Some((_, Some(rule)))) = (count, newest) {
            take_over(shard, shard.moment(now), id, &rule);
        }
    }
}

/// The counters in the mask `slots` that have a cell of this role.
fn counters(shard: &Shard, slots: u64, role: Role) -> Vec<CounterId> {
    let cells = shard.table.cells().map(|(_, cell)| cell);
    let ids = cells.filter(|cell| cell::role(cell) == role);
    let ids = ids.filter_map(CounterId::of_cell);
    let mut ids: Vec<_> = ids.filter(|id| slots & slot_bit(id.key) != 0).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}
