//! Pauses a key: refuses its checks for a time that a caller chooses.
//!
//! A pause is a ban that does not escalate, so it is replicated, handed off and saved like one. It is stored under a
//! second key in the same slot, which keeps it apart from the limit's own ban. The counts stay as they are.
//!
//! An expiring block would reach the entry nodes too, but takes up to 2 s to spread, and cannot name one limit.

use tollgate_limit::{Algorithm, KeyHash, MAX_PAUSE, Nanos, Rule, SlidingLog, Verdict, Window};

use super::{Store, ban, replication::retirement, slot_mask::SlotMask, table::Table};

/// Every write of a cell records a rule's capacity, which means nothing for a pause.
const ANY_RULE: Rule = Rule::new(Algorithm::SlidingLog(SlidingLog {
    limit: 1,
    window: Window::SHORTEST,
}));

impl Store {
    /// Pauses a key for `length`, unless it is already paused for longer. A length of zero therefore only reads.
    ///
    /// Returns the verdict of the pause alone, whatever the counter holds, or `None` if the slot is closed.
    pub fn pause_if_open(&self, now: Nanos, key: KeyHash, length: Nanos) -> Option<Verdict> {
        let length = length.min(MAX_PAUSE);
        let mut shard = self.lock_to_write(now, key);
        if !shard.slots.is_open(key) {
            return None;
        }
        let left = remaining(&shard.table, now, key);
        if length > left {
            retirement::run_if_pending(&mut shard, now, SlotMask::of(key));
            let key = shard.table.share_limit(key);
            let pause_key = shard.table.share_limit(key_of(key));
            ban::write(&mut shard, now, pause_key, &ANY_RULE, |words| {
                ban::extend(words, now, length);
            });
        }
        Some(match length.max(left) {
            Nanos::ZERO => Verdict::UNCOUNTED,
            left => Verdict::UNCOUNTED.banned_for(left),
        })
    }
}

/// The time until the key's pause ends. Costs one comparison in a shard without bans and pauses.
#[inline]
pub(super) fn remaining(table: &Table, now: Nanos, key: KeyHash) -> Nanos {
    match table.has_bans() {
        true => ban::remaining_for_key(table, now, key_of(key)),
        false => Nanos::ZERO,
    }
}

/// The key under which the pause of `key` is stored.
pub(super) const fn key_of(key: KeyHash) -> KeyHash {
    KeyHash::from_halves(key.high(), !key.low()).with_limit(key.limit())
}
