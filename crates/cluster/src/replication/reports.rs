//! Schedules *reports*, which send the owner of a *slot* (partition of the keys) the counts that it missed.
//!
//! Say the owner is unreachable for a while, and this node admits 3 requests in its place. The slot is now *owed*.
//! Once an owner is reachable, [`ReportScheduler::poll_report`] names the slot, and the caller reads the 3 and sends them.
//! If no acknowledgement arrives, the slot is owed again. Counts travel as *series*, each one node's part of a counter.
//!
//! Counts in a replica can be read again for that retry. Those in the *local shares*, the counters used when no replica
//! is reachable, cannot: sending *withdraws* (removes) them, so that the next outage starts from the owner's count.
//! This module therefore keeps withdrawn series until they are acknowledged.
//!
//! INV-OWED-UNTIL-ACKNOWLEDGED: every count made before its slot was marked as owed is in an acknowledged
//! report, is in a report in flight, or belongs to a slot that is still owed.
//!
//! A slot has at most one report in flight. It gets at most one per [`REPORT_INTERVAL`], unless it had a refund.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use tollgate_limit::{Nanos, NodeId, Series, SlotId, SlotSet};

use super::owed_slots::{SLOTS_PER_SHARD, UnreportedSlots};

/// The most slots in one report.
pub const REPORT_SLOTS: usize = 256;

/// The most reports in flight. Further slots stay owed.
pub const MAX_REPORTS: usize = 64;

/// The most withdrawn series that are kept. Further series stay in the local shares, which evict the least used first.
pub const MAX_WITHDRAWN: usize = 65_536;

/// The least time between two reports of a slot without refunds.
pub const REPORT_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// How long to wait for an acknowledgement before the slots are owed again. A peer that no longer holds the slots does
/// not acknowledge their report, so a leaving node may have to wait this long.
pub const REPORT_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// The most slots whose owner one poll looks up.
const MAX_SCANNED: usize = 4_096;

/// Where a slot's report goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportTo {
    /// To the owner, which is reachable.
    Peer(NodeId),
    /// To this node, which now holds the slot.
    Here,
    /// Nowhere yet: no owner is reachable.
    Later,
}

/// A report to build and send. Pass it back to [`ReportScheduler::handle_sent`] or [`ReportScheduler::handle_unsent`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Report {
    /// The owner. `None` means this node, which merges its local shares and `kept` into its own store.
    pub to: Option<NodeId>,
    /// The slots to be reported.
    pub slots: SlotSet,
    /// Series withdrawn for an earlier report that failed. Send them too.
    pub kept: Vec<Series>,
    /// How many more series may be withdrawn. If some do not fit, mark their slots as owed again.
    pub room: usize,
}

/// The slots with unreported counts, and the reports in flight.
#[derive(Debug, Default)]
pub struct ReportScheduler {
    /// Slots that other threads have marked as owed. Each poll moves them to `owed`.
    marked: Arc<UnreportedSlots>,
    /// Marked slots that had a refund, and so bypass the throttle.
    urgent: Arc<UnreportedSlots>,
    owed: SlotSet,
    in_flight_slots: SlotSet,
    in_flight: Vec<SentReport>,
    /// Slots reported within the last [`REPORT_INTERVAL`].
    throttled: SlotSet,
    /// When each of those may be reported again, in order.
    throttle_ends: VecDeque<(Nanos, SlotId)>,
    /// Withdrawn series that are in no report, by slot.
    unsent: BTreeMap<u16, Vec<Withdrawn>>,
    /// The number of withdrawn series, in `unsent` and in flight.
    withdrawn_count: usize,
    next_frame: u64,
    /// The shard (a run of 64 slots) that the next poll begins with.
    next_shard: usize,
}

/// A report in flight. It is split into numbered frames.
#[derive(Debug)]
struct SentReport {
    to: NodeId,
    slots: SlotSet,
    unacked_frames: Range<u64>,
    sent_at: Nanos,
    withdrawn: Vec<Series>,
}

/// A withdrawn series, and when it was exported.
#[derive(Debug)]
struct Withdrawn {
    since: Nanos,
    series: Series,
}

impl Withdrawn {
    /// A series carries the sender's clock at sending, by which the owner ages its counts. So add the time it waited.
    fn into_series(mut self, now: Nanos) -> Series {
        let waited = now.saturating_sub(self.since);
        self.series.clock = self.series.clock.wrapping_add(waited.as_nanos());
        self.series
    }
}

