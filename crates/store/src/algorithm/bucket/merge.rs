//! Merges the replicas of a token or leaky bucket into the total, the bucket on which this node decides checks.
//!
//! Each writer's series holds its copy of the bucket's level. It also holds each writer's *progress*: how much of that
//! writer's charges and refunds the level includes.
//!
//! Levels cannot be added, because they overlap. Say A and B both have level 8 when a partition begins. A charges 6, B
//! charges 4, and each drains 3, which leaves 11 and 9. The progress shows that A misses only B's 4, so the merged
//! level is 11 + 4. A single bucket would hold the same: 8 + 6 + 4 - 3. [`estimate`] does that calculation.
//!
//! This file builds a total ([`build_total`]), updates it when one series changes ([`update_total`]), and makes the
//! series that this node sends ([`local_series`]). Besides the level, a merge maintains these fields of the total:
//!
//! - The *tier*: the limit (the drain rate) and the capacity. Writers can disagree on it, as after an edit of the
//!   limit. The total takes the tier of the series that was charged last.
//! - The [`History`] of recent charges, and the *charge sum*, a running sum of all charges. A refund uses both to find
//!   what was charged after its own charge, and leaves that much in the bucket. An update adds the newly learned
//!   charges to both, so that the refund of an earlier charge cannot erase them.
//!
//! The merged level can be too low in two known cases:
//!
//! - Disconnected writers each drain their own copy, so together they can drain more than one bucket would have.
//! - A refunds a charge. B, which has not heard of the refund, lets the same charge drain and then charges again. The
//!   merge may subtract A's refund from B's new charge.

pub(crate) mod encoding;
mod estimate;
mod progress;
pub(crate) mod writer_change;

use std::cmp::Reverse;

use smallvec::SmallVec;
use tollgate_limit::{
    Nanos, Window,
    series::{BASELINE_WRITER, BucketWriters, SeriesRef, SeriesUpdate, SeriesWords, span::Span},
};

use self::{
    encoding::{BucketState, MAX_OTHER_WRITERS, decode_other_writers, encode_other_writers},
    estimate::{Estimate, Estimates},
    progress::{VersionVector, WriterProgress},
};
use super::{
    charge_sum,
    history::History,
    layout,
    params::{Parts, Tier},
};
use crate::{
    algorithm::{CounterMut, CounterRef},
    sabotage::{self, Sabotage},
};

/// Builds a total from `series`. The charges of the `deleted` writers, such as those from before a reset of the key,
/// are left out.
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

/// Writes the merge of `series`, as of `now`, to zeroed `words`. The charge sum stays unset until the next charge.
fn write_merged(
    window: Window,
    words: &mut [u64],
    now: Nanos,
    series: &[SeriesRef<'_>],
    deleted: &[u64],
) {
    // Drain each series from its last write until now. A series that was written later may show that the limit was
    // lowered in that time. So drain at the lowest limit of this series and all later ones.
    let estimates = series.iter().map(|source| {
        let since = source.local_updated_at(now);
        let written_since = series.iter().filter(|it| it.local_updated_at(now) >= since);
        let rate_cap = lowest_limit(written_since.map(|it| BucketState::decode(it.words).tier));
        Estimate::with_rate_cap(*source, now, rate_cap)
    });
    let estimates = Estimates::new(window, estimates, deleted);
    let tier = newest(series, now).map(|it| BucketState::decode(it.words).tier);
    let tier = tier.unwrap_or_default();
    layout::set_level(words, estimates.merged_level());
    layout::set_tier(words, tier);

    // Histories cannot be merged. Copy that of the series that misses the fewest charges, and add the missed charges as
    // if they were made now. A history that was recorded under another limit is of no use.
    let units_missed_by = |it: SeriesRef<'_>| {
        estimates.units_missing_from(estimates.restate(&Estimate::new(it, now).included()))
    };
    let all = series.iter().copied();
    if let Some(most_complete) = all.min_by_key(|it| (units_missed_by(*it), it.writer))
        && layout::limit_of(most_complete.words) == tier.limit
    {
        let mut history = History::copied_from(most_complete, words, window, now);
        history.add(window, now, units_missed_by(most_complete));
    }
}

