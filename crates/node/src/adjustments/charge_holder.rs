//! Decides where a refund, settlement or release goes if the key's owner did not make the charge.
//!
//! Say that owner B is unreachable, so standby C decides a check and charges its replica. B learns of the charge only
//! when C reports it. Until then, a rollback of the charge must go to C. So a rollback names the boot that made the
//! charge, and goes to that boot if it is a standby.
//!
//! If C is unreachable too, the node that received the check charges its own *fallback counter*, and reports that to B
//! later. No other node can change a fallback counter.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{Action, Change, ChargedAt, Ending, Nanos, ReceiptItem, SlotId};
use tollgate_wire::identity::{BootId, Phase};

use super::Adjuster;
use crate::{
    adjustment_backlog::QueuedAdjustment,
    fallback_counters::{FALLBACK_BOOT, FallbackCounters},
    link::Link,
    owner::LocalNode,
    routes::{Routes, Target},
};

/// How long an adjustment waits for an unresponsive standby, before it goes to the owner instead.
///
/// Gossip normally removes a crashed node sooner. A standby that is still a member after this time is probably alive,
/// and only cut off from this node. It should therefore have reported its charges to the owner.
const STANDBY_TIMEOUT: Nanos = Nanos::from_millis(8_000);

/// The counter that has the original charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChargeHolder {
    /// The counter on the node that owns the key.
    Owner,
    /// The replica on the key's standby, which decided because the owner was unreachable.
    Standby,
    /// A fallback counter on the node that issued the receipt, which decided because neither of those responded.
    Fallback,
    /// The charge is a permit. The owner has it, and so does the standby if that granted it.
    Permit { granted_by: BootId },
}

/// A standby that has charged its replica.
enum Standby<'a> {
    ThisNode,
    Peer(&'a Arc<Link>),
}

/// Finds the counter that an action must change. `None` if this node cannot reach it: only the process that issued a
/// receipt can refund a charge, or release a permit, that its fallback counters granted.
pub(super) fn holder_of(
    item: &ReceiptItem,
    action: &Action,
    is_own_receipt: bool,
) -> Option<ChargeHolder> {
    // Another process's fallback counter is out of reach. A report of a failed request does not need that counter,
    // because the owner imposes the bans. Such a report is treated as if the owner had the charge.
    let skips_fallback = !is_own_receipt && *action == Action::Report(Ending::Failure);
    match item.at {
        ChargedAt::Local if !skips_fallback => is_own_receipt.then_some(ChargeHolder::Fallback),
        ChargedAt::Owner | ChargedAt::Standby | ChargedAt::Local if item.is_permit() => {
            let granted_by = BootId(item.charge.boot);
            Some(ChargeHolder::Permit { granted_by })
        }
        ChargedAt::Standby => Some(ChargeHolder::Standby),
        ChargedAt::Owner | ChargedAt::Local => Some(ChargeHolder::Owner),
    }
}

/// Adjusts a fallback counter of this node, and returns what the owner must still get, if anything.
///
/// [`holder_of`] has rejected any action that needs the fallback counter of another node.
pub(super) fn adjust_fallback_counter(
    counters: &FallbackCounters,
    now: Nanos,
    envelope: AdjustmentEnvelope,
) -> Option<AdjustmentEnvelope> {
    let adjustment = envelope.adjustment();
    if now < envelope.expires {
        let is_applied = counters.adjust(now, &adjustment);
        if !is_applied {
            // The charge has been reported to the owner meanwhile. This boot makes the owner subtract its cost.
            let boot = Some(FALLBACK_BOOT);
            return Some(AdjustmentEnvelope { boot, ..envelope });
        }
    }
    // The adjustment was applied here, or has expired. The owner still gets a `Failure`, which reports a client's
    // failed request, because that can lead to a ban and only the owner imposes bans.
    (adjustment.change == Change::Failure).then_some(envelope)
}

/// The node that should apply an adjustment now, or `Unavailable` if it must wait.
pub(super) fn recipient<'a>(
    local: &LocalNode,
    now: Nanos,
    routes: &'a Routes,
    queued: &QueuedAdjustment,
) -> Target<'a> {
    let slot = queued.envelope.slot();
    let boot = queued.envelope.boot;
    let standby = boot.and_then(|boot| charging_standby(local, routes, slot, boot));
    let owner = local.target(routes, slot);
    let link = match standby {
        None => return owner,
        Some(Standby::ThisNode) => return Target::Local,
        Some(Standby::Peer(link)) => link,
    };
    let rejected_by = queued.rejection.as_ref().map(|it| &it.peer);
    if rejected_by == Some(link.peer()) {
        // The standby says that it does not have the charge, which leaves only the owner.
        return owner;
    }
    if link.is_responsive(now) {
        return Target::Peer(link);
    }
    // The standby is unresponsive. A remote owner gets the adjustment after a timeout, or at once if this node is
    // leaving the cluster.
    let has_waited = now >= queued.queued_at.saturating_add(STANDBY_TIMEOUT);
    let cannot_wait = routes.view.phase() == Phase::Leaving;
    match owner {
        Target::Peer(_) if has_waited || cannot_wait => owner,
        // If this node is the owner, it keeps waiting. The standby is cut off from this node, so the standby's
        // report of the charge cannot have arrived here.
        Target::Local | Target::Peer(_) | Target::Unavailable => Target::Unavailable,
    }
}

/// Whether the node that made the charge is still a standby, rather than gone or the key's new owner.
pub(super) fn is_charge_still_at_standby(
    adjuster: &Adjuster,
    envelope: &AdjustmentEnvelope,
) -> bool {
    let (routes, slot) = (adjuster.routes.load(), envelope.slot());
    let standby = |boot| charging_standby(&adjuster.local, &routes, slot, boot);
    envelope.boot.and_then(standby).is_some()
}

/// If a standby granted the permit, releases the permit there. Otherwise the standby's next report of its counts
/// would restore the permit at the owner.
pub(super) fn release_at_standby(
    adjuster: &Adjuster,
    now: Nanos,
    granted_by: BootId,
    release: Adjustment,
) {
    let (routes, slot) = (adjuster.routes.load(), release.ask.key.slot());
    match charging_standby(&adjuster.local, &routes, slot, granted_by) {
        Some(Standby::ThisNode) => adjuster.local.adjust_replica(now, &release),
        Some(Standby::Peer(link)) => {
            // The permit's number identifies it, so the peer needs neither its age nor the process that granted it.
            let (age, boot) = (Nanos::ZERO, None);
            link.roll_back(now, age, release, boot);
        }
        None => {}
    }
}

/// Finds the node whose process `charged_by` made a charge in `slot`.
///
/// Returns that node if it is a standby that may still have the charge. `None` means that only the owner can help.
fn charging_standby<'a>(
    local: &LocalNode,
    routes: &'a Routes,
    slot: SlotId,
    charged_by: BootId,
) -> Option<Standby<'a>> {
    if charged_by == local.boot {
        let is_standby =
            !local.slot_states.holds(slot) && local.unreported.has_replica_charges(slot);
        return is_standby.then_some(Standby::ThisNode);
    }
    if routes.owner_boot(slot) == Some(charged_by) {
        return None;
    }
    // No member has this boot if the process has left the cluster or restarted.
    let mut members = routes.view.members.iter();
    let member = members.find(|it| it.boot == charged_by)?;
    routes.link_to(&member.node).map(Standby::Peer)
}
