//! Keeps a shard within the store's memory budget: evicts until a new cell fits. `eviction` chooses the victims.
//!
//! All shards share one budget, whose last 1/64 is *headroom*. A shard may grow into whatever the other shards leave
//! free, but never beyond [`MAX_SHARD_BYTES`]. `Shard::max_bytes` is the smaller of those two bounds.
//!
//! Once the headroom is in use, the store calls [`reclaim`] on its shards in rotation before a write. If a new cell
//! still does not fit, the writing shard evicts its cells of the paying account, as far as the cell's [`Priority`] allows:
//!
//! | Priority | Examples | Function | Evicts counters at their rate limit |
//! | --- | --- | --- | --- |
//! | `Required` | A new counter, received counts | [`make`] | If there are no others |
//! | `Optional` | The record of a reset, a longer sliding log | [`make_for_optional`] | Never |
//!
//! Two things affect a shard's size during eviction:
//!
//! - Removing a cell does not free its memory at once. [`Shard::trim`] does that.
//! - If only counters at their limit are left, the evictor allocates a *victim cache*, a list of the next to evict.
//!
//! `INV-BUDGET`: allocated memory stays within the budget, with three brief exceptions. A hash index that is being
//! resized exists twice. Shards do not wait for each other, so each may add one cell to the same free space. And a
//! shard without cells of the paying account adds a required cell anyway, for which the next write reclaims memory.

use tollgate_limit::Nanos;

use super::{MAX_SHARD_BYTES, Shard, exclusive_slots::MemoryPressure};
use crate::store::{
    cell::Account,
    memory_budget::{Priority, ReclaimOutcome, Victims},
};

pub(in crate::store) fn fits(shard: &Shard, cell_len: usize, priority: Priority) -> bool {
    let more = shard.table.bytes_for_one_more(cell_len);
    shard.bytes().saturating_add(more) <= shard.max_bytes(priority)
}

/// Whether an optional cell would fit if all others were evicted.
pub(super) fn fits_alone(shard: &Shard, cell_len: usize) -> bool {
    let table = shard.table.bytes_if_alone(cell_len);
    table.saturating_add(size_of::<Shard>()) <= shard.max_bytes(Priority::Optional)
}

/// Whether the shard can take this many more bytes without using the headroom, which would make the next write evict.
pub(in crate::store) fn can_grow_by(shard: &Shard, bytes: usize) -> bool {
    shard.budget.has_free(bytes) && shard.bytes().saturating_add(bytes) <= MAX_SHARD_BYTES
}

pub(in crate::store) fn pressure(shard: &Shard) -> MemoryPressure {
    if shard.budget.is_nearly_full() {
        MemoryPressure::NearlyFull
    } else {
        MemoryPressure::Normal
    }
}

/// Evicts until a required cell fits, or the shard has nothing left that it may evict.
pub(in crate::store) fn make(shard: &mut Shard, now: Nanos, cell_len: usize) {
    while !fits(shard, cell_len, Priority::Required) && shard.table.len() > 0 {
        let account = account_to_evict(shard, cell_len);
        if !shard.evictor(now, account).evict() {
            return;
        }
        if shard.table.len() == 0 {
            // An empty shard has no victims, so the cache's memory can be freed too.
            shard.victim_cache = None;
        }
        if !fits(shard, cell_len, Priority::Required) {
            shard.trim();
        }
    }
}

/// Evicts counters below their limit until an optional cell fits. Returns whether it does.
pub(in crate::store) fn make_for_optional(shard: &mut Shard, now: Nanos, cell_len: usize) -> bool {
    while !fits(shard, cell_len, Priority::Optional) {
        let account = account_to_evict(shard, cell_len);
        if !shard.evictor(now, account).evict_below_limit() {
            shard.trim();
            return fits(shard, cell_len, Priority::Optional);
        }
        if !fits(shard, cell_len, Priority::Optional) {
            shard.trim();
        }
    }
    true
}

/// The account that pays for the store. A shard that has reached its own bound must shrink, so it chooses among its own.
fn account_to_evict(shard: &Shard, cell_len: usize) -> Account {
    let more = shard.table.bytes_for_one_more(cell_len);
    if shard.bytes().saturating_add(more) <= MAX_SHARD_BYTES {
        return shard.budget.accounts.payer().0;
    }
    let own = shard.budget.accounts.emptied();
    shard.table.add_to(&own, 1);
    own.payer().0
}

/// Call this after removing cells, and before inserting one in their place. If the new cell does not fit, this frees
/// the removed cells' memory now, so that the insertion need not evict.
pub(in crate::store) fn reuse_removed(shard: &mut Shard, cell_len: usize) {
    // If the shard is not trimmed below, background maintenance sees this flag and trims it later.
    shard.needs_trim = true;
    if !fits(shard, cell_len, Priority::Required) {
        shard.trim();
    }
}

/// Evicts counters of `account` to return memory to the shared budget.
///
/// Normally this evicts one batch of counters that are below their limit. If the shard has none, and `victims` is
/// [`Victims::Any`], it evicts counters at their limit until the shard has shrunk.
///
/// The result says what the shard held, and not whether memory was freed. After many `AllAtLimit` results in a row, the
/// caller concludes that the account has no other counters, and starts to pass `Victims::Any`.
pub(in crate::store) fn reclaim(
    shard: &mut Shard,
    now: Nanos,
    account: Account,
    victims: Victims,
) -> ReclaimOutcome {
    if shard.table.len() == 0 {
        shard.victim_cache = None;
        shard.trim();
        // An empty shard says nothing about the counters in the other shards.
        return ReclaimOutcome::Inconclusive;
    }
    if victims == Victims::SingleUse {
        if !shard.evictor(now, account).evict_single_use() {
            return ReclaimOutcome::Inconclusive;
        }
        shard.trim();
        return ReclaimOutcome::EvictedBelowLimit;
    }
    let bytes_before = shard.bytes();
    let cached_account = |shard: &Shard| shard.victim_cache.as_ref().map(|cache| cache.account);
    let was_cached_for_other = cached_account(shard).is_some_and(|cached| cached != account);
    let has_evicted = shard.evictor(now, account).evict_below_limit();
    shard.trim();
    if has_evicted {
        return ReclaimOutcome::EvictedBelowLimit;
    }
    if cached_account(shard) != Some(account) {
        return ReclaimOutcome::Inconclusive;
    }
    if victims == Victims::Any && was_cached_for_other {
        // Two saturated accounts replace each other's cache, which would cost a scan for each victim. Use it up instead.
        while shard.evictor(now, account).evict_first_to_recover() {}
        shard.trim();
    }
    // All counters are at their limit. The attempt above may have allocated a victim cache, so one eviction is not
    // always enough to make the shard smaller than it was.
    while victims == Victims::Any
        && shard.bytes() >= bytes_before
        && shard.evictor(now, account).evict()
    {
        shard.trim();
    }
    ReclaimOutcome::AllAtLimit
}
