//! Schedules *reports*, which send a slot's owner the counts that it missed.
//!
//! While an owner is unreachable, this node counts for it: as standby, or in *local shares* (fallback counters).
//! It then marks the slot as *owed*. A report reads the slot's counts only when it is built, so they are current.
//!
//! A report carries *series*. A series is one node's part of a counter. The report *withdraws* (removes) its series
//! from the local shares, so that the next fallback starts from the owner's count. This module keeps the withdrawn
//! series until the owner acknowledges them.
//!
//! INV-OWED-UNTIL-ACKNOWLEDGED: every count made before its slot was marked is in an acknowledged
//! report, is in a report in flight, or belongs to a slot that is still owed.
//!
//! A slot has at most one report in flight. It gets at most one per [`REPORT_INTERVAL`], unless it had a refund.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tollgate_limit::{Nanos, NodeId, SLOT_COUNT, Series, SlotId, SlotSet};

/// The most slots in one report.
pub const REPORT_SLOTS: usize = 256;

/// The most reports in flight. Further slots stay owed.
pub const MAX_REPORTS: usize = 64;

/// The most withdrawn series that are kept. Further series stay in the local shares, which evict the least used first.
pub const MAX_KEPT: usize = 65_536;

/// The least time between two reports of a slot without refunds.
pub const REPORT_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// How long to wait for an acknowledgement before the slots are owed again. A peer that no longer holds
/// them sends none, and a leaving node waits for this timeout.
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

/// A report to build and send. Pass it back to [`Reports::handle_sent`] or [`Reports::handle_unsent`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Report {
    /// The owner. `None` means this node, which merges its local shares and `kept` into its own store.
    pub to: Option<NodeId>,
    /// The slots to be reported.
    pub slots: SlotSet,
    /// Series withdrawn for an earlier report that failed. Send them too.
    pub kept: Vec<Series>,
    /// How many more series may be withdrawn. Mark the slots of any that remain again.
    pub room: usize,
}

/// The slots with unreported counts, and the reports in flight.
#[derive(Debug, Default)]
pub struct Reports {
    marked: Arc<OwedSlots>,
    /// Marked slots that had a refund, and so bypass the throttle.
    urgent: Arc<OwedSlots>,
    owed: SlotSet,
    in_flight_slots: SlotSet,
    in_flight: VecDeque<SentReport>,
    /// Slots reported within the last [`REPORT_INTERVAL`].
    throttled: SlotSet,
    throttle_ends: VecDeque<(Nanos, SlotId)>,
    /// Withdrawn series that are in no report, by slot.
    unsent: BTreeMap<u16, Vec<Withdrawn>>,
    /// The number of withdrawn series, in `unsent` and in flight.
    withdrawn_count: usize,
    next_number: u64,
    /// The shard (a run of 64 slots) that the next poll begins with.
    next_shard: usize,
}

/// A report in flight. `numbers` are its unacknowledged frames.
#[derive(Debug)]
struct SentReport {
    to: NodeId,
    slots: SlotSet,
    numbers: Range<u64>,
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
    /// Advances the series' clock by the time that it waited.
    fn into_series(mut self, now: Nanos) -> Series {
        let waited = now.saturating_sub(self.since);
        self.series.clock = self.series.clock.wrapping_add(waited.as_nanos());
        self.series
    }
}

impl Reports {
    /// Nothing is owed.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The set in which other threads mark a slot after counting in it.
    #[must_use]
    pub fn marked(&self) -> Arc<OwedSlots> {
        Arc::clone(&self.marked)
    }

