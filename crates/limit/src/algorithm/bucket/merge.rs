//! Merges the replicas of a token or leaky bucket into the *total*, the bucket on which checks are decided.
//!
//! Each *writer* (a node that charges the bucket) has its own *level*, the used capacity. Levels cannot be added: two
//! levels may include the same charges, and each has drained at the full rate.
//!
//! A writer therefore publishes a *series*: its level, and each writer's running totals of the charges and refunds in
//! that level. [`estimate`] adds to each level the charges that it lacks, and subtracts the refunds that it lacks. It
//! adds no more than the level that reports those charges, because the rest has drained. The smallest result wins.
//!
//! For example, A and B both have level 8 when a partition begins. A charges 6, B charges 4, and each drains 3.
//! A now has 11 and lacks 4. B has 9 and lacks 6. The merged level is 15, not 20.
//!
//! A series of another node is *foreign*. A writer is *tombstoned* if its series was reset or compacted.
//!
//! The merge under-counts by what disconnected writers drained independently. It also under-counts if one
//! writer refunds a charge that would have drained before another writer's charge.
//!
//! Invariant: merged charges count as later than all existing ones, so refunding an existing charge never removes them.

mod estimate;

use smallvec::SmallVec;

use self::estimate::{Estimate, Estimates, Included, WriterTotals};
use super::{CHARGED, REFUNDED, WORDS, add_cumulative, history};
use crate::{
    series::{SEED, SeriesRef, SeriesWords, Writers},
    units::{MAX_UNITS, Nanos, Window},
};

/// The most other writers that a series lists. A store that decides checks holds no more series than this.
pub(crate) const MAX_OTHER_WRITERS: usize = 8;
/// The `u64` words of one [`WriterTotals`]. A series is the bucket's own words, followed by a list of these.
const TOTALS_WORDS: usize = 4;

/// The fields of a bucket that merging needs. The parent module describes their layout and units.
#[derive(Clone, Copy, Debug, Default)]
struct BucketState {
    level: u128,
    limit: u64,
    capacity: u64,
    charged: u64,
    started_at: u64,
    refunded: u64,
}

impl BucketState {
    fn of(words: &[u64]) -> Self {
        let [high, low, limit, capacity, _, ref totals @ ..] = *words else {
            return Self::default();
        };
        let [charged, started_at, refunded, ..] = *totals else {
            return Self::default();
        };
        Self {
            level: u128::from(high).unbounded_shl(u64::BITS) | u128::from(low),
            limit,
            capacity,
            charged,
            started_at,
            refunded,
        }
    }

    /// False for a bucket that was never charged, such as one created by a refund.
    const fn has_params(self) -> bool {
        self.limit > 0 || self.capacity > 0
    }

    const fn has_same_params(self, other: Self) -> bool {
        self.limit == other.limit && self.capacity == other.capacity
    }

    fn drained_for(self, elapsed: Nanos) -> Self {
        let drained = u128::from(self.limit).saturating_mul(u128::from(elapsed.as_nanos()));
        Self {
            level: self.level.saturating_sub(drained),
            ..self
        }
    }

    /// A series drained until `now`, at its own limit or at `max_limit` if that is lower.
    fn at(source: SeriesRef<'_>, now: Nanos, max_limit: u64) -> Self {
        let bucket = Self::of(source.words);
        let limit = bucket.limit.min(max_limit);
        Self { limit, ..bucket }.drained_for(now.saturating_sub(source.local_latest(now)))
    }

    const fn totals_of(self, writer: u64) -> WriterTotals {
        WriterTotals {
            writer,
            started_at: self.started_at,
            charged: self.charged,
            refunded: self.refunded,
        }
    }
}

fn parts_per_unit(window: Window) -> u128 {
    u128::from(window.span().as_nanos()).max(1)
}

fn parts_to_units(parts: u128, window: Window) -> u64 {
    u64::try_from(parts.div_ceil(parts_per_unit(window))).unwrap_or(u64::MAX)
}