/// The most recently charged series. A series that holds only refunds has no tier, and is chosen last, because its
/// limit of zero would stop the drain.
pub(crate) fn newest<'a>(series: &[SeriesRef<'a>], now: Nanos) -> Option<SeriesRef<'a>> {
    series.iter().copied().max_by_key(|source| {
        let has_tier = BucketState::decode(source.words).tier.is_set();
        (has_tier, source.local_updated_at(now), source.writer)
    })
}

/// The lowest limit of `tiers`. If several limits applied during some time, it is unknown how long each one lasted.
/// Draining at the lowest limit for the whole time can only leave the level too high, which is the safe side.
fn lowest_limit(tiers: impl Iterator<Item = Tier>) -> Option<u64> {
    tiers.filter(|it| it.is_set()).map(|it| it.limit).min()
}

/// The series that this node sends: its total, followed by the progress of the other writers that the total includes.
/// `remote` holds the series that were merged into the total.
///
/// One of those may be a *baseline*. A node that cannot reach the key's owner starts its total from the owner's last
/// known usage, and stores that usage as a series of [`BASELINE_WRITER`]. The owner already counts that usage, so it is
/// not sent.
pub(crate) fn local_series(
    window: Window,
    total: CounterRef<'_>,
    now: Nanos,
    remote: &[SeriesRef<'_>],
    writers: BucketWriters<'_>,
) -> SeriesWords {
    let mut local = SeriesWords::from(total.words);
    if let Some(baseline) = remote.iter().find(|it| it.writer == BASELINE_WRITER) {
        layout::set_level(&mut local, level_without_baseline(total, *baseline, now));
    }
    let received = remote.iter().filter(|it| it.writer != BASELINE_WRITER);
    let own = WriterProgress::new(writers.local, layout::progress_of(total.words));
    let estimates = estimate::decode_all(received.copied(), now, own);
    let included = estimate::remote_progress(&estimates, writers.local, writers.deleted);
    let mut listed: SmallVec<_, 4> = included.iter().collect();
    if listed.len() > MAX_OTHER_WRITERS {
        // A receiver applies the charges and refunds of the writers that are not listed, so both must leave the level.
        listed.sort_by_key(|it| (Reverse(it.progress.charged), it.writer));
        listed.truncate(MAX_OTHER_WRITERS);
        let mut counted = VersionVector::default();
        counted.merge(listed.iter().copied().chain([own]));
        let estimates = Estimates::new(window, estimates.into_iter(), writers.deleted);
        let unlisted = estimates.missing_from(estimates.restate(&counted));
        let mut level = layout::level_of(&local);
        if !sabotage::is(Sabotage::UnlistedRefundsApplyTwice) {
            level = level.saturating_add(unlisted.refunded);
        }
        layout::set_level(&mut local, level.saturating_sub(unlisted.remaining));
    }
    local.extend(encode_other_writers(listed.into_iter()));
    local
}

/// The total's level at its last write, without what is left of the `baseline`.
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

/// Updates a total when one writer's series changes. Returns whether the total has adopted that series' tier.
pub(crate) fn update_total(
    window: Window,
    total: CounterMut<'_>,
    now: Nanos,
    update: SeriesUpdate<'_>,
    writers: BucketWriters<'_>,
) -> bool {
    let now = now.max(*total.updated_at);
    let Some(change) = TotalChange::compute(window, total.view(), now, update, writers) else {
        return false;
    };
    change.apply(window, total, now);
    change.adopted_tier.is_some()
}

/// What an updated series changes in a total.
#[derive(Clone, Copy, Debug)]
struct TotalChange {
    level: Parts,
    adopted_tier: Option<Tier>,
    /// All charged units that are new to the total, even if they have drained. They go into the history.
    new_units: u64,
    /// The most of those charges that can still be in the bucket. This goes into the charge sum.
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
        // If the tier changes, it is unknown when it did. So the levels drain at no more than the lower of both limits.
        let rate_cap = lowest_limit([stored.tier].into_iter().chain(adopted_tier));
        // The series that brings the new tier needs no cap: the new limit has applied ever since its last charge.
        let cap_for_new_series = rate_cap.filter(|_| adopted_tier.is_none());

        // 1. Describe the total before the update: its level now, and the progress that this level includes.
        // `update.before()` is all series until now, and `deleted_before` the writers that were deleted until now.
        let own = WriterProgress::new(writers.local, stored.progress);
        let old_series = estimate::decode_all(update.before(), now, own);
        let mut others_progress =
            estimate::remote_progress(&old_series, writers.local, writers.deleted_before);
        others_progress.merge(refunds_since_restart(update));
        let elapsed = now.saturating_sub(total.updated_at);
        let old_level = stored.level_after(elapsed, stored.capped_limit(rate_cap));
        let old_total = Estimate {
            level: old_level,
            own,
            others: others_progress.iter().collect(),
        };
        // The old series may list this node's own charges, which `remote_progress` skips. They are not new either.
        let mut already_known = old_total.included();
        for estimate in &old_series {
            already_known.merge(estimate.others_without_deleted(writers.deleted_before));
        }

        // 2. Merge the old total with the series as they are after the update.
        let unchanged = update.unchanged();
        let unchanged = unchanged.map(|it| Estimate::with_rate_cap(it, now, rate_cap));
        let changed = update
            .new
            .map(|it| Estimate::with_rate_cap(it, now, cap_for_new_series));
        let all = unchanged.chain(changed).chain([old_total]);
        let estimates = Estimates::new(window, all, writers.deleted);
        let level = estimates.merged_level();

        // 3. Measure the charges that the update brought. If the level rose, at least that much of them is undrained.
        let already_known = estimates.restate(&already_known);
        let new_units = estimates.units_missing_from(already_known.clone());
        let rise = level.saturating_sub(old_level);
        let new_undrained = estimates.missing_from(already_known).remaining.max(rise);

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
            charge_sum::add(words, now, self.new_undrained.ceil_units(window));
        }
        *total.updated_at = now;
    }
}

