//! The store's interface for replication and for *handoff*, the transfer of slots (ranges of keys) to a new owner.
//!
//! A counter is a CRDT (`docs/decisions/0008-series.md`). Each store that charges it is a *writer* with its own
//! versioned counts, a *series*, and the highest version from each writer wins. A slot's owner sends the series of
//! changed counters to its followers, which merge them. A changed counter is *due* until it has been sent.
//!
//! A slot is *open* while this store decides its checks, and the store is then its *holder*. Otherwise the slot is
//! *closed*, and the `try_` calls do nothing. A standby uses the calls without `try_`, which also charge a closed slot.
//!
//! To save memory, a new holder *continues* the previous holder's series: it writes on under the same writer id. That
//! is safe in an *exclusive* slot, where all earlier holders are known to have stopped writing. A handoff from A to B
//! is:
//!
//! 1. A calls `close`, and then `seal`, which exports the *final delta*: the counters that B still lacks.
//! 2. A calls `surrender`, to tell B which of the slots were exclusive.
//! 3. B calls `merge` for each series, `inherit` to take over the exclusivity, and then `open`.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `outbox` | Decides when a changed counter is due, and queues it |
//! | `signals` | Tells the sender which shards have queued counters |
//! | `export` | Turns a counter's cells into series |
//! | `merge` | Validates and stores a received series |
//! | `total` | Combines series into the total on which checks are decided |
//! | `seed` | Starts a counter from usage that another store has counted |
//! | `tenure` | Tracks which slots are exclusive |
//! | `retirement` | Stops writing the series of a closed slot |
//! | `continuation` | Continues another store's series, so that a counter has only one |
//! | `compact` | Bounds the number of series in a counter that cannot be continued |
//! | `tombstone` | Deletes series so that stale copies cannot return |
//!
//! Invariants: an export after `close` contains every charge that a `try_` call has made. Calls on a set of slots lock
//! one shard at a time.

mod compact;
pub(super) mod continuation;
mod export;
pub(super) mod merge;
pub(super) mod outbox;
mod retirement;
pub(super) mod seed;
pub(super) mod signals;
pub(super) mod tenure;
pub(super) mod tombstone;
pub(super) mod total;

use std::sync::atomic::Ordering;

use self::{
    export::{Counters, Scope},
    tenure::ClusterState,
};
use super::{
    Ask, Change, LockedShards, SHARD_COUNT, Store,
    shard::{ALL_SLOTS, Shard},
};
use crate::{
    counter::merge::finalize,
    series::{MergeOutcome, Series},
    slot_set::SlotSet,
    units::Nanos,
    verdict::{Mode, Verdict},
};

/// A standby's failover has ended once it has not charged a counter for this long.
const FAILOVER_ENDS_AFTER: Nanos = Nanos::from_millis(5_000);

impl Store {
    /// Like [`decide`](Self::decide), but does nothing and returns `None` if the slot is closed.
    pub fn decide_if_open(&self, now: Nanos, ask: &Ask, mode: Mode) -> Option<Verdict> {
        let permit = self.permit_for(&ask.rule);
        let mut shard = self.lock_to_write(now, ask.key);
        shard
            .is_open(ask.key)
            .then(|| shard.decide(now, ask, mode, permit))
    }

    /// Like [`decide_all`](Self::decide_all), but does nothing and returns false if the slot of any ask is closed.
    pub fn decide_all_if_open(
        &self,
        now: Nanos,
        asks: &[Ask],
        mode: Mode,
        out: &mut impl Extend<Verdict>,
    ) -> bool {
        let mut locked = LockedShards::new(self, now, asks);
        let is_open = |ask: &Ask| {
            let shard = locked.shard(ask.key);
            shard.is_some_and(|shard| shard.is_open(ask.key))
        };
        let are_open = asks.iter().all(is_open);
        if are_open {
            self.decide_locked(&mut locked, now, (asks, mode), out);
        }
        are_open
    }

    /// Like [`amend`](Self::amend), but does nothing if the slot is closed. Returns whether it was open.
    pub fn adjust_if_open(&self, now: Nanos, ask: &Ask, change: Change) -> bool {
        let permit = self.permit_for(&ask.rule);
        let mut shard = self.lock_to_write(now, ask.key);
        let is_open = shard.is_open(ask.key);
        if is_open {
            shard.adjust(now, ask, change, permit);
        }
        is_open
    }