fn set_level(words: &mut [u64], level: u128) {
    if let [high, low, ..] = words {
        *high = u64::try_from(level.unbounded_shr(u64::BITS)).unwrap_or(u64::MAX);
        *low = u64::try_from(level & u128::from(u64::MAX)).unwrap_or(u64::MAX);
    }
}

fn set_params(words: &mut [u64], from: BucketState) {
    if let [_, _, limit, capacity, ..] = words {
        (*limit, *capacity) = (from.limit, from.capacity);
    }
}

/// Builds a total from `series`, with the limit and capacity of the [`newest`], and sets `latest` to `now`.
pub(crate) fn combine<'a>(
    window: Window,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
    tombstoned: &[u64],
) {
    // The local writer's running totals start at zero.
    words.fill(0);
    let Some(newest) = newest(series.clone(), now) else {
        return;
    };
    let estimates = series.clone().map(|source| {
        let lowest = lowest_limit_since(series.clone(), source, now);
        Estimate::of(source, now, lowest)
    });
    let estimates = estimates.collect();
    let estimates = Estimates::new(window, estimates, tombstoned);
    let level = estimates.total();
    set_level(words, level);
    set_params(words, BucketState::of(newest.words));
    // Take the history of recent charges, which bounds refunds, from the series that lacks the fewest charges.
    let unseen_units = |source: &SeriesRef<'_>| {
        let Estimate { own, others, .. } = Estimate::of(*source, now, u64::MAX);
        estimates.unseen_units(Included::of(own, &others))
    };
    let all = series.map(|source| (unseen_units(&source), source));
    if let Some((unseen, base)) = all.min_by_key(|(unseen, source)| (*unseen, source.writer))
        && BucketState::of(base.words).limit == BucketState::of(newest.words).limit
    {
        history::adopt(words, window, base, (now, unseen));
    }
    *latest = now;
}

/// The most recently charged series. Series without parameters come last: their zero limit would stop the drain.
pub(crate) fn newest<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    now: Nanos,
) -> Option<SeriesRef<'a>> {
    series.max_by_key(|source| {
        let has_params = BucketState::of(source.words).has_params();
        (has_params, source.local_latest(now), source.writer)
    })
}

/// The lowest limit of `source` and all series charged after it. The limit may have changed at any time in
/// between, so `source` drains at the lowest.
fn lowest_limit_since<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    source: SeriesRef<'_>,
    now: Nanos,
) -> u64 {
    let since = series.filter(|it| it.local_latest(now) >= source.local_latest(now));
    let params = since.map(|it| BucketState::of(it.words));
    let limits = params.filter(|it| it.has_params()).map(|it| it.limit);
    limits.min().unwrap_or(u64::MAX)
}

/// The local writer's series: the total without any [`SEED`] usage, then the running totals of the writers it includes.
pub(crate) fn local_series<'a>(
    (words, latest): (&[u64], Nanos),
    now: Nanos,
    foreign: impl Iterator<Item = SeriesRef<'a>> + Clone,
    writers: Writers<'_>,
) -> SeriesWords {
    let mut local = SeriesWords::from_slice(words);
    if let Some(seed) = foreign.clone().find(|source| source.writer == SEED) {
        let level = level_above_seed(seed, BucketState::of(words), latest, now);
        set_level(&mut local, level);
    }
    let mut estimates: SmallVec<[Estimate; 2]> = foreign
        .filter(|source| source.writer != SEED)
        .map(|source| Estimate::of(source, now, u64::MAX))
        .collect();
    if estimates.len() > MAX_OTHER_WRITERS {
        // Not all writers fit, so list those with the highest levels.
        estimates.sort_by_key(|estimate| std::cmp::Reverse(estimate.level));
    }
    let included = included_by(&estimates, writers.own, writers.tombstoned);
    let totals = included.all().iter().take(MAX_OTHER_WRITERS);
    local.extend(totals.flat_map(|totals| totals.words()));
    local
}

