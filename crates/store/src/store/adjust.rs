//! Applies adjustments: refunds, forced charges, resets, and reported failures, which go to [`ban`].
//!
//! [`set_baseline`] is here too, because it is a forced charge. An adjustment writes the counter's total. If a counter
//! has only remote series, [`sum::materialize`] first creates a total from them.
//!
//! Say a check charged 10 units to the third time slice of a sliding window. The check reports that slice as the
//! charge's *position*. A refund that names the position subtracts from exactly that slice. Another store knows only the
//! charge's age. A window then subtracts from the oldest counts that are young enough, and a bucket refunds the 10 units
//! minus what may have drained meanwhile.

use smallvec::SmallVec;
use tollgate_limit::{
    Algorithm, Change, Cost, CounterRequest, KeyHash, Nanos, RENEWAL_INTERVAL, Rule,
    series::{BASELINE_WRITER, BucketWriters, SeriesRef, SeriesUpdate, SeriesWords},
};

use super::{
    ban,
    cell::{
        self, CounterId, Part, length,
        remote::{OwnedSeries, SeriesHeader},
        total::{self, Written},
    },
    leases, pause,
    replication::{retirement, sum, tombstones},
    shard::{Shard, insert},
    slot_mask::SlotMask,
    table::Lookup,
    used_receipts, write,
};
use crate::{
    algorithm::log::lease::LeaseChange,
    counter::{self, ClockReading, merge},
};

/// The permit number of a charge that grants no permit of a concurrency limit.
pub(super) const NO_PERMIT: u64 = 0;

/// Applies an adjustment. Returns false if a refund found nothing to subtract. A forced charge of a concurrency limit
/// gives the number `permit` to the permit that it grants.
pub(super) fn apply(
    shard: &mut Shard,
    now: Nanos,
    request: &CounterRequest,
    change: Change,
    permit: u64,
) -> bool {
    let clock = shard.clock(now);
    let request = &prepare(shard, now, request);
    match change {
        // A renewal of this permit may be on its way. A younger one needs no tombstone.
        Change::Rollback { slice, age }
            if request.rule.lease.is_some() && age >= RENEWAL_INTERVAL =>
        {
            leases::apply(shard, clock, request, slice, LeaseChange::End);
            true
        }
        Change::Renew { permit, length } => {
            let units = request.cost.units();
            leases::apply(
                shard,
                clock,
                request,
                permit,
                LeaseChange::Renew { units, length },
            );
            true
        }
        // This store made the charge, and `slice` is the position that the check reported.
        Change::Rollback { slice, age } => {
            let position = is_position_valid(shard, now, request, age).then_some(slice);
            refund(shard, clock, request, position, Some(age))
        }
        // Another store made the charge, so only its age is known.
        Change::RefundOf { age } => refund(shard, clock, request, None, Some(age)),
        // The caller names no charge and wants the whole cost back.
        Change::Refund => refund(shard, clock, request, None, None),
        Change::Charge => {
            let id = CounterId::new(request.key, &request.rule, Part::Charges);
            force_charge(
                shard,
                clock,
                id,
                &request.rule,
                request.cost.units(),
                permit,
            );
            true
        }
        Change::Failure => {
            ban::record_failure(shard, clock, request);
            true
        }
        Change::Reset => {
            let leased = leases::of_counter(shard, clock, request);
            reset(shard, clock, request.key);
            for permit in leased {
                leases::apply(shard, clock, request, permit, LeaseChange::End);
            }
            reset(shard, clock, pause::key_of(request.key));
            reset(shard, clock, ban::shadow_key(request.key));
            shard.shares.reset(request.key);
            true
        }
    }
}

/// Applies [`Change::Charge`], and returns the charge's position.
pub(super) fn charge(shard: &mut Shard, now: Nanos, request: &CounterRequest, permit: u64) -> u64 {
    let CounterRequest { key, rule, cost } = prepare(shard, now, request);
    let id = CounterId::new(key, &rule, Part::Charges);
    force_charge(shard, shard.clock(now), id, &rule, cost.units(), permit)
}

fn prepare(shard: &mut Shard, now: Nanos, request: &CounterRequest) -> CounterRequest {
    let key = shard.table.share_limit(request.key);
    // If the key was handed to another node, that node now writes the counts that this store had. This call makes them
    // read-only here. The adjustment then goes into a new total on top of them.
    retirement::run_if_pending(shard, now, SlotMask::of(key));
    CounterRequest { key, ..*request }
}

