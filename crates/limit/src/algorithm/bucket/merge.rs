//! Series of one bucket, of which levels that each drained at the whole rate must never be summed.
//!
//! A series is the level of all that its writer knew, how much that writer has charged and given back itself,
//! and whose charges it knew: of each other writer whose series it had taken in how much that had charged and
//! given back by then. What a series did not know, put on top of its level or taken off, is at least what one
//! bucket would hold. So the least of these sums is the total.
//!
//! Of what a series did not know there is at most left what the series that tells it still holds. Where
//! writers that knew nothing of each other have each drained by itself, so much is missing; so it is where what
//! one gave back would have drained before the other charged.
//!
//! Invariant: what is added lies on top of all charges before, so that a give-back takes nothing of it.

mod estimate;
mod progress;

use smallvec::SmallVec;

use self::{
    estimate::{View, Views},
    progress::{Known, Told},
};
use super::{CHARGED, GIVEN, WORDS, history, raise_mark};
use crate::{
    series::{SEED, SeriesRef, SeriesWords, Writers},
    units::{MAX_UNITS, Nanos, Window},
};

/// Other writers that a series tells of at most: all whose series a store that decides may hold.
pub(crate) const MAX_OTHER_WRITERS: usize = 8;
/// The words of each: its number, since when it has charged, how much, and what it has given back.
const TOLD_WORDS: usize = 4;

/// The words of a series, by name.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    level: u128,
    limit: u64,
    capacity: u64,
    charged: u64,
    begun: u64,
    given: u64,
}

impl Bucket {
    fn of(words: &[u64]) -> Self {
        let [high, low, limit, capacity, _, charged, begun, given, ..] = *words else {
            return Self::default();
        };
        Self {
            level: u128::from(high).unbounded_shl(u64::BITS) | u128::from(low),
            limit,
            capacity,
            charged,
            begun,
            given,
        }
    }

    const fn has_numbers(self) -> bool {
        self.limit > 0 || self.capacity > 0
    }

    const fn has_those_of(self, other: Self) -> bool {
        self.limit == other.limit && self.capacity == other.capacity
    }

    /// As it stands when so much time has passed.
    fn after(self, passed: Nanos) -> Self {
        let drained = u128::from(self.limit).saturating_mul(u128::from(passed.as_nanos()));
        Self {
            level: self.level.saturating_sub(drained),
            ..self
        }
    }

    /// A series as it stands at an instant, drained by no more than that limit.
    fn at(kept: SeriesRef<'_>, now: Nanos, most: u64) -> Self {
        let bucket = Self::of(kept.words);
        let limit = bucket.limit.min(most);
        Self { limit, ..bucket }.after(now.saturating_sub(kept.local_latest(now)))
    }

    const fn told_by(self, writer: u64) -> Told {
        Told {
            writer,
            begun: self.begun,
            charged: self.charged,
            given: self.given,
        }
    }
}

/// Parts of a unit.
fn parts(window: Window) -> u128 {
    u128::from(window.span().as_nanos()).max(1)
}

/// Units of which so many parts are, rounded up.
fn units(parts_in_it: u128, window: Window) -> u64 {
    u64::try_from(parts_in_it.div_ceil(parts(window))).unwrap_or(u64::MAX)
}

fn set_level(words: &mut [u64], level: u128) {
    if let [high, low, ..] = words {
        *high = u64::try_from(level.unbounded_shr(u64::BITS)).unwrap_or(u64::MAX);
        *low = u64::try_from(level & u128::from(u64::MAX)).unwrap_or(u64::MAX);
    }
}

fn set_numbers(words: &mut [u64], from: Bucket) {
    if let [_, _, limit, capacity, ..] = words {
        (*limit, *capacity) = (from.limit, from.capacity);
    }
}

/// Makes a total of series, with the numbers of the latest that has any. Nothing of it was charged here.
pub(crate) fn combine<'a>(
    window: Window,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
    void: &[u64],
) {
    words.fill(0);
    let Some(newest) = newest(series.clone(), now) else {
        return;
    };
    let views = series.clone().map(|kept| {
        let lowest = lowest_limit_since(series.clone(), kept, now);
        View::of(kept, now, lowest)
    });
    let views = views.collect();
    let views = Views::new(window, views, void);
    let level = views.total();
    set_level(words, level);
    set_numbers(words, Bucket::of(newest.words));
    // The slices of who knows the most, of all that has been charged.
    let news_to = |kept: &SeriesRef<'_>| {
        let View { own, others, .. } = View::of(*kept, now, u64::MAX);
        views.news_to(Known::of(own, &others))
    };
    let all = series.map(|kept| (news_to(&kept), kept));
    if let Some((news, base)) = all.min_by_key(|(news, kept)| (*news, kept.writer))
        && Bucket::of(base.words).limit == Bucket::of(newest.words).limit
    {
        history::adopt(words, window, base, (now, news));
    }
    *latest = now;
}

