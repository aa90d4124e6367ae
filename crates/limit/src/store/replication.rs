//! The store's interface for replication: sending changed counters, merging received ones, and keeping them small.
//!
//! A key's *owner* is the node that decides its checks. Its *standby* keeps a replica, and decides in the owner's place
//! while the owner is unreachable. That is a *failover*. So several stores may charge one counter.
//!
//! Each of those stores writes its own *series*: counts, with a writer id and a version. Stores exchange whole series,
//! and keep the highest version under each id (a CRDT; see `docs/decisions/0008-series.md`). The owner calls
//! [`Store::take_due`] to get the series of its changed counters, and each replica passes them to [`Store::merge`].
//!
//! Every series costs memory, so background work brings a counter back to one series. Say the owner A has admitted 7
//! units, and the standby B has admitted 2 during a failover:
//!
//! 1. B *retires* its series, which means that B never writes it again. B sends it to A, marked as final.
//! 2. A adds B's 2 units to its own series, which then has 9.
//! 3. A replaces B's series with a *tombstone*, a marker that rejects late copies of that series.
//!
//! When the key moves to a new owner, A retires its series too, but does not mark it as final. The new owner
//! *continues* that series: it writes the next versions under the same id, instead of starting a second series.
//!
//! These steps are unsafe while an unreachable node may be writing the same keys. The node therefore tells the store
//! the [`ClusterState`]. All steps run if it is `Settled` or `Alone`, which mean that no such node exists. Some steps
//! wait while it is `Unsettled`. No series is continued or added to another in the remaining states.
//!
//! | Job | Module | Responsibility |
//! | --- | --- | --- |
//! | Sending | `outbox`, `signals` | Queue a changed counter, and tell the sender which shards have some |
//! | | `export` | Turns a stored counter into series |
//! | | `baseline` | Starts a counter from the owner's last reported usage, without sending that usage back |
//! | Receiving | `incoming`, `merge` | Validate and store a series |
//! | | `conflict` | Handles a series that has this store's own writer id |
//! | | `sum` | Adds up the received series, so that checks can be decided |
//! | Saving memory | `retirement` | Stops writing a series |
//! | | `continuation` | Continues a series whose writer has stopped, and adds other stopped series to it |
//! | | `compact` | Caps the number of series in a counter, even if their writers may still be running |
//! | Deleting | `deletion` | Leaves tombstones |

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
        let was_urgent = self.signals.take_any_urgent();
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
            // An urgent counter may be among those left, so `has_urgent` must stay true.
            self.signals.set_any_urgent();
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

    // Background work.

    /// Tells the store the cluster's state. Until the first call, the store continues no series.
    pub fn set_cluster_state(&self, now: Nanos, state: ClusterState) {
        for number in 0..SHARD_COUNT {
            self.lock(number).set_cluster_state(now, state);
        }
    }

    /// Does all background work of the next `shards` shards. If `state` allows, that leaves each counter one series.
    pub fn compact(&self, now: Nanos, shards: usize, state: ClusterState) {
        let shards = shards.min(SHARD_COUNT);
        let first = self.compact_cursor.fetch_add(shards, Ordering::Relaxed);
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            maintain_shard(&mut shard, now, state);
        }
    }

    /// Retires all series that this store has written as a standby, and queues them to be sent to the keys' owners.
    ///
    /// Call it before the node stops. A stopping node cannot wait for a settled cluster, so this also works while the
    /// state is `Unsettled`. It does nothing in the states that forbid adding one series to another.
    pub fn end_failovers(&self, now: Nanos) {
        // No charge is later than this, so every counter counts as idle.
        let idle_cutoff = Nanos::MAX;
        for number in 0..SHARD_COUNT {
            let mut shard = self.lock(number);
            if shard.slots.is_continuation_allowed() {
                retirement::retire_standby_series(&mut shard, now, idle_cutoff);
            }
        }
    }

    /// Whether the store has *forced* a continuation since the last call. A nearly full store does that to avoid an
    /// eviction: it continues a series although the previous owner may still be writing that series.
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
    // When keys move away, the retirement of their series is put off until here.
    retirement::run_if_pending(shard, now, SlotMask::ALL);
    continuation::continue_all(shard, now, room::pressure(shard));

    if matches!(state, ClusterState::Settled | ClusterState::Alone) {
        // Step 1 of the example. It waits for unreachable nodes, because one of them may have reset the counter. A
        // final series has the highest possible version, so it would survive that reset.
        let idle_cutoff = now.saturating_sub(FAILOVER_ENDS_AFTER);
        retirement::retire_standby_series(shard, now, idle_cutoff);
        // The tombstones of step 3 wait too, because an unreachable node may have a copy that they must reject.
        deletion::drop_expired_brief_tombstones(shard, now);
    }
    if shard.needs_trim {
        shard.trim();
    }
}

#[cfg(test)]
mod tests;
