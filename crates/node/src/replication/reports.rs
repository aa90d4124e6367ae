//! Sends the owner of a *slot* (a partition of the keys) the counts that it has not seen.
//!
//! When an owner fails, this node counts on its replica or in local fallback counters. It may also have restored counts
//! from disk. A report carries all three as *series*: one writer's counts for one key.
//!
//! A report *withdraws* (removes) the series of a fallback counter. Otherwise both that counter and the owner would
//! count them. Withdrawn series have no other copy, so the [`ReportScheduler`] keeps them until they are acknowledged.

use tollgate_cluster::{Report, ReportScheduler, ReportTo, SlotState};
use tollgate_limit::{Nanos, NodeId, Series, SlotId};
use tollgate_wire::replica::{BATCH_BYTES, MAX_BATCH, Order, size_of};

use crate::{
    fallback::FallbackCounters,
    owner::LocalNode,
    routes::{Routes, Target},
};

const MAX_REPORTS_PER_CALL: usize = 16;

pub(super) fn send_due(
    local: &LocalNode,
    fallback: &FallbackCounters,
    routes: &Routes,
    now: Nanos,
) {
    let mut scheduler = local.unreported.reports();
    for _ in 0..MAX_REPORTS_PER_CALL {
        let Some(mut report) = scheduler.poll_report(now, |slot| destination(local, routes, slot))
        else {
            return;
        };
        let withdrawn = withdraw(local, fallback, now, &mut report);
        match report.to.clone() {
            Some(owner) => send_to_peer(local, now, &mut scheduler, &owner, report, withdrawn),
            None => merge_locally(local, now, &mut scheduler, report, withdrawn),
        }
    }
}

/// Withdraws the fallback counts of a report's slots. Returns them together with those withdrawn for failed reports.
fn withdraw(
    local: &LocalNode,
    fallback: &FallbackCounters,
    now: Nanos,
    report: &mut Report,
) -> Vec<Series> {
    let mut withdrawn = std::mem::take(&mut report.kept);
    // Fallback counters that enforce limits while this node is cut off from the majority keep their counts. They are
    // reported once the majority is back.
    let slots = local
        .unreported
        .without_minority_slots(report.slots.clone());
    // The scheduler can keep only `room` more series. Slots whose series do not fit are left for a later report.
    let without_room = fallback.withdraw(now, &slots, report.room, &mut withdrawn);
    local.unreported.mark_due(&without_room);
    withdrawn
}

/// Queues a report of the `withdrawn` series, and of the restored and the replica's counts.
fn send_to_peer(
    local: &LocalNode,
    now: Nanos,
    scheduler: &mut ReportScheduler,
    owner: &NodeId,
    report: Report,
    withdrawn: Vec<Series>,
) {
    let Some(queue) = local.replicator.order_queue(owner) else {
        scheduler.handle_unsent(now, &report, withdrawn);
        return;
    };
    let mut series = withdrawn.clone();
    if let Some(persistence) = local.replicator.persistence.get() {
        persistence.staging.export(now, &report.slots, &mut series);
    }
    local.store.export_local(now, &report.slots, &mut series);
    let frames = split_into_frames(series);
    let frame_count = u64::try_from(frames.len()).unwrap_or(u64::MAX);
    let numbers = scheduler.handle_sent(now, report, (frame_count, withdrawn));
    for (number, series) in numbers.zip(frames) {
        queue.push(Order::Report { number, series });
    }
}

/// This node has become the owner, so its own store gets the restored counts and the `withdrawn` series.
fn merge_locally(
    local: &LocalNode,
    now: Nanos,
    scheduler: &mut ReportScheduler,
    report: Report,
    withdrawn: Vec<Series>,
) {
    local.replicator.restore(&local.store, now, &report.slots);
    local.replicator.merge(&local.store, now, withdrawn);
    // A report without frames awaits no acknowledgement.
    scheduler.handle_sent(now, report, (0, Vec::new()));
}

fn destination(local: &LocalNode, routes: &Routes, slot: SlotId) -> ReportTo {
    match local.target(routes, slot) {
        // This node owns the slot, but its previous holder is late in handing it off. Wait until
        // that completes, or until another node turns out to hold the slot.
        Target::Local if local.slot_states.state(slot) == SlotState::Overdue => ReportTo::Later,
        Target::Local => ReportTo::Here,
        // While the owner is unresponsive, checks use the fallback counter, and withdrawing would reset it.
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
