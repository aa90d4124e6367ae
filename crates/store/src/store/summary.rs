//! Summarises a table that nothing writes to, so that background work need not visit its cells.

use tollgate_limit::Nanos;

use super::{
    cell::{self, CounterId, Role},
    eviction::class::empty_at,
    slot_mask::SlotMask,
    table::Table,
};
use crate::counter::ClockReading;

/// What a scan of a table would find. It holds until the next write, or the next step of the wall clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Summary {
    /// No cell is empty before this time.
    pub(super) next_expiry: Nanos,
    pub(super) slots_with_totals: SlotMask,
    pub(super) slots_with_multiple_series: SlotMask,
}

impl Summary {
    pub(super) fn of(table: &Table, clock: ClockReading) -> Self {
        let mut summary = Self {
            next_expiry: Nanos::MAX,
            slots_with_totals: SlotMask::NONE,
            slots_with_multiple_series: SlotMask::NONE,
        };
        for (_, cell) in table.cells() {
            summary.next_expiry = summary.next_expiry.min(empty_at(cell, clock));
            let Some(id) = CounterId::of_cell(cell) else {
                continue;
            };
            let slot = SlotMask::of(id.key);
            match cell::role(cell) {
                Role::Total => summary.slots_with_totals.insert(slot),
                Role::Remote if table.series_count(id) >= 2 => {
                    summary.slots_with_multiple_series.insert(slot);
                }
                Role::Remote | Role::Tombstone => {}
            }
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{CounterRequest, Mode, Nanos, Rule, SHARD_COUNT};

    use crate::store::{Store, shard_of, tests::*};

    fn sweep_three_times(store: &Store, now: Nanos) -> usize {
        (0..3).map(|_| store.sweep(now, SHARD_COUNT)).sum()
    }

    fn is_skipped(store: &Store, now: Nanos, request: &CounterRequest) -> bool {
        let summary = store.lock(shard_of(request.key)).table.summary();
        summary.is_some_and(|summary| now < summary.next_expiry)
    }

    fn rules() -> [Rule; 4] {
        [
            per_minute(10),
            rule(10, 60, 6),
            sliding_log(10, 60),
            token_bucket(10, 60, 10),
        ]
    }

    #[test]
    fn an_idle_shard_is_skipped_until_its_first_counter_expires() {
        for rule in rules() {
            let [owner, replica] = [1, 2].map(store_of);
            let request = request(key(1), rule, 3);
            owner.decide(NOW, &request, Mode::Consume);
            merge_all(&replica, NOW, &due(&owner, later(1)));
            for store in [&owner, &replica] {
                assert_eq!(sweep_three_times(store, later(1)), 0);
                assert!(is_skipped(store, later(2), &request), "{rule:?}");
            }
            for second in 2..200 {
                let has_usage = owner.read(later(second), request.key, &rule).is_some();
                owner.sweep(later(second), SHARD_COUNT);
                assert_eq!(owner.stats().keys, u64::from(has_usage), "{second} s");
            }
            assert_eq!(replica.sweep(later(200), SHARD_COUNT), 1, "{rule:?}");
        }
    }

    #[test]
    fn a_write_or_a_clock_step_ends_the_skipping() {
        let store = store_of(1);
        let long = request(key_in_shard(7, 1), sliding_log(10, 3_600), 1);
        let short = request(key_in_shard(7, 2), sliding_log(10, 5), 1);
        store.decide(NOW, &long, Mode::Consume);
        sweep_three_times(&store, NOW);
        assert!(is_skipped(&store, later(10), &long));
        store.decide(NOW, &short, Mode::Consume);
        assert_eq!(store.sweep(later(10), SHARD_COUNT), 1);
        sweep_three_times(&store, later(10));
        assert!(is_skipped(&store, later(10), &long));
        store.set_unix_origin(later(10), later(5));
        assert!(!is_skipped(&store, later(10), &long));
    }
}
