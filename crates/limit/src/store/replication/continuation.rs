//! Lets a key's new holder go on writing the previous holder's series, instead of starting another.
//!
//! Every store keeps the highest version under each writer id, so every further id costs memory on every replica.
//!
//! Say A hands a key off to B, with a series of 7 units. B continues that series: its first charge makes it 8 units,
//! under A's id and at a higher version.
//!
//! After a failure, B may find several series. Some come from a standby. B then continues one series, the *base*, and
//! *absorbs* (adds to it) all that it can:
//!
//! | Series | Before | After |
//! | --- | --- | --- |
//! | A's, from before it crashed | 7 | 13. This is the base, which B now writes. |
//! | B's own | 2 | Absorbed |
//! | That of a standby which has stopped | 4 | Absorbed |
//! | That of a standby which is still charging | 5 | 5. It is *kept*. |
//!
//! B stores a *copy* of each other store's series, and one total of all series. The series that B writes has no record
//! of its own: it is the total minus the copies, and the total carries its id and version. So the example is:
//!
//! | Record | Before | After |
//! | --- | --- | --- |
//! | The total | 18, under B's id | 18, under A's id |
//! | The copies | 7, 4 and 5 | 5 |
//!
//! Invariant: a continuation makes no usage expire earlier, and lowers it only by refunds that have met no charge.

use std::cmp::Reverse;

use smallvec::SmallVec;

use super::{export, sum::Sum, tombstones};
use crate::{
    counter::{ClockReading, merge},
    rule::Rule,
    series::{BASELINE_WRITER, FINAL_VERSION},
    store::{
        cell::{CounterId, foreign::OwnedSeries, total},
        memory_budget::Priority,
        shard::{
            Shard, room,
            writer_ids::{is_holder_series, version_above_copies},
        },
    },
    units::Nanos,
};

/// If a standby's series has not been charged for this long, the standby is assumed to have stopped writing it.
const FAILOVER_IDLE: Nanos = Nanos::from_millis(3_600_000);

type SeriesList = SmallVec<[OwnedSeries; 2]>;

/// Called before this store first writes a counter that it has only received. Returns false if the store must start a
/// series of its own, because an earlier holder may still be writing or no series can be continued.
pub(super) fn continue_if_allowed(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> bool {
    let continuable = shard.slots.continuable(room::pressure(shard));
    continuable.contains(id.key) && continue_counter(shard, at, id, rule)
}

/// Makes the change that the tables above show. Returns false if the counter stays as it is.
///
/// Call it only in a slot that `Slots::continuable` names. There, the key's earlier holders are taken to have stopped
/// writing. If one has not, charges are lost.
pub(in crate::store) fn continue_counter(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> bool {
    // Only a counter that could be evicted is worth that risk.
    if !shard.slots.is_exclusive(id.key) && shard.budget.accounts.is_spared(id.account()) {
        return false;
    }

    // 1. Choose the base, and the series to absorb. If no series can be the base, this store's own id takes its place.
    let Some(plan) = Plan::new(shard, at, id, rule) else {
        return false;
    };
    let base = plan.base();
    let writer = base.map_or_else(|| shard.writer_ids.as_holder(id.key), |base| base.writer);

    // 2. Compute the new total. If storing it evicted a kept copy, that copy's units would stay in the total and pass
    // for this store's own. So back out if there is that risk.
    let sum = Sum::continuing(&shard.table, at, id, rule, &plan);
    let total_len = sum.new_total(id, Some(writer)).cell_len();
    if !plan.kept.is_empty() && !room::fits(shard, total_len, Priority::Required) {
        return false;
    }

    // 3. Remove the old total, and any copies of the base and the absorbed series.
    shard.table.remove_total(id);
    for series in &plan.combined {
        shard.table.remove_writer(id, series.writer);
    }
    room::reuse_removed(shard, total_len);

    // 4. Store the new total, and send it to the replicas at a version that replaces their copies of the base.
    let new_total = sum.insert_as_total(shard, at.now, id, rule, Some(writer));
    if let Some(base) = base {
        total::set_version(new_total, version_above_copies(base, at.now));
    }
    shard.resend(at.now, id);

    // 5. Leave a tombstone for each absorbed series, to delete the replicas' copies and reject late ones.
    for absorbed in plan.combined.iter().filter(|it| it.writer != writer) {
        tombstones::delete_absorbed(shard, at.now, id, absorbed);
    }

    // 6. Tell the rest of the store.
    shard.slots.record_continuation(id.key);
    if plan.includes_own {
        // A refund looks for its charge where the old total had it, so tell refunds that the charges have moved.
        shard.slots.moved_charges.record(at.now, id.key);
    }
    shard.notify_evictor(at.now, id.key);
    true
}

/// What a continuation does with each series of a counter.
pub(super) struct Plan {
    /// The series that become one: the base and the series to absorb.
    pub(super) combined: SeriesList,
    /// The series that stay as they are.
    pub(super) kept: SeriesList,
    /// The writer id of the base. `None` if no holder wrote any of the `combined` series.
    base_writer: Option<u64>,
    /// Whether this store has a series of its own, which is then among the `combined`.
    includes_own: bool,
}

impl Plan {
    /// Returns `None` if the counter must stay as it is.
    fn new(shard: &Shard, at: ClockReading, id: CounterId, rule: &Rule) -> Option<Self> {
        let (mut combined, mut kept) = (SeriesList::new(), SeriesList::new());
        let table = &shard.table;
        table.visit_counter(id, |_, record| match OwnedSeries::of(record) {
            Some(copy) if can_combine(&copy, at.now) => combined.push(copy),
            Some(copy) => kept.push(copy),
            None => {}
        });
        if combined.is_empty() || !id.identity.can_combine_series() {
            return None;
        }
        let own = export::local_series(shard, at.now, id);
        let includes_own = own.is_some();
        combined.extend(own);

        let plan = Self {
            base_writer: choose_base(rule, at, &combined).map(|base| base.writer),
            combined,
            kept,
            includes_own,
        };
        // Some algorithms can absorb series only if none is kept.
        if plan.kept.is_empty() || id.identity.can_combine_subset() {
            Some(plan)
        } else {
            plan.without_absorbing()
        }
    }

    /// Reduces the plan to continuing the base, and keeps all other series. Returns `None` if that is impossible.
    fn without_absorbing(mut self) -> Option<Self> {
        // A store writes only one series of a counter. It cannot keep its own and continue another.
        if self.includes_own {
            return None;
        }
        let base_writer = self.base_writer?;
        let is_base = |it: &OwnedSeries| it.writer == base_writer;
        let others: SeriesList;
        (self.combined, others) = self.combined.into_iter().partition(is_base);
        self.kept.extend(others);
        Some(self)
    }

    pub(super) fn base(&self) -> Option<&OwnedSeries> {
        let base_writer = self.base_writer?;
        self.combined.iter().find(|it| it.writer == base_writer)
    }
}

/// Whether another store's series may be continued or absorbed, which requires that its writer has stopped.
fn can_combine(series: &OwnedSeries, now: Nanos) -> bool {
    // This reserved id holds the usage that another node reported when the counter was created. That node still counts
    // the usage, so this store must never send it as its own.
    if series.writer == BASELINE_WRITER {
        return false;
    }
    // Every earlier holder has stopped, as `continue_counter` requires.
    if is_holder_series(series.writer, series.version) {
        return true;
    }
    // A standby announces that it has stopped by sending the highest version. A standby that crashed just goes idle.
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
