//! Merges the replicas of a token or leaky bucket into the *merged bucket*, on which checks are decided.
//!
//! Each *writer* (a node that charges the bucket) sends a *series*: its *level* (the used capacity), and *running
//! totals* of the units that each writer has charged and refunded, as far as the level includes them. A series received
//! from another node is *foreign*. An [`Estimate`] is a series whose level has been drained until now. A writer is
//! *deleted* once a reset or a compaction has removed its series, and its charges then no longer count.
//!
//! Levels cannot be added, because they overlap. Say A and B both have level 8 when a partition begins. A charges 6, B
//! charges 4, and each drains 3, which leaves 11 and 9. The running totals show that A misses only B's 4, so the merged
//! level is 11 + 4. [`estimate`] computes that. This file stores the result, and also merges the *parameters* (limit
//! and capacity, which follow the newest charge) and the [`history`] of recent charges, which refunds need.
//!
//! Known errors: the merge under-counts by what disconnected writers drained independently. It also under-counts if one
//! writer refunds a charge that would have drained before another writer's charge.
//!
//! Invariant: refunding an existing charge never removes merged charges. A refund spares whatever was added to the
//! bucket's *running sum* of charges after its own charge, so a merge adds the new charges to that sum.

pub(crate) mod encoding;
mod estimate;
mod totals;

use smallvec::SmallVec;

use self::{
    encoding::{BucketState, MAX_OTHER_WRITERS, encode_others, set_totals},
    estimate::{Estimate, Estimates},
    totals::IncludedTotals,
};
use super::{WORDS, add_cumulative, history, limit_of, parts_to_units, set_level, set_params};
use crate::{
    series::{BASELINE_WRITER, BucketWriters, SeriesRef, SeriesWords},
    units::{Nanos, Window},
};

/// Builds a merged bucket from `series`, without the charges of `deleted` writers. Sets `latest`, its last write.
pub(crate) fn combine(
    window: Window,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: &[SeriesRef<'_>],
    deleted: &[u64],
) {
    words.fill(0);
    let Some(newest) = newest(series, now) else {
        return;
    };
    let estimates = series.iter().map(|source| {
        let lowest_limit = lowest_limit_since(series, source.local_updated_at(now), now);
        Estimate::with_rate_cap(*source, now, lowest_limit)
    });
    let estimates = Estimates::new(window, estimates, deleted);
    let newest = BucketState::decode(newest.words);
    set_level(words, estimates.merged_level());
    set_params(words, newest.limit, newest.capacity);
    // Copy the history of the series that misses the fewest charges, unless it was recorded under another limit.
    let with_missing_units = series.iter().map(|source| {
        let included = Estimate::at(*source, now).included();
        (*source, estimates.missing_units(included))
    });
    let most_complete = with_missing_units.min_by_key(|(it, missing)| (*missing, it.writer));
    if let Some((source, missing_units)) = most_complete
        && limit_of(source.words) == newest.limit
    {
        let copied_until = history::copy_from(words, window, source, now);
        history::record(words, window, (copied_until, now), missing_units);
    }
    *latest = now;
}

/// The most recently charged series. One without parameters is the last resort: its zero limit would stop the drain.
pub(crate) fn newest<'a>(series: &[SeriesRef<'a>], now: Nanos) -> Option<SeriesRef<'a>> {
    series.iter().copied().max_by_key(|source| {
        let has_params = BucketState::decode(source.words).has_params();
        (has_params, source.local_updated_at(now), source.writer)
    })
}

