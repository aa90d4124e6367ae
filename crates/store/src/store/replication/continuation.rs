//! Lets a key's new owner go on writing the previous owner's series, instead of starting another.
//!
//! Every store keeps the highest version under each writer id, so every further id costs memory on every replica.
//!
//! Say A hands a key off to B, with a series of 7 units. B continues that series, the *base*: its first charge makes it
//! 8 units, under A's id and at a higher version.
//!
//! B stores a *copy* of each other store's series, and one total of all series. The series that B writes has no record
//! of its own: it is the total minus the copies, and the total carries its id and version. So a continuation replaces
//! the copy of the base with a total.
//!
//! Invariant: a continuation moves no unit to another id, and makes none expire earlier.

use tollgate_limit::{
    Rule,
    series::{BASELINE_WRITER, SeriesRef, span::Span},
};

use super::sum::Sum;
use crate::{
    counter::{ClockReading, merge},
    sabotage::{self, Sabotage},
    store::{
        cell::{CounterId, remote::OwnedSeries, total},
        memory_budget::Priority,
        shard::{
            Shard, room,
            writer_ids::{is_owner_series, version_above_copies},
        },
    },
};

/// Whether this store may take the counter's earlier owners for stopped, in a slot that `Slots::continuable` names.
/// If one has not stopped, charges are lost. Unless the slot is exclusive, only a counter that could be evicted is
/// worth that risk.
pub(in crate::store) fn is_worth_the_risk(shard: &Shard, id: CounterId) -> bool {
    id.identity.can_combine_series()
        && (shard.slots.is_exclusive(id.key) || !shard.budget.accounts.is_spared(id.account()))
}

/// Continues a series of a counter that has no total. Returns false if the store must start a series of its own,
/// because an earlier owner may still be writing or no series can be continued.
pub(in crate::store) fn continue_if_allowed(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> bool {
    let continuable = shard.slots.continuable(room::pressure(shard));
    if !continuable.contains(id.key) || !is_worth_the_risk(shard, id) {
        return false;
    }
    let all = shard.table.series_except(id, BASELINE_WRITER);
    let Some(base) = choose_base(rule, at, &all) else {
        return false;
    };

    // If storing the total evicted a copy, that copy's units would stay in the total and pass for this store's own.
    let sum = Sum::continuing(&shard.table, at, id, rule, base, &all);
    let total_len = sum.new_total(id, Some(base.writer)).cell_len();
    if all.len() > 1 && !room::fits(shard, total_len, Priority::Required) {
        return false;
    }
    shard.table.remove_writer(id, base.writer);
    room::reuse_removed(shard, total_len);

    // Send the total to the replicas at a version that replaces their copies of the base.
    let writer = match sabotage::is(Sabotage::ContinuationChangesId) {
        true => shard.new_writer(at.now, id),
        false => Some(base.writer),
    };
    let total = sum.insert_as_total(shard, at.now, id, rule, writer);
    total::set_version(total, version_above_copies(base, at.now));
    shard.resend(at.now, id);
    shard.slots.record_continuation(id.key);
    shard.notify_evictor(at.now, id.key);
    true
}

/// The oldest series of an owner, and an unexpired one if there is any.
fn choose_base<'a>(
    rule: &Rule,
    at: ClockReading,
    series: &'a [OwnedSeries],
) -> Option<&'a OwnedSeries> {
    let of_owners = series
        .iter()
        .filter(|it| is_owner_series(it.writer, it.version));
    of_owners.min_by_key(|it| seniority(rule, at, it.borrowed()))
}

/// Sorts the oldest series first, and the expired ones last.
pub(super) fn seniority(rule: &Rule, at: ClockReading, series: SeriesRef<'_>) -> impl Ord + use<> {
    let is_expired = merge::expires_at(rule, at, series) <= at.now;
    (is_expired, Span::of(series.writer).first, series.writer)
}
