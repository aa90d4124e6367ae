//! Undoes or changes a charge: finds the counter that holds it, and applies, sends or queues the adjustment.
//!
//! Say that owner B is unreachable, so standby C decides a check and charges its replica. B learns of the charge only
//! when C reports it. Until then, a rollback of the charge must go to C. So a rollback names the boot that made the
//! charge, and goes to that boot if it is a standby.
//!
//! If C is unreachable too, the node that received the check charges its own *fallback counter*, and reports that to B
//! later. Only that node, the receipt's *issuer*, knows whether it has done so. Other nodes therefore send it the
//! refunds of such a charge, and it applies them to its counter or passes them on behind its report.
//!
//! A peer *rejects* an adjustment if it does not have the charge, for example because the key has moved. The
//! adjustment then returns to the backlog, with a [`Rejection`] that names the peer.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, AdjustmentEnvelope, SlotState};
use tollgate_limit::{Change, Charge, Nanos};
use tollgate_wire::{
    identity::{BootId, Phase},
    peer::MemberStatus,
};
use tracing::debug;

use crate::{
    adjustment_backlog::{BacklogRoom, QueuedAdjustment, Rejection},
    fallback_counters::{FALLBACK_BOOT, FallbackCounters},
    gossip::Control,
    link::{AdjustmentRejected, Link},
    owner::LocalNode,
    routes::{Routes, Target},
    status::StatusBoard,
};

/// How long an adjustment waits for an unresponsive standby or issuer, before it goes to the owner instead.
///
/// Gossip normally removes a crashed node sooner. A standby that is still a member after this time is probably alive,
/// and only cut off from this node. It should therefore have reported its charges to the owner.
const STANDBY_TIMEOUT: Nanos = Nanos::from_millis(8_000);
/// By then, a member that has vanished without leaving is listed as absent.
const ABSENCE_KNOWN_AFTER: Nanos = Nanos::from_millis(1_000);
/// The extra wait between tries while an owner lacks the charge to undo, which can last minutes.
const MISSING_CHARGE_BACKOFF: Nanos = Nanos::from_millis(1_000);

#[derive(Debug)]
pub(crate) struct AdjustmentRouter {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) fallback_counters: Arc<FallbackCounters>,
    pub(crate) control: Control,
    pub(crate) statuses: Arc<StatusBoard>,
}

/// The counter that has the original charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChargeHolder {
    /// The counter on the node that owns the key.
    Owner,
    /// The counter of the process that decided the check, which may be a standby's replica.
    Decider,
    /// A fallback counter on this node, or the owner's counter once that has been reported.
    Fallback,
    /// The same on another process.
    PeerFallback,
    /// The charge is a permit. The owner has it, and so does the standby if that granted it.
    Permit,
}

/// How far an adjustment has got towards the owner's counter.
pub(crate) enum Delivery<'a> {
    /// This node has applied it as the owner, or the charge to undo has expired.
    Done,
    /// The link has taken it under this sequence number, and resends it until the peer acknowledges it.
    Sent { link: &'a Link, sequence: u64 },
    /// The owner's counter does not show it yet.
    Pending,
}

/// A standby that has charged its replica.
#[derive(Clone, Copy)]
enum Standby<'a> {
    ThisNode,
    Peer(&'a Arc<Link>),
}

