//! Merges the replicas of a sliding log, or of a concurrency limit's permits, into one list of entries.
//!
//! The local series is not stored, but recovered by subtraction. With entries written as `cost@instant`, a total is
//! updated like this when a remote series changes:
//!
//! ```text
//! total {2@10, 3@20} - old remote {3@20}       = local {2@10}
//! local {2@10}       + new remote {3@20, 1@30} = total {2@10, 3@20, 1@30}
//! ```
//!
//! [`Entries`] does this arithmetic on the local clock. It also matches refunds, which are entries with a negative
//! cost, with their charges. Totals and series are stored as `u64` *words*, which [`Ring`] reads: a header, and then a
//! ring buffer of entries.
//!
//! Invariants:
//! - An update exchanges a remote series and keeps the local one. So the order of deliveries does not matter, except
//!   that it can decide which of two nearly simultaneous charges a refund cancels.
//! - A total's `updated_at` is no earlier than any of its entries. If the clock has gone back, a merge uses that time
//!   in place of `now`, because [`Entries`] would date later entries back to `now`.

mod entries;

use tollgate_limit::{
    MAX_LOG_LIMIT, Nanos,
    series::{SeriesRef, SeriesUpdate, SeriesWords, last_update},
};

use self::entries::Entries;
pub(crate) use self::entries::EntryKind;
use super::{
    MIN_ENTRIES, overwrite,
    ring::{HEADER_WORDS, Ring},
    words_for,
};
use crate::algorithm::{CounterMut, CounterRef, units_in};

/// The store may round a series' words up, by the room for this many entries.
const MAX_PADDING_ENTRIES: usize = MIN_ENTRIES;

/// Builds a new total from `all` series of a counter.
pub(crate) fn build_total(
    kind: EntryKind,
    mut total: CounterMut<'_>,
    now: Nanos,
    all: &[SeriesRef<'_>],
) {
    total.date_by_last_charge(all.iter().copied(), now);
    write_total(total, now, Entries::sum_of(kind, all.iter().copied(), now));
}

/// Updates a total when one remote series is added, replaced or deleted.
pub(crate) fn update_total(
    kind: EntryKind,
    mut total: CounterMut<'_>,
    now: Nanos,
    update: SeriesUpdate<'_>,
) {
    let now = now.max(*total.updated_at);
    let (all_remote_before, all_remote_after) = (update.before(), update.after());
    if let Some(last_remote_charge) = last_update(all_remote_after.clone(), now) {
        total.advance_to(last_remote_charge);
    }

    let mut local = local_entries(kind, total.view(), now, all_remote_before);
    local.realign_refunds(update, now);
    let mut entries = Entries::sum_of(kind, all_remote_after, now);
    entries.add(local);
    write_total(total, now, entries);
}

fn write_total(mut total: CounterMut<'_>, now: Nanos, mut entries: Entries) {
    entries.drop_expired(now);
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
    remote: &[SeriesRef<'_>],
) -> SeriesWords {
    let now = now.max(total.updated_at);
    let mut local = local_entries(kind, total, now, remote.iter().copied());
    local.shrink_to(max_entries());
    let mut words = SeriesWords::new();
    words.resize(words_for(local.len()), 0);
    overwrite(&mut words, local.iter());
    words
}

/// The total minus all `remote` series.
fn local_entries<'a>(
    kind: EntryKind,
    total: CounterRef<'_>,
    now: Nanos,
    remote: impl Iterator<Item = SeriesRef<'a>>,
) -> Entries {
    let total = SeriesRef::from_total(total.updated_at, total.words);
    let mut entries = Entries::read(kind, [total].into_iter(), now);
    entries.subtract(Entries::sum_of(kind, remote, now));
    entries.drop_expired(now);
    entries
}

fn max_entries() -> usize {
    usize::try_from(MAX_LOG_LIMIT).unwrap_or(usize::MAX)
}

/// The words that a total needs for all entries of `rings`: room for [`MIN_ENTRIES`] to [`MAX_LOG_LIMIT`] entries.
pub(crate) fn words_needed<'a>(rings: impl Iterator<Item = &'a [u64]>) -> usize {
    let entries = rings.flat_map(|words| Ring::new(words).entries()).count();
    words_for(entries.clamp(MIN_ENTRIES, max_entries()))
}

/// The number of words in a stored series, without its padding.
pub(crate) fn words_in_use(words: &[u64]) -> usize {
    words_for(Ring::new(words).length())
}

/// The units in all charges of a series, expired or not. A sum too large for an `i64` is malformed, and counts as zero.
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

/// Whether a series is a ring buffer of an allowed size that does not wrap, with sorted non-zero entries, and with the
/// sum of its charges in the header.
pub(crate) fn is_valid(words: &[u64]) -> bool {
    let ring = Ring::new(words);
    let header = ring.header();
    let max_padded_length = words_for(header.length.saturating_add(MAX_PADDING_ENTRIES));
    let units = ring.entries().map(|entry| entry.units());
    (HEADER_WORDS..=max_padded_length).contains(&words.len())
        && header.length <= ring.capacity().min(max_entries())
        && header.head == 0
        && ring.entries().is_sorted_by_key(|entry| entry.instant)
        && ring.entries().all(|entry| entry.cost != 0)
        && header.sum == units.fold(0, u64::saturating_add)
}