    /// The set in which other threads mark a slot after a refund, once it is in [`marked`](Self::marked).
    #[must_use]
    pub fn hurried(&self) -> Arc<OwedSlots> {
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
        let kept = slots
            .iter()
            .filter_map(|slot| self.unsent.remove(&slot.number()));
        let kept: Vec<_> = kept.flatten().map(|kept| kept.into_series(now)).collect();
        let room = MAX_KEPT.saturating_sub(self.withdrawn_count);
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
        let mut chosen: Option<(ReportTo, SlotSet)> = None;
        let (mut found, mut scanned) = (0_usize, 0_usize);
        let before = |slot: &SlotId| shard_of(*slot) < self.next_shard;
        let from = eligible.iter().filter(|slot| !before(slot));
        let mut last = self.next_shard;
        for slot in from.chain(eligible.iter().filter(before)) {
            if scanned >= MAX_SCANNED || found >= REPORT_SLOTS {
                break;
            }
            scanned = scanned.saturating_add(1);
            last = shard_of(slot);
            let target = to(slot);
            match &mut chosen {
                _ if target == ReportTo::Later => {}
                Some((chosen, slots)) if *chosen == target => {
                    slots.insert(slot);
                    found = found.saturating_add(1);
                }
                Some(_) => {}
                None => {
                    chosen = Some((target, [slot].into_iter().collect()));
                    found = 1;
                }
            }
        }
        let Some((target, slots)) = chosen else {
            // No scanned slot has a reachable owner, so the next poll continues from here.
            self.next_shard = last;
            return None;
        };
        let to = match target {
            ReportTo::Peer(peer) => Some(peer),
            ReportTo::Here | ReportTo::Later => None,
        };
        Some((to, slots))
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
        let first = self.next_number;
        let Some(to) = report.to.filter(|_| frames > 0) else {
            return first..first;
        };
        self.next_number = first.saturating_add(frames);
        let numbers = first..self.next_number;
        self.in_flight_slots.extend(&report.slots);
        self.withdrawn_count = self.withdrawn_count.saturating_add(withdrawn.len());
        self.in_flight.push_back(SentReport {
            to,
            slots: report.slots,
            numbers: numbers.clone(),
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
        let is_next_frame = |sent: &SentReport| sent.to == *peer && sent.numbers.start == number;
        let Some(at) = self.in_flight.iter().position(is_next_frame) else {
            return;
        };
        let Some(report) = self.in_flight.get_mut(at) else {
            return;
        };
        report.numbers.next();
        if report.numbers.is_empty()
            && let Some(done) = self.in_flight.remove(at)
        {
            self.in_flight_slots.subtract(&done.slots);
            self.withdrawn_count = self.withdrawn_count.saturating_sub(done.withdrawn.len());
        }
    }

    /// Marks a peer's unacknowledged reports as owed again, after its stream closed or it restarted.
    pub fn handle_disconnected(&mut self, peer: &NodeId) {
        self.requeue_if(|report| report.to == *peer);
    }

    /// Lifts the throttle, so that a leaving node reports everything at once.
    pub fn rest_no_more(&mut self) {
        self.throttled = SlotSet::new();
        self.throttle_ends.clear();
    }

    /// Whether nothing is owed or in flight.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.in_flight.is_empty() && self.owed.is_empty() && self.marked.is_empty()
    }

    /// All slots for which [`is_owed`](Self::is_owed) is true.
    #[must_use]
    pub fn owed_slots(&self) -> SlotSet {
        let mut slots = self.marked.snapshot();
        slots.extend(&self.owed);
        slots.extend(&self.in_flight_slots);
        slots
    }

    /// Whether the owner may lack counts of this slot. If so, they must not be deleted.
    #[must_use]
    pub fn is_owed(&self, slot: SlotId) -> bool {
        self.owed.contains(slot)
            || self.in_flight_slots.contains(slot)
            || self.marked.contains(slot)
    }

    /// The number of withdrawn series that await acknowledgement.
    #[must_use]
    pub const fn kept(&self) -> usize {
        self.withdrawn_count
    }

    /// How many slots are owed and in no report.
    #[must_use]
    pub fn owed(&self) -> usize {
        self.owed.len()
    }

    fn expire(&mut self, now: Nanos) {
        while let Some((until, slot)) = self.throttle_ends.front().copied()
            && until <= now
        {
            self.throttle_ends.pop_front();
            self.throttled.remove(slot);
        }
        self.requeue_if(|report| report.sent_at.saturating_add(REPORT_TIMEOUT) <= now);
    }

    fn requeue_if(&mut self, has_failed: impl Fn(&SentReport) -> bool) {
        let (failed, in_flight) = std::mem::take(&mut self.in_flight)
            .into_iter()
            .partition(has_failed);
        self.in_flight = in_flight;
        let failed: VecDeque<SentReport> = failed;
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

/// An atomic bitmap of slots with unreported counts. Shared by all threads. INV-OWED-UNTIL-ACKNOWLEDGED: mark a slot
/// after counting in it, so that the thread that takes the mark finds the count.
#[derive(Debug)]
pub struct OwedSlots {
    words: Box<[AtomicU64]>,
    /// Whether a bit may be set.
    any: AtomicBool,
}

const BITS: usize = 64;

impl OwedSlots {
    /// Marks a slot that another node owns. Costs two atomic writes.
    pub fn mark(&self, slot: SlotId) {
        let (at, bit) = word_and_bit(slot);
        if let Some(word) = self.words.get(at) {
            // Write even if the bit is set, to publish the new count to the thread that takes the mark.
            word.fetch_or(bit, Ordering::AcqRel);
            self.any.store(true, Ordering::Release);
        }
    }

    /// Marks each of these slots.
    pub fn mark_all(&self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.mark(slot);
        }
    }

    fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    fn contains(&self, slot: SlotId) -> bool {
        let (at, bit) = word_and_bit(slot);
        let word = self.words.get(at);
        word.is_some_and(|word| word.load(Ordering::Acquire) & bit != 0)
    }

    fn snapshot(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        if !self.is_empty() {
            for (shard, word) in self.words.iter().enumerate() {
                slots.set_shard(shard, word.load(Ordering::Acquire));
            }
        }
        slots
    }

    fn take_into(&self, slots: &mut SlotSet) {
        if !self.any.swap(false, Ordering::AcqRel) {
            return;
        }
        for (shard, word) in self.words.iter().enumerate() {
            if word.load(Ordering::Relaxed) != 0 {
                let marked = word.swap(0, Ordering::AcqRel);
                slots.set_shard(shard, slots.of_shard(shard) | marked);
            }
        }
    }
}

impl Default for OwedSlots {
    fn default() -> Self {
        Self {
            words: (0..SLOT_COUNT / BITS).map(|_| AtomicU64::new(0)).collect(),
            any: AtomicBool::new(false),
        }
    }
}

fn word_and_bit(slot: SlotId) -> (usize, u64) {
    let bit = u32::from(slot.number()) % u64::BITS;
    (slot.index() / BITS, 1_u64.rotate_left(bit))
}

fn shard_of(slot: SlotId) -> usize {
    slot.index() / SLOTS_PER_SHARD
}

const SLOTS_PER_SHARD: usize = 64;

#[cfg(test)]
mod tests;