/// The lowest limit of the series charged at or after `since`. When the limit changed is unknown, so only this drain
/// rate is safe to assume for the whole time.
fn lowest_limit_since(series: &[SeriesRef<'_>], since: Nanos, now: Nanos) -> u64 {
    let later = series.iter().filter(|it| it.local_updated_at(now) >= since);
    lowest_limit(later.map(|it| BucketState::decode(it.words)))
}

fn lowest_limit(buckets: impl Iterator<Item = BucketState>) -> u64 {
    let limits = buckets.filter(|it| it.has_params()).map(|it| it.limit);
    limits.min().unwrap_or(u64::MAX)
}

/// The series that this node sends: its merged bucket, followed by the running totals of the other writers in it.
pub(crate) fn local_series(
    (words, latest): (&[u64], Nanos),
    now: Nanos,
    foreign: &[SeriesRef<'_>],
    writers: BucketWriters<'_>,
) -> SeriesWords {
    let mut local = SeriesWords::from_slice(words);
    if let Some(seed) = foreign
        .iter()
        .find(|source| source.writer == BASELINE_WRITER)
    {
        let level = level_without_seed(BucketState::decode(words), latest, *seed, now);
        set_level(&mut local, level);
    }
    let received = foreign
        .iter()
        .filter(|source| source.writer != BASELINE_WRITER);
    let mut estimates: SmallVec<[Estimate; 2]> =
        received.map(|source| Estimate::at(*source, now)).collect();
    if estimates.len() > MAX_OTHER_WRITERS {
        // Not all writers fit, so list those with the highest levels.
        estimates.sort_by_key(|estimate| std::cmp::Reverse(estimate.level));
    }
    let included = foreign_totals(&estimates, writers.local, writers.deleted);
    local.extend(encode_others(included.iter()));
    local
}

/// The newest totals of each writer but `local` that `estimates` report, whether first-hand or second-hand.
fn foreign_totals(estimates: &[Estimate], local: u64, deleted: &[u64]) -> IncludedTotals {
    let second_hand = estimates.iter().flat_map(|it| it.others_except(deleted));
    let mut included = IncludedTotals::default();
    included.include_missing(estimates.iter().map(|estimate| estimate.own));
    included.include_missing(second_hand.filter(|totals| totals.writer != local));
    included
}

/// The merged level without the [`BASELINE_WRITER`]. A node that cannot reach the key's owner starts its bucket at the owner's
/// last known usage, the seed. It must not send that usage, because the owner already counts it.
fn level_without_seed(merged: BucketState, latest: Nanos, seed: SeriesRef<'_>, now: Nanos) -> u128 {
    let merged_now = merged.level_after(now.saturating_sub(latest), merged.limit);
    let seed_age = now.saturating_sub(seed.local_updated_at(now));
    // The seed is the oldest usage, so it drains first.
    let seed_now = BucketState::decode(seed.words).level_after(seed_age, merged.limit);
    // A series holds its level as of `latest`, and the receiver subtracts the drain since then. Add that drain back.
    let drained_since_latest = merged.level.saturating_sub(merged_now);
    match merged_now.saturating_sub(seed_now) {
        0 => 0,
        rest => rest.saturating_add(drained_since_latest),
    }
}

/// Updates a merged bucket when one writer's series changes from `old` to `new`. `others` are the remaining foreign
/// series. Returns whether the bucket adopted the parameters of `new`.
pub(crate) fn replace(
    window: Window,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
    writers: BucketWriters<'_>,
) -> bool {
    let now = now.max(*latest);
    let merged = BucketState::decode(words);
    let new_params = new.and_then(|new| params_to_adopt((merged, *latest), new, now));
    // The time of a change of limit is unknown, so the existing levels drain at the lower of the two rates.
    let rate_cap = lowest_limit([merged].into_iter().chain(new_params));
    // If `new` brings the changed limit, its own rate has applied ever since its last charge.
    let rate_cap_of_new = new_params.map_or(rate_cap, |_| u64::MAX);

    // The merged bucket becomes one more estimate. It includes the foreign series as they were before this change.
    let before = others.iter().copied().chain(old);
    let before: SmallVec<[Estimate; 2]> = before.map(|it| Estimate::at(it, now)).collect();
    let included_before = foreign_totals(&before, writers.local, writers.deleted_before);
    let local = Estimate {
        level: merged.level_after(now.saturating_sub(*latest), merged.limit.min(rate_cap)),
        own: merged.totals_of(writers.local),
        others: included_before.iter().collect(),
    };
    let estimates = others
        .iter()
        .map(|source| Estimate::with_rate_cap(*source, now, rate_cap))
        .chain(new.map(|source| Estimate::with_rate_cap(source, now, rate_cap_of_new)))
        .chain([local.clone()]);
    let estimates = Estimates::new(window, estimates, writers.deleted);
    let level = estimates.merged_level();

    // Charges that some series had already reported second-hand are not new.
    let mut known = local.included();
    for estimate in &before {
        known.include_missing(estimate.others_except(writers.deleted_before));
    }
    let new_charges = NewCharges::of(&estimates, known, level.saturating_sub(local.level));
    if level == local.level && new_charges == NewCharges::default() && new_params.is_none() {
        return false;
    }

    history::record(words, window, (*latest, now), new_charges.units);
    set_level(words, level);
    if let Some(new) = new_params {
        set_params(words, new.limit, new.capacity);
    }
    if new_charges.undrained_parts > 0 {
        let units = parts_to_units(new_charges.undrained_parts, window);
        add_cumulative(words, now, units);
    }
    *latest = now;
    new_params.is_some()
}

/// The charges that an updated series brings to a merged bucket.
#[derive(Default, PartialEq, Eq)]
struct NewCharges {
    /// All of them, drained or not, for the history.
    units: u64,
    /// The most that they can still add to the level, for the running sum. In the level's fractions of a unit.
    undrained_parts: u128,
}

impl NewCharges {
    /// The charges that `estimates` report beyond the `known` ones. They account for at least the level's `rise`.
    fn of(estimates: &Estimates<'_>, known: IncludedTotals, rise: u128) -> Self {
        let empty_level = 0;
        Self {
            units: estimates.missing_units(known.clone()),
            undrained_parts: estimates.upper_bound(empty_level, known).max(rise),
        }
    }
}

/// The state of `new`, if it has other parameters than `merged`, and either was charged last or `merged` has none.
fn params_to_adopt(
    (merged, latest): (BucketState, Nanos),
    new: SeriesRef<'_>,
    now: Nanos,
) -> Option<BucketState> {
    let takes_precedence = new.local_updated_at(now) >= latest || !merged.has_params();
    let new = BucketState::decode(new.words);
    let differs = (new.limit, new.capacity) != (merged.limit, merged.capacity);
    (takes_precedence && differs && new.has_params()).then_some(new)
}

/// Replaces two old series of a bucket that has too many with one, whose new writer id is `writers.local`. Returns the
/// time of its last charge and its words: the merged level, the sums of the two series' running totals, and a list of
/// the other writers that either series included.
pub(crate) fn compact(
    window: Window,
    now: Nanos,
    both: [SeriesRef<'_>; 2],
    writers: BucketWriters<'_>,
) -> (Nanos, SeriesWords) {
    let [first, second] = both;
    let at = first
        .local_updated_at(now)
        .max(second.local_updated_at(now));
    let (mut latest, mut words) = (at, SeriesWords::from_elem(0, WORDS));
    // The charges of deleted writers are left out later, by the store that builds a merged bucket.
    combine(window, (&mut words, &mut latest), at, &both, &[]);
    let [one, other] = both.map(|source| BucketState::decode(source.words));
    let charged = one.charged.wrapping_add(other.charged);
    let started_at = one.started_at.max(other.started_at);
    let refunded = one.refunded.wrapping_add(other.refunded);
    set_totals(&mut words, charged, started_at, refunded);
    let estimates = both.map(|source| Estimate::at(source, at));
    let included = foreign_totals(&estimates, writers.local, writers.deleted);
    let inputs = [first.writer, second.writer];
    let others = included.iter().filter(|it| !inputs.contains(&it.writer));
    words.extend(encode_others(others));
    (latest, words)
}

/// The units that the writer of a series has ever charged.
pub(crate) fn charged_units(series: SeriesRef<'_>) -> u64 {
    BucketState::decode(series.words).charged
}

/// Prepares a merged bucket with which a key's new owner writes on under the id of `continued`, a previous owner's
/// series. The bucket replaces all `inherited` series, so its running totals become the sums of theirs. They keep the
/// start time of `continued`, so that other writers see them grow and not restart.
pub(crate) fn inherit_charges<'a>(
    words: &mut [u64],
    now: Nanos,
    continued: Option<SeriesRef<'a>>,
    inherited: impl Iterator<Item = SeriesRef<'a>>,
) {
    let (mut charged, mut refunded) = (0_u64, 0_u64);
    for bucket in inherited.map(|source| BucketState::decode(source.words)) {
        charged = charged.wrapping_add(bucket.charged);
        refunded = refunded.wrapping_add(bucket.refunded);
    }
    let started_at = continued.map_or(now.as_nanos(), |it| {
        BucketState::decode(it.words).started_at
    });
    set_totals(words, charged, started_at, refunded);
    // A refund ignores charges from before the running sum reached `started_at`, which may be on another node's clock.
    // Adding nothing starts the sum at that value or later.
    add_cumulative(words, now.max(Nanos::new(started_at)), 0);
}