/// The series that was charged last. One that never was has no numbers, and with its limit nothing would drain.
pub(crate) fn newest<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    now: Nanos,
) -> Option<SeriesRef<'a>> {
    series.max_by_key(|kept| {
        let has_numbers = Bucket::of(kept.words).has_numbers();
        (has_numbers, kept.local_latest(now), kept.writer)
    })
}

/// What was charged after a series says by which limit that has drained since: the lowest one.
fn lowest_limit_since<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    kept: SeriesRef<'_>,
    now: Nanos,
) -> u64 {
    let since = series.filter(|it| it.local_latest(now) >= kept.local_latest(now));
    let numbers = since.map(|it| Bucket::of(it.words));
    let limits = numbers.filter(|it| it.has_numbers()).map(|it| it.limit);
    limits.min().unwrap_or(u64::MAX)
}

/// The level of all that was counted, what was charged here, and whose series are in it. Also of those of which
/// nothing counts any more: who wrote one may still count on.
pub(crate) fn local_series<'a>(
    (words, latest): (&[u64], Nanos),
    now: Nanos,
    foreign: impl Iterator<Item = SeriesRef<'a>> + Clone,
    writers: Writers<'_>,
) -> SeriesWords {
    let mut own = SeriesWords::from_slice(words);
    if let Some(seed) = foreign.clone().find(|kept| kept.writer == SEED) {
        set_level(&mut own, without(seed, Bucket::of(words), latest, now));
    }
    let mut held: SmallVec<[View; 2]> = foreign
        .filter(|kept| kept.writer != SEED)
        .map(|kept| View::of(kept, now, u64::MAX))
        .collect();
    if held.len() > MAX_OTHER_WRITERS {
        held.sort_by_key(|view| std::cmp::Reverse(view.level));
    }
    let known = known_of(&held, writers.own, writers.tombstoned);
    let told = known.all().iter().take(MAX_OTHER_WRITERS);
    own.extend(told.flat_map(|told| told.words()));
    own
}

/// What the total of a writer that holds these series knows of all others: also what their writers have told of each
/// other.
fn known_of(held: &[View], own: u64, void: &[u64]) -> Known {
    let mut known = Known::default();
    for view in held {
        known.learn(view.own);
    }
    // What a writer has counted since it was void it tells itself.
    let is_other = |told: &&Told| told.writer != own && !void.contains(&told.writer);
    for told in held.iter().flat_map(|view| &view.others).filter(is_other) {
        known.learn(*told);
    }
    known
}

/// The level at the last charge of a bucket in which there is now just what lies on top of a seed: that drains
/// first.
fn without(seed: SeriesRef<'_>, total: Bucket, latest: Nanos, now: Nanos) -> u128 {
    let total_now = total.after(now.saturating_sub(latest)).level;
    // Both have drained by the limit of who charged last.
    let seed = Bucket {
        limit: total.limit,
        ..Bucket::of(seed.words)
    }
    .after(now.saturating_sub(seed.local_latest(now)));
    let on_top = total_now.saturating_sub(seed.level);
    if on_top == 0 {
        return 0;
    }
    let drained = total.level.saturating_sub(total_now);
    on_top.saturating_add(drained)
}

/// Changes a total from holding `old` of one series to holding `new`, beside those of others. Returns whether it has the
/// numbers of `new` from now on.
pub(crate) fn replace<'a>(
    window: Window,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: impl Iterator<Item = SeriesRef<'a>> + Clone,
    (old, new): (Option<SeriesRef<'a>>, Option<SeriesRef<'a>>),
    writers: Writers<'_>,
) -> bool {
    let now = now.max(*latest);
    let before: SmallVec<[View; 2]> = others
        .clone()
        .chain(old)
        .map(|kept| View::of(kept, now, u64::MAX))
        .collect();
    let known = known_of(&before, writers.own, writers.was_tombstoned);
    let total = Bucket::of(words);
    let is_newer = |new: &SeriesRef<'_>| new.local_latest(now) >= *latest || !total.has_numbers();
    let numbers = new.filter(is_newer).map(|new| Bucket::of(new.words));
    let numbers = numbers.filter(|new| new.has_numbers() && !new.has_those_of(total));
    // All that was there has drained by the lower limit since.
    let both = total.has_numbers().then_some(total).into_iter();
    let limits = both.chain(numbers).map(|it| it.limit);
    let lowest = limits.min().unwrap_or(u64::MAX);
    let total = Bucket {
        limit: total.limit.min(lowest),
        ..total
    }
    .after(now.saturating_sub(*latest));
    let home = View {
        level: total.level,
        own: total.told_by(writers.own),
        others: known.all().into(),
    };
    let of_new = if numbers.is_some() { u64::MAX } else { lowest };
    let views = others.map(|kept| View::of(kept, now, lowest));
    let views = views.chain(new.map(|kept| View::of(kept, now, of_new)));
    let views = views.chain([home.clone()]).collect();
    let views = Views::new(window, views, writers.tombstoned);
    let level = views.total();
    // What others have told of lies there already, and comes again with the series of its writer.
    let mut known = Known::of(home.own, &home.others);
    let others = before.iter().flat_map(|view| &view.others);
    for told in others.filter(|told| !writers.was_tombstoned.contains(&told.writer)) {
        known.learn(*told);
    }
    let news = views.news_to(known.clone());
    let more = views.on_top_of(0, known);
    let more = more.max(level.saturating_sub(home.level));
    if more == 0 && level == home.level && news == 0 && numbers.is_none() {
        return false;
    }
    history::note(words, window, (*latest, now), news);
    if let Some(new) = numbers {
        set_numbers(words, new);
    }
    set_level(words, level);
    if more > 0 {
        raise_mark(words, now, units(more, window));
    }
    *latest = now;
    numbers.is_some()
}

