//! Sends an adjustment to the process that made its charge, the *charger*, and then to the owner.
//!
//! A refund subtracts down to zero, so it is lost if it reaches the owner before its charge. Say
//! that owner B is unreachable, so standby C decides a check and charges its replica. B learns of
//! the charge only when C reports it. The refund therefore goes to C, which applies it if it still
//! has the charge. The same holds for a charge on a fallback counter.
//!
//! A peer *rejects* an adjustment if it does not have the charge, for example because the key has
//! moved. The adjustment then returns to the backlog, with a `Rejection` that names the peer.
//! Once the charger has rejected it, only the owner can have the charge.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, AdjustmentEnvelope, SlotState};
use tollgate_limit::{Algorithm, Change, Charge, Nanos};
use tollgate_wire::identity::{BootId, Phase};
use tracing::debug;

use super::backlog::{BacklogRoom, RoutedAdjustment, Stop};
use crate::{
    fallback_counters::{FALLBACK_BOOT, FallbackCounters},
    gossip::Control,
    link::{AdjustmentRejected, Link},
    owner::LocalNode,
    routes::{Routes, Target},
    status::StatusBoard,
};

/// How long an adjustment waits for an unresponsive charger, before it goes to the owner instead.
///
/// Gossip normally removes a crashed node sooner. A charger that is still a member after this time is probably alive,
/// and only cut off from this node. It should therefore have reported its charges to the owner.
const CHARGER_TIMEOUT: Nanos = Nanos::from_millis(8_000);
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

/// How far an adjustment has got towards the owner's counter.
pub(crate) enum Delivery<'a> {
    /// This node has applied it as the owner, or the charge to undo has expired.
    Done,
    /// The link has taken it under this sequence number, and resends it until the peer acknowledges it.
    Sent { link: &'a Link, sequence: u64 },
    /// The owner's counter does not show it yet.
    Pending,
}

/// What an adjustment must do now.
#[derive(Clone, Copy)]
enum Step<'a> {
    /// This node is the charger, and may have the charge on its replica.
    AdjustReplica,
    SendToCharger(&'a Link),
    AwaitCharger,
    /// The charger may still have the charge, but the wait is over.
    GiveUpOnCharger,
    SendToOwner,
}

