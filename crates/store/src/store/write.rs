//! Writes a counter's total for a check or an adjustment, and then tells the evictor and the replicas.

use tollgate_limit::{KeyHash, Nanos, Rule};

use super::{
    cell::{
        self, CounterId,
        tombstone::Tombstone,
        total::{self, NewTotal, Written},
    },
    replication::urgency::Urgency,
    shard::{
        Shard, insert,
        writer_ids::{VERSION_STEP, is_holder_series},
    },
};
use crate::{
    algorithm::fixed_window,
    counter::{self, ClockReading, CounterMut, CounterUsage},
};

/// Adds the empty total of a new counter.
pub(super) fn create_counter<'a>(
    shard: &'a mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
) -> &'a mut [u64] {
    // A fixed window normally starts in the current window. Just after the wall clock was set back, it starts in the
    // window that the clock has left, so that the key does not get the earlier window's allowance twice.
    let later_window = shard.clock_steps.later_window(shard.clock(now), rule);
    let new = |explicit_writer| NewTotal {
        id,
        recorded_capacity: rule.recorded_capacity(),
        updated_at: now,
        body_len: counter::word_count(&rule.algorithm),
        explicit_writer,
    };
    let cell = if let Some(tombstone) = replaceable_tombstone(shard, id) {
        replace_tombstone(shard, now, new(Some(tombstone.writer)), &tombstone)
    } else {
        let writer = shard.new_writer(now, id);
        insert::empty_total(shard, now, new(writer))
    };
    if let Some(window) = later_window {
        fixed_window::set_window(cell::body_mut(cell), window);
    }
    cell
}

/// Makes room for one more entry in a *ring*: the entries of a sliding log or a concurrency limit.
pub(super) fn grow_ring_if_full(shard: &mut Shard, at: ClockReading, id: CounterId, rule: &Rule) {
    let Some(state) = shard.table.total(id).and_then(total::read) else {
        return;
    };
    if let Some(body_len) = CounterUsage::at(rule, state, at).words_to_grow() {
        insert::grow_ring(shard, at.now, id, body_len);
    }
}

/// Runs `update` on a counter's total, if it has one.
///
/// `update` also gets the current time on the total's own clock. That is the store's clock, unless the total holds a
/// sliding window from another store. The clock is then shifted, so that the window's slices keep their boundaries.
pub(super) fn update_total(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
    update: impl FnOnce(CounterMut<'_>, ClockReading) -> Written,
) {
    let store_clock = shard.clock(now);
    // A charge stores the rule's capacity in the cell, and a very large capacity needs a longer cell.
    insert::widen_for(shard, id, rule.recorded_capacity());
    let Some(cell) = shard.table.total_mut(id) else {
        return;
    };
    let total_clock = total::clock(cell, store_clock);
    let urgency = total::update(cell, rule, |state| update(state, total_clock));
    notify_evictor_and_replicas(shard, now, id.key, urgency.unwrap_or(Urgency::None));
}

/// Call this after writing a key. The evictor must rank the key again, and the replicas must receive the change.
#[inline]
pub(super) fn notify_evictor_and_replicas(
    shard: &mut Shard,
    now: Nanos,
    key: KeyHash,
    urgency: Urgency,
) {
    shard.notify_evictor(now, key);
    shard.schedule_send(now, key, urgency);
}

/// Saves a cell when a key is charged again after a reset.
///
/// Say the key's counts had writer id 7 and version 50. The reset left a tombstone, a cell that rejects late copies of
/// id 7 up to version 50. A total with id 7 and a higher version rejects the same copies. So this function removes the
/// tombstone, and inserts such a total. `new` must have the tombstone's writer id.
fn replace_tombstone<'a>(
    shard: &'a mut Shard,
    now: Nanos,
    new: NewTotal,
    tombstone: &Tombstone,
) -> &'a mut [u64] {
    shard.table.remove_writer(new.id, tombstone.writer);
    // A replica may have seen versions above 50 that never reached this store. `VERSION_STEP` skips them: it is more
    // writes than a store makes between two updates of its replicas.
    let above_all_sent = tombstone.version.saturating_add(VERSION_STEP);
    // Every new total starts above the table's *version floor*. A higher start does the other counters no harm.
    shard.table.raise_version_floor(above_all_sent);
    let cell = insert::empty_total(shard, now, new);
    // Only this total now rejects the late copies, so it must stay even if it is refunded to zero.
    total::keep_at_zero(cell);
    cell
}

/// Finds a tombstone of the counter for [`replace_tombstone`].
fn replaceable_tombstone(shard: &Shard, id: CounterId) -> Option<Tombstone> {
    if shard.table.tombstone_count() == 0 || !shard.slots.is_open(id.key) {
        return None;
    }
    // If two stores wrote under id 7 at once, they would overwrite each other's counts.
    let has_no_other_writer =
        |writer| shard.slots.is_exclusive(id.key) || shard.plain_id(id.key).is_like(writer);
    let mut chosen: Option<Tombstone> = None;
    shard.table.visit_counter(id, |_, cell| {
        // If there are several, taking the highest id makes the choice independent of the table's order.
        if let Some(tombstone) = Tombstone::read(cell)
            && is_holder_series(tombstone.writer, tombstone.version)
            && has_no_other_writer(tombstone.writer)
            && chosen.is_none_or(|chosen| tombstone.writer > chosen.writer)
            && shard.table.superseding(id, tombstone.writer).is_none()
        {
            chosen = Some(tombstone);
        }
    });
    chosen
}
