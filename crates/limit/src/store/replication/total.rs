//! Several stores (*writers*) may count the same key, but a check needs one number. So a check reads the counter's
//! *total*: this store's own counts plus the *foreign series*, the counts received from each other writer.
//!
//! A replica has no counts of its own, so it stores only the foreign series. A read-only check sums them into a
//! temporary total. The first charge or adjustment stores that total (*materializes* it). From then on `merge` keeps it
//! up to date.
//!
//! Invariant: a total marked `includes_foreign` contains exactly the stored version of each foreign series. The store
//! finds its own counts by subtraction. With a total of 10 and foreign series of 4 and 5, it has counted 1 itself.

use super::compact::{self, COMPACT_THRESHOLD};
use crate::{
    algorithm::{bucket, log},
    counter::{self, CounterMut, CounterRef, Moment, merge},
    key::KeyHash,
    rule::Rule,
    series::{SEED, SeriesRef, SeriesWords},
    store::{
        cell::{self, CounterId, Part, SeriesHeader},
        shard::Shard,
        table::{Lookup, Table},
    },
    units::Nanos,
};

/// Calls `read` with a key's stored or temporary total of charges, or with `None` if it has neither.
#[inline]
pub(in crate::store) fn with_charges<T>(
    table: &Table,
    at: Moment,
    key: KeyHash,
    rule: &Rule,
    read: impl FnOnce(Option<CounterRef<'_>>) -> T,
) -> T {
    let id = CounterId::new(key, rule, Part::Charges);
    match table.look_up(id) {
        Lookup::Total(handle) => read(table.cell(handle).and_then(cell::read)),
        Lookup::Missing => read(None),
        Lookup::ForeignOnly => {
            let sum = Sum::of_foreign(table, at, id, rule);
            read(Some(CounterRef {
                seen: sum.seen,
                latest: sum.latest,
                words: &sum.words,
            }))
        }
    }
}

/// Stores a total for a counter that has only foreign series. Does nothing for any other counter.
pub(in crate::store) fn materialize(shard: &mut Shard, at: Moment, id: CounterId, rule: &Rule) {
    if shard.table.look_up(id) != Lookup::ForeignOnly {
        return;
    }
    let sum = Sum::of_foreign(&shard.table, at, id, rule);
    let total = shard.insert_total(at.now, id, (sum.seen, sum.latest), sum.words.len());
    let body = cell::counter_words(total);
    if cell::uses_ring(rule) {
        log::copy_to(&sum.words, body);
    } else if let Some(body) = body.get_mut(..sum.words.len()) {
        body.copy_from_slice(&sum.words);
    }
    cell::set_includes_foreign(total);
    // The total counts as one more series, which may take the counter over the compaction threshold.
    if shard.table.foreign_series(id).len() >= COMPACT_THRESHOLD {
        compact::make_room_for_series(shard, at, id);
    }
}

/// A node that cannot reach a key's owner starts its own counter from the owner's last count, the *seed*. The seed must
/// count against the limit. It must never be sent, because the owner already has it.
///
/// This moves a new total's counts into a foreign series of the pseudo-writer [`SEED`].
pub(in crate::store) fn convert_to_seed(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(total) = shard.table.total_mut(id) else {
        return;
    };
    cell::mark_sent(total);
    cell::set_includes_foreign(total);
    let Some(state) = cell::read(total) else {
        return;
    };
    let header = SeriesHeader {
        writer: SEED,
        version: 1,
        seen: state.seen,
        has_full_oldest_slice: false,
        latest: state.latest,
        offset: 0,
    };
    let words = SeriesWords::from_slice(state.words);
    if let Some(rule) = cell::rule_of(total) {
        cell::write_unversioned(total, |state| {
            merge::clear_local_charges(&rule, state.words);
        });
    }
    shard.insert_series(now, id, &header, &words);
}

/// A total that is not stored in a cell.
struct Sum {
    /// The capacity or ceiling to record in the total.
    seen: u64,
    latest: Nanos,
    words: Vec<u64>,
}

impl Sum {
    fn of_foreign(table: &Table, at: Moment, id: CounterId, rule: &Rule) -> Self {
        let series = table.foreign_series(id);
        let length = if cell::uses_ring(rule) {
            cell::round_up_ring(merge::words_needed(rule, None, &series))
        } else {
            counter::word_count(&rule.algorithm)
        };
        let (mut latest, mut words) = (Nanos::ZERO, vec![0; length]);
        let total = CounterMut {
            seen: rule.recorded_capacity(),
            latest: &mut latest,
            words: &mut words,
        };
        merge::combine(rule, total, at, &series, &table.deleted_writers(id));
        let ceiling = last_bucket_ceiling(table, at.now, id, &series);
        Self {
            seen: ceiling.unwrap_or_else(|| rule.recorded_capacity()),
            latest,
            words,
        }
    }
}

/// The [`Rule::ceiling`] (the most that a bucket may hold) at the newest charge of any writer; `None` if not a bucket.
/// The next check compares it with the current ceiling. If the limit has been lowered, that check clamps the usage.
fn last_bucket_ceiling(
    table: &Table,
    now: Nanos,
    id: CounterId,
    series: &[SeriesRef<'_>],
) -> Option<u64> {
    if !id.identity.is_bucket() {
        return None;
    }
    let newest = bucket::merge::newest(series.iter().copied(), now)?;
    table.writer_cell(id, newest.writer).map(cell::seen)
}