impl ReportScheduler {
    /// Nothing is owed.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The set in which other threads mark a slot after counting in it.
    #[must_use]
    pub fn due_marks(&self) -> Arc<UnreportedSlots> {
        Arc::clone(&self.marked)
    }

    /// The set of urgent slots, which skip [`REPORT_INTERVAL`]. After a refund, mark the slot in `marked` first and
    /// then here. A poll reads the sets in the opposite order, so a slot that it finds urgent is also owed.
    #[must_use]
    pub fn urgent_marks(&self) -> Arc<UnreportedSlots> {
        Arc::clone(&self.urgent)
    }

    /// The next report to build; call it until `None`. `to` looks up a slot's destination.
    pub fn poll_report(
        &mut self,
        now: Nanos,
        to: impl FnMut(SlotId) -> ReportTo,
    ) -> Option<Report> {
        let mut urgent = SlotSet::new();
        self.urgent.take_into(&mut urgent);
        self.throttled.subtract(&urgent);
        self.marked.take_into(&mut self.owed);
        self.expire(now);
        if self.in_flight.len() >= MAX_REPORTS || self.owed.is_empty() {
            return None;
        }
        let (to, slots) = self.choose_slots(to)?;
        self.owed.subtract(&slots);
        self.throttled.extend(&slots);
        let until = now.saturating_add(REPORT_INTERVAL);
        self.throttle_ends
            .extend(slots.iter().map(|slot| (until, slot)));
        let unsent = slots
            .iter()
            .filter_map(|it| self.unsent.remove(&it.number()));
        let kept: Vec<_> = unsent.flatten().map(|it| it.into_series(now)).collect();
        let room = MAX_WITHDRAWN.saturating_sub(self.withdrawn_count);
        self.withdrawn_count = self.withdrawn_count.saturating_sub(kept.len());
        Some(Report {
            to,
            slots,
            kept,
            room,
        })
    }

    /// Chooses the destination and slots of one report. Scans the owed slots that are neither throttled nor in flight,
    /// from `next_shard` and wrapping around. The first with a reachable owner sets the destination, and later ones
    /// with the same destination join it.
    fn choose_slots(
        &mut self,
        mut to: impl FnMut(SlotId) -> ReportTo,
    ) -> Option<(Option<NodeId>, SlotSet)> {
        let mut eligible = self.owed.clone();
        eligible.subtract(&self.throttled);
        eligible.subtract(&self.in_flight_slots);
        let shard_of = |slot: &SlotId| slot.index() / SLOTS_PER_SHARD;
        let ahead = eligible.iter().filter(|it| shard_of(it) >= self.next_shard);
        let wrapped = eligible.iter().filter(|it| shard_of(it) < self.next_shard);
        let (mut destination, mut slots) = (ReportTo::Later, Vec::new());
        let mut last_shard = self.next_shard;
        for slot in ahead.chain(wrapped).take(MAX_SCANNED) {
            last_shard = shard_of(&slot);
            let target = to(slot);
            if destination == ReportTo::Later {
                destination.clone_from(&target);
            }
            if target != ReportTo::Later && target == destination {
                slots.push(slot);
            }
            if slots.len() >= REPORT_SLOTS {
                break;
            }
        }
        match destination {
            ReportTo::Peer(peer) => Some((Some(peer), slots.into_iter().collect())),
            ReportTo::Here => Some((None, slots.into_iter().collect())),
            ReportTo::Later => {
                // No scanned slot has a reachable owner, so the next poll continues from here.
                self.next_shard = last_shard;
                None
            }
        }
    }

    /// Records that a report is sent in `frames` frames, and returns their numbers.
    ///
    /// `withdrawn` is all its series from local shares: [`Report::kept`] and those newly withdrawn. A
    /// report to this node, or one without frames, is complete at once.
    pub fn handle_sent(
        &mut self,
        now: Nanos,
        report: Report,
        (frames, withdrawn): (u64, Vec<Series>),
    ) -> Range<u64> {
        let first = self.next_frame;
        let Some(to) = report.to.filter(|_| frames > 0) else {
            return first..first;
        };
        self.next_frame = first.saturating_add(frames);
        let numbers = first..self.next_frame;
        self.in_flight_slots.extend(&report.slots);
        self.withdrawn_count = self.withdrawn_count.saturating_add(withdrawn.len());
        self.in_flight.push(SentReport {
            to,
            slots: report.slots,
            unacked_frames: numbers.clone(),
            sent_at: now,
            withdrawn,
        });
        numbers
    }

