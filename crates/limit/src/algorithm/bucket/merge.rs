//! Merges the replicas of a token or leaky bucket into the *total*, the bucket on which this node decides checks.
//!
//! Each *writer* (a node that charges the bucket) sends a *series*: its level (the used capacity), and the *progress*
//! of every writer, that is, how much of that writer's charges and refunds the level includes.
//!
//! Levels cannot be added, because they overlap. Say A and B both have level 8 when a partition begins. A charges 6, B
//! charges 4, and each drains 3, which leaves 11 and 9. The progress shows that A misses only B's 4, so the merged
//! level is 11 + 4. [`estimate`] computes that. This file stores the result. It also merges the limit and capacity,
//! which follow the newest charge, and the [`History`] of recent charges, which refunds need.
//!
//! Known errors: the merge under-counts by what disconnected writers drained independently. It also under-counts if one
//! writer refunds a charge that would have drained before another writer's charge.
//!
//! Invariant: refunding an existing charge never removes merged charges. A refund spares whatever was added to the
//! bucket's running sum of charges after its own charge, so a merge adds the new charges to that sum.

pub(crate) mod encoding;
mod estimate;
pub(crate) mod handoff;
mod progress;

use std::cmp::Reverse;

use smallvec::SmallVec;

use self::{
    encoding::{BucketState, MAX_OTHER_WRITERS, encode_other_writers},
    estimate::{Estimate, Estimates},
    progress::WriterProgress,
};
use super::{
    history::History,
    layout,
    params::{Parts, Tier},
};
use crate::{
    algorithm::{CounterMut, CounterRef},
    series::{BASELINE_WRITER, BucketWriters, SeriesRef, SeriesUpdate, SeriesWords},
    units::{Nanos, Window},
};

/// Builds a total from `series`, without the charges of the writers that a reset or a compaction has `deleted`.
pub(crate) fn build_total(
    window: Window,
    total: CounterMut<'_>,
    now: Nanos,
    series: &[SeriesRef<'_>],
    deleted: &[u64],
) {
    total.words.fill(0);
    if !series.is_empty() {
        write_merged(window, total.words, now, series, deleted);
        *total.updated_at = now;
    }
}

/// Writes the merge of `series`, as of `now`, to zeroed `words`.
fn write_merged(
    window: Window,
    words: &mut [u64],
    now: Nanos,
    series: &[SeriesRef<'_>],
    deleted: &[u64],
) {
    let estimates = series.iter().map(|source| {
        let since = source.local_updated_at(now);
        let charged_since = series.iter().filter(|it| it.local_updated_at(now) >= since);
        let rate_cap = lowest_limit(charged_since.map(|it| BucketState::decode(it.words).tier));
        Estimate::with_rate_cap(*source, now, rate_cap)
    });
    let estimates = Estimates::new(window, estimates, deleted);
    let tier = newest(series, now).map(|it| BucketState::decode(it.words).tier);
    let tier = tier.unwrap_or_default();
    layout::set_level(words, estimates.merged_level());
    layout::set_tier(words, tier);

    // Copy the history of the series that misses the fewest charges, unless it was recorded under another limit.
    let units_missed_by =
        |it: SeriesRef<'_>| estimates.missing_units(Estimate::new(it, now).included());
    let all = series.iter().copied();
    if let Some(most_complete) = all.min_by_key(|it| (units_missed_by(*it), it.writer))
        && layout::limit_of(most_complete.words) == tier.limit
    {
        let mut history = History::copied_from(most_complete, words, window, now);
        history.add(window, now, units_missed_by(most_complete));
    }
}

/// The most recently charged series. One without a limit is the last resort, because that would stop the drain.
pub(crate) fn newest<'a>(series: &[SeriesRef<'a>], now: Nanos) -> Option<SeriesRef<'a>> {
    series.iter().copied().max_by_key(|source| {
        let has_tier = BucketState::decode(source.words).tier.is_set();
        (has_tier, source.local_updated_at(now), source.writer)
    })
}

/// The drain rate that is safe to assume for a time in which all of `tiers` applied, when it is unknown for how long.
fn lowest_limit(tiers: impl Iterator<Item = Tier>) -> Option<u64> {
    tiers.filter(|it| it.is_set()).map(|it| it.limit).min()
}

