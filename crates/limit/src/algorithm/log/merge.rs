//! Merges the replicas of a sliding log, or of a concurrency limit's permits, into one list of entries.
//!
//! A *series* is the entries of one node, and is *foreign* if that is another node. Checks are decided on the *total*,
//! the sum of all series. This node's own series is not stored, but recovered by subtraction. With entries written as
//! `cost@instant`:
//!
//! ```text
//! total {2@10, 3@20} - old foreign {3@20}       = own {2@10}
//! own {2@10}         + new foreign {3@20, 1@30} = total {2@10, 3@20, 1@30}
//! ```
//!
//! Had this node refunded the foreign `3@20`, the total would lack it, and the own series would hold `-3@20`. A refund
//! must find its charge. A permit has a unique `number` for that, but a log's charge has only its instant. That instant
//! is converted from another node's clock, with an error that depends on the network delay, which causes two problems:
//!
//! - B's charge is dated 1,000 ms in one delivery, and 1,400 ms in the next. [`move_refunds`] moves this node's refund
//!   along with the charge.
//! - B converts this node's refund to its own clock, and cancels a charge 3 ms away from the intended one. So a refund
//!   that is marked `is_approximate` may cancel a nearby charge. [`entries::net`] allows that when it adds entries up,
//!   whereas [`entries::net_exact`] cancels only exact matches.
//!
//! Invariant: the own series is the total minus the foreign series, so the delivery order does not matter, apart from
//! which nearby charge a refund cancels. An own series of more than [`MAX_LOG_LIMIT`] entries is shortened for sending,
//! which can only raise the count.
//!
//! A total or series is a *ring* buffer in `u64` words: its head and length, the sum of its costs, and then the
//! entries. A [`LocalEntry`] is any node's entry, converted to the local clock.

mod entries;

use smallvec::SmallVec;

pub(crate) use self::entries::EntryKind;
use self::entries::{Entries, LocalEntry, to_local};
use super::{Entry, HEADER_WORDS, MIN_ENTRIES, Ring, RingMut, entries_of, words_for};
use crate::{
    rule::MAX_LOG_LIMIT,
    series::{SeriesRef, SeriesWords, add_clock_offset},
    units::Nanos,
};