    /// Marks an unsendable report as owed again. `withdrawn` is as in [`handle_sent`](Self::handle_sent).
    pub fn handle_unsent(&mut self, now: Nanos, report: &Report, withdrawn: Vec<Series>) {
        self.withdrawn_count = self.withdrawn_count.saturating_add(withdrawn.len());
        self.requeue(now, &report.slots, withdrawn);
    }

    /// Records a peer's acknowledgement of one frame. Frames are acknowledged in order.
    pub fn handle_reported(&mut self, peer: &NodeId, number: u64) {
        let is_next_frame =
            |sent: &SentReport| sent.to == *peer && sent.unacked_frames.start == number;
        let Some(at) = self.in_flight.iter().position(is_next_frame) else {
            return;
        };
        let Some(report) = self.in_flight.get_mut(at) else {
            return;
        };
        report.unacked_frames.next();
        if report.unacked_frames.is_empty() {
            let done = self.in_flight.remove(at);
            self.in_flight_slots.subtract(&done.slots);
            self.withdrawn_count = self.withdrawn_count.saturating_sub(done.withdrawn.len());
        }
    }

    /// Marks a peer's unacknowledged reports as owed again, after its stream closed or it restarted.
    pub fn handle_disconnected(&mut self, peer: &NodeId) {
        self.requeue_if(|report| report.to == *peer);
    }

    /// Ends the current [`REPORT_INTERVAL`] of every slot, so that a leaving node reports everything at once.
    pub fn clear_throttle(&mut self) {
        self.throttled = SlotSet::new();
        self.throttle_ends.clear();
    }

    /// Whether nothing is owed or in flight.
    #[must_use]
    pub fn is_all_acknowledged(&self) -> bool {
        self.in_flight.is_empty() && self.owed.is_empty() && self.marked.is_empty()
    }

    /// All slots for which [`is_unreported`](Self::is_unreported) is true.
    #[must_use]
    pub fn unreported_slots(&self) -> SlotSet {
        let mut slots = self.marked.snapshot();
        slots.extend(&self.owed);
        slots.extend(&self.in_flight_slots);
        slots
    }

    /// Whether the owner may lack counts of this slot. If so, they must not be deleted.
    #[must_use]
    pub fn is_unreported(&self, slot: SlotId) -> bool {
        self.owed.contains(slot)
            || self.in_flight_slots.contains(slot)
            || self.marked.contains(slot)
    }

    /// The number of withdrawn series that await acknowledgement, whether in flight or waiting for a retry.
    #[must_use]
    pub const fn withdrawn_count(&self) -> usize {
        self.withdrawn_count
    }

    /// How many slots wait for a report. Unlike [`unreported_slots`](Self::unreported_slots), this omits those in flight and those
    /// marked since the last poll.
    #[must_use]
    pub fn waiting_slot_count(&self) -> usize {
        self.owed.len()
    }

    fn expire(&mut self, now: Nanos) {
        while let Some((_, slot)) = self.throttle_ends.pop_front_if(|it| it.0 <= now) {
            self.throttled.remove(slot);
        }
        self.requeue_if(|report| report.sent_at.saturating_add(REPORT_TIMEOUT) <= now);
    }

    fn requeue_if(&mut self, has_failed: impl Fn(&SentReport) -> bool) {
        let failed: Vec<_> = self.in_flight.extract_if(.., |it| has_failed(it)).collect();
        for report in failed {
            self.in_flight_slots.subtract(&report.slots);
            self.requeue(report.sent_at, &report.slots, report.withdrawn);
        }
    }

    fn requeue(&mut self, since: Nanos, slots: &SlotSet, withdrawn: Vec<Series>) {
        self.owed.extend(slots);
        for series in withdrawn {
            let slot = series.key.slot();
            self.owed.insert(slot);
            let kept = self.unsent.entry(slot.number()).or_default();
            kept.push(Withdrawn { since, series });
        }
    }
}

#[cfg(test)]
mod tests;
