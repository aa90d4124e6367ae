//! Merges the replicas of a sliding log, or of a concurrency limit's permits, into one list of entries.
//!
//! A *series* is the counts of one writer (a node), and is *foreign* if that is another node. The *total*, on which
//! checks are decided, is the sum of all series. The local series is not stored: an update recovers it as
//! `total - old foreign series`, then adds the new foreign series.
//!
//! A refund of another writer's charge is a negative entry, which must find that charge. Permits match by their unique
//! number. Log entries match by their instant, but each delivery of a series converts instants to the local clock with
//! its own *clock offset*. A charge at 1,000 ms can thus get a refund dated 1,003 ms. A refund without an exact match
//! therefore lowers the nearest older entries, then the nearest newer ones, within [`REFUND_TOLERANCE`].
//!
//! Invariants:
//! - The local series is exactly the total minus the foreign series, so the delivery order does not affect the total.
//! - An unmatched refund is kept, and counts as zero, until its charge arrives.
//! - If the ring buffer is full, its two oldest entries become one. Memory is bounded, and no charge is lost.

use std::cmp::Ordering;

use smallvec::SmallVec;

use super::{ENTRY_WORDS, Entry, HEADER_WORDS, MIN_ENTRIES, Ring, RingMut, units_of, words_for};
use crate::{
    algorithm::sliding_window::to_u64,
    rule::MAX_LOG_LIMIT,
    series::{SeriesRef, SeriesWords, shifted},
    units::{Nanos, Window},
};

/// The longest time between a refund's entry and its charge's entry. It bounds the difference of their delivery delays.
const REFUND_TOLERANCE: Nanos = Nanos::from_millis(250);
/// How many entries on each side of a refund are searched for its charge.
const MAX_SEARCH: usize = 64;

/// How entries are identified, and how long they count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// Charges, identified by their instant.
    Log(Window),
    /// Permits, identified by their number.
    Permits(Window),
}

impl EntryKind {
    const fn window(self) -> Nanos {
        match self {
            Self::Log(window) | Self::Permits(window) => window.span(),
        }
    }

    const fn is_log(self) -> bool {
        matches!(self, Self::Log(_))
    }
}

/// An [`Entry`] on the local clock. A negative cost is a refund or a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LocalEntry {
    instant: u64,
    number: u64,
    cost: i64,
    /// For a refund, how many nanoseconds away its charge may be.
    tolerance: u64,
}

type Entries = SmallVec<[LocalEntry; 4]>;

/// The entries of a log, on their writer's clock.
fn entries_of(words: &[u64]) -> impl Iterator<Item = Entry> {
    let ring = Ring::of(words);
    (0..ring.length().min(ring.capacity())).filter_map(move |at| ring.entry(at))
}

/// The entries of a series on the local clock. Any entry later than `bound` is dated `bound`.
fn to_local(
    kind: EntryKind,
    source: SeriesRef<'_>,
    bound: Nanos,
) -> impl Iterator<Item = LocalEntry> {
    entries_of(source.words).map(move |entry| LocalEntry {
        instant: source.local_time(entry.instant, bound),
        number: if kind.is_log() { 0 } else { entry.number },
        cost: entry.cost.cast_signed(),
        tolerance: match source.offset {
            0 => 0,
            _ => REFUND_TOLERANCE.as_nanos(),
        },
    })
}

/// Adds up entries with the same identity, drops those that cancel out, and sorts the rest by time.
fn coalesce(mut entries: Entries) -> Entries {
    entries.sort_unstable_by_key(|entry| (entry.number, entry.instant));
    let mut sums = Entries::with_capacity(entries.len());
    for entry in entries {
        let before = sums.last_mut().filter(|before| {
            let time_matches = entry.number != 0 || before.instant == entry.instant;
            before.number == entry.number && time_matches
        });
        let Some(before) = before else {
            sums.push(entry);
            continue;
        };
        // A release may be dated later than its permit, and must not extend the permit's life.
        if entry.cost > 0 || before.cost < 0 {
            before.instant = entry.instant;
        }
        before.cost = before.cost.saturating_add(entry.cost);
        before.tolerance = before.tolerance.max(entry.tolerance);
    }
    sums.retain(|entry| entry.cost != 0);
    sums.sort_unstable_by_key(|entry| (entry.instant, entry.number));
    sums
}

/// Cancels refunds against nearby charges, oldest refund first.
fn match_refunds(kind: EntryKind, entries: &mut Entries) {
    if !kind.is_log() || entries.iter().all(|it| it.cost > 0 || it.tolerance == 0) {
        return;
    }
    for at in 0..entries.len() {
        let (before, rest) = entries.split_at_mut(at);
        let Some((refund, after)) = rest.split_first_mut() else {
            return;
        };
        if refund.cost > 0 || refund.tolerance == 0 {
            continue;
        }
        let older = before.iter_mut().rev().take(MAX_SEARCH);
        let newer = after.iter_mut().take(MAX_SEARCH);
        for entry in older.chain(newer) {
            if entry.cost > 0 && entry.instant.abs_diff(refund.instant) <= refund.tolerance {
                let taken = entry.cost.min(refund.cost.saturating_neg());
                entry.cost = entry.cost.saturating_sub(taken);
                refund.cost = refund.cost.saturating_add(taken);
            }
        }
    }
    entries.retain(|entry| entry.cost != 0);
}