/// Applies a refund only if the counter has all that it should subtract. Returns whether it was applied.
pub(super) fn refund_if_charged(
    shard: &mut Shard,
    now: Nanos,
    request: &CounterRequest,
    refund: Change,
) -> bool {
    let drained = match (request.rule.algorithm, refund) {
        (Algorithm::Concurrency(_), _) => return apply(shard, now, request, refund, NO_PERMIT),
        // The position is the start of the charge's window, which has ended.
        (Algorithm::FixedWindow(params), Change::Rollback { slice, .. })
            if slice < params.window_at(shard.clock(now).to_unix(now)).0.as_nanos() =>
        {
            u128::MAX
        }
        _ => drained_since_charge(&request.rule, refund),
    };
    let used = shard
        .read(now, request.key, &request.rule)
        .map_or(0, |it| it.used);
    let is_charged = drained.saturating_add(used.into()) >= request.cost.units().into()
        || used_receipts::roll_back(shard, now, request);
    if is_charged {
        apply(shard, now, request, refund, NO_PERMIT);
    }
    is_charged
}

/// The units that a bucket can have drained since the charge of a refund. Other counters drain none.
fn drained_since_charge(rule: &Rule, refund: Change) -> u128 {
    let (
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_),
        Change::RefundOf { age } | Change::Rollback { age, .. },
    ) = (rule.algorithm, refund)
    else {
        return 0;
    };
    u128::from(rule.algorithm.units_per_window())
        .saturating_mul(age.as_nanos().into())
        .checked_div(rule.window().span().as_nanos().into())
        .unwrap_or(0)
}

/// Applies as much of a refund as this store has charged beyond its baseline. Returns the rest.
pub(super) fn refund_local(
    shard: &mut Shard,
    now: Nanos,
    request: &CounterRequest,
    refund: Change,
) -> Cost {
    let id = CounterId::new(request.key, &request.rule, Part::Charges);
    let local_usage = |shard: &Shard| sum::local_usage(shard, shard.clock(now), id, &request.rule);
    let before = local_usage(shard);
    if before == 0 {
        return request.cost;
    }
    if id.identity.is_bucket() {
        let local = Cost::new(before).map_or(request.cost, |local| local.min(request.cost));
        // A refund by position needs the whole cost, from which it subtracts what has drained.
        let has_position = matches!(refund, Change::Rollback { .. });
        let cost = if has_position { request.cost } else { local };
        if !apply(
            shard,
            now,
            &CounterRequest { cost, ..*request },
            refund,
            NO_PERMIT,
        ) {
            return request.cost;
        }
        // Another refund may have taken the rest. If it can have drained, the owner would refund none of it, so it gets no
        // place in the backlog.
        let rest = rest_of(request.cost, local.units());
        let has_drained = drained_since_charge(&request.rule, refund) >= rest.units().into();
        return if has_drained { Cost::ZERO } else { rest };
    }
    // The baseline has the oldest units, which a refund without a position would take. So it is left out meanwhile.
    let baseline = shard.table.writer_cell(id, BASELINE_WRITER);
    let baseline = baseline.and_then(OwnedSeries::of);
    let baseline = baseline.as_ref().map(OwnedSeries::borrowed);
    replace_baseline(shard, now, id, &request.rule, (baseline, None));
    apply(shard, now, request, refund, NO_PERMIT);
    replace_baseline(shard, now, id, &request.rule, (None, baseline));
    rest_of(request.cost, before.saturating_sub(local_usage(shard)))
}

/// Changes the baseline that the total of a window or a log includes.
fn replace_baseline(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    rule: &Rule,
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) {
    let clock = shard.clock(now);
    if let Some(total) = shard.table.total_mut(id)
        && (old.is_some() || new.is_some())
    {
        let update = SeriesUpdate {
            writer: BASELINE_WRITER,
            others: &[],
            old,
            new,
        };
        let no_writers = BucketWriters::new(BASELINE_WRITER, &[]);
        total::apply_update(
            total,
            rule,
            clock,
            update,
            no_writers,
            rule.recorded_capacity(),
        );
    }
}

