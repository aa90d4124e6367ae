//! The store's interface for replication: sending changed counters, merging received ones, and keeping them small.
//!
//! A counter is a CRDT (`docs/decisions/0008-series.md`). Each store that charges it writes a *series*: versioned
//! counts under a writer id. Stores exchange whole series, and the highest version under each id wins. A key's owner
//! calls [`Store::take_due`] for the series of its changed counters, and each replica passes them to [`Store::merge`].
//!
//! | Job | Module | Responsibility |
//! | --- | --- | --- |
//! | Sending | `outbox`, `signals` | Queue a changed counter, and tell the sender which shards have some |
//! | | `export` | Turns a stored counter into series |
//! | | `baseline` | Keeps usage that another store has counted from being sent |
//! | Receiving | `incoming`, `merge` | Validate and store a series |
//! | | `conflict` | Handles a series that has this store's own writer id |
//! | | `sum` | Adds up the received series, so that checks can be decided |
//! | Changing owners | `retirement` | The old owner stops writing its series |
//! | | `continuation` | The new owner goes on writing them, so that a counter keeps one series |
//! | | `compact` | Bounds the number of series where that is unsafe |
//! | Deleting | `deletion` | Leaves tombstones, so that stale copies cannot return |

pub(super) mod baseline;
mod compact;
mod conflict;
pub(super) mod continuation;
pub(super) mod deletion;
pub(super) mod export;
pub(super) mod incoming;
pub(super) mod merge;
pub(super) mod outbox;
pub(super) mod retirement;
pub(super) mod signals;
pub(super) mod sum;

use std::sync::atomic::Ordering;

use self::export::{CounterFilter, Scope};
use super::{
    ClusterState, SHARD_COUNT, Store,
    shard::{Shard, room},
    slot_mask::SlotMask,
};
use crate::{
    series::{MergeOutcome, Series},
    slot_set::SlotSet,
    units::Nanos,
};

/// A standby's failover has ended once it has not charged a counter for this long.
const FAILOVER_ENDS_AFTER: Nanos = Nanos::from_millis(5_000);

impl Store {
    // Sending.

    /// Exports all series of all counters in `slots`. Counters that were queued for replication stay queued.
    pub fn export(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        self.export_scope(now, slots, Scope::AllWriters, out);
    }

    /// Like [`export`](Self::export), but only the series that this store writes, or wrote last.
    pub fn export_local(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        self.export_scope(now, slots, Scope::LocalWriter, out);
    }

    fn export_scope(&self, now: Nanos, slots: &SlotSet, scope: Scope, out: &mut Vec<Series>) {
        for (number, mask) in SlotMask::per_shard(slots) {
            let shard = self.lock(number);
            export::export_slots(&shard, now, mask, CounterFilter::All, scope, out);
        }
    }

    /// Exports all series of about `most` changed counters that are ready to be sent, and marks them as sent. Returns
    /// whether more may be ready.
    pub fn take_due(&self, now: Nanos, most: usize, out: &mut Vec<Series>) -> bool {
        let was_urgent = self.signals.take_urgent();
        let first = self.send_cursor.load(Ordering::Relaxed);
        let mut remaining = most;
        for number in self.signals.pending(first) {
            if remaining == 0 {
                // The next call resumes here, so that no shard starves.
                self.send_cursor.store(number, Ordering::Relaxed);
                break;
            }
            if self.signals.take_if_ready(now, number) {
                let sent = export::export_queued(&mut self.lock(number), now, remaining, out);
                remaining = remaining.saturating_sub(sent);
            }
        }
        let may_have_more = remaining == 0;
        if may_have_more && was_urgent {
            self.signals.set_urgent();
        }
        may_have_more
    }

    /// The latest time at which to call [`take_due`](Self::take_due), or `None` if every change has been sent.
    #[must_use]
    pub fn next_due(&self) -> Option<Nanos> {
        self.signals.next_deadline()
    }

    /// Whether a counter should be sent now, without waiting for [`SEND_AFTER`](crate::SEND_AFTER).
    /// Costs one atomic load.
    #[must_use]
    pub fn has_urgent(&self) -> bool {
        self.signals.has_urgent()
    }

    // Receiving.

    /// Stores a received series if it is newer than the stored one of the same writer.
    pub fn merge(&self, now: Nanos, series: &Series) -> MergeOutcome {
        let mut shard = self.lock_to_write(now, series.key);
        merge::merge_series(&mut shard, now, series, &self.conflicts)
    }

    /// How often another store turned out to have taken over a series that this one was still writing, since the last
    /// call. What one of the two had added is lost.
    pub fn take_conflicts(&self) -> u64 {
        self.conflicts.swap(0, Ordering::Relaxed)
    }

    // Maintenance. After a change of owner or a failover, a counter has the series of several stores. Once the other
    // stores have stopped writing, the owner *continues* one series, and adds the rest to it.

    /// Applies a new state of the cluster to all slots. Until the first call, the store continues no series.
    pub fn set_cluster_state(&self, now: Nanos, state: ClusterState) {
        for number in 0..SHARD_COUNT {
            self.lock(number).set_cluster_state(now, state);
        }
    }

    /// Reduces the counters of the next `shards` shards to one series each, as far as the current `state` allows.
    pub fn compact(&self, now: Nanos, shards: usize, state: ClusterState) {
        let shards = shards.min(SHARD_COUNT);
        let first = self.compact_cursor.fetch_add(shards, Ordering::Relaxed);
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            maintain_shard(&mut shard, now, state);
        }
    }

    /// Ends the series that this store has written as a standby, and queues them. Their keys' owners can then add them
    /// to their own series. Call it before stopping.
    pub fn end_failovers(&self, now: Nanos) {
        let however_recent = Nanos::MAX;
        for number in 0..SHARD_COUNT {
            let mut shard = self.lock(number);
            if shard.slots.is_continuation_allowed() {
                retirement::end_failovers(&mut shard, now, however_recent);
            }
        }
    }

    /// Whether a lack of memory has made this store continue a series that another store may still be writing, since
    /// the last call.
    pub fn take_forced_continuation(&self) -> bool {
        let mut was_forced = false;
        for number in 0..SHARD_COUNT {
            was_forced |= self.lock(number).slots.take_forced_continuation();
        }
        was_forced
    }
}

/// Does a shard's background work, as far as `state` allows.
fn maintain_shard(shard: &mut Shard, now: Nanos, state: ClusterState) {
    shard.set_cluster_state(now, state);
    retirement::run_if_pending(shard, now, SlotMask::ALL);
    continuation::continue_all(shard, now, room::pressure(shard));
    // An absent or restoring node may yet bring a reset of a standby's series, or a copy that a tombstone must reject.
    if matches!(state, ClusterState::Settled | ClusterState::Alone) {
        retirement::end_failovers(shard, now, now.saturating_sub(FAILOVER_ENDS_AFTER));
        deletion::drop_expired_brief(shard, now);
    }
    if shard.needs_trim {
        shard.trim();
    }
}

#[cfg(test)]
mod tests;
