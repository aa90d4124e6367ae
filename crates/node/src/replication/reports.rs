//! Reporting to owners what this node counted in slots that it does not hold: as a standby, from its own
//! copy; without anybody else, in its local shares.
//!
//! What is due, to whom and when is `cluster`'s to say ([`Reports`]). What the shares counted is taken out of
//! them when it is reported, so that it is not counted twice when the owner answers again.

use tollgate_cluster::{Hold, Report, ReportTo, Reports};
use tollgate_limit::{Nanos, Series, SlotId};
use tollgate_wire::replica::{BATCH_BYTES, MAX_BATCH, Order, size_of};

use crate::{
    fallback::LocalShares,
    owner::Owner,
    routes::{Routes, Target},
};

/// Reports that are made in one turn; what is left waits for the next.
const AT_ONCE: usize = 16;

/// Makes the reports that are due.
pub(super) fn report_owed(owner: &Owner, shares: &LocalShares, routes: &Routes, now: Nanos) {
    let Owner { rebalancer, .. } = owner;
    let mut reports = rebalancer.reports.lock();
    for _ in 0..AT_ONCE {
        let to = |slot| owed_to(owner, routes, slot);
        let Some(report) = reports.poll_report(now, to) else {
            return;
        };
        make(owner, shares, now, &mut reports, report);
    }
}

fn make(
    owner: &Owner,
    shares: &LocalShares,
    now: Nanos,
    reports: &mut Reports,
    mut report: Report,
) {
    let Owner {
        rebalancer, store, ..
    } = owner;
    let mut withdrawn = std::mem::take(&mut report.kept);
    let slots = rebalancer.without_held_shares(report.slots.clone());
    let left = shares.withdraw(now, &slots, report.room, &mut withdrawn);
    rebalancer.owed.mark_all(&left);
    let mut series = withdrawn.clone();
    if let Some(saved) = rebalancer.saved.get() {
        saved.staging.export(now, &report.slots, &mut series);
    }
    let Some(to) = report.to.clone() else {
        rebalancer.take_in(store, now, series);
        reports.handle_sent(now, report, (0, Vec::new()));
        return;
    };
    let Some(orders) = rebalancer.orders_to(&to) else {
        reports.handle_unsent(now, &report, withdrawn);
        return;
    };
    store.export_own(now, &report.slots, &mut series);
    let frames = frames_of(series);
    let count = u64::try_from(frames.len()).unwrap_or(u64::MAX);
    let numbers = reports.handle_sent(now, report, (count, withdrawn));
    for (number, series) in numbers.zip(frames) {
        orders.push(Order::Report { number, series });
    }
}

fn owed_to(owner: &Owner, routes: &Routes, slot: SlotId) -> ReportTo {
    match owner.target(routes, slot) {
        // Until its counts come, or it turns out that another one holds it.
        Target::Local if owner.states.hold(slot) == Hold::Overdue => ReportTo::Later,
        Target::Local => ReportTo::Here,
        // A share that is taken out for an owner that does not answer would start anew.
        Target::Peer(link) if link.is_usable() && owner.rebalancer.can_order(link.peer()) => {
            ReportTo::Peer(link.peer().clone())
        }
        Target::Peer(_) | Target::Nobody => ReportTo::Later,
    }
}

/// Series in as many frames as they need.
fn frames_of(series: Vec<Series>) -> Vec<Vec<Series>> {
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