/// The refunds that other series already list for a writer whose progress has just started again.
///
/// While the writer's old series was stored, merges ignored the progress of its new start. The total took the lowest
/// bound, so it has those refunds, but not those charges.
fn refunds_since_restart(update: SeriesUpdate<'_>) -> impl Iterator<Item = WriterProgress> {
    let start_of = |series: SeriesRef<'_>| layout::progress_of(series.words).started_at;
    let new_start = update.new.map(start_of);
    let has_restarted = update
        .old
        .is_some_and(|old| Some(start_of(old)) != new_start);
    // Merges accept any start of a sum.
    let is_sum = Span::of(update.writer).is_sum();
    let others = update.unchanged().filter(move |_| has_restarted && !is_sum);
    others
        .flat_map(|series| decode_other_writers(series.words))
        .filter(move |it| it.writer == update.writer && Some(it.progress.started_at) == new_start)
        .map(|mut listed| {
            listed.progress.charged = 0;
            listed
        })
}

/// The tier of `new`, if the total must switch to it. The tier that was charged last wins, and any tier wins over none.
fn tier_to_adopt(total: CounterRef<'_>, new: SeriesRef<'_>, now: Nanos) -> Option<Tier> {
    let current = BucketState::decode(total.words).tier;
    let offered = BucketState::decode(new.words).tier;
    let takes_precedence = new.local_updated_at(now) >= total.updated_at || !current.is_set();
    (takes_precedence && offered.is_set() && offered != current).then_some(offered)
}
