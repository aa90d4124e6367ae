//! Applies *adjustments* on one shard: refunds, forced charges, resets, and failures that may start a ban.
//!
//! Like a check, an adjustment writes the counter's *total*: this store's counts plus those that it has received. A
//! counter that has only received counts first gets a total, from [`sum::materialize`].
//!
//! A rule with a ban gives a key two more counters: its reported failures, and the ban itself.
//!
//! [`set_baseline`] is here too, because it starts a counter with a forced charge.

use super::{
    Ask, Change, ban,
    cell::{
        CounterId, Part, length,
        total::{self, NewTotal, Written},
    },
    replication::{baseline, deletion, retirement, sum},
    shard::{Shard, insert},
    slot_mask::SlotMask,
    table::Lookup,
    write,
};
use crate::{
    algorithm::admission::Usage as _,
    counter::{self, ClockReading, CounterUsage},
    key::KeyHash,
    rule::{Algorithm, Ban, Rule},
    units::Nanos,
};

/// The permit number of a charge that grants no permit of a concurrency limit.
pub(super) const NO_PERMIT: u64 = 0;

/// What a refund knows about the charge that it takes back.
#[derive(Clone, Copy, Debug)]
enum ChargeLocation {
    /// The charge is still at the `position` in the counter that its verdict reported, such as a time slice.
    AtPosition { position: u64, age: Nanos },
    /// Only the charge's age is known. A window subtracts from its oldest counts, and a bucket subtracts what cannot
    /// have drained in that time.
    ByAge(Nanos),
}

/// Applies an adjustment. Returns false if a refund found nothing to subtract. A forced charge of a concurrency limit
/// gives the number `permit` to the permit that it grants.
pub(super) fn apply(shard: &mut Shard, now: Nanos, ask: &Ask, change: Change, permit: u64) -> bool {
    let at = shard.clock(now);
    // When keys move to another node, that node takes over their counts and adds to them. This store must then *retire*
    // its copies: make them read-only. It puts that work off until its next write, which may be this one.
    retirement::run_if_pending(shard, now, SlotMask::of(ask.key));
    match change {
        Change::GiveBack { slice, age } if !may_have_moved(shard, now, ask, age) => {
            let position = slice;
            refund(shard, at, ask, ChargeLocation::AtPosition { position, age })
        }
        Change::GiveBack { age, .. } | Change::RefundOf { age } => {
            refund(shard, at, ask, ChargeLocation::ByAge(age))
        }
        // The refund is not of any particular charge, so nothing has drained and the whole cost is subtracted.
        Change::Refund => refund(shard, at, ask, ChargeLocation::ByAge(Nanos::ZERO)),
        Change::Charge => {
            let id = CounterId::new(ask.key, &ask.rule, Part::Charges);
            force_charge(shard, at, id, &ask.rule, ask.cost.units(), permit);
            true
        }
        Change::Failure => {
            record_failure(shard, at, ask);
            true
        }
        Change::Reset => {
            deletion::delete_key(shard, at, ask.key);
            true
        }
    }
}

/// Starts a missing counter at `used` units, for a node that must decide without the key's owner. The units count here,
/// but are never sent, because the owner already has them.
pub(super) fn set_baseline(shard: &mut Shard, now: Nanos, key: KeyHash, rule: &Rule, used: u64) {
    let id = CounterId::new(key, rule, Part::Charges);
    if shard.table.look_up(id) == Lookup::Missing {
        force_charge(shard, shard.clock(now), id, rule, used, NO_PERMIT);
        baseline::mark_as_baseline(shard, now, id);
    }
}

