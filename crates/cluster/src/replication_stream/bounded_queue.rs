//! Bounds the queue of what waits to be sent to one follower.
//!
//! Each kind of item has its own bound, and its own behaviour at that bound:
//!
//! | Item | When there is no room |
//! | --- | --- |
//! | a changed series | the caller drops it, and sends a full copy later |
//! | a handoff of slots | it joins the last queued handoff, because it must not be lost |
//! | the acknowledgement of counts that the follower sent | it is dropped, and the follower sends them again |

use std::collections::VecDeque;

use tollgate_limit::{Body, Nanos, Series, SlotSet};

use crate::series_transfer::WaitingSeries;

/// The most queued series per follower. Further series are dropped, and their slots get a full copy later.
pub const MAX_QUEUED: usize = 65_536;

/// The queue accepts no more series once it has this many bytes. One long sliding log can take 240 kB.
pub const MAX_QUEUED_BYTES: usize = 32 << 20;

const MAX_QUEUED_HANDOFFS: usize = 256;
const MAX_QUEUED_ACKS: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Queue {
    items: VecDeque<Item>,
    series_count: usize,
    series_bytes: usize,
    handoff_count: usize,
    ack_count: usize,
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all items are changes")]
pub(super) enum Item {
    Change(WaitingSeries),
    Handoff(SlotSet),
    /// Acknowledges the frame with this number, in which the follower backfilled counts that this node had missed.
    BackfillAck(u64),
}

/// Where [`Queue::push_handoff`] has put a handoff.
#[derive(PartialEq, Eq)]
pub(super) enum HandoffPosition {
    Last,
    /// In an earlier handoff, and so possibly ahead of queued changes of its slots. The caller must make the handoff
    /// send all counters of these slots, instead of only their latest changes.
    MergedIntoEarlier,
}

impl Queue {
    pub(super) const fn has_room_for_change(&self) -> bool {
        self.series_count < MAX_QUEUED && self.series_bytes < MAX_QUEUED_BYTES
    }

    /// The caller must first request [`Self::has_room_for_change`].
    pub(super) fn push_change(&mut self, now: Nanos, series: Series) {
        self.series_count = self.series_count.saturating_add(1);
        self.series_bytes = self.series_bytes.saturating_add(memory_of(&series));
        self.items
            .push_back(Item::Change(WaitingSeries { since: now, series }));
    }

    pub(super) fn push_handoff(&mut self, slots: &SlotSet) -> HandoffPosition {
        if self.handoff_count >= MAX_QUEUED_HANDOFFS
            && let Some(earlier) = self.last_handoff()
        {
            earlier.extend(slots);
            return HandoffPosition::MergedIntoEarlier;
        }
        self.handoff_count = self.handoff_count.saturating_add(1);
        self.items.push_back(Item::Handoff(slots.clone()));
        HandoffPosition::Last
    }

    /// Returns the unfinished part of a popped handoff to the front.
    pub(super) fn put_back_handoff(&mut self, slots: SlotSet) {
        self.handoff_count = self.handoff_count.saturating_add(1);
        self.items.push_front(Item::Handoff(slots));
    }

    pub(super) fn push_backfill_ack(&mut self, number: u64) {
        if self.ack_count < MAX_QUEUED_ACKS {
            self.ack_count = self.ack_count.saturating_add(1);
            self.items.push_back(Item::BackfillAck(number));
        }
    }

    pub(super) fn pop(&mut self) -> Option<Item> {
        let item = self.items.pop_front()?;
        match &item {
            Item::Change(change) => {
                self.series_count = self.series_count.saturating_sub(1);
                self.series_bytes = self.series_bytes.saturating_sub(memory_of(&change.series));
            }
            Item::Handoff(_) => self.handoff_count = self.handoff_count.saturating_sub(1),
            Item::BackfillAck(_) => self.ack_count = self.ack_count.saturating_sub(1),
        }
        Some(item)
    }

    pub(super) fn pop_change(&mut self) -> Option<WaitingSeries> {
        if matches!(self.items.front(), Some(Item::Change(_)))
            && let Some(Item::Change(change)) = self.pop()
        {
            return Some(change);
        }
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(super) const fn series_count(&self) -> usize {
        self.series_count
    }

    pub(super) fn oldest_change_at(&self) -> Option<Nanos> {
        self.items.iter().find_map(|item| match item {
            Item::Change(change) => Some(change.since),
            Item::Handoff(_) | Item::BackfillAck(_) => None,
        })
    }

    fn last_handoff(&mut self) -> Option<&mut SlotSet> {
        self.items.iter_mut().rev().find_map(|item| match item {
            Item::Handoff(slots) => Some(slots),
            Item::Change(_) | Item::BackfillAck(_) => None,
        })
    }
}

/// The bytes of memory that a queued series takes.
pub(super) fn memory_of(series: &Series) -> usize {
    let heap_words = match &series.body {
        Body::Counts { words, .. } if words.spilled() => words.len(),
        Body::Counts { .. } | Body::Tombstone => 0,
    };
    let heap_bytes = heap_words.saturating_mul(size_of::<u64>());
    size_of::<Item>().saturating_add(heap_bytes)
}