/// Builds a total from `series`. `latest` is the time of its last charge.
pub(crate) fn combine(
    kind: EntryKind,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    series: &[SeriesRef<'_>],
) {
    *latest = last_charge(series, now).unwrap_or(*latest);
    write_total(kind, (words, latest), now, sum(kind, now, series));
}

/// Updates a total when one node's series changes from `old` to `new`. `others` are the remaining foreign series.
pub(crate) fn replace(
    kind: EntryKind,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) {
    let now = now.max(*latest);
    let before: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(old).collect();
    let after: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(new).collect();
    let mut own = own_entries(kind, (words, *latest), now, &before);
    // `offset` is the local clock minus the sender's, as estimated at each delivery. A new offset shifts all instants.
    if let (Some(old), Some(new)) = (old, new)
        && kind.matches_by_instant()
        && old.clock_offset != new.clock_offset
    {
        move_refunds(&mut own, now, (old, new));
    }
    // If any series is from another clock, its next version may no longer match this node's refunds exactly.
    let is_from_another_clock = |source: &SeriesRef<'_>| source.clock_offset != 0;
    if after.iter().any(is_from_another_clock) {
        for refund in own.iter_mut().filter(|entry| entry.cost < 0) {
            refund.is_approximate = true;
        }
    }
    let mut total = sum(kind, now, &after);
    total.extend(own);
    *latest = last_charge(&after, now).map_or(*latest, |last| last.max(*latest));
    write_total(kind, (words, latest), now, entries::net(kind, total));
}

/// The series that this node sends, as a ring that starts at index zero and has no spare capacity.
pub(crate) fn local_series(
    kind: EntryKind,
    total: (&[u64], Nanos),
    now: Nanos,
    foreign: &[SeriesRef<'_>],
) -> SeriesWords {
    let mut own = own_entries(kind, total, now, foreign);
    entries::truncate(&mut own, max_entries());
    let mut words = SeriesWords::from_elem(0, words_for(own.len()));
    write_ring(&mut words, &own);
    words
}

/// The sum of `series` on the local clock. Expired entries are kept, because a refund may still match them.
fn sum(kind: EntryKind, now: Nanos, series: &[SeriesRef<'_>]) -> Entries {
    let all = series.iter().flat_map(|it| to_local(kind, *it, now));
    entries::net(kind, all.collect())
}

/// The total minus the `foreign` series. This node's refunds of foreign charges become negative entries.
fn own_entries(
    kind: EntryKind,
    (words, latest): (&[u64], Nanos),
    now: Nanos,
    foreign: &[SeriesRef<'_>],
) -> Entries {
    // Conversion clamps instants to `now`. If the clock went back, that must not move the total's entries.
    let now = now.max(latest);
    let total = to_local(kind, SeriesRef::from_total(latest, words), now);
    let minus_foreign = sum(kind, now, foreign).into_iter().map(|entry| LocalEntry {
        cost: entry.cost.saturating_neg(),
        // The total stores this entry at the same converted instant, so the two must cancel exactly.
        is_approximate: false,
        ..entry
    });
    let mut own = entries::net_exact(total.chain(minus_foreign).collect());
    entries::drop_expired(kind, now, &mut own);
    own
}

/// Moves own refunds along with the foreign charges that they cancel. Each delivery converts instants to the local
/// clock anew, so a charge may be at 1,000 ms in `old` and at 1,400 ms in `new`. If its refund stayed, it would
/// count again.
fn move_refunds(own: &mut Entries, now: Nanos, (old, new): (SeriesRef<'_>, SeriesRef<'_>)) {
    let mut new_entries: SmallVec<[Entry; 4]> = entries_of(new.words).collect();
    new_entries.sort_unstable_by_key(|entry| entry.instant);
    let mut moved = Entries::new();
    for old_charge in entries_of(old.words) {
        // On the clock of the node that made it, the charge has the same instant in both versions.
        let instant = old_charge.instant;
        let in_new = new_entries.binary_search_by_key(&instant, |entry| entry.instant);
        let in_own = own.binary_search_by_key(&old.local_time(instant, now), |it| it.instant);
        let new_charge = in_new.ok().and_then(|at| new_entries.get(at));
        let refund = in_own.ok().and_then(|at| own.get_mut(at));
        let (Some(new_charge), Some(refund)) = (new_charge, refund) else {
            continue;
        };
        // Move no more than the charge costs in both versions, and no more than was refunded.
        let [old_cost, new_cost] = [old_charge.cost, new_charge.cost].map(u64::cast_signed);
        let refunded = refund.cost.saturating_neg();
        let cost = old_cost.min(new_cost).min(refunded).max(0);
        refund.cost = refund.cost.saturating_add(cost);
        moved.push(LocalEntry {
            instant: new.local_time(instant, now),
            // Only permits have numbers.
            number: 0,
            cost: cost.saturating_neg(),
            is_approximate: false,
        });
    }
    own.extend(moved);
}

fn last_charge(series: &[SeriesRef<'_>], now: Nanos) -> Option<Nanos> {
    series
        .iter()
        .map(|source| source.local_updated_at(now))
        .max()
}

fn write_total(
    kind: EntryKind,
    (words, latest): (&mut [u64], &mut Nanos),
    now: Nanos,
    mut total: Entries,
) {
    entries::drop_expired(kind, now, &mut total);
    // After a refund of its last charge, a series' `latest` may precede one of its entries.
    if let Some(last) = total.last() {
        *latest = (*latest).max(Nanos::new(last.instant));
    }
    write_ring(words, &total);
}

/// Overwrites a ring. If the entries do not fit, the oldest are merged into one, so no charge is lost.
fn write_ring(words: &mut [u64], entries: &[LocalEntry]) {
    words.fill(0);
    let mut ring = RingMut::of(words);
    for entry in entries {
        ring.push(Entry {
            instant: entry.instant,
            cost: entry.cost.cast_unsigned(),
            number: entry.number,
        });
    }
}

fn max_entries() -> usize {
    usize::try_from(MAX_LOG_LIMIT).unwrap_or(usize::MAX)
}

/// The words needed for all entries of `rings`, up to [`MAX_LOG_LIMIT`] entries.
pub(crate) fn words_needed<'a>(rings: impl Iterator<Item = &'a [u64]>) -> usize {
    let entries = rings.flat_map(entries_of).count();
    words_for(entries.clamp(MIN_ENTRIES, max_entries()))
}

/// The length of a series without the padding that the store has added.
pub(crate) fn words_in_use(words: &[u64]) -> usize {
    words_for(Ring::of(words).length())
}

/// When the last entry expires, on the local clock.
pub(crate) fn expires_at(kind: EntryKind, source: SeriesRef<'_>) -> Nanos {
    let last = entries_of(source.words).last();
    let last = last.map_or(source.updated_at.as_nanos(), |entry| entry.instant);
    Nanos::new(add_clock_offset(last, source.clock_offset)).saturating_add(kind.lifetime())
}

/// Whether a series is a ring that starts at index zero, with sorted non-zero entries and a correct sum.
pub(crate) fn is_valid(words: &[u64]) -> bool {
    let ring = Ring::of(words);
    let max_padded_length = words_for(ring.length().saturating_add(MIN_ENTRIES));
    let sum = entries_of(words).fold(0_u64, |sum, entry| sum.saturating_add(entry.units()));
    (HEADER_WORDS..=max_padded_length).contains(&words.len())
        && ring.length() <= ring.capacity().min(max_entries())
        && ring.head() == 0
        && entries_of(words).is_sorted_by_key(|entry| entry.instant)
        && entries_of(words).all(|entry| entry.cost != 0)
        && sum == ring.sum()
}