/// Two series made one, as it stands at the last charge of either: what both have charged and given back, and whose
/// charges either had in it.
pub(crate) fn compact(
    window: Window,
    now: Nanos,
    both: [SeriesRef<'_>; 2],
    writers: Writers<'_>,
) -> (Nanos, SeriesWords) {
    let last = both.map(|kept| kept.local_latest(now));
    let mut latest = last.into_iter().max().unwrap_or(now);
    let at = latest;
    let mut words = SeriesWords::from_elem(0, WORDS);
    let all = both.into_iter();
    // Whoever decides takes off what is void.
    combine(window, (&mut words, &mut latest), at, all, &[]);
    let [one, other] = both.map(|kept| Bucket::of(kept.words));
    if let Some([charged, begun, given]) = words.get_mut(CHARGED..=GIVEN) {
        *charged = one.charged.wrapping_add(other.charged);
        *begun = one.begun.max(other.begun);
        *given = one.given.wrapping_add(other.given);
    }
    let views = both.map(|kept| View::of(kept, at, u64::MAX));
    let known = known_of(&views, writers.own, writers.tombstoned);
    let is_folded = |told: &&Told| both.iter().any(|kept| kept.writer == told.writer);
    let others = known.all().iter().filter(|told| !is_folded(told));
    words.extend(others.take(MAX_OTHER_WRITERS).flat_map(|told| told.words()));
    (latest, words)
}

/// Says of a series that ends that just what is left after so long was charged, and nothing given back. One that
/// knows of others stays: what is left of theirs is in it too.
pub(crate) fn finalize(window: Window, words: &mut [u64], passed: Nanos) {
    if words.len() != WORDS {
        return;
    }
    let left = units(Bucket::of(words).after(passed).level, window);
    if let Some([charged, _, given]) = words.get_mut(CHARGED..=GIVEN) {
        (*charged, *given) = (left, 0);
    }
}

/// Says of all in a bucket that it was not charged here.
pub(crate) fn clear_local_charges(words: &mut [u64]) {
    if let Some(own) = words.get_mut(CHARGED..=GIVEN) {
        own.fill(0);
    }
}

/// When it is empty, and a window more: until then the growth of its running total says what is new.
pub(crate) fn expires_at(window: Window, kept: SeriesRef<'_>) -> Nanos {
    let bucket = Bucket::of(kept.words);
    let drain = match bucket.level {
        0 => 0,
        level => level
            .checked_add(u128::from(bucket.limit.saturating_sub(1)))
            .and_then(|level| level.checked_div(u128::from(bucket.limit)))
            .map_or(u64::MAX, |nanos| u64::try_from(nanos).unwrap_or(u64::MAX)),
    };
    kept.local_latest(Nanos::MAX)
        .saturating_add(Nanos::new(drain))
        .saturating_add(window.span())
}

/// How many words of a cell are those of its series: a long cell may have some to spare, fewer than a writer takes.
pub(crate) const fn words_in_use(cell: usize) -> usize {
    let spare = cell.saturating_sub(WORDS) % TOLD_WORDS;
    cell.saturating_sub(spare)
}

/// Whether the words are as many as a series may have, with numbers that a rule may have.
pub(crate) fn is_valid(words: &[u64]) -> bool {
    let bucket = Bucket::of(words);
    let told = words.len().checked_sub(WORDS);
    let fits = |told: usize| {
        told.is_multiple_of(TOLD_WORDS) && told <= MAX_OTHER_WRITERS.saturating_mul(TOLD_WORDS)
    };
    told.is_some_and(fits) && bucket.limit <= MAX_UNITS && bucket.capacity <= MAX_UNITS
}
