//! Merges the replicas of a sliding log, or of a concurrency limit's permits, into one list of entries.
//!
//! A *series* is the entries of one node, and is *foreign* if that is another node. Checks are decided on the *total*,
//! the sum of all series. The local series is not stored, but recovered by subtraction. With entries written as
//! `cost@instant`, a foreign series is updated like this:
//!
//! ```text
//! total {2@10, 3@20} - old foreign {3@20}       = local {2@10}
//! local {2@10}       + new foreign {3@20, 1@30} = total {2@10, 3@20, 1@30}
//! ```
//!
//! Had this node refunded the foreign `3@20`, the total would lack it, and the local series would hold `-3@20`.
//! [`Entries`] does this arithmetic, and matches such refunds with their charges.
//!
//! A foreign instant is converted to the local clock on each delivery, and the result varies with the network delay. So
//! the next version of the foreign series may show the same charge as `3@21`. The local `-3@20` must then move to 21
//! too, or the refunded charge could count again.
//!
//! Totals and series are stored as `u64` *words*, which [`Ring`] reads: a header, and then a ring buffer of entries. An
//! entry's `cost` is negative for a refund. Its `units()` are the cost, or zero for a refund. The header holds the sum
//! of those units.
//!
//! Invariant: the local series is the total minus the foreign series. So the order of deliveries does not matter,
//! except that it can decide which of two nearly simultaneous charges a refund cancels.

mod entries;

use self::entries::Entries;
pub(crate) use self::entries::EntryKind;
use super::{
    MIN_ENTRIES, overwrite,
    ring::{HEADER_WORDS, Ring},
    words_for,
};
use crate::{
    algorithm::{CounterMut, CounterRef, units_in},
    rule::MAX_LOG_LIMIT,
    series::{SeriesRef, SeriesUpdate, SeriesWords, last_update},
    units::Nanos,
};

/// Builds a total from all `series` of a counter.
pub(crate) fn build_total(
    kind: EntryKind,
    total: CounterMut<'_>,
    now: Nanos,
    series: &[SeriesRef<'_>],
) {
    let series = series.iter().copied();
    if let Some(updated_at) = last_update(series.clone(), now) {
        *total.updated_at = updated_at;
    }
    write_total(total, now, Entries::sum_of(kind, series, now));
}

/// Updates a total when one foreign series changes from `update.old` to `update.new`. `update.before()` yields all
/// foreign series before that change, and `update.after()` yields all of them after it.
pub(crate) fn update_total(
    kind: EntryKind,
    mut total: CounterMut<'_>,
    now: Nanos,
    update: SeriesUpdate<'_>,
) {
    let now = now.max(*total.updated_at);
    // 1. Subtract the old foreign series, which leaves the local series.
    let mut local = local_entries(kind, total.view(), now, update.before());
    // 2. Make the local refunds match the foreign charges again, whose converted instants may have shifted.
    if let (Some(old), Some(new)) = (update.old, update.new) {
        local.move_refunds_with_charges(old, new, now);
    }
    // That move needs a refund at exactly its charge's old instant. Let any other refund cancel a charge nearby, unless
    // no instant was converted from another clock.
    if update.after().any(|series| !series.is_on_local_clock()) {
        local.mark_refunds_approximate();
    }
    // 3. Add the new foreign series to the local series.
    let mut entries = Entries::sum_of(kind, update.after(), now);
    entries.add(local);
    if let Some(updated_at) = last_update(update.after(), now) {
        total.advance_to(updated_at);
    }
    write_total(total, now, entries);
}

fn write_total(mut total: CounterMut<'_>, now: Nanos, mut entries: Entries) {
    entries.drop_expired(now);
    // `updated_at` must not precede any entry of the total.
    if let Some(newest) = entries.newest_instant() {
        total.advance_to(newest);
    }
    overwrite(total.words, entries.iter());
}

/// The series that this node sends, as a ring buffer that does not wrap and has no spare capacity.
///
/// A series holds at most [`MAX_LOG_LIMIT`] entries. To fit, it first drops refunds, and then adds its oldest charges
/// to a newer one. Both steps can only make the receiver count more.
pub(crate) fn local_series(
    kind: EntryKind,
    total: CounterRef<'_>,
    now: Nanos,
    foreign: &[SeriesRef<'_>],
) -> SeriesWords {
    let mut local = local_entries(kind, total, now, foreign.iter().copied());
    local.shrink_to(max_entries());
    let mut words = SeriesWords::from_elem(0, words_for(local.len()));
    overwrite(&mut words, local.iter());
    words
}

/// The total minus the `foreign` series. This node's refunds of foreign charges become negative entries.
fn local_entries<'a>(
    kind: EntryKind,
    total: CounterRef<'_>,
    now: Nanos,
    foreign: impl Iterator<Item = SeriesRef<'a>>,
) -> Entries {
    // `Entries::read` moves any entry that is later than `now` back to `now`. If the clock has gone back, that would
    // change the total's entries, so use the time of the last charge instead.
    let now = now.max(total.updated_at);
    let total = SeriesRef::from_total(total.updated_at, total.words);
    let mut entries = Entries::read(kind, [total].into_iter(), now);
    entries.subtract(Entries::sum_of(kind, foreign, now));
    entries.drop_expired(now);
    entries
}

fn max_entries() -> usize {
    usize::try_from(MAX_LOG_LIMIT).unwrap_or(usize::MAX)
}

/// The words needed for all entries of `rings`, up to [`MAX_LOG_LIMIT`] entries.
pub(crate) fn words_needed<'a>(rings: impl Iterator<Item = &'a [u64]>) -> usize {
    let entries = rings.flat_map(|words| Ring::new(words).entries()).count();
    words_for(entries.clamp(MIN_ENTRIES, max_entries()))
}

/// The length of a series without the padding that the store has added.
pub(crate) fn words_in_use(words: &[u64]) -> usize {
    words_for(Ring::new(words).length())
}

/// The units in all entries of a series, expired or not.
pub(crate) fn charged_units(series: SeriesRef<'_>) -> u64 {
    units_in(Ring::new(series.words).header().sum.cast_signed())
}

/// When the newest entry expires, on the local clock.
pub(crate) fn expires_at(kind: EntryKind, series: SeriesRef<'_>) -> Nanos {
    let newest = Ring::new(series.words).entries().last();
    let instant = newest.map_or(series.updated_at, |entry| entry.instant);
    series
        .to_local_clock(instant)
        .saturating_add(kind.lifetime())
}

/// Whether a series is a ring buffer that does not wrap, with sorted non-zero entries and a correct sum.
pub(crate) fn is_valid(words: &[u64]) -> bool {
    let ring = Ring::new(words);
    let header = ring.header();
    let max_padded_length = words_for(header.length.saturating_add(MIN_ENTRIES));
    let units = ring.entries().map(|entry| entry.units());
    (HEADER_WORDS..=max_padded_length).contains(&words.len())
        && header.length <= ring.capacity().min(max_entries())
        && header.head == 0
        && ring.entries().is_sorted_by_key(|entry| entry.instant)
        && ring.entries().all(|entry| entry.cost != 0)
        && header.sum == units.fold(0, u64::saturating_add)
}
