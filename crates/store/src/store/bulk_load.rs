//! Restores saved counters after a restart, without merging them into the live store one by one.
//!
//! A restarted node first reads its disk into a separate *saved* store ([`Store::load`]), because it does not know yet
//! which slots it will own. It later moves the slots that it needs to the *live* store, on which checks are decided
//! ([`Store::restore_from`]).
//!
//! Each shard has one table of cells. A saved cell holds a remote series, because another process wrote it.
//!
//! Almost every saved counter has one series, and a key that the live store does not know. Merging that series would
//! only copy it. So the live shard takes over the saved shard's whole table, and adds the few cells that it had itself.

use std::sync::Arc;

use tollgate_limit::{KeyHash, Nanos, SlotSet, series::Series};

use super::{
    Store,
    cell::{self, Role, remote},
    replication::merge_series::{Incoming, merge_series},
    shard::{Shard, insert, room},
    shard_of,
    slot_mask::SlotMask,
    table::Table,
    used_receipts,
};

impl Store {
    /// Fills the saved store. Like [`merge`](Self::merge) for each series, but faster for new keys in closed slots.
    /// A closed slot decides no checks, as is true of the whole saved store. So [`close`](Self::close) all slots first.
    ///
    /// Loading reserves memory in advance until three quarters of the limit are used. It then frees the spare capacity,
    /// so that it evicts no sooner than `merge`.
    pub fn load(&mut self, now: Nanos, batch: &[Series]) {
        // The keys come from disk in random order. Prefetch them all, so that the cache misses overlap.
        for series in batch {
            if let Some(shard) = self.shards.get_mut(shard_of(series.key)) {
                shard.0.get_mut().table.prefetch(series.key);
            }
        }
        for series in batch {
            self.stop_reserving_if_memory_is_short();
            // Evict if memory is nearly full.
            self.reclaim(now);
            let Some(shard) = self.shards.get_mut(shard_of(series.key)) else {
                continue;
            };
            let shard = shard.0.get_mut();
            if !insert_if_new(shard, now, series, self.may_reserve) {
                merge_series(shard, now, series, &self.conflicts);
            }
        }
    }

    fn stop_reserving_if_memory_is_short(&mut self) {
        let three_quarters = (self.max_bytes / 4).saturating_mul(3);
        if self.may_reserve && self.used_bytes() > three_quarters {
            self.may_reserve = false;
            for shard in &mut self.shards {
                shard.0.get_mut().trim();
            }
        }
    }

    /// Moves the series of `slots` from `saved` to this live store, and returns their number. They are not queued for
    /// replication.
    ///
    /// `ahead` is how far the clock of `saved` leads this store's. The saved clock continues across restarts, while a
    /// process's clock starts at zero.
    ///
    /// The caller must [`merge`](Self::merge) what remains in `saved`: keys that this store knows or that have several
    /// series, and shards that exceed the memory limit or have counters outside `slots`.
    pub fn restore_from(&self, saved: &Self, ahead: Nanos, slots: &SlotSet) -> usize {
        let mut moved = 0_usize;
        for (number, mask) in SlotMask::per_shard(slots) {
            let (mut saved, mut live) = (saved.lock(number), self.lock(number));
            saved.trim();
            if room::can_grow_by(&live, saved.table.bytes()) && is_within(&saved.table, mask) {
                moved = moved.saturating_add(take_table(&mut live, &mut saved, ahead));
            }
        }
        moved
    }
}

/// Inserts a saved series without a merge, which takes fewer lookups. Returns false, and does nothing, unless these are
/// another process's valid counts of an unknown key, in a slot where this store does not write. Used receipts
/// always need a merge.
fn insert_if_new(shard: &mut Shard, now: Nanos, series: &Series, may_reserve: bool) -> bool {
    let key = series.key;
    if !shard.slots.is_fully_closed(key)
        || shard.writer_ids.of_slot(key) == series.writer.number()
        || shard.table.any_handle_of_key(key).is_some()
    {
        return false;
    }
    let Some(Incoming {
        id,
        rule,
        header,
        words: Some(counts),
    }) = Incoming::validate(now, series)
    else {
        return false;
    };
    if rule.is_some_and(|rule| used_receipts::is_claim(&rule.algorithm)) {
        return false;
    }
    let cell_len = remote::cell_len(id, &header, rule.as_ref(), counts.len());
    if may_reserve {
        shard.table.reserve_chunk(cell_len);
    }
    insert::cell_with(shard, now, key, cell_len, |cell| {
        remote::init(cell, id, &header, counts);
    });
    shard.notify_evictor(now, key);
    true
}

fn is_within(table: &Table, slots: SlotMask) -> bool {
    let is_in_slots = |cell: &[u64]| cell::key_of(cell).is_some_and(|key| slots.contains(key));
    slots == SlotMask::ALL || table.cells().all(|(_, cell)| is_in_slots(cell))
}

/// Makes the saved table the live shard's table. Returns the number of saved cells that have moved. `ahead` is as in
/// [`Store::restore_from`].
fn take_table(live: &mut Shard, saved: &mut Shard, ahead: Nanos) -> usize {
    let empty = Table::new(Arc::clone(saved.table.accounts()));
    let mut table = std::mem::replace(&mut saved.table, empty);
    // Leave behind in `saved` the keys that need a real merge.
    let known = live.table.cells().filter_map(|(_, it)| cell::key_of(it));
    for key in keys_to_merge(&mut table).into_iter().chain(known) {
        while let Some(handle) = table.any_handle_of_key(key) {
            copy(table.cell(handle).unwrap_or_default(), &mut saved.table);
            table.remove(handle);
        }
    }
    let moved = table.len();
    // Convert the remaining cells to the live clock, and add the live cells.
    table.for_each_mut(|cell| remote::rebase_clock(cell, ahead));
    for (_, cell) in live.table.cells() {
        copy(cell, &mut table);
    }
    // New counters must still start above the versions that the live table has used, or replicas would ignore them.
    table.raise_highest_removed_version(live.table.highest_removed_version());
    live.replace_table(table);
    saved.trim();
    moved
}