/// The sum of `series` on the local clock. Expired entries are kept, because a refund may still match them.
fn sum<'a>(kind: EntryKind, bound: Nanos, series: impl Iterator<Item = SeriesRef<'a>>) -> Entries {
    let entries = series
        .flat_map(|source| to_local(kind, source, bound))
        .collect();
    let mut entries = coalesce(entries);
    match_refunds(kind, &mut entries);
    entries
}

fn drop_expired(kind: EntryKind, now: Nanos, entries: &mut Entries) {
    let window = kind.window().as_nanos();
    entries.retain(|entry| now.as_nanos().saturating_sub(entry.instant) < window);
}

/// Rewrites a total as the sum of `series` and the `local` entries, and updates `latest`, the time of its last charge.
fn rebuild<'a>(
    kind: EntryKind,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
    local: Option<Entries>,
) {
    let last = series.clone().map(|source| source.local_latest(now)).max();
    let before = local.as_ref().map_or(Nanos::ZERO, |_| *latest);
    *latest = last.map_or(*latest, |last| last.max(before));
    let has_same_clocks = series.clone().all(|source| source.offset == 0);
    let mut entries = sum(kind, now, series);
    if let Some(local) = local {
        // A local refund needs the tolerance too. The charge's writer may have merged the refund under another clock
        // offset, so its next series can show the charge at a slightly different instant.
        entries.extend(local.into_iter().map(|entry| LocalEntry {
            tolerance: if entry.cost < 0 && !has_same_clocks {
                REFUND_TOLERANCE.as_nanos()
            } else {
                entry.tolerance
            },
            ..entry
        }));
        entries = coalesce(entries);
        match_refunds(kind, &mut entries);
    }
    drop_expired(kind, now, &mut entries);
    words.fill(0);
    let mut ring = RingMut::of(words);
    for entry in entries {
        // After a refund of its last charge, a series' `latest` may precede one of its entries.
        *latest = (*latest).max(Nanos::new(entry.instant));
        ring.push(Entry {
            instant: entry.instant,
            cost: entry.cost.cast_unsigned(),
            number: entry.number,
        });
    }
}

pub(crate) fn combine<'a>(
    kind: EntryKind,
    total: (&mut [u64], &mut Nanos),
    now: Nanos,
    series: impl Iterator<Item = SeriesRef<'a>> + Clone,
) {
    rebuild(kind, total, now, series, None);
}

/// The total minus the `foreign` series. Local refunds of foreign charges become negative entries.
fn difference<'a>(
    kind: EntryKind,
    (words, latest): (&[u64], Nanos),
    now: Nanos,
    foreign: impl Iterator<Item = SeriesRef<'a>>,
) -> Entries {
    let now = now.max(latest);
    let others = sum(kind, now, foreign);
    let local = SeriesRef::from_total(latest, words);
    let mut entries: Entries = to_local(kind, local, now).collect();
    entries.extend(others.into_iter().map(|entry| LocalEntry {
        cost: entry.cost.saturating_neg(),
        tolerance: 0,
        ..entry
    }));
    let mut entries = coalesce(entries);
    drop_expired(kind, now, &mut entries);
    entries
}

/// The local writer's series, as a ring that starts at index zero and has no spare capacity.
pub(crate) fn local_series<'a>(
    kind: EntryKind,
    total: (&[u64], Nanos),
    now: Nanos,
    foreign: impl Iterator<Item = SeriesRef<'a>>,
) -> SeriesWords {
    let entries = truncated(difference(kind, total, now, foreign));
    let mut words = SeriesWords::with_capacity(words_for(entries.len()));
    let sum = entries.iter().fold(0_u64, |sum, entry| {
        sum.saturating_add(units_of(entry.cost.cast_unsigned()))
    });
    let length = to_u64(entries.len()).unbounded_shl(u32::BITS);
    words.extend([length, sum]);
    for entry in entries {
        words.extend([entry.instant, entry.cost.cast_unsigned(), entry.number]);
    }
    words
}

/// Cuts a series to [`MAX_LOG_LIMIT`] entries, losing no charge: drops the oldest refunds, then merges old charges.
fn truncated(mut entries: Entries) -> Entries {
    let max_entries = usize::try_from(MAX_LOG_LIMIT).unwrap_or(usize::MAX);
    let mut surplus = entries.len().saturating_sub(max_entries);
    entries.retain(|entry| {
        let is_dropped = surplus > 0 && entry.cost < 0;
        surplus = surplus.saturating_sub(usize::from(is_dropped));
        !is_dropped
    });
    let cost = entries
        .iter()
        .take(surplus)
        .fold(0_i64, |sum, entry| sum.saturating_add(entry.cost));
    entries.drain(..surplus.min(entries.len()));
    if let Some(oldest) = entries.first_mut() {
        oldest.cost = oldest.cost.saturating_add(cost);
    }
    entries
}

