//! Sends *reports*, which give the owner of a *slot* (a partition of the keys) the counts that it has not seen.
//!
//! This node can have such counts in three places. A report sends them as *series*, each one node's part of a counter.
//!
//! | Place | How the counts got there | Sending them |
//! | --- | --- | --- |
//! | the store | this node charged its replica while the owner was unreachable | copies them |
//! | the staging area | this node read them from disk after a restart | copies them |
//! | the fallback counters | this node could reach neither the owner nor a replica | *withdraws* (removes) them |
//!
//! The [`ReportScheduler`] chooses the slots and the destination of each report, and returns that plan as a [`Report`].
//! Withdrawn series have no other copy, so the scheduler also keeps them until the owner acknowledges them.

use tollgate_cluster::{Report, ReportScheduler, ReportTo, SlotState};
use tollgate_limit::{Nanos, NodeId, Series, SlotId};
use tollgate_wire::replica::{BATCH_BYTES, MAX_BATCH, Order, size_of};

use crate::{
    fallback::FallbackCounters,
    owner::LocalNode,
    routes::{Routes, Target},
};

const MAX_REPORTS_PER_CALL: usize = 16;

/// Builds and queues the reports that the scheduler has ready.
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
            // This node has become the owner itself, so its own store gets the counts.
            None => {
                local.replicator.restore(&local.store, now, &report.slots);
                local.replicator.merge(&local.store, now, withdrawn);
                // With zero frames, the scheduler expects no acknowledgement and considers the report complete.
                scheduler.handle_sent(now, report, (0, Vec::new()));
            }
        }
    }
}

/// Withdraws the fallback counts of a report's slots. The result includes the series of any failed earlier attempt.
fn withdraw(
    local: &LocalNode,
    fallback: &FallbackCounters,
    now: Nanos,
    report: &mut Report,
) -> Vec<Series> {
    let mut withdrawn = std::mem::take(&mut report.kept);
    // While this node is cut off from the majority of the cluster, some fallback counters are still enforcing limits.
    // Skip their slots. `unreported` schedules those again once the majority is back.
    let slots = local
        .unreported
        .without_minority_slots(report.slots.clone());
    // The scheduler can keep only `room` more series. Slots whose series do not fit are left for a later report.
    let left_over = fallback.withdraw(now, &slots, report.room, &mut withdrawn);
    local.unreported.mark_due(&left_over);
    withdrawn
}

/// Queues a report of the `withdrawn` series, and of the counts in the other two places.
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
    // This exports only what this node has counted, not the rest of the replica.
    local.store.export_local(now, &report.slots, &mut series);
    let frames = split_into_frames(series);
    let frame_count = u64::try_from(frames.len()).unwrap_or(u64::MAX);
    let numbers = scheduler.handle_sent(now, report, (frame_count, withdrawn));
    for (number, series) in numbers.zip(frames) {
        queue.push(Order::Report { number, series });
    }
}

fn destination(local: &LocalNode, routes: &Routes, slot: SlotId) -> ReportTo {
    match local.target(routes, slot) {
        // This node owns the slot, but its previous holder is late in handing it off. Wait until
        // that completes, or until another node turns out to hold the slot.
        Target::Local if local.slot_states.state(slot) == SlotState::Overdue => ReportTo::Later,
        Target::Local => ReportTo::Here,
        Target::Peer(link) if link.is_usable() && local.replicator.can_report_to(link.peer()) => {
            ReportTo::Peer(link.peer().clone())
        }
        // The owner cannot take a report now. Checks may still be using the fallback counters, so leave those intact.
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
