//! Applies *adjustments*: the changes to a counter that are not checks. They are refunds, forced charges, resets, and
//! reported failures, which may start a ban. [`set_baseline`] is here too, because it is a forced charge.
//!
//! An adjustment writes the counter's *total*, the sum of this store's counts and read-only counts from other stores.
//! If a counter has only read-only counts, [`sum::materialize`] first creates a total from them.
//!
//! Say a check charged 10 units to the third time slice of a sliding window. The check reports that slice as the
//! charge's *position*. A refund that names the position subtracts from exactly that slice. Without a position, a
//! window subtracts from its oldest counts. A bucket then refunds the 10 units minus what may have drained meanwhile.

use super::{
    Ask, Change, ban,
    cell::{
        self, CounterId, Part,
        foreign::SeriesHeader,
        length,
        total::{self, NewTotal, Written},
    },
    replication::{retirement, sum, tombstones},
    shard::{Shard, insert},
    slot_mask::SlotMask,
    table::Lookup,
    write,
};
use crate::{
    algorithm::admission::Usage as _,
    counter::{self, ClockReading, CounterUsage, merge},
    key::KeyHash,
    rule::{Algorithm, Ban, Rule},
    series::{BASELINE_WRITER, SeriesWords},
    units::Nanos,
};

/// The permit number of a charge that grants no permit of a concurrency limit.
pub(super) const NO_PERMIT: u64 = 0;

/// Applies an adjustment. Returns false if a refund found nothing to subtract. A forced charge of a concurrency limit
/// gives the number `permit` to the permit that it grants.
pub(super) fn apply(shard: &mut Shard, now: Nanos, ask: &Ask, change: Change, permit: u64) -> bool {
    let clock = shard.clock(now);
    // If the key was handed to another node, that node now writes the counts that this store had. This call makes them
    // read-only here. The adjustment then goes into a new total on top of them.
    retirement::run_if_pending(shard, now, SlotMask::of(ask.key));
    match change {
        // This store made the charge, and `slice` is the position that the check reported.
        Change::GiveBack { slice, age } => {
            let position = is_position_valid(shard, now, ask, age).then_some(slice);
            refund(shard, clock, ask, position, age)
        }
        // Another store made the charge, so only its age is known.
        Change::RefundOf { age } => refund(shard, clock, ask, None, age),
        // The caller names no charge and wants the whole cost back. At an age of zero, nothing has drained.
        Change::Refund => refund(shard, clock, ask, None, Nanos::ZERO),
        Change::Charge => {
            let id = CounterId::new(ask.key, &ask.rule, Part::Charges);
            force_charge(shard, clock, id, &ask.rule, ask.cost.units(), permit);
            true
        }
        Change::Failure => {
            record_failure(shard, clock, ask);
            true
        }
        Change::Reset => {
            tombstones::delete_key(shard, clock, ask.key);
            true
        }
    }
}

/// Starts a missing counter at `used` units, for a node that must decide without the key's owner.
///
/// `used` is the last usage that the owner reported, the *baseline*. Say it is 40 and the node admits 5 more. The node
/// must enforce the limit against 45, but later send only 5, because the owner already has the 40.
pub(super) fn set_baseline(shard: &mut Shard, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
    let id = CounterId::new(key, rule, Part::Charges);
    if shard.table.look_up(id) == Lookup::Missing {
        force_charge(shard, shard.clock(now), id, rule, used, NO_PERMIT);
        mark_as_baseline(shard, now, id);
    }
}

/// Marks all usage of a newly created total as its baseline. The total stays the same, but none of it is left to send.
///
/// A store sends its total minus the read-only counts of other stores. So this stores a copy of the total as such
/// counts, under the reserved writer id [`BASELINE_WRITER`]. In the example, 40 minus 40 leaves 0 to send.
fn mark_as_baseline(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(total) = shard.table.total_mut(id) else {
        return;
    };
    cell::mark_sent(total);
    total::set_includes_foreign(total);
    let Some(state) = total::read(total) else {
        return;
    };
    let header = SeriesHeader {
        writer: BASELINE_WRITER,
        version: 1,
        recorded_capacity: state.recorded_capacity,
        // Unused here: checks read the total, and the baseline is never sent.
        has_full_oldest_slice: false,
        updated_at: state.updated_at,
        // The difference between the writer's clock and this store's. The baseline uses this store's clock.
        clock_offset: 0,
    };
    let words = SeriesWords::from_slice(state.words);
    // A token or leaky bucket drains, so subtraction cannot find this store's share. The bucket records that share
    // instead, and it is now zero. Peers need not learn of this, so the write leaves the total's version as it is.
    if let Some(rule) = cell::rule_of(total) {
        total::write_unversioned(total, |state| {
            merge::clear_local_charges(&rule, state.words);
        });
    }
    insert::immutable_series(shard, now, id, &header, &words);
}

