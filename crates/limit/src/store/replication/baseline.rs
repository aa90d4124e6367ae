//! Keeps usage that another node has counted from being replicated as this node's own.
//!
//! A node that cannot reach a key's owner decides the checks itself. It starts its counter from the last usage that the
//! owner reported, the *baseline*. Say the baseline is 40 and the node admits 5 more. It must enforce the limit against
//! 45, but later send only 5, because the owner already has the 40.
//!
//! A store sends its *total* (all the usage that it knows of) minus the *foreign series* (the counts received from
//! other stores). So the baseline is stored as a foreign series, under the reserved writer id [`BASELINE_WRITER`].

use crate::{
    counter::merge,
    series::{BASELINE_WRITER, SeriesWords},
    store::{
        cell::{self, CounterId, foreign::SeriesHeader, total},
        shard::{Shard, insert},
    },
    units::Nanos,
};

/// Marks all usage of a newly created total as its baseline. The total stays the same, but none of it is left to send.
///
/// It does so by storing a copy of the total as the foreign series. In the example, 40 minus 40 leaves 0 to send.
pub(in crate::store) fn mark_as_baseline(shard: &mut Shard, now: Nanos, id: CounterId) {
    let Some(total) = shard.table.total_mut(id) else {
        return;
    };
    cell::mark_sent(total);
    total::set_includes_foreign(total);
    let Some(state) = total::read(total) else {
        return;
    };
    let header = SeriesHeader {
        writer: BASELINE_WRITER,
        version: 1,
        recorded_capacity: state.recorded_capacity,
        // Unused here: checks read the total, and the baseline is never sent.
        has_full_oldest_slice: false,
        updated_at: state.updated_at,
        // The difference between the writer's clock and this store's. The baseline uses this store's clock.
        clock_offset: 0,
    };
    let words = SeriesWords::from_slice(state.words);
    // A token or leaky bucket drains, so subtraction cannot find this store's share. The bucket records that share
    // instead, and it is now zero. Peers need not learn of this, so the write leaves the total's version as it is.
    if let Some(rule) = cell::rule_of(total) {
        total::write_unversioned(total, |state| {
            merge::clear_local_charges(&rule, state.words);
        });
    }
    insert::immutable_series(shard, now, id, &header, &words);
}
