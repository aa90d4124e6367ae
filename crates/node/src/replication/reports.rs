//! Sends the owner of a *slot* (a partition of the keys) the counts that it has not seen.
//!
//! When an owner fails, this node counts on its replica or in *shares* (local fallback counters). It may also have
//! restored counts from disk. A report carries all three as *series*: one writer's counts for one key.
//!
//! A report *withdraws* (removes) the series from a share. Otherwise both the share and the owner would count them.

use tollgate_cluster::{Report, ReportScheduler, ReportTo, SlotState};
use tollgate_limit::{Nanos, Series, SlotId};
use tollgate_wire::replica::{BATCH_BYTES, MAX_BATCH, Order, size_of};

use crate::{
    fallback::FallbackCounters,
    owner::LocalNode,
    routes::{Routes, Target},
};

const MAX_REPORTS_PER_CALL: usize = 16;

pub(super) fn send_due(local: &LocalNode, shares: &FallbackCounters, routes: &Routes, now: Nanos) {
    let mut reports = local.unreported.reports();
    for _ in 0..MAX_REPORTS_PER_CALL {
        let Some(report) = reports.poll_report(now, |slot| recipient(local, routes, slot)) else {
            return;
        };
        send(local, shares, now, &mut reports, report);
    }
}

/// Collects a report's series from the shares, the restored counters (`staging`) and the replica, and queues them.
/// `reports` keeps the withdrawn series, which have no other copy, and returns them in `report.kept` for a retry.
fn send(
    local: &LocalNode,
    shares: &FallbackCounters,
    now: Nanos,
    reports: &mut ReportScheduler,
    mut report: Report,
) {
    let (replicator, unreported) = (&local.replicator, &local.unreported);
    let mut withdrawn = std::mem::take(&mut report.kept);
    // Shares that enforce limits while this node is cut off from the majority keep their counts.
    // They are reported once the majority is back.
    let slots = unreported.without_minority_shares(report.slots.clone());
    let skipped = shares.withdraw(now, &slots, report.room, &mut withdrawn);
    unreported.mark_due(&skipped);
    let mut series = withdrawn.clone();
    let Some(to) = report.to.clone() else {
        // This node has become the owner.
        replicator.restore(&local.store, now, &report.slots);
        replicator.merge(&local.store, now, series);
        reports.handle_sent(now, report, (0, Vec::new()));
        return;
    };
    let Some(queue) = replicator.order_queue(&to) else {
        reports.handle_unsent(now, &report, withdrawn);
        return;
    };
    if let Some(persistence) = replicator.persistence.get() {
        persistence.staging.export(now, &report.slots, &mut series);
    }
    local.store.export_local(now, &report.slots, &mut series);
    let frames = split_into_frames(series);
    let count = u64::try_from(frames.len()).unwrap_or(u64::MAX);
    let numbers = reports.handle_sent(now, report, (count, withdrawn));
    for (number, series) in numbers.zip(frames) {
        queue.push(Order::Report { number, series });
    }
}

fn recipient(local: &LocalNode, routes: &Routes, slot: SlotId) -> ReportTo {
    match local.target(routes, slot) {
        // This node owns the slot, but its previous holder is late in handing it off. Wait until
        // that completes, or until another node turns out to hold the slot.
        Target::Local if local.slot_states.state(slot) == SlotState::Overdue => ReportTo::Later,
        Target::Local => ReportTo::Here,
        // While the owner is unresponsive, checks use the share, and withdrawing would reset it.
        Target::Peer(link) if link.is_usable() && local.replicator.can_report_to(link.peer()) => {
            ReportTo::Peer(link.peer().clone())
        }
        Target::Peer(_) | Target::Unavailable => ReportTo::Later,
    }
}

fn split_into_frames(series: Vec<Series>) -> Vec<Vec<Series>> {
    let mut frames = Vec::new();
    let mut frame = Vec::new();
    let mut bytes = 0_usize;
    for series in series {
        bytes = bytes.saturating_add(size_of(&series));
        frame.push(series);
        if bytes >= BATCH_BYTES || frame.len() >= MAX_BATCH {
            frames.push(std::mem::take(&mut frame));
            bytes = 0;
        }
    }
    if !frame.is_empty() {
        frames.push(frame);
    }
    frames
}