/// Whether a charge that is at most `age` old may have left the position that its verdict reported.
///
/// A position is relative to one total. A handoff or a failover replaces the total, and `moved_charges` records when.
/// An expired charge does not count as moved. Its refund then finds nothing, instead of subtracting from newer charges.
fn may_have_moved(shard: &Shard, now: Nanos, ask: &Ask, age: Nanos) -> bool {
    let may_still_count = match ask.rule.algorithm {
        // These positions are Unix times and permit numbers, which mean the same everywhere.
        Algorithm::FixedWindow(_) | Algorithm::Concurrency(_) => return false,
        Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) => age < ask.rule.window().span(),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => true,
    };
    let charged_at = now.saturating_sub(age);
    may_still_count && shard.slots.moved_charges.may_include(ask.key, charged_at)
}

/// Takes `ask.cost` back from a counter, if it exists. Returns whether anything was subtracted.
fn refund(shard: &mut Shard, at: ClockReading, ask: &Ask, location: ChargeLocation) -> bool {
    let (rule, cost) = (&ask.rule, ask.cost);
    let id = CounterId::new(ask.key, rule, Part::Charges);
    sum::materialize(shard, at, id, rule);
    let mut has_subtracted = false;
    write::update_total(shard, at.now, id, rule, |state, at| {
        has_subtracted = match location {
            ChargeLocation::AtPosition { position, age } => {
                counter::refund_by_position(rule, state, at, (position, age, cost))
            }
            ChargeLocation::ByAge(age) => {
                counter::refund_without_position(rule, state, at, (cost, age))
            }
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
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
    units: u64,
    permit: u64,
) {
    if units == 0 {
        return;
    }
    sum::materialize(shard, at, id, rule);
    // A sliding log or a concurrency limit keeps its entries in a ring buffer.
    if length::uses_ring(rule) {
        write::grow_ring_if_full(shard, at, id, rule);
    }
    let is_new = shard.table.total(id).is_none();
    if is_new {
        write::create_counter(shard, at.now, id, rule);
    }
    // An adjustment may carry an outdated rule, so it must not overwrite the limit that the counter has recorded. The
    // exceptions are a new counter, which has none yet, and a failure counter, which no check ever updates.
    let records_limit = is_new || id.identity.part() == Part::Failures;
    write::update_total(shard, at.now, id, rule, |state, at| {
        if records_limit {
            counter::charge(rule, state, at, (units, permit));
            Written::Charge(units)
        } else {
            counter::charge_adjustment(rule, state, at, (units, permit));
            Written::Adjustment(units)
        }
    });
}

/// Counts a reported failure, and bans the key if its failures reach the limit. Failures during a ban are ignored.
fn record_failure(shard: &mut Shard, at: ClockReading, ask: &Ask) {
    let (key, rule) = (ask.key, &ask.rule);
    let Some(terms) = rule.ban else { return };
    if ban::remaining_for_key(&shard.table, at.now, key) > Nanos::ZERO {
        return;
    }
    let id = CounterId::new(key, rule, Part::Failures);
    force_charge(shard, at, id, rule, ask.cost.units(), NO_PERMIT);
    let cell = shard.table.total(id).unwrap_or_default();
    let failures = total::read(cell).map_or(0, |state| {
        CounterUsage::at(rule, state, total::clock(cell, at)).used()
    });
    if failures >= rule.capacity() {
        begin_ban(shard, at, key, rule, &terms);
    }
}

/// Deletes a key's charges and failures and bans it, escalating from its earlier bans in any store.
fn begin_ban(shard: &mut Shard, at: ClockReading, key: KeyHash, rule: &Rule, terms: &Ban) {
    for part in [Part::Charges, Part::Failures] {
        deletion::delete_counter(shard, at, CounterId::new(key, rule, part));
    }
    let (now, id) = (at.now, CounterId::ban(key));
    let earlier_bans = ban::of_key(&shard.table, now, key).unwrap_or_default();
    if shard.table.total(id).is_none() {
        let new = NewTotal {
            id,
            recorded_capacity: rule.capacity(),
            updated_at: now,
            body_len: ban::WORDS,
            // A standby replicates the ban under a special writer id.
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
        Written::URGENT
    });
}