impl AdjustmentRouter {
    /// Applies, sends or queues an adjustment. `room` is its reserved place in the backlog. Without one, a full backlog
    /// drops the adjustment and reports that.
    pub(crate) fn submit<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        holder: ChargeHolder,
        mut envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Delivery<'a> {
        let change = envelope.adjustment().change;
        if holder == ChargeHolder::PeerFallback {
            // A position in a fallback counter means nothing in the issuer's main store.
            envelope.amendment = envelope.for_owner(now, FALLBACK_BOOT).adjustment();
            if let Err(AdjustmentRejected(room)) = self.try_issuer(now, routes, envelope, room) {
                self.local.backlog.put_for_issuer(now, room, envelope);
            }
            return Delivery::Pending;
        }
        // A `Refund` names no charge, so its units may be in a fallback counter too.
        if holder == ChargeHolder::Fallback || change == Change::Refund {
            match self.adjust_fallback_counter(now, envelope) {
                Some(rest) => envelope = rest,
                None => return Delivery::Pending,
            }
        }
        if would_undo_newer_charge(&envelope, now, routes) {
            return Delivery::Done;
        }
        match (holder, self.standby_of(routes, &envelope)) {
            (ChargeHolder::Decider, Some(standby)) => {
                if let Err(AdjustmentRejected(room)) =
                    self.try_standby(now, standby, envelope, room)
                {
                    self.local.backlog.put(now, room, envelope);
                }
                return Delivery::Pending;
            }
            // Both nodes release the permit, or the standby's next report would restore it at the owner.
            (ChargeHolder::Permit, Some(_)) => {
                self.submit(now, routes, ChargeHolder::Decider, envelope, None);
            }
            (ChargeHolder::Owner | ChargeHolder::Fallback | ChargeHolder::PeerFallback, _)
            | (_, None) => {}
        }
        match self.try_owner(now, routes, envelope, room) {
            Ok(delivery) => delivery,
            Err(_) if envelope.expires <= now => Delivery::Done,
            // A reset's caller gets an error, and a flood of refusals to count must not displace refunds.
            Err(AdjustmentRejected(None)) if matches!(change, Change::Reset | Change::Failure) => {
                Delivery::Pending
            }
            Err(AdjustmentRejected(room)) => {
                self.local.backlog.put(now, room, envelope);
                Delivery::Pending
            }
        }
    }

    /// Submits the rollback of a charge that is at most `age` old.
    pub(crate) fn roll_back(
        &self,
        now: Nanos,
        routes: &Routes,
        holder: ChargeHolder,
        charge: &Charge,
        age: Nanos,
    ) {
        let rollback = Adjustment::rollback_of(charge, age);
        let expires = now.saturating_add(rollback.life_left(age));
        let envelope = AdjustmentEnvelope::new(rollback, expires, Some(BootId(charge.boot)));
        self.submit(now, routes, holder, envelope, None);
    }

    /// Whether a peer's adjustment may undo a fallback charge of this node that has not reached its owner.
    pub(crate) fn may_undo_fallback_charge(&self, adjustment: &Adjustment) -> bool {
        matches!(
            adjustment.change,
            Change::GiveBack { .. } | Change::RefundOf { .. }
        ) && adjustment.suits_any_owner()
            && self.fallback_counters.is_in_use()
            && self.local.unreported.includes(adjustment.ask.key.slot())
    }

    /// Treats such an adjustment as if this node's own client had asked for it.
    pub(crate) fn adopt(&self, now: Nanos, routes: &Routes, adjustment: Adjustment) {
        let expires = now.saturating_add(adjustment.life_left_on_delivery());
        let envelope = AdjustmentEnvelope::for_any_owner(adjustment, expires);
        self.submit(now, routes, ChargeHolder::Fallback, envelope, None);
    }

    /// Applies or sends an adjustment from the backlog. Returns it if it must stay queued.
    pub(crate) fn redeliver(
        &self,
        now: Nanos,
        routes: &Routes,
        queued: QueuedAdjustment,
    ) -> Option<QueuedAdjustment> {
        let envelope = queued.envelope;
        if envelope.expires <= now {
            debug!("an adjustment expired before its owner was reached");
            return None;
        }
        if queued.awaits_issuer {
            return self.redeliver_to_issuer(now, routes, queued);
        }
        let owner = self.local.target(routes, envelope.slot());
        let rejection_by = |link: &Link| {
            queued
                .rejection
                .as_ref()
                .filter(|it| it.peer == *link.peer())
        };
        // A remote owner stands in for an unresponsive standby after a timeout, or at once if this node is leaving.
        // This node does not: the standby is cut off from it, so the report of the charge cannot have arrived here.
        let has_waited = now >= queued.queued_at.saturating_add(STANDBY_TIMEOUT);
        let can_skip_standby = matches!(owner, Target::Peer(_))
            && (has_waited || routes.view.phase() == Phase::Leaving);
        let result = match self.standby_of(routes, &envelope) {
            Some(Standby::ThisNode)
                if self
                    .try_standby(now, Standby::ThisNode, envelope, None)
                    .is_ok() =>
            {
                return None;
            }
            Some(standby @ Standby::Peer(link))
                if rejection_by(link).is_none()
                    && (link.is_responsive(now) || !can_skip_standby) =>
            {
                self.try_standby(now, standby, envelope, Some(queued.room))
            }
            // No standby has the charge, which leaves only the owner.
            Some(_) | None => {
                if let Target::Peer(link) = owner
                    && rejection_by(link).is_some_and(|it| self.must_back_off(now, &envelope, it))
                {
                    return Some(queued);
                }
                self.try_owner(now, routes, envelope, Some(queued.room))
                    .map(drop)
            }
        };
        let AdjustmentRejected(room) = result.err()?;
        room.map(|room| QueuedAdjustment { room, ..queued })
    }

    /// An issuer that has left has reported its charges. If it is only out of reach, no node knows whether the owner has
    /// the charge, or ever will.
    fn redeliver_to_issuer(
        &self,
        now: Nanos,
        routes: &Routes,
        mut queued: QueuedAdjustment,
    ) -> Option<QueuedAdjustment> {
        let sent = self.try_issuer(now, routes, queued.envelope, Some(queued.room));
        queued.room = sent.err()?.0?;
        let (waited, issuer) = (now.saturating_sub(queued.queued_at), queued.envelope.boot);
        let has_stopped = waited >= ABSENCE_KNOWN_AFTER
            && !routes
                .view
                .members
                .iter()
                .any(|member| Some(member.boot) == issuer)
            && !self
                .statuses
                .absences
                .all(now)
                .iter()
                .any(|absence| absence.boot == issuer);
        if !has_stopped {
            if waited < STANDBY_TIMEOUT && routes.view.phase() != Phase::Leaving {
                return Some(queued);
            }
            self.local.backlog.record_loss(
                now,
                "a change may miss its charge: the node whose fallback made it is unreachable or older",
            );
        }
        queued.awaits_issuer = false;
        queued.envelope.boot = None;
        self.redeliver(now, routes, queued)
    }

    fn try_issuer(
        &self,
        now: Nanos,
        routes: &Routes,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Result<(), AdjustmentRejected> {
        let mut members = routes.view.members.iter();
        let issuer = members.find(|member| Some(member.boot) == envelope.boot);
        let link = issuer
            .filter(|issuer| {
                self.statuses.read(issuer, |status: &MemberStatus| {
                    adopts_adjustments(&status.release)
                }) == Some(true)
            })
            .and_then(|issuer| routes.link_to(&issuer.node));
        match link.filter(|link| link.is_responsive(now)) {
            Some(link) => link.queue_adjustment(now, envelope, room).map(drop),
            None => Err(AdjustmentRejected(room)),
        }
    }

    /// Whether it is too early to ask an owner again that has rejected the adjustment.
    fn must_back_off(
        &self,
        now: Nanos,
        envelope: &AdjustmentEnvelope,
        rejection: &Rejection,
    ) -> bool {
        let degradation = &self.local.degradation;
        if degradation.may_regain_charge(now, &envelope.adjustment()) {
            return now < rejection.not_before.saturating_add(MISSING_CHARGE_BACKOFF);
        }
        if now < rejection.not_before {
            // This node thinks that the peer has the counter, so the two may disagree on the members.
            self.control.fetch_member_list(&rejection.peer);
        }
        now < rejection.not_before
    }

    /// Adjusts a fallback counter of this node, and returns what the owner must still get, if anything.
    fn adjust_fallback_counter(
        &self,
        now: Nanos,
        envelope: AdjustmentEnvelope,
    ) -> Option<AdjustmentEnvelope> {
        if envelope.expires <= now {
            return None;
        }
        let rest = self.fallback_counters.adjust(now, envelope.adjustment());
        // The check's own charge may have been reported already, so a further one needs another report.
        if envelope.adjustment().change == Change::Charge {
            self.local
                .unreported
                .record_fallback_charge(envelope.slot());
        }
        rest.map(|rest| AdjustmentEnvelope::new(rest, envelope.expires, Some(FALLBACK_BOOT)))
    }

    fn try_standby(
        &self,
        now: Nanos,
        standby: Standby<'_>,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Result<(), AdjustmentRejected> {
        let adjustment = envelope.for_owner(now, self.local.boot).adjustment();
        match standby {
            Standby::ThisNode if self.local.try_adjust_replica(now, &adjustment) => Ok(()),
            Standby::Peer(link) if link.is_responsive(now) => {
                link.queue_adjustment(now, envelope, room).map(drop)
            }
            Standby::ThisNode | Standby::Peer(_) => Err(AdjustmentRejected(room)),
        }
    }

    fn try_owner<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Result<Delivery<'a>, AdjustmentRejected> {
        match self.local.target(routes, envelope.slot()) {
            _ if self.would_overtake_counts(&envelope) => Err(AdjustmentRejected(room)),
            Target::Local if self.try_apply(now, routes, envelope) => Ok(Delivery::Done),
            Target::Peer(link) => {
                let sequence = link.queue_adjustment(now, envelope, room)?;
                Ok(Delivery::Sent { link, sequence })
            }
            Target::Local | Target::Unavailable => Err(AdjustmentRejected(room)),
        }
    }

    /// Applies an adjustment as the owner. Returns false if it must be tried again later.
    fn try_apply(&self, now: Nanos, routes: &Routes, envelope: AdjustmentEnvelope) -> bool {
        let local = &self.local;
        // If the handoff is late, this node has its own charges, but may lack those of the previous owner.
        let is_overdue = local.slot_states.state(envelope.slot()) == SlotState::Overdue;
        let adjustment = envelope.for_owner(now, local.boot).adjustment();
        (!is_overdue || envelope.boot == Some(local.boot))
            && local.try_adjust(now, &routes.view, &adjustment)
    }

    /// Whether the counts to remove may still be on their way to the owner, from a disk or in this node's report.
    fn would_overtake_counts(&self, envelope: &AdjustmentEnvelope) -> bool {
        let Adjustment { ask, change } = envelope.adjustment();
        let awaits_restore = matches!(change, Change::Refund | Change::Reset)
            && self.local.degradation.awaits_saved_counts(&ask.rule);
        let follows_report = envelope.boot == Some(FALLBACK_BOOT) && change != Change::Failure;
        let unreported = &self.local.unreported;
        awaits_restore || (follows_report && unreported.reports().is_unreported(ask.key.slot()))
    }

    /// The node that made the charge, if it is a standby that may still have it. Otherwise only the owner can help.
    fn standby_of<'a>(
        &self,
        routes: &'a Routes,
        envelope: &AdjustmentEnvelope,
    ) -> Option<Standby<'a>> {
        let (local, slot) = (&self.local, envelope.slot());
        let charged_by = envelope.boot?;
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
}