impl AdjustmentRouter {
    /// Applies, sends or queues an adjustment. `room` is its reserved place in the backlog. Without one, a full backlog
    /// drops the adjustment and reports that.
    pub(crate) fn submit<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        mut stop: Stop,
        mut envelope: AdjustmentEnvelope,
        room: Option<BacklogRoom>,
    ) -> Delivery<'a> {
        let change = envelope.adjustment().change;
        // A `Refund` names no charge, so its units may be in a fallback counter too.
        if stop == Stop::Fallback(self.local.boot) || change == Change::Refund {
            let Some(rest) = self.adjust_fallback_counter(now, envelope) else {
                return Delivery::Pending;
            };
            (stop, envelope) = (Stop::Owner, rest);
        } else if let Stop::Fallback(_) = stop {
            // A position in a fallback counter means nothing in the charger's main store.
            envelope = envelope.for_owner(now, FALLBACK_BOOT);
        }
        if would_undo_newer_charge(&envelope, now, routes) {
            return Delivery::Done;
        }
        let mut adjustment = RoutedAdjustment::new(now, stop, envelope);
        // Both nodes release a permit, or the standby's next report would restore it at the owner.
        if matches!(
            envelope.adjustment().ask.rule.algorithm,
            Algorithm::Concurrency(_)
        ) && matches!(stop, Stop::Charger(_))
            && !matches!(self.next_step(now, routes, &adjustment), Step::SendToOwner)
        {
            self.advance_or_queue(now, routes, adjustment, None);
            adjustment = RoutedAdjustment::new(now, Stop::Owner, envelope);
        }
        self.advance_or_queue(now, routes, adjustment, room)
    }

    /// Submits the rollback of a charge that is at most `age` old.
    pub(crate) fn roll_back(&self, now: Nanos, routes: &Routes, charge: &Charge, age: Nanos) {
        self.roll_back_from(now, routes, Stop::Charger(BootId(charge.boot)), charge, age);
    }

    /// The same for a charge that is at `stop`.
    pub(crate) fn roll_back_from(
        &self,
        now: Nanos,
        routes: &Routes,
        stop: Stop,
        charge: &Charge,
        age: Nanos,
    ) {
        let rollback = Adjustment::rollback_of(charge, age);
        let expires = now.saturating_add(rollback.life_left(age));
        let envelope = AdjustmentEnvelope::new(rollback, expires, Some(BootId(charge.boot)));
        self.submit(now, routes, stop, envelope, None);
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
        self.submit(now, routes, Stop::Fallback(self.local.boot), envelope, None);
    }

    /// Advances an adjustment from the backlog. Returns its place if it must stay queued.
    pub(crate) fn retry(
        &self,
        now: Nanos,
        routes: &Routes,
        adjustment: &mut RoutedAdjustment,
        room: BacklogRoom,
    ) -> Option<BacklogRoom> {
        if adjustment.envelope.expires <= now {
            debug!("an adjustment expired before its owner was reached");
            return None;
        }
        self.advance(now, routes, adjustment, Some(room)).err()?.0
    }

    fn advance_or_queue<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        mut adjustment: RoutedAdjustment,
        room: Option<BacklogRoom>,
    ) -> Delivery<'a> {
        let envelope = adjustment.envelope;
        let change = envelope.adjustment().change;
        match self.advance(now, routes, &mut adjustment, room) {
            Ok(delivery) => return delivery,
            Err(_) if envelope.expires <= now => return Delivery::Done,
            // A reset's caller gets an error, and a flood of refusals to count must not displace refunds.
            Err(AdjustmentRejected(None)) if matches!(change, Change::Reset | Change::Failure) => {}
            Err(AdjustmentRejected(room)) => {
                // The charger may have lost the key before it passed the charge on.
                if adjustment.stop == Stop::Owner {
                    adjustment.stop = Stop::of(&adjustment.envelope);
                }
                self.local.backlog.put(room, adjustment);
            }
        }
        Delivery::Pending
    }

    /// Takes an adjustment as far along its route as it can go now.
    fn advance<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        adjustment: &mut RoutedAdjustment,
        room: Option<BacklogRoom>,
    ) -> Result<Delivery<'a>, AdjustmentRejected> {
        let (local, envelope) = (&self.local, adjustment.envelope);
        match self.next_step(now, routes, adjustment) {
            Step::AdjustReplica => {
                if local.try_adjust_replica(now, &envelope.for_owner(now, local.boot).adjustment())
                {
                    return Ok(Delivery::Pending);
                }
            }
            Step::SendToCharger(link) => {
                return link
                    .queue_adjustment(now, envelope, room)
                    .map(|_| Delivery::Pending);
            }
            Step::AwaitCharger => return Err(AdjustmentRejected(room)),
            Step::GiveUpOnCharger => {
                local.backlog.record_loss(
                    now,
                    "a change may miss its charge: the node whose fallback made it is unreachable or older",
                );
                adjustment.stop = Stop::Owner;
            }
            Step::SendToOwner => {}
        }
        match local.target(routes, envelope.slot()) {
            Target::Peer(link) if self.must_back_off(now, adjustment, link) => {}
            _ if self.would_overtake_counts(&envelope) => {}
            Target::Local if self.try_apply(now, routes, envelope) => return Ok(Delivery::Done),
            Target::Peer(link) => {
                let sequence = link.queue_adjustment(now, envelope, room)?;
                return Ok(Delivery::Sent { link, sequence });
            }
            Target::Local | Target::Unavailable => {}
        }
        Err(AdjustmentRejected(room))
    }

    fn next_step<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        adjustment: &RoutedAdjustment,
    ) -> Step<'a> {
        let (local, slot) = (&self.local, adjustment.envelope.slot());
        let (boot, is_fallback) = match adjustment.stop {
            Stop::Charger(boot) if boot == local.boot => {
                return match !local.slot_states.holds(slot)
                    && local.unreported.has_replica_charges(slot)
                {
                    true => Step::AdjustReplica,
                    false => Step::SendToOwner,
                };
            }
            Stop::Charger(boot) if routes.owner_boot(slot) != Some(boot) => (boot, false),
            Stop::Fallback(boot) => (boot, true),
            Stop::Charger(_) | Stop::Owner => return Step::SendToOwner,
        };
        let waited = now.saturating_sub(adjustment.queued_at);
        let is_overdue = waited >= CHARGER_TIMEOUT || routes.view.phase() == Phase::Leaving;
        let member = routes.view.members.iter().find(|it| it.boot == boot);
        let link = member.and_then(|it| routes.link_to(&it.node));
        let can_adopt = || {
            member.and_then(|it| {
                self.statuses
                    .read(it, |status| adopts_adjustments(&status.release))
            }) == Some(true)
        };
        let has_stopped = || {
            member.is_none()
                && waited >= ABSENCE_KNOWN_AFTER
                && !self
                    .statuses
                    .absences
                    .all(now)
                    .iter()
                    .any(|it| it.boot == Some(boot))
        };
        match link {
            Some(link) if adjustment.rejection_by(link.peer()).is_some() => Step::SendToOwner,
            Some(link) if link.is_responsive(now) && (!is_fallback || can_adopt()) => {
                Step::SendToCharger(link)
            }
            _ if is_fallback && has_stopped() => Step::SendToOwner,
            _ if is_fallback && is_overdue => Step::GiveUpOnCharger,
            None if !is_fallback => Step::SendToOwner,
            // An owner that is cut off from the charger cannot have its report, so it keeps waiting.
            _ if is_overdue && matches!(local.target(routes, slot), Target::Peer(_)) => {
                Step::SendToOwner
            }
            _ => Step::AwaitCharger,
        }
    }

    /// Whether it is too early to ask an owner again that has rejected the adjustment.
    fn must_back_off(&self, now: Nanos, adjustment: &RoutedAdjustment, owner: &Link) -> bool {
        let Some(rejection) = adjustment.rejection_by(owner.peer()) else {
            return false;
        };
        if self
            .local
            .may_regain_charge(now, &adjustment.envelope.adjustment())
        {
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
