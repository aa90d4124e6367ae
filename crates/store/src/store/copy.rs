//! Copies a key from one store to another, so that a backtest can continue it in two ways.
//!
//! Both stores must be without replicas: a copy keeps the versions of its cells, and leaves out all but the totals.
//! Pauses and the bans of shadow limits are stored under other keys, and are ignored.

use tollgate_limit::{KeyHash, Nanos};

use super::{
    Store,
    cell::{self, Role},
    eviction::class::EvictionClass,
    shard::insert,
    shard_of,
};

impl Store {
    /// Replaces the counts, bans and tenants of `to` with those of `from` in `source`.
    pub fn copy_key(&self, now: Nanos, source: &Self, from: KeyHash, to: KeyHash) {
        let source = source.lock(shard_of(from));
        let mut totals = Vec::new();
        source.table.visit_key(from, |_, cell| {
            if cell::role(cell) == Role::Total {
                totals.push(cell.to_vec());
            }
        });
        let tenants = source.shares.copy_of(from);
        drop(source);

        let mut shard = self.lock_to_write(now, to);
        shard.table.remove_key(to);
        for total in totals {
            insert::cell_with(&mut shard, now, to, total.len(), |cell| {
                cell.copy_from_slice(&total);
                cell::set_key(cell, to);
            });
            shard.notify_evictor(now, to);
        }
        shard.shares.replace(&self.share_budget, now, to, tenants);
    }

    /// Whether the key has no counts, bans or tenants that could affect a later decision.
    #[must_use]
    pub fn is_idle(&self, now: Nanos, key: KeyHash) -> bool {
        let shard = self.lock(shard_of(key));
        let mut is_idle = !shard.shares.contains(key);
        shard.table.visit_key(key, |_, cell| {
            is_idle &= cell::role(cell) == Role::Tombstone
                || EvictionClass::is_empty(&shard.table, cell, shard.clock(now));
        });
        is_idle
    }
}