    /// Opens slots for the `try_` calls. All slots of a new store are open.
    pub fn open(&self, slots: &SlotSet) {
        for shard in slots.shards() {
            let (mask, mut shard) = (slots.shard_bits(shard), self.lock(shard));
            shard.open_slots |= mask;
            shard.tenure.may_compact = true;
        }
    }

    /// The subset of `slots` that is open.
    #[must_use]
    pub fn open_subset(&self, slots: &SlotSet) -> SlotSet {
        let mut opened = SlotSet::new();
        for shard in slots.shards() {
            let open = self.lock(shard).open_slots;
            opened.set_shard(shard, slots.shard_bits(shard) & open);
        }
        opened
    }

    /// Closes slots. When this returns, no `try_` call on them is still running, and this store has stopped writing its
    /// series there.
    pub fn close(&self, slots: &SlotSet) {
        for shard in slots.shards() {
            self.lock(shard).close(slots.shard_bits(shard));
        }
    }

    /// Gives up the exclusivity of the closed slots in `slots`, and returns those that had it. A slot is *exclusive* if
    /// no earlier holder still writes in it. Send the result to the new owner after the output of [`seal`](Self::seal).
    pub fn release_exclusive(&self, slots: &SlotSet) -> SlotSet {
        let mut surrendered = SlotSet::new();
        for number in slots.shards() {
            let mut shard = self.lock(number);
            let mask = slots.shard_bits(number) & shard.tenure.exclusive & !shard.open_slots;
            shard.tenure.exclusive &= !mask;
            surrendered.set_shard(number, mask);
        }
        surrendered
    }

    /// Records that the final delta of `slots` has been merged, and that its sender [surrendered](Self::release_exclusive)
    /// `exclusive`. Call it before opening the slots.
    ///
    /// A slot that is already open is skipped: either two nodes held it at once, or the delta is a duplicate.
    pub fn accept_exclusive(&self, slots: &SlotSet, exclusive: &SlotSet) {
        for number in slots.shards() {
            let (mask, mut shard) = (slots.shard_bits(number), self.lock(number));
            let mask = mask & !shard.open_slots;
            shard.tenure.exclusive &= !mask;
            if shard.tenure.may_continue_series {
                shard.tenure.exclusive |= mask & exclusive.shard_bits(number);
            }
        }
    }

    /// Applies a new state of the cluster to all slots. Until the first call, the store continues no series.
    pub fn set_cluster_state(&self, now: Nanos, state: ClusterState) {
        for number in 0..SHARD_COUNT {
            handle_cluster(&mut self.lock(number), now, state);
        }
    }

    /// Reduces the counters of the next `shards` shards to one series each, as far as the current `state` allows.
    pub fn compact(&self, now: Nanos, shards: usize, state: ClusterState) {
        let shards = shards.min(SHARD_COUNT);
        let first = self.next_compact.fetch_add(shards, Ordering::Relaxed);
        for step in 0..shards {
            let mut shard = self.lock(first.wrapping_add(step) % SHARD_COUNT);
            compact_shard(&mut shard, now, state);
        }
    }

    /// Ends the series that this store has written as a standby, and makes them due. Their keys' owners can then add
    /// them to their own series. Call it before stopping.
    pub fn end_failovers(&self, now: Nanos) {
        for number in 0..SHARD_COUNT {
            let mut shard = self.lock(number);
            if shard.tenure.may_continue_series {
                retirement::end_failovers(&mut shard, now, Nanos::MAX);
            }
        }
    }

    /// Whether a lack of memory has made this store continue series in slots that were not exclusive, since the last call.
    pub fn take_forced_continuation(&self) -> bool {
        let take = |number| std::mem::take(&mut self.lock(number).tenure.has_forced_continuation);
        (0..SHARD_COUNT).filter(|number| take(*number)).count() > 0
    }

    /// How often another store turned out to have continued or compacted a series that this one was writing, since the
    /// last call. What one of the two had added is lost.
    pub fn take_conflicts(&self) -> u64 {
        self.conflicts.swap(0, Ordering::Relaxed)
    }