fn rest_of(cost: Cost, refunded: u64) -> Cost {
    Cost::new(cost.units().saturating_sub(refunded)).unwrap_or(Cost::ZERO)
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

/// Removes a counter that has no usage beyond a baseline from before `cutoff`.
pub(super) fn remove_old_baseline(
    shard: &mut Shard,
    now: Nanos,
    key: KeyHash,
    rule: &Rule,
    cutoff: Nanos,
) {
    let id = CounterId::new(key, rule, Part::Charges);
    let is_old = (shard.table.remote_series(id).iter())
        .all(|baseline| baseline.local_updated_at(now) < cutoff);
    if is_old
        && shard.table.look_up(id) != Lookup::Missing
        && sum::local_usage(shard, shard.clock(now), id, rule) == 0
    {
        shard.table.remove_total(id);
        shard.table.remove_remote(id);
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
    total::set_includes_remote(total);
    let Some(state) = total::read(total) else {
        return;
    };
    let header = SeriesHeader {
        writer: BASELINE_WRITER,
        version: 1,
        recorded_capacity: state.recorded_capacity,
        updated_at: state.updated_at,
        // The difference between the writer's clock and this store's. The baseline uses this store's clock.
        clock_offset: 0,
    };
    let words = SeriesWords::from(state.words);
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
fn is_position_valid(shard: &Shard, now: Nanos, request: &CounterRequest, max_age: Nanos) -> bool {
    let charged_at = now.saturating_sub(max_age);
    let may_have_moved = || {
        shard
            .slots
            .moved_charges
            .may_include(request.key, charged_at)
    };
    match request.rule.algorithm {
        // These positions are Unix times and permit numbers, which mean the same in every total.
        Algorithm::FixedWindow(_) | Algorithm::Concurrency(_) => true,
        Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_) => {
            // An expired charge must refund nothing. A refund by position does that, because it finds no charge there.
            // A refund without a position would subtract from newer charges.
            let has_expired = max_age >= request.rule.window().span();
            has_expired || !may_have_moved()
        }
        // A bucket's position is a slice too. Without it, the refund still allows for the charge's age.
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => !may_have_moved(),
    }
}

/// Takes back a charge of `request.cost` that is at most `max_age` old. Returns whether anything was subtracted.
fn refund(
    shard: &mut Shard,
    clock: ClockReading,
    request: &CounterRequest,
    position: Option<u64>,
    max_age: Option<Nanos>,
) -> bool {
    let (rule, cost) = (&request.rule, request.cost);
    let age = max_age.unwrap_or(Nanos::ZERO);
    let id = CounterId::new(request.key, rule, Part::Charges);
    sum::materialize(shard, clock, id, rule);
    shard.last_refund_at = clock.now;
    // A refund without a position, here or by another writer, may have taken this charge's units.
    let has_other_writer = || {
        let remote = shard.table.remote_series(id);
        remote.iter().any(|series| series.writer != BASELINE_WRITER)
    };
    let may_be_taken = matches!(
        rule.algorithm,
        Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_)
    ) && age < rule.window().span()
        && (clock.now.saturating_sub(age) < shard.last_unplaced_refund_at || has_other_writer());
    let units_in =
        |words: &[u64]| merge::charged_units(rule, SeriesRef::from_total(clock.now, words));
    let mut has_subtracted = false;
    let mut is_unplaced = position.is_none();
    let was_packed = used_receipts::roll_back(shard, clock.now, request);
    write::update_total(shard, clock.now, id, rule, |mut state, total_clock| {
        has_subtracted = match position {
            Some(position) if may_be_taken => {
                let before = units_in(state.words);
                counter::refund_by_position(
                    rule,
                    state.reborrow(),
                    total_clock,
                    (position, age, cost),
                );
                let rest = rest_of(cost, before.saturating_sub(units_in(state.words)));
                is_unplaced = rest > Cost::ZERO;
                counter::refund_without_position(rule, state, total_clock, (rest, max_age))
                    || rest < cost
            }
            Some(position) => {
                counter::refund_by_position(rule, state, total_clock, (position, age, cost))
            }
            None => counter::refund_without_position(rule, state, total_clock, (cost, max_age)),
        };
        if has_subtracted {
            Written::Adjustment(cost.units())
        } else {
            Written::Nothing
        }
    });
    if is_unplaced {
        shard.last_unplaced_refund_at = clock.now;
    }
    has_subtracted || was_packed
}

/// Charges units without checking the limit. Returns their position, or 0 if none was charged.
pub(super) fn force_charge(
    shard: &mut Shard,
    clock: ClockReading,
    id: CounterId,
    rule: &Rule,
    units: u64,
    permit: u64,
) -> u64 {
    let mut position = 0;
    if units == 0 {
        return position;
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
            position = counter::charge(rule, state, total_clock, (units, permit));
            Written::Charge(units)
        } else {
            // This is the same charge, except that a bucket keeps its stored limit.
            position = counter::charge_adjustment(rule, state, total_clock, (units, permit));
            Written::Adjustment(units)
        }
    });
    position
}

/// Deletes all counters of a key: its charges, its reported failures and its ban.
fn reset(shard: &mut Shard, at: ClockReading, key: KeyHash) {
    let mut ids: SmallVec<CounterId, 4> = SmallVec::new();
    shard.table.visit_key(key, |_, cell| {
        ids.extend(CounterId::of_cell(cell).filter(|id| !ids.contains(id)));
    });
    for id in ids {
        tombstones::delete_counter(shard, at, id);
    }
}
