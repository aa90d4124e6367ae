//! Opens and closes the store's slots for a handoff.
//!
//! A slot is *open* while this store decides its checks, and otherwise *closed*. The `_if_open` calls and [`Slots::Open`] do nothing in a
//! closed slot. A standby, which decides while the owner is unreachable, uses the plain calls. Those also charge a
//! closed slot.
//!
//! The new owner continues the old owner's series, which is safe only in an exclusive slot. A handoff from A to B
//! therefore passes on both the counts and the exclusivity:
//!
//! 1. A calls `close` to stop writing. It then calls `seal`, which only exports the *final delta*: the counters that B
//!    still lacks.
//! 2. A calls `release_exclusive`, and tells B which of the slots were exclusive.
//! 3. B calls `merge` for each series of the delta, then `accept_exclusive`, and then `open`.
//!
//! Invariants: an export after `close` contains every charge that an `_if_open` call has made. Calls on a set of slots
//! lock one shard at a time.

use std::sync::atomic::Ordering;

use tollgate_limit::{Change, Cost, CounterRequest, Nanos, SlotSet, series::Series};

use super::{
    Store, adjust,
    replication::export::{self, CounterFilter, Scope},
    slot_mask::SlotMask,
    used_receipts,
};
use crate::counter::merge::finalize;

/// The slots in which a check may be decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slots {
    /// For the owner.
    Open,
    /// For a standby, and for a store that is not part of a cluster.
    Any,
}

impl Store {
    /// Like [`adjust`](Self::adjust), but does nothing if the slot is closed. Returns whether it was open.
    pub fn adjust_if_open(&self, now: Nanos, request: &CounterRequest, change: Change) -> bool {
        let permit = self.issue_permit(&request.rule);
        let mut shard = self.lock_to_write(now, request.key);
        let is_open = shard.slots.is_open(request.key);
        if is_open {
            adjust::apply(&mut shard, now, request, change, permit);
        }
        is_open
    }

    /// Applies a refund in a store that may lack counts. Changes nothing and returns false if the key is not in
    /// `slots`, or if the counter lacks the units to refund or the permit to release.
    pub fn refund_if_charged(
        &self,
        now: Nanos,
        request: &CounterRequest,
        refund: Change,
        slots: Slots,
    ) -> bool {
        let mut shard = self.lock_to_write(now, request.key);
        (slots == Slots::Any || shard.slots.is_open(request.key))
            && adjust::refund_if_charged(&mut shard, now, request, refund)
    }

    /// Refunds what [`drain_local_series`](Self::drain_local_series) has yet to pass on, and returns the rest.
    pub fn refund_local(&self, now: Nanos, request: &CounterRequest, refund: Change) -> Cost {
        adjust::refund_local(
            &mut self.lock_to_write(now, request.key),
            now,
            request,
            refund,
        )
    }

    /// Opens slots for the `_if_open` calls. All slots of a new store are open.
    pub fn open(&self, slots: &SlotSet) {
        for (number, mask) in SlotMask::per_shard(slots) {
            let mut shard = self.lock(number);
            shard.slots.open(mask);
            shard.writer_ids.leave_tick();
        }
        self.openings.fetch_add(1, Ordering::Release);
    }

    /// The number of completed calls of [`open`](Self::open). Unlike [`open_subset`](Self::open_subset), it takes no locks.
    #[must_use]
    pub fn openings(&self) -> u64 {
        self.openings.load(Ordering::Acquire)
    }

    /// The subset of `slots` that is open.
    #[must_use]
    pub fn open_subset(&self, slots: &SlotSet) -> SlotSet {
        let mut subset = SlotSet::new();
        for (number, mask) in SlotMask::per_shard(slots) {
            let open = self.lock(number).slots.open_slots();
            subset.set_shard(number, mask.intersection(open).bits());
        }
        subset
    }

    /// Closes slots. When this returns, no `_if_open` call on them is still running, and this store has stopped writing
    /// its series there.
    pub fn close(&self, slots: &SlotSet) {
        for (number, mask) in SlotMask::per_shard(slots) {
            self.lock(number).close(mask);
        }
    }

    /// Exports the final delta of a handoff: the unsent counters of the closed slots in `slots`, or all their counters
    /// if `all` is set. Returns those slots. A slot that has been reopened is skipped, because it is no longer being
    /// handed off.
    ///
    /// The counters stay queued for replication, since the export goes to one node and other followers need them too.
    pub fn seal(&self, now: Nanos, slots: &SlotSet, all: bool, out: &mut Vec<Series>) -> SlotSet {
        let filter = if all {
            CounterFilter::All
        } else {
            CounterFilter::Unsent
        };
        let mut exported = SlotSet::new();
        for (number, mask) in SlotMask::per_shard(slots) {
            let shard = self.lock(number);
            let closed = mask.without(shard.slots.open_slots());
            export::export_slots(&shard, now, closed, filter, Scope::AllWriters, out);
            if all {
                used_receipts::export(&shard, number, now, closed, out);
            }
            exported.set_shard(number, closed.bits());
        }
        exported
    }

    /// Gives up the exclusivity of the closed slots in `slots`, and returns those that had it. A slot is exclusive if
    /// no earlier owner still writes in it. Send the result to the new owner after the output of [`seal`](Self::seal).
    pub fn release_exclusive(&self, slots: &SlotSet) -> SlotSet {
        let mut released = SlotSet::new();
        for (number, mask) in SlotMask::per_shard(slots) {
            let mut shard = self.lock(number);
            released.set_shard(number, shard.slots.release_exclusive(mask).bits());
        }
        released
    }

    /// Records that the final delta of `slots` has been merged, and that its sender has
    /// [released](Self::release_exclusive) `exclusive`. The others become non-exclusive. Call it before `open`.
    ///
    /// A slot that is already open is skipped: either two nodes held it at once, or the delta is a duplicate.
    pub fn accept_exclusive(&self, slots: &SlotSet, exclusive: &SlotSet) {
        for (number, mask) in SlotMask::per_shard(slots) {
            let released = SlotMask::in_set(exclusive, number);
            self.lock(number).slots.accept_exclusive(mask, released);
        }
    }

    /// Removes all counters in `slots`; later charges to them get a new writer id. Returns the number of counters,
    /// series and tombstones removed.
    pub fn forget(&self, slots: &SlotSet) -> usize {
        let mut removed = 0_usize;
        for (number, mask) in SlotMask::per_shard(slots) {
            let mut shard = self.lock(number);
            shard.slots.clear_exclusive(mask);
            removed = removed.saturating_add(shard.forget(mask));
        }
        removed
    }

    /// Exports this store's own series in `slots`, marked as ended, and forgets the slots, atomically per shard.
    ///
    /// This is not a step of a handoff. A node that has counted in a fallback store, while neither owner nor standby
    /// responded, uses it to pass those counts on.
    pub fn drain_local_series(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        for (number, mask) in SlotMask::per_shard(slots) {
            let mut shard = self.lock(number);
            let first = out.len();
            export::export_slots(
                &shard,
                now,
                mask,
                CounterFilter::All,
                Scope::LocalWriter,
                out,
            );
            shard.forget(mask);
            drop(shard);
            out.iter_mut().skip(first).for_each(finalize);
        }
    }
}
