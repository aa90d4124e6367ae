//! Sends an adjustment to the process that made its charge, the *charger*, and then to the owner.
//!
//! A refund subtracts down to zero, so it is lost if it reaches the owner before its charge. Say
//! that owner B is unreachable, so standby C decides a check and charges its replica. B learns of
//! the charge only when C backfills it. The refund therefore goes to C, which applies it if it still
//! has the charge. The same holds for a charge on a fallback counter or on credit, and for one
//! that an owner made on the other side of a split.
//!
//! A peer *rejects* an adjustment if it does not have the charge, for example because the key has
//! moved. The adjustment then returns to the backlog, with a `Rejection` that names the peer.
//! Once the charger has rejected it, only the owner can have the charge.
//!
//! The wait for the charger is bounded:
//!
//! | The charger | The adjustment waits for up to |
//! | --- | --- |
//! | is a member, but does not respond | 8 s. It keeps waiting if the owner cannot reach the charger either, or if it was already sent there, and so may have been applied |
//! | is absent, and charged as a standby, in a fallback or since it vanished | five minutes, while the backlog is under half full |
//!
//! If the owner then applies a refund in place of a standby, any amount beyond the owner's own admissions may count
//! again until the counter is compacted.

use std::sync::Arc;

use tollgate_cluster::sabotage::NodeMutant;
use tollgate_cluster::{Adjustment, AdjustmentEnvelope, MINORITY_TIMEOUT, SlotState};
use tollgate_limit::{Algorithm, Change, Charge, Nanos};
use tollgate_wire::identity::{BootId, Identity, Phase};
use tracing::debug;

use super::backlog::{BacklogRoom, CHARGE_MISSING, RoutedAdjustment, Stop};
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
/// Gossip normally removes a crashed node sooner. A charger that is still a member after this time
/// is probably alive, and only cut off from this node. It should therefore have backfilled its
/// charges to the owner.
const CHARGER_TIMEOUT: Nanos = Nanos::from_millis(8_000);
/// All members learn within this time that another has joined or vanished.
const NEWS_DELAY: Nanos = Nanos::from_millis(1_000);
/// The extra wait between tries while an owner lacks the charge to undo, which can last minutes.
const MISSING_CHARGE_BACKOFF: Nanos = Nanos::from_millis(1_000);
const FALLBACK_UNREACHABLE: &str = "a change may miss its charge: the node whose fallback made it is unreachable or older; usage \
     records are right, but reset a key that is wrongly refused";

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
    /// The link has taken it under this sequence number, and resends it until the peer acknowledges
    /// it.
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
    /// The charger is a member, but does not respond.
    AwaitCharger,
    /// The charger is absent.
    AwaitReturn,
    /// Log this, and go to the owner although the charger may still have the charge.
    GiveUp(&'static str),
    SendToOwner,
}