/// The other writers' totals that a level built from `estimates` includes, directly or through a third writer.
fn included_by(estimates: &[Estimate], own: u64, tombstoned: &[u64]) -> Included {
    let mut included = Included::default();
    for estimate in estimates {
        included.include(estimate.own);
    }
    // A third writer's copy of a tombstoned writer's totals may predate the tombstone, so it is ignored.
    let is_other =
        |totals: &&WriterTotals| totals.writer != own && !tombstoned.contains(&totals.writer);
    let second_hand = estimates.iter().flat_map(|estimate| &estimate.others);
    for totals in second_hand.filter(is_other) {
        included.include(*totals);
    }
    included
}

/// The level to store at `latest` so that `total - seed` remains at `now`. The *seed* is the owner's count, with which
/// a node starts its counter if it cannot reach the owner. The seed is never replicated, and it drains first.
fn level_above_seed(seed: SeriesRef<'_>, total: BucketState, latest: Nanos, now: Nanos) -> u128 {
    let total_now = total.drained_for(now.saturating_sub(latest)).level;
    let seed = BucketState {
        limit: total.limit,
        ..BucketState::of(seed.words)
    }
    .drained_for(now.saturating_sub(seed.local_latest(now)));
    let above_seed = total_now.saturating_sub(seed.level);
    if above_seed == 0 {
        return 0;
    }
    let drained = total.level.saturating_sub(total_now);
    above_seed.saturating_add(drained)
}

/// Updates a total when one writer's series changes from `old` to `new`. Returns whether it adopted `new`'s parameters.
pub(crate) fn replace<'a>(
    window: Window,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: impl Iterator<Item = SeriesRef<'a>> + Clone,
    (old, new): (Option<SeriesRef<'a>>, Option<SeriesRef<'a>>),
    writers: Writers<'_>,
) -> bool {
    let now = now.max(*latest);
    // Find the running totals that the stored level already includes.
    let before: SmallVec<[Estimate; 2]> = others
        .clone()
        .chain(old)
        .map(|source| Estimate::of(source, now, u64::MAX))
        .collect();
    let included = included_by(&before, writers.own, writers.was_tombstoned);
    let stored = BucketState::of(words);
    // Adopt the parameters of `new` if they differ and it was charged last.
    let is_newer = |new: &SeriesRef<'_>| new.local_latest(now) >= *latest || !stored.has_params();
    let new_params = new.filter(is_newer).map(|new| BucketState::of(new.words));
    let new_params = new_params.filter(|new| new.has_params() && !new.has_same_params(stored));
    // If the limit has changed, existing levels drain at the lower of the two.
    let stored_params = stored.has_params().then_some(stored).into_iter();
    let limits = stored_params.chain(new_params).map(|it| it.limit);
    let lowest = limits.min().unwrap_or(u64::MAX);
    let stored = BucketState {
        limit: stored.limit.min(lowest),
        ..stored
    }
    .drained_for(now.saturating_sub(*latest));
    // Merge the stored level, as one more estimate, with the foreign series.
    let local = Estimate {
        level: stored.level,
        own: stored.totals_of(writers.own),
        others: included.all().into(),
    };
    let max_limit_of_new = if new_params.is_some() {
        u64::MAX
    } else {
        lowest
    };
    let estimates = others.map(|source| Estimate::of(source, now, lowest));
    let estimates = estimates.chain(new.map(|source| Estimate::of(source, now, max_limit_of_new)));
    let estimates = estimates.chain([local.clone()]).collect();
    let estimates = Estimates::new(window, estimates, writers.tombstoned);
    let level = estimates.total();
    // Find the charges that are new to the total: all of them (`unseen`) for its history, and the undrained ones
    // (`added`) for its cumulative charges. A charge that a third writer already reported must not count again.
    let mut included = Included::of(local.own, &local.others);
    let others = before.iter().flat_map(|estimate| &estimate.others);
    for totals in others.filter(|totals| !writers.was_tombstoned.contains(&totals.writer)) {
        included.include(*totals);
    }
    let unseen = estimates.unseen_units(included.clone());
    let added = estimates.bound(0, included);
    let added = added.max(level.saturating_sub(local.level));
    if added == 0 && level == local.level && unseen == 0 && new_params.is_none() {
        return false;
    }
    history::record(words, window, (*latest, now), unseen);
    if let Some(new) = new_params {
        set_params(words, new);
    }
    set_level(words, level);
    if added > 0 {
        // Place the merged charges after all existing ones.
        add_cumulative(words, now, parts_to_units(added, window));
    }
    *latest = now;
    new_params.is_some()
}

