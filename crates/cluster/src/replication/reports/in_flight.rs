//! The *reports* that this node has sent and that await acknowledgement. A report gives the owner of some *slots*
//! (partitions of the keys) the counts that this node made while the owner was unreachable.
//!
//! A report travels as consecutively numbered frames, which the owner acknowledges in order. A slot is in at most one
//! report at a time.

use std::ops::Range;

use tollgate_limit::{Nanos, NodeId, Series, SlotSet};

#[derive(Debug, Default)]
pub(super) struct InFlight {
    reports: Vec<SentReport>,
    /// The slots of all `reports`.
    slots: SlotSet,
    /// The total length of [`SentReport::withdrawn`] over all `reports`.
    withdrawn_count: usize,
}

#[derive(Debug)]
pub(super) struct SentReport {
    pub(super) to: NodeId,
    pub(super) slots: SlotSet,
    pub(super) unacked_frames: Range<u64>,
    pub(super) sent_at: Nanos,
    /// The counts in the report that this node has no other copy of. A retry needs them.
    pub(super) withdrawn: Vec<Series>,
}

impl InFlight {
    pub(super) fn insert(&mut self, report: SentReport) {
        self.slots.extend(&report.slots);
        self.withdrawn_count = self.withdrawn_count.saturating_add(report.withdrawn.len());
        self.reports.push(report);
    }

    /// Records that `peer` has received a frame, and removes the report if that was its last.
    pub(super) fn acknowledge(&mut self, peer: &NodeId, frame: u64) {
        let awaits_frame =
            |it: &&mut SentReport| it.to == *peer && it.unacked_frames.start == frame;
        let Some(report) = self.reports.iter_mut().find(awaits_frame) else {
            return;
        };
        // Remove the acknowledged frame from the start of the range.
        report.unacked_frames.next();
        if report.unacked_frames.is_empty() {
            self.remove_if(|it| it.unacked_frames.is_empty());
        }
    }

    /// Removes and returns the matching reports.
    pub(super) fn remove_if(&mut self, matches: impl Fn(&SentReport) -> bool) -> Vec<SentReport> {
        let removed: Vec<_> = self.reports.extract_if(.., |it| matches(it)).collect();
        for report in &removed {
            self.slots.subtract(&report.slots);
            self.withdrawn_count = self.withdrawn_count.saturating_sub(report.withdrawn.len());
        }
        removed
    }

    pub(super) const fn report_count(&self) -> usize {
        self.reports.len()
    }

    pub(super) const fn slots(&self) -> &SlotSet {
        &self.slots
    }

    pub(super) const fn withdrawn_count(&self) -> usize {
        self.withdrawn_count
    }
}