impl AdjustmentRouter {
    /// Applies, sends or queues an adjustment. `room` is its reserved place in the backlog. Without
    /// one, a full backlog drops the adjustment and reports that.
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
        } else if let (Stop::Owner, Some(boot)) = (stop, envelope.boot)
            && boot != self.local.boot
            && routes.owner_boot(envelope.slot()) != Some(boot)
            && !link_to(routes, boot).is_some_and(|(_, link)| link.is_responsive(now))
        {
            // Each side of a split has an owner of its own.
            stop = Stop::Store(boot);
        }
        if would_undo_newer_charge(&envelope, now, routes) {
            return Delivery::Done;
        }
        let mut adjustment = RoutedAdjustment::new(now, stop, envelope);
        if self.must_also_go_to_owner(now, routes, &adjustment) {
            self.advance_or_queue(now, routes, adjustment, None);
            adjustment = RoutedAdjustment::new(now, Stop::Owner, envelope);
        }
        self.advance_or_queue(now, routes, adjustment, room)
    }

    /// Submits the rollback of a charge that is at most `age` old.
    pub(crate) fn roll_back(&self, now: Nanos, routes: &Routes, charge: &Charge, age: Nanos) {
        self.roll_back_from(now, routes, Stop::Store(BootId(charge.boot)), charge, age);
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

    /// Treats a peer's adjustment as if this node's own client had asked for it.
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
        if adjustment.envelope.expires <= now && !NodeMutant::ExpiredRefundApplies.is_active() {
            debug!("an adjustment expired before its owner was reached");
            return None;
        }
        let room = self.advance(now, routes, adjustment, Some(room)).err()?.0;
        if self.local.backlog.is_nearly_full()
            && self.awaits_charge_at_owner(now, routes, adjustment)
        {
            self.local.backlog.record_loss(now, CHARGE_MISSING);
            return None;
        }
        room
    }

    /// Whether the owner has just declined the adjustment, probably for lack of its charge.
    fn awaits_charge_at_owner(
        &self,
        now: Nanos,
        routes: &Routes,
        adjustment: &RoutedAdjustment,
    ) -> bool {
        let (local, envelope) = (&self.local, &adjustment.envelope);
        let has_declined = match local.target(routes, envelope.slot()) {
            Target::Local => true,
            Target::Peer(link) => adjustment.rejection_by(link.peer()).is_some(),
            Target::Unavailable => false,
        };
        has_declined
            && local
                .outages
                .may_be_unreplicated(now, &envelope.adjustment())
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
            // A reset's caller gets an error, and neither renewals nor a flood of refusals to count
            // may displace refunds.
            Err(AdjustmentRejected(None))
                if matches!(
                    change,
                    Change::Reset | Change::Failure | Change::Renew { .. }
                ) => {}
            Err(AdjustmentRejected(room)) => {
                adjustment.stop = adjustment.stop.on_retry(&adjustment.envelope);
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
                    .queue_adjustment(now, adjustment.stop, envelope, room)
                    .map(|_| Delivery::Pending);
            }
            Step::AwaitCharger => {
                adjustment.has_awaited_charger = true;
                return Err(AdjustmentRejected(room));
            }
            Step::AwaitReturn => {
                // The link's end counted as a rejection.
                (adjustment.charger_absent_at, adjustment.rejection) = (now, None);
                return Err(AdjustmentRejected(room));
            }
            Step::GiveUp(message) => {
                local.backlog.record_loss(now, message);
                adjustment.stop = Stop::Owner;
            }
            Step::SendToOwner => {}
        }
        match local.target(routes, envelope.slot()) {
            Target::Peer(link) if self.must_back_off(now, adjustment, link) => {}
            _ if self.would_overtake_counts(&envelope) => {}
            Target::Local if self.try_apply(now, routes, envelope) => return Ok(Delivery::Done),
            Target::Peer(link) => {
                let sequence = link.queue_adjustment(now, Stop::Owner, envelope, room)?;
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
        let (local, slot, stop) = (&self.local, adjustment.envelope.slot(), adjustment.stop);
        let (boot, needs_status) = match stop {
            Stop::Owner => return Step::SendToOwner,
            Stop::Standby(boot) | Stop::Store(boot) if boot == local.boot => {
                let is_standby =
                    !local.slot_states.holds(slot) && local.owed.has_replica_charges(slot);
                return if is_standby {
                    Step::AdjustReplica
                } else {
                    Step::SendToOwner
                };
            }
            Stop::Standby(boot) | Stop::Store(boot) | Stop::Credit(boot)
                if routes.owner_boot(slot) == Some(boot) =>
            {
                return Step::SendToOwner;
            }
            Stop::Standby(boot) | Stop::Store(boot) => (boot, false),
            Stop::Fallback(boot) | Stop::Credit(boot) => (boot, true),
        };
        let Some((member, link)) = link_to(routes, boot) else {
            return self.step_without_charger(now, routes, adjustment, boot);
        };
        let can_take = !needs_status || self.statuses.read(member, |_| ()).is_some();
        let is_overdue = now.saturating_sub(adjustment.charger_absent_at) >= CHARGER_TIMEOUT
            || routes.view.phase() == Phase::Leaving;
        match stop {
            _ if adjustment.rejection_by(link.peer()).is_some() => Step::SendToOwner,
            _ if can_take && link.is_responsive(now) => Step::SendToCharger(link),
            Stop::Credit(_) if !can_take => Step::SendToOwner,
            Stop::Fallback(_) if is_overdue => Step::GiveUp(FALLBACK_UNREACHABLE),
            // An owner that is cut off from the charger cannot have its backfill, so it keeps
            // waiting.
            _ if is_overdue && matches!(local.target(routes, slot), Target::Peer(_)) => {
                Step::SendToOwner
            }
            Stop::Fallback(_)
            | Stop::Credit(_)
            | Stop::Standby(_)
            | Stop::Store(_)
            | Stop::Owner => Step::AwaitCharger,
        }
    }

    /// The charger is no member. If it has left or restarted, the owner has all that it ever will.
    ///
    /// An absent charger may be behind a split, where it keeps what it charged without the owner,
    /// and all that it has charged since. For another charge, the owner is the one that waits, and
    /// only if it lacks the units. Otherwise every crash would delay the refunds of calls in
    /// flight.
    fn step_without_charger(
        &self,
        now: Nanos,
        routes: &Routes,
        adjustment: &RoutedAdjustment,
        boot: BootId,
    ) -> Step<'static> {
        let (envelope, waited) = (
            &adjustment.envelope,
            now.saturating_sub(adjustment.queued_at),
        );
        let is_fallback = matches!(adjustment.stop, Stop::Fallback(_));
        let life_left = envelope.expires.saturating_sub(now);
        let charge_age = envelope.adjustment().lifetime().saturating_sub(life_left);
        let must_give_up = waited >= MINORITY_TIMEOUT
            || self.local.backlog.is_half_full()
            || routes.view.phase() == Phase::Leaving;
        let is_charged_beside_owner =
            matches!(adjustment.stop, Stop::Credit(_)) || adjustment.has_awaited_charger;
        let may_have_charge = match (adjustment.stop, self.statuses.absences.age_of(now, boot)) {
            (Stop::Fallback(_) | Stop::Standby(_), Some(_)) => true,
            // The owner starts to wait only once it has lost the charger too.
            (_, Some(absence)) if is_charged_beside_owner && absence < NEWS_DELAY => true,
            (_, Some(absence)) => charge_age < absence,
            (_, None) => is_fallback && waited < NEWS_DELAY,
        };
        match (may_have_charge, must_give_up) {
            (false, _) => Step::SendToOwner,
            (true, false) => Step::AwaitReturn,
            (true, true) if is_fallback => Step::GiveUp(FALLBACK_UNREACHABLE),
            (true, true) => Step::GiveUp(CHARGE_MISSING),
        }
    }

    /// Whether this is a release that goes to the owner at once, as well as to its charger. Both
    /// may have the permit, and releasing it twice is harmless.
    fn must_also_go_to_owner(
        &self,
        now: Nanos,
        routes: &Routes,
        adjustment: &RoutedAdjustment,
    ) -> bool {
        let algorithm = adjustment.envelope.adjustment().request.rule.algorithm;
        matches!(algorithm, Algorithm::Concurrency(_))
            && match self.next_step(now, routes, adjustment) {
                Step::SendToOwner | Step::GiveUp(_) => false,
                Step::AwaitReturn => true,
                // A fallback passes the release on.
                Step::AdjustReplica | Step::SendToCharger(_) | Step::AwaitCharger => {
                    matches!(adjustment.stop, Stop::Standby(_) | Stop::Store(_))
                }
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
            // This node thinks that the peer has the counter, so the two may disagree on the
            // members.
            self.control.fetch_member_list(&rejection.peer);
        }
        now < rejection.not_before
    }

    /// Adjusts a fallback counter of this node, and returns what the owner must still get, if
    /// anything.
    fn adjust_fallback_counter(
        &self,
        now: Nanos,
        envelope: AdjustmentEnvelope,
    ) -> Option<AdjustmentEnvelope> {
        if envelope.expires <= now {
            return None;
        }
        let rest = self.fallback_counters.adjust(now, envelope.adjustment());
        // The check's own charge may have been backfilled already, so a further one needs another
        // backfill.
        if envelope.adjustment().change == Change::Charge {
            self.local.owed.record_fallback_charge(envelope.slot());
        }
        rest.map(|rest| AdjustmentEnvelope::new(rest, envelope.expires, Some(FALLBACK_BOOT)))
    }

    /// Applies an adjustment as the owner. Returns false if it must be tried again later.
    fn try_apply(&self, now: Nanos, routes: &Routes, envelope: AdjustmentEnvelope) -> bool {
        let local = &self.local;
        // If the handoff is late, this node has its own charges, but may lack those of the previous
        // owner.
        let is_overdue = local.slot_states.state(envelope.slot()) == SlotState::Overdue;
        let adjustment = envelope.for_owner(now, local.boot).adjustment();
        (!is_overdue || envelope.boot == Some(local.boot))
            && local.try_adjust(now, &routes.view, &adjustment)
    }

    /// Whether the counts to remove may still be on their way to the owner, from a disk or in this
    /// node's backfill.
    fn would_overtake_counts(&self, envelope: &AdjustmentEnvelope) -> bool {
        let Adjustment { request, change } = envelope.adjustment();
        let awaits_restore = matches!(change, Change::Refund | Change::Reset)
            && self.local.degradation.awaits_saved_counts(&request.rule);
        let follows_backfill = envelope.boot == Some(FALLBACK_BOOT) && change != Change::Failure;
        let owed = &self.local.owed;
        awaits_restore || (follows_backfill && owed.backfills().is_owed(request.key.slot()))
    }
}

fn link_to(routes: &Routes, boot: BootId) -> Option<(&Identity, &Link)> {
    let member = routes.view.members.iter().find(|it| it.boot == boot)?;
    Some((member, routes.link_to(&member.node)?))
}

/// Whether the adjustment undoes a charge that has expired, and the current owner could not tell.
///
/// Say that a charge in a 1 s window is undone after 5 s. The process that made the charge
/// (`envelope.boot`) sees that the charge is gone, and does nothing. Any other process would
/// subtract the cost from a newer charge.
fn would_undo_newer_charge(envelope: &AdjustmentEnvelope, now: Nanos, routes: &Routes) -> bool {
    let owner_boot = routes.owner_boot(envelope.slot());
    envelope.expires <= now
        && envelope.boot.is_some()
        && envelope.boot != owner_boot
        && !NodeMutant::ExpiredRefundApplies.is_active()
}