    /// Exports the final delta of a handoff: the unsent counters of the closed slots in `slots`, or
    /// all their counters if `all` is set. Returns those slots. A slot that has been reopened is
    /// skipped, because it is no longer being handed off.
    ///
    /// The counters stay due, since the export goes to one node and other followers need them too.
    pub fn seal(&self, now: Nanos, slots: &SlotSet, all: bool, out: &mut Vec<Series>) -> SlotSet {
        let counters = if all { Counters::All } else { Counters::Unsent };
        let mut sealed = SlotSet::new();
        for number in slots.shards() {
            let shard = self.lock(number);
            let closed = slots.shard_bits(number) & !shard.open_slots;
            export::export_slots(&shard, now, closed, (counters, Scope::AllWriters), out);
            sealed.set_shard(number, closed);
        }
        sealed
    }

    /// Exports all series of all counters in `slots`. Counters that were due stay due.
    pub fn export(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        let selection = (Counters::All, Scope::AllWriters);
        for number in slots.shards() {
            let mask = slots.shard_bits(number);
            export::export_slots(&self.lock(number), now, mask, selection, out);
        }
    }

    /// Like [`export`](Self::export), but only the series that this store writes, or wrote last.
    pub fn export_local(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        let selection = (Counters::All, Scope::LocalWriter);
        for number in slots.shards() {
            let mask = slots.shard_bits(number);
            export::export_slots(&self.lock(number), now, mask, selection, out);
        }
    }

    /// Exports all series of about `most` due counters, and marks them as sent. Returns whether more may be due.
    pub fn take_due(&self, now: Nanos, most: usize, out: &mut Vec<Series>) -> bool {
        let was_urgent = self.signals.take_urgent();
        let first = self.next_due.load(Ordering::Relaxed);
        let mut remaining = most;
        for number in self.signals.pending(first) {
            if remaining == 0 {
                // The next call resumes here, so that no shard starves.
                self.next_due.store(number, Ordering::Relaxed);
                break;
            }
            if self.signals.take_if_ready(now, number) {
                let sent = export::take_due(&mut self.lock(number), now, remaining, out);
                remaining = remaining.saturating_sub(sent);
            }
        }
        if remaining == 0 && was_urgent {
            self.signals.set_urgent();
        }
        remaining == 0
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

    /// Stores a received series if it is newer than the stored one of the same writer.
    pub fn merge(&self, now: Nanos, series: &Series) -> MergeOutcome {
        let mut shard = self.lock_to_write(now, series.key);
        merge::merge(&mut shard, now, series, &self.conflicts)
    }

    /// Removes all counters in `slots`; later charges to them get a new writer id. Returns the
    /// number of counters, series and tombstones removed.
    pub fn forget(&self, slots: &SlotSet) -> usize {
        let removed = slots.shards().map(|number| {
            let (mask, mut shard) = (slots.shard_bits(number), self.lock(number));
            shard.tenure.exclusive &= !mask;
            shard.forget(mask)
        });
        removed.fold(0, usize::saturating_add)
    }

    /// Exports this store's own series in `slots`, marked as ended, and forgets the slots, atomically per shard.
    pub fn drain_local_series(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        for number in slots.shards() {
            let mask = slots.shard_bits(number);
            let mut shard = self.lock(number);
            let first = out.len();
            export::export_slots(&shard, now, mask, (Counters::All, Scope::LocalWriter), out);
            shard.forget(mask);
            drop(shard);
            out.iter_mut().skip(first).for_each(finalize);
        }
    }
}

/// Applies the state of the cluster. A store that has just been cut off retires its series, as the majority may
/// continue them. Its slots stay open, and it counts in new series.
fn handle_cluster(shard: &mut Shard, now: Nanos, state: ClusterState) {
    let open_slots = shard.open_slots;
    if state == ClusterState::CutOff && shard.tenure.may_continue_series {
        shard.schedule_retirement(open_slots);
    }
    shard.tenure.handle_cluster(now, state, open_slots);
}

/// Retires and combines series, and drops tombstones, as far as `state` allows.
fn compact_shard(shard: &mut Shard, now: Nanos, state: ClusterState) {
    handle_cluster(shard, now, state);
    shard.retire_if_pending(now, ALL_SLOTS);
    continuation::continue_all(shard, now, shard.is_nearly_full());
    // An absent or restoring node may still bring a reset of a failover series, or a copy that a tombstone must reject.
    if matches!(state, ClusterState::Settled | ClusterState::Alone) {
        retirement::end_failovers(shard, now, now.saturating_sub(FAILOVER_ENDS_AFTER));
        tombstone::drop_expired_brief(shard, now);
    }
    if shard.needs_trim {
        shard.trim();
    }
}

#[cfg(test)]
mod tests;