/// Compacts two series into one, and returns the time of its last charge and its words. The result has the merged
/// level, the sum of their running totals, and a list of the other writers that either series included.
pub(crate) fn compact(
    window: Window,
    now: Nanos,
    both: [SeriesRef<'_>; 2],
    writers: Writers<'_>,
) -> (Nanos, SeriesWords) {
    let last = both.map(|source| source.local_latest(now));
    let mut latest = last.into_iter().max().unwrap_or(now);
    let at = latest;
    let mut words = SeriesWords::from_elem(0, WORDS);
    let all = both.into_iter();
    // Tombstones are applied later, by the store that builds a total.
    combine(window, (&mut words, &mut latest), at, all, &[]);
    let [one, other] = both.map(|source| BucketState::of(source.words));
    if let Some([charged, started_at, refunded]) = words.get_mut(CHARGED..=REFUNDED) {
        *charged = one.charged.wrapping_add(other.charged);
        *started_at = one.started_at.max(other.started_at);
        *refunded = one.refunded.wrapping_add(other.refunded);
    }
    let estimates = both.map(|source| Estimate::of(source, at, u64::MAX));
    let included = included_by(&estimates, writers.own, writers.tombstoned);
    let is_input =
        |totals: &&WriterTotals| both.iter().any(|source| source.writer == totals.writer);
    let others = included.all().iter().filter(|totals| !is_input(totals));
    words.extend(others.take(MAX_OTHER_WRITERS).flat_map(|it| it.words()));
    (latest, words)
}

/// Rewrites the running totals of a writer's last series: `charged` becomes the level left after `elapsed`, and
/// `refunded` zero. A series that lists other writers is left alone, because its level includes their charges.
pub(crate) fn finalize(window: Window, words: &mut [u64], elapsed: Nanos) {
    if words.len() != WORDS {
        return;
    }
    let remaining = parts_to_units(BucketState::of(words).drained_for(elapsed).level, window);
    if let Some([charged, _, refunded]) = words.get_mut(CHARGED..=REFUNDED) {
        (*charged, *refunded) = (remaining, 0);
    }
}

/// Resets the local writer's totals, so that the level is not attributed to it.
pub(crate) fn clear_local_charges(words: &mut [u64]) {
    if let Some(own) = words.get_mut(CHARGED..=REFUNDED) {
        own.fill(0);
    }
}

/// A series expires one window after it has drained. Until then a merge needs its totals to tell new charges from old.
pub(crate) fn expires_at(window: Window, source: SeriesRef<'_>) -> Nanos {
    let bucket = BucketState::of(source.words);
    let drain = match bucket.level {
        0 => 0,
        level => level
            .checked_add(u128::from(bucket.limit.saturating_sub(1)))
            .and_then(|level| level.checked_div(u128::from(bucket.limit)))
            .map_or(u64::MAX, |nanos| u64::try_from(nanos).unwrap_or(u64::MAX)),
    };
    source
        .local_latest(Nanos::MAX)
        .saturating_add(Nanos::new(drain))
        .saturating_add(window.span())
}

/// The length of a series whose cell (its allocation in the store) has `cell` words, up to three of them padding.
pub(crate) const fn words_in_use(cell: usize) -> usize {
    let spare = cell.saturating_sub(WORDS) % TOTALS_WORDS;
    cell.saturating_sub(spare)
}

pub(crate) fn is_valid(words: &[u64]) -> bool {
    let bucket = BucketState::of(words);
    let extra_words = words.len().checked_sub(WORDS);
    let fits = |extra_words: usize| {
        extra_words.is_multiple_of(TOTALS_WORDS)
            && extra_words <= MAX_OTHER_WRITERS.saturating_mul(TOTALS_WORDS)
    };
    extra_words.is_some_and(fits) && bucket.limit <= MAX_UNITS && bucket.capacity <= MAX_UNITS
}