/// Whether a member [adopts](AdjustmentRouter::adopt) adjustments, as releases from 0.9.0 do. That needs no new message,
/// so their protocol version does not show it.
fn adopts_adjustments(release: &str) -> bool {
    let mut numbers = release.split('.').map(|part| part.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(0), Some(9))
}

/// Whether the adjustment undoes a charge that has expired, and the current owner could not tell.
///
/// Say that a charge in a 1 s window is undone after 5 s. The process that made the charge (`envelope.boot`) sees that
/// the charge is gone, and does nothing. Any other process would subtract the cost from a newer charge.
fn would_undo_newer_charge(envelope: &AdjustmentEnvelope, now: Nanos, routes: &Routes) -> bool {
    let owner_boot = routes.owner_boot(envelope.slot());
    envelope.expires <= now && envelope.boot.is_some() && envelope.boot != owner_boot
}

#[cfg(test)]
mod tests {
    use super::adopts_adjustments;

    #[test]
    fn releases_are_ordered_as_numbers() {
        for release in ["0.9.0", "0.10.0", "0.100.1", "1.0.0"] {
            assert!(adopts_adjustments(release), "{release}");
        }
        for release in ["0.8.0", "0.8.10", "0.1.0", ""] {
            assert!(!adopts_adjustments(release), "{release}");
        }
    }
}