/// Whether a refund can rely on the position of a charge that is at most `max_age` old.
///
/// When a key moves between stores, its total is rebuilt, and a charge can end up in another slice. The shard's
/// `moved_charges` remembers when that last happened.
fn is_position_valid(shard: &Shard, now: Nanos, ask: &Ask, max_age: Nanos) -> bool {
    let charged_at = now.saturating_sub(max_age);
    let may_have_moved = || shard.slots.moved_charges.may_include(ask.key, charged_at);
    match ask.rule.algorithm {
        // These positions are Unix times and permit numbers, which mean the same in every total.
        Algorithm::FixedWindow(_) | Algorithm::Concurrency(_) => true,
        Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) => {
            // An expired charge must refund nothing. A refund by position does that, because it finds no charge there.
            // A refund without a position would subtract from newer charges.
            let has_expired = max_age >= ask.rule.window().span();
            has_expired || !may_have_moved()
        }
        // A bucket's position is a slice too. Without it, the refund still allows for the charge's age.
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => !may_have_moved(),
    }
}

/// Takes back a charge of `ask.cost` that is at most `age` old. Returns whether anything was subtracted.
fn refund(
    shard: &mut Shard,
    clock: ClockReading,
    ask: &Ask,
    position: Option<u64>,
    age: Nanos,
) -> bool {
    let (rule, cost) = (&ask.rule, ask.cost);
    let id = CounterId::new(ask.key, rule, Part::Charges);
    sum::materialize(shard, clock, id, rule);
    let mut has_subtracted = false;
    write::update_total(shard, clock.now, id, rule, |state, total_clock| {
        has_subtracted = match position {
            Some(position) => {
                counter::refund_by_position(rule, state, total_clock, (position, age, cost))
            }
            None => counter::refund_without_position(rule, state, total_clock, (cost, age)),
        };
        if has_subtracted {
            Written::Adjustment(cost.units())
        } else {
            Written::Nothing
        }
    });
    has_subtracted
}

/// Charges units without checking the limit.
fn force_charge(
    shard: &mut Shard,
    clock: ClockReading,
    id: CounterId,
    rule: &Rule,
    units: u64,
    permit: u64,
) {
    if units == 0 {
        return;
    }
    sum::materialize(shard, clock, id, rule);
    if length::uses_ring(rule) {
        // A sliding log or a concurrency limit keeps its entries in a ring buffer.
        write::grow_ring_if_full(shard, clock, id, rule);
    }
    let is_new = shard.table.total(id).is_none();
    if is_new {
        write::create_counter(shard, clock.now, id, rule);
    }
    // A total records its limit, so that eviction can tell how full it is. An adjustment carries the rule of an earlier
    // check, and the limit may have been edited since. So it leaves the recorded limit alone, with two exceptions: a
    // new counter has no limit yet, and a counter of failures is never written by a check.
    let records_limit = is_new || id.identity.part() == Part::Failures;
    write::update_total(shard, clock.now, id, rule, |state, total_clock| {
        if records_limit {
            counter::charge(rule, state, total_clock, (units, permit));
            Written::Charge(units)
        } else {
            // This is the same charge, except that a bucket keeps its stored limit.
            counter::charge_adjustment(rule, state, total_clock, (units, permit));
            Written::Adjustment(units)
        }
    });
}

/// Counts a reported failure, and bans the key if its failures reach the limit. Failures during a ban are ignored.
/// A key's charges, its failures and its ban are three separate counters.
fn record_failure(shard: &mut Shard, clock: ClockReading, ask: &Ask) {
    let (key, rule) = (ask.key, &ask.rule);
    let Some(terms) = rule.ban else { return };
    if ban::remaining_for_key(&shard.table, clock.now, key) > Nanos::ZERO {
        return;
    }
    let id = CounterId::new(key, rule, Part::Failures);
    force_charge(shard, clock, id, rule, ask.cost.units(), NO_PERMIT);
    let cell = shard.table.total(id).unwrap_or_default();
    let failures = total::read(cell).map_or(0, |state| {
        CounterUsage::at(rule, state, total::clock(cell, clock)).used()
    });
    if failures >= rule.capacity() {
        begin_ban(shard, clock, key, rule, &terms);
    }
}

/// Deletes a key's charges and failures and bans it, escalating from its earlier bans in any store.
fn begin_ban(shard: &mut Shard, clock: ClockReading, key: KeyHash, rule: &Rule, terms: &Ban) {
    for part in [Part::Charges, Part::Failures] {
        tombstones::delete_counter(shard, clock, CounterId::new(key, rule, part));
    }
    let (now, id) = (clock.now, CounterId::ban(key));
    let earlier_bans = ban::of_key(&shard.table, now, key).unwrap_or_default();
    if shard.table.total(id).is_none() {
        let new = NewTotal {
            id,
            recorded_capacity: rule.capacity(),
            updated_at: now,
            body_len: ban::WORDS,
            // This is set if the store stands in for the key's owner. It tells the other stores whose ban this is.
            explicit_writer: shard.failover_writer(key),
        };
        insert::empty_total(shard, now, new);
    }
    write::update_total(shard, now, id, rule, |state, _| {
        if let Some(words) = state.words.get_mut(..ban::WORDS) {
            words.copy_from_slice(&earlier_bans);
        }
        ban::begin(state.words, terms, now);
        *state.updated_at = now.max(*state.updated_at);
        // A large charge is sent to the other stores at once, so report the largest. No count changes.
        Written::Charge(u64::MAX)
    });
}