/// The series that this node sends: its total, followed by the progress of the writers of the `foreign` series in it.
pub(crate) fn local_series(
    total: CounterRef<'_>,
    now: Nanos,
    foreign: &[SeriesRef<'_>],
    writers: BucketWriters<'_>,
) -> SeriesWords {
    let mut local = SeriesWords::from_slice(total.words);
    if let Some(baseline) = foreign.iter().find(|it| it.writer == BASELINE_WRITER) {
        layout::set_level(&mut local, level_without_baseline(total, *baseline, now));
    }
    let received = foreign.iter().filter(|it| it.writer != BASELINE_WRITER);
    let mut estimates: SmallVec<[Estimate; 2]> =
        received.map(|it| Estimate::new(*it, now)).collect();
    if estimates.len() > MAX_OTHER_WRITERS {
        // Not all writers fit, so list those with the highest levels.
        estimates.sort_by_key(|estimate| Reverse(estimate.level));
    }
    let included = estimate::foreign_progress(&estimates, writers.local, writers.deleted);
    local.extend(encode_other_writers(included.iter()));
    local
}

/// A node that cannot reach the key's owner starts its total at the owner's last known usage, the `baseline`. It must
/// not send that usage, because the owner already counts it.
fn level_without_baseline(total: CounterRef<'_>, baseline: SeriesRef<'_>, now: Nanos) -> Parts {
    let stored = BucketState::decode(total.words);
    let limit = stored.tier.limit;
    let total_now = stored.level_after(now.saturating_sub(total.updated_at), limit);
    // The baseline is the oldest usage, so it drains first.
    let baseline_age = now.saturating_sub(baseline.local_updated_at(now));
    let baseline_now = BucketState::decode(baseline.words).level_after(baseline_age, limit);
    let rest_now = total_now.saturating_sub(baseline_now);
    if rest_now == Parts::ZERO {
        return Parts::ZERO;
    }
    // A series holds its level as of `updated_at`, and the receiver subtracts the drain since then. Add that back.
    rest_now.saturating_add(stored.level.saturating_sub(total_now))
}

/// Updates a total when one writer's series changes. Returns the limit and capacity of the new version, if the total
/// has adopted them.
pub(crate) fn update_total(
    window: Window,
    total: CounterMut<'_>,
    now: Nanos,
    update: SeriesUpdate<'_>,
    writers: BucketWriters<'_>,
) -> Option<Tier> {
    let now = now.max(*total.updated_at);
    let change = TotalChange::compute(window, total.view(), now, update, writers)?;
    change.apply(window, total, now);
    change.adopted_tier
}

/// What an updated series changes in a total.
#[derive(Clone, Copy, Debug)]
struct TotalChange {
    level: Parts,
    adopted_tier: Option<Tier>,
    /// The charges that the total did not know, drained or not.
    new_units: u64,
    /// The most that those charges can still add to the level.
    new_undrained: Parts,
}

impl TotalChange {
    /// `None` if nothing changes.
    fn compute(
        window: Window,
        total: CounterRef<'_>,
        now: Nanos,
        update: SeriesUpdate<'_>,
        writers: BucketWriters<'_>,
    ) -> Option<Self> {
        let stored = BucketState::decode(total.words);
        let adopted_tier = update.new.and_then(|new| tier_to_adopt(total, new, now));
        let rate_cap = lowest_limit([stored.tier].into_iter().chain(adopted_tier));
        // If the new version brings another limit, that has applied to its own level ever since its last charge.
        let rate_cap_of_new = if adopted_tier.is_some() {
            None
        } else {
            rate_cap
        };

        // The total is one more estimate. It includes the other writers' series as they were before the update.
        let before: SmallVec<[Estimate; 2]> =
            update.before().map(|it| Estimate::new(it, now)).collect();
        let in_total = estimate::foreign_progress(&before, writers.local, writers.deleted_before);
        let elapsed = now.saturating_sub(total.updated_at);
        let local = Estimate {
            level: stored.level_after(elapsed, stored.capped_limit(rate_cap)),
            own: WriterProgress::new(writers.local, stored.progress),
            others: in_total.iter().collect(),
        };
        let old_level = local.level;
        // Charges that some series had already reported second-hand are not new.
        let mut known = local.included();
        for estimate in &before {
            known.merge(estimate.others_except(writers.deleted_before));
        }

        let unchanged = update.others.iter();
        let unchanged = unchanged.map(|it| Estimate::with_rate_cap(*it, now, rate_cap));
        let new = update
            .new
            .map(|it| Estimate::with_rate_cap(it, now, rate_cap_of_new));
        let after = Estimates::new(window, unchanged.chain(new).chain([local]), writers.deleted);
        let level = after.merged_level();
        let new_units = after.missing_units(known.clone());
        // The new charges account for at least the level's rise.
        let rise = level.saturating_sub(old_level);
        let new_undrained = after.bound_from_empty(known).max(rise);

        let has_new_charges = new_units > 0 || new_undrained > Parts::ZERO;
        (level != old_level || has_new_charges || adopted_tier.is_some()).then_some(Self {
            level,
            adopted_tier,
            new_units,
            new_undrained,
        })
    }

    fn apply(&self, window: Window, total: CounterMut<'_>, now: Nanos) {
        let words = total.words;
        History::new(words, *total.updated_at).add(window, now, self.new_units);
        layout::set_level(words, self.level);
        if let Some(tier) = self.adopted_tier {
            layout::set_tier(words, tier);
        }
        if self.new_undrained > Parts::ZERO {
            layout::add_to_charge_sum(words, now, self.new_undrained.ceil_units(window));
        }
        *total.updated_at = now;
    }
}

/// The limit and capacity of `new`, if they differ from the total's, and `new` was charged last or the total has none.
fn tier_to_adopt(total: CounterRef<'_>, new: SeriesRef<'_>, now: Nanos) -> Option<Tier> {
    let current = BucketState::decode(total.words).tier;
    let offered = BucketState::decode(new.words).tier;
    let takes_precedence = new.local_updated_at(now) >= total.updated_at || !current.is_set();
    (takes_precedence && offered.is_set() && offered != current).then_some(offered)
}
