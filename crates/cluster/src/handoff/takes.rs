//! The pending `Take` requests, in which other members ask this node for *slots* (partitions of the keys).
//!
//! With `Take`, a *follower* (a member to which this node streams counters) asks to decide the slots' checks in this
//! node's place. The follower repeats the request for as long as it wants the slots. There is no cancel message, so a
//! slot that it stops requesting expires: time is cut into periods, and a slot that was not requested during a whole
//! period is dropped at its end.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use crate::placement::MAX_MEMBERS;

/// A request that is not repeated expires after one to two periods. This is a period's length without backoff.
const EXPIRY_PERIOD: Nanos = Nanos::from_millis(300);

/// The most followers, and the most pending requests. Further ones are ignored.
const MAX_FOLLOWERS: usize = 2 * MAX_MEMBERS;

#[derive(Debug, Default)]
pub(super) struct Takes {
    /// The *boot* (run of a process) that opened each follower's latest stream.
    boots: BTreeMap<NodeId, BootId>,
    pending: BTreeMap<NodeId, PendingTake>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct PendingTake {
    pub(super) slots: SlotSet,
    /// Every slot has been pending at least since this time. A delayed answer is timed from here.
    pub(super) last_slot_added_at: Nanos,
    /// The slots that will outlast the current period.
    requested_this_period: SlotSet,
    period_start: Nanos,
}

impl Takes {
    /// Records a follower's new stream, and drops the request from its old one. False if there is no room.
    pub(super) fn connect(&mut self, follower: &NodeId, boot: BootId) -> bool {
        let has_room = has_room(&self.boots, follower);
        if has_room {
            self.boots.insert(follower.clone(), boot);
            self.pending.remove(follower);
        }
        has_room
    }

    pub(super) fn boot_of(&self, follower: &NodeId) -> Option<BootId> {
        self.boots.get(follower).copied()
    }

    /// Records a new or repeated request. False if it is empty or there is no room. `backoff` is the follower's extra
    /// delay between requests, which lengthens the period.
    pub(super) fn add(
        &mut self,
        now: Nanos,
        backoff: Nanos,
        follower: &NodeId,
        slots: &SlotSet,
    ) -> bool {
        if slots.is_empty() || !has_room(&self.pending, follower) {
            return false;
        }
        let entry = self.pending.entry(follower.clone());
        let take = entry.or_insert_with(|| PendingTake {
            period_start: now,
            ..PendingTake::default()
        });
        take.expire(now, backoff);
        if !slots.without(&take.slots).is_empty() {
            take.last_slot_added_at = now;
        }
        take.slots.extend(slots);
        take.requested_this_period.extend(slots);
        true
    }

    pub(super) fn mark_answered(&mut self, follower: &NodeId, slots: &SlotSet) {
        if let Some(take) = self.pending.get_mut(follower) {
            take.slots.subtract(slots);
            take.requested_this_period.subtract(slots);
        }
    }

    /// Drops the slots that are no longer requested, and the requests that have no slots left.
    pub(super) fn expire(&mut self, now: Nanos, backoff: Nanos) {
        self.pending.retain(|_, take| {
            take.expire(now, backoff);
            !take.slots.is_empty()
        });
    }

    pub(super) const fn pending(&self) -> &BTreeMap<NodeId, PendingTake> {
        &self.pending
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

impl PendingTake {
    /// Ends the period once it has lasted `EXPIRY_PERIOD + 2 * backoff`, and drops the slots that were not requested
    /// during it. `backoff` is the follower's extra delay between requests.
    fn expire(&mut self, now: Nanos, backoff: Nanos) {
        let period = EXPIRY_PERIOD.saturating_add(backoff.saturating_add(backoff));
        if now >= self.period_start.saturating_add(period) {
            self.slots = std::mem::take(&mut self.requested_this_period);
            self.period_start = now;
        }
    }
}

fn has_room<V>(map: &BTreeMap<NodeId, V>, follower: &NodeId) -> bool {
    map.len() < MAX_FOLLOWERS || map.contains_key(follower)
}
