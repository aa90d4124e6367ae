//! The store's interface for replication: sending changed counters, and merging received ones.
//!
//! Each store that charges a counter writes its own series, under a writer id. Stores exchange whole series,
//! and keep the highest version under each id (a CRDT; see
//! `docs/internals/decisions/0008-replicate-counters-as-series-that-each-owner-continues.md`). Say the owner A has
//! admitted 7 units, and the standby B has admitted 2:
//!
//! 1. A calls [`Store::take_due`], which returns A's series of 7 units.
//! 2. B passes that series to [`Store::merge`], and from then on decides on 7 + 2 = 9 units.
//!
//! A changed counter is *due* after a short delay, which lets one message carry many charges. It is *urgent*, and is
//! sent at once, when it was reset or its unsent charges are a large part of its limit.
//!
//! | Job | Module | Responsibility |
//! | --- | --- | --- |
//! | Sending | `urgency` | Decides whether a changed counter is sent, and how soon |
//! | | `outbox` | Queues a changed counter, and tells the sender which shards have some |
//! | | `export` | Turns a stored counter into series |
//! | Receiving | `merge_series` | Validates and stores a series |
//! | | `conflict` | Handles a series that has this store's own writer id |
//! | | `sum` | Adds up the received series, so that checks can be decided |
//! | Saving memory | `retirement` | Stops writing a series |
//! | | `continuation` | Takes over a series whose writer has stopped |
//! | | `fold` | Replaces several series with their sum, and caps their number |
//! | Deleting | `tombstones` | Replaces a series with a marker that rejects its late copies |

mod conflict;
pub(super) mod continuation;
pub(super) mod export;
pub(super) mod fold;
pub(super) mod merge_series;
pub(super) mod outbox;
pub(super) mod retirement;
pub(super) mod sum;
pub(super) mod tombstones;
pub(super) mod urgency;

use std::sync::atomic::Ordering;

use tollgate_limit::{
    Nanos, SlotSet,
    series::{MergeOutcome, Series},
};

use self::{
    export::{CounterFilter, Scope},
    urgency::Rounds,
};
use super::{Store, slot_mask::SlotMask, used_receipts};

impl Store {
    /// Exports all series of all counters in `slots`. Counters that were due stay due.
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
            if scope == Scope::AllWriters {
                used_receipts::export(&shard, number, now, mask, out);
            }
        }
    }

    /// Exports all series of the counters that are due or urgent, and marks them as sent. Stops after roughly `most`
    /// counters, and returns whether more may be ready.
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

    /// Makes all changes due at `now`.
    pub fn end_round(&self, now: Nanos) {
        for number in self.signals.pending(0) {
            self.lock(number).outbox.make_due(now);
        }
    }

    /// The rounds at whose ends changes are due. A new store has the longest.
    #[must_use]
    pub fn rounds(&self) -> Rounds {
        self.signals.rounds()
    }

    /// Changes that are already queued keep their deadlines.
    pub fn set_rounds(&self, rounds: Rounds) {
        self.signals.set_rounds(rounds);
    }

    /// Sets whether a follower or a disk needs the changes in open slots, as a new store assumes. If not, they count as
    /// sent at once, so call this before a follower's full copy begins. Changes in closed slots are always queued,
    /// because their owners may need them.
    pub fn set_replicated(&self, is_replicated: bool) {
        self.signals.set_replicated(is_replicated);
    }

    /// The latest time at which to call [`take_due`](Self::take_due), or `None` if every change has been sent.
    #[must_use]
    pub fn next_due(&self) -> Option<Nanos> {
        self.signals.next_deadline()
    }

    /// Whether a counter should be sent now, without waiting for the end of the round.
    /// Costs one atomic load.
    #[must_use]
    pub fn has_urgent(&self) -> bool {
        self.signals.has_urgent()
    }

    /// Stores a received series if it is newer than the stored one of the same writer.
    pub fn merge(&self, now: Nanos, series: &Series) -> MergeOutcome {
        let mut shard = self.lock_to_write(now, series.key);
        merge_series::merge_series(&mut shard, now, series, &self.conflicts)
    }

    /// Sets whether the store may replace series with their sum. A new store may not.
    pub fn allow_folds(&self, may_fold: bool) {
        self.budget.allow_folds(may_fold);
    }

    /// The number of *conflicts* since the last call: another store took over a series that this one was still writing.
    /// Only one store's version of that series survives, so the other store's last charges are lost.
    pub fn take_conflicts(&self) -> u64 {
        self.conflicts.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests;
