//! The write path that checks and adjustments share: creates or updates a counter, and queues it for replication.
//!
//! A write goes to the counter's *total*: its merged value, which adds this store's counts to those of other stores.

use tollgate_limit::{KeyHash, Nanos, Rule};

use super::{
    cell::{
        self, CounterId,
        total::{self, NewTotal, Written},
    },
    replication::{tombstones, urgency::Urgency},
    shard::{Shard, insert},
};
use crate::{
    algorithm::fixed_window,
    counter::{self, ClockReading, CounterMut, CounterUsage},
};

/// Creates a counter at zero, and returns the cell of its total.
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
    let cell = if let Some(tombstone) = tombstones::find_replaceable(shard, id) {
        tombstones::replace_with_total(shard, now, new(Some(tombstone.writer)), &tombstone)
    } else {
        let writer = shard.new_writer(now, id);
        insert::empty_total(shard, now, new(writer))
    };
    if let Some(window) = later_window {
        fixed_window::set_window(cell::body_mut(cell), window);
    }
    cell
}

/// Makes room for one more entry in the ring buffer of a sliding log or a concurrency limit.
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