/// The keys that cannot simply move. A key can move if each of its counters is exactly one remote series.
///
/// `table` is mutable only because it caches its number of counters.
fn keys_to_merge(table: &mut Table) -> Vec<KeyHash> {
    let cells = table.len();
    // The usual case needs no search: all cells are remote series, and there are as many counters as cells.
    if table.remote_count() == cells && table.track_counters_in(SlotMask::ALL) == cells {
        return Vec::new();
    }
    let needs_merge = |cell: &[u64]| {
        let id = cell::CounterId::of_cell(cell);
        cell::role(cell) != Role::Remote || id.is_some_and(|id| table.handles_of(id).len() > 1)
    };
    let cells = table.cells().filter(|(_, cell)| needs_merge(cell));
    cells.filter_map(|(_, cell)| cell::key_of(cell)).collect()
}

fn copy(cell: &[u64], table: &mut Table) {
    if let Some(key) = cell::key_of(cell) {
        table.insert(key, cell.len(), usize::MAX, |it| it.copy_from_slice(cell));
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Change, Mode, Nanos, SlotSet, series::Series};

    use crate::store::{Store, tests::*};

    fn export_all(store: &Store, now: Nanos) -> Vec<Series> {
        exported(store, now, &SlotSet::all())
    }

    fn merge(from: (&Store, Nanos), to: (&Store, Nanos)) {
        merge_all(to.0, to.1, &export_all(from.0, from.1));
    }

    /// The log has newer and stale versions, a tombstone, a second writer, an invalid series and the reader's own id.
    #[test]
    fn loading_equals_merging() {
        for algorithm in every_algorithm(100, 60_000) {
            let request = |number| one(key_in_shard(0, number), algorithm.into());
            let [first, second, own, mut loaded, merged] = [1, 2, 3, 3, 3].map(store_of);
            let mut log = Vec::new();
            for (store, keys) in [(&first, 0..300), (&second, 5..9), (&own, 299..302)] {
                for _ in 0..2 {
                    for number in keys.clone() {
                        store.decide(NOW, &request(number), Mode::Consume);
                    }
                    log.extend(export_all(store, NOW));
                }
            }
            first.adjust(NOW, &request(1), Change::Reset);
            log.extend(export_all(&first, NOW));
            log.extend_from_within(..300);
            log.push(Series {
                key: key_in_shard(0, 400),
                version: u64::MAX,
                ..log[0].clone()
            });
            loaded.close(&SlotSet::all());
            merged.close(&SlotSet::all());
            loaded.load(NOW, &log);
            log.iter().for_each(|series| _ = merged.merge(NOW, series));
            let [loaded, merged] = [loaded, merged].map(|store| {
                store.lock(0).trim();
                store.lock(0).table.assert_invariants();
                (export_all(&store, later(1)), store.stats())
            });
            assert_eq!(loaded, merged, "{algorithm:?}");
        }
    }

    /// A whole chunk for each shard would take twice the budget.
    #[test]
    fn spare_capacity_causes_no_eviction() {
        let source = store_of(1);
        source.decide(NOW, &one(key(0), per_minute(10)), Mode::Consume);
        let template = export_all(&source, NOW).remove(0);
        let mut loaded = store(16 * MEBIBYTE);
        loaded.close(&SlotSet::all());
        for number in 0..20_000 {
            let key = key(number);
            loaded.load(
                NOW,
                &[Series {
                    key,
                    ..template.clone()
                }],
            );
        }
        assert_eq!(loaded.stats().remote, 20_000);
    }

    /// Key 0 has two series, key 1 a tombstone, key 2 is also charged in the live store, and key 9 only there.
    #[test]
    fn moving_and_merging_the_rest_equals_merging_everything() {
        for algorithm in every_algorithm(100, 60_000) {
            let request = |number| one(key_in_shard(0, number), algorithm.into());
            let [first, second, saved, moved, merged] = [1, 2, 3, 4, 4].map(store_of);
            for number in 0..6 {
                first.decide(NOW, &request(number), Mode::Consume);
            }
            first.adjust(NOW, &request(1), Change::Reset);
            second.decide(NOW, &request(0), Mode::Consume);
            let (ahead, saved_now) = (Nanos::from_millis(500_000), later(500));
            saved.close(&SlotSet::all());
            for store in [&first, &second] {
                merge((store, NOW), (&saved, saved_now));
            }
            for store in [&moved, &merged] {
                for number in [2, 9] {
                    store.decide(NOW, &request(number), Mode::Consume);
                }
            }
            merge((&saved, saved_now), (&merged, NOW));
            assert_eq!(moved.restore_from(&saved, ahead, &SlotSet::all()), 3);
            merge((&saved, saved_now), (&moved, NOW));
            let [moved, merged] = [moved, merged].map(|store| {
                store.lock(0).table.assert_invariants();
                let mut series = export_all(&store, later(1));
                series.sort_by_key(|it| (it.key, it.writer));
                series
            });
            assert_eq!(moved, merged, "{algorithm:?}");
        }
    }
}