/// Updates a total when one writer's series changes from `old` to `new`.
pub(crate) fn replace(
    kind: EntryKind,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) {
    let now = now.max(*latest);
    let before = others.iter().copied().chain(old);
    let mut local = difference(kind, (words, *latest), now, before);
    if let (Some(old), Some(new)) = (old, new) {
        move_refunds(kind, &mut local, now, (old, new));
    }
    let after = others.iter().copied().chain(new);
    rebuild(kind, (words, latest), now, after, Some(local));
}

/// Re-dates local refunds of foreign entries. Each delivery has its own clock offset, so an entry can have another
/// local instant in `new` than in `old`. Its refund must follow it, or the entry would count again.
fn move_refunds(
    kind: EntryKind,
    local: &mut Entries,
    now: Nanos,
    (old, new): (SeriesRef<'_>, SeriesRef<'_>),
) {
    if !kind.is_log() || old.offset == new.offset {
        return;
    }
    // Moved refunds are appended, so only the original entries stay sorted.
    let sorted_len = local.len();
    let mut after: SmallVec<[Entry; 4]> = entries_of(new.words).collect();
    after.sort_unstable_by_key(|entry| entry.instant);
    for entry in entries_of(old.words) {
        let old_time = old.local_time(entry.instant, now);
        let compare = |local_entry: &LocalEntry| match local_entry.instant.cmp(&old_time) {
            Ordering::Equal => local_entry.number.cmp(&0),
            unequal @ (Ordering::Less | Ordering::Greater) => unequal,
        };
        let sorted = local.get_mut(..sorted_len).unwrap_or_default();
        let Ok(at) = sorted.binary_search_by(compare) else {
            continue;
        };
        let newer = after.binary_search_by_key(&entry.instant, |entry| entry.instant);
        let newer = newer.ok().and_then(|at| after.get(at));
        let (Some(refund), Some(newer)) = (sorted.get_mut(at), newer) else {
            continue;
        };
        // Move no more than the entry costs in both versions, and no more than was refunded.
        let cost_in_both = entry.cost.cast_signed().min(newer.cost.cast_signed());
        let cost = cost_in_both.min(refund.cost.saturating_neg()).max(0);
        refund.cost = refund.cost.saturating_add(cost);
        local.push(LocalEntry {
            instant: new.local_time(newer.instant, now),
            number: 0,
            cost: cost.saturating_neg(),
            tolerance: 0,
        });
    }
}

/// The words needed for all entries of `rings`, up to [`MAX_LOG_LIMIT`] entries.
pub(crate) fn words_needed<'a>(rings: impl Iterator<Item = &'a [u64]>) -> usize {
    let entries = rings.fold(0_usize, |sum, words| {
        sum.saturating_add(entries_of(words).count())
    });
    let max_entries = usize::try_from(MAX_LOG_LIMIT).unwrap_or(usize::MAX);
    words_for(entries.clamp(MIN_ENTRIES, max_entries))
}

/// The length of a series without the padding of its cell (its allocation in the store).
pub(crate) fn words_in_use(words: &[u64]) -> usize {
    words_for(Ring::of(words).length())
}

/// When the last entry expires, on the local clock.
pub(crate) fn expires_at(window: Window, source: SeriesRef<'_>) -> Nanos {
    let last = entries_of(source.words).last();
    let last = last.map_or(source.latest.as_nanos(), |entry| entry.instant);
    Nanos::new(shifted(last, source.offset)).saturating_add(window.span())
}

/// Whether a series is a ring that starts at index zero, with sorted non-zero entries and a correct sum.
pub(crate) fn is_valid(words: &[u64]) -> bool {
    let ring = Ring::of(words);
    let max_entries = usize::try_from(MAX_LOG_LIMIT).unwrap_or(usize::MAX);
    let fits = words.len() >= HEADER_WORDS && ring.length() <= ring.capacity().min(max_entries);
    if !fits || ring.head() != 0 || !is_valid_length(words.len(), ring.length()) {
        return false;
    }
    let (mut last, mut sum) = (0, 0_u64);
    for entry in entries_of(words) {
        if entry.instant < last || entry.cost == 0 {
            return false;
        }
        last = entry.instant;
        sum = sum.saturating_add(entry.units());
    }
    sum == ring.sum()
}

/// Whether `words` words hold `entries` entries, with no more padding than the store can add.
const fn is_valid_length(words: usize, entries: usize) -> bool {
    words >= words_for(entries) && words <= words_for(entries.saturating_add(MIN_ENTRIES))
}

const _: () = assert!(ENTRY_WORDS == 3, "an entry is instant, cost, number");
