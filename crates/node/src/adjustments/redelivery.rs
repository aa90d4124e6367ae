//! The task that delivers queued *adjustments* (rollbacks, refunds, releases), and the choice of their recipient.
//!
//! An adjustment normally goes to its key's owner. But while the owner is unreachable, the
//! *standby* (the node with the replica) makes the charges, and only it can adjust them until it
//! has reported them to the owner. So a charge records the *boot* (process run) that made it.

use std::sync::{Arc, Weak};

use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{Nanos, SlotId};
use tollgate_wire::identity::{BootId, Phase};
use tracing::debug;

use super::{Adjuster, Delivery};
use crate::{
    adjustment_backlog::{QueuedAdjustment, RETRY_INTERVAL, Rejection},
    clock::Clock as _,
    routes::{Routes, Target},
};

/// How long an adjustment waits for an unresponsive standby. Gossip normally removes a crashed one
/// sooner, so a standby that remains is assumed to have reported its charges to the owner.
const STANDBY_TIMEOUT: Nanos = Nanos::from_millis(8_000);
/// How often the idle task checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

impl Adjuster {
    /// Retries the backlog when it grows, when the routes change and periodically, until the adjuster is dropped.
    pub(crate) async fn run(adjuster: Weak<Self>) {
        while let Some(adjuster) = adjuster.upgrade() {
            let (backlog, routes) = (Arc::clone(&adjuster.backlog), Arc::clone(&adjuster.routes));
            let routes_changed = routes.changed();
            let now = adjuster.local.clock.now();
            backlog.offer_each(|queued| adjuster.redeliver(now, &routes.load(), queued));
            drop(adjuster);
            let wait = match backlog.waiting() {
                0 => IDLE_WAIT,
                _ => RETRY_INTERVAL,
            };
            tokio::select! {
                biased;
                () = backlog.arrived() => {}
                () = routes_changed => {}
                () = tokio::time::sleep(wait.into()) => {}
            }
        }
    }

    /// Applies or sends an adjustment. Returns it if it must stay queued.
    fn redeliver(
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
        if self.must_await_restore(&envelope) {
            return Some(queued);
        }
        let recipient = self.recipient(now, routes, &queued);
        if let Target::Peer(link) = recipient
            && let Some(Rejection { peer, not_before }) = &queued.rejection
            && peer == link.peer()
            && now < *not_before
        {
            // The peer has just rejected it, so the two nodes disagree on the members. Fetch the peer's list.
            self.control.fetch_member_list(peer);
            return Some(queued);
        }
        match self.try_deliver(now, recipient, envelope, Some(queued.room)) {
            Delivery::Applied | Delivery::Sent { .. } => None,
            Delivery::Undelivered(room) => room.map(|room| QueuedAdjustment { room, ..queued }),
        }
    }

    /// The node that should apply an adjustment now, or `Unavailable` if it must wait.
    fn recipient<'a>(
        &self,
        now: Nanos,
        routes: &'a Routes,
        queued: &QueuedAdjustment,
    ) -> Target<'a> {
        let slot = queued.envelope.slot();
        let boot = queued.envelope.boot;
        let standby = boot.and_then(|boot| self.charging_standby(routes, slot, boot));
        let owner = self.local.target(routes, slot);
        let rejected_by = queued.rejection.as_ref().map(|it| &it.peer);
        match standby {
            None => owner,
            Some(Target::Peer(link)) if rejected_by == Some(link.peer()) => owner,
            Some(Target::Peer(link)) if !link.is_responsive(now) => {
                recipient_without_standby(now, routes, queued, owner)
            }
            Some(standby) => standby,
        }
    }

    /// Where to reach `boot`, which charged a key in `slot`. `None` if it is the slot's owner, has
    /// left the cluster, or is this node and its replica has no charges of its own.
    fn charging_standby<'a>(
        &self,
        routes: &'a Routes,
        slot: SlotId,
        boot: BootId,
    ) -> Option<Target<'a>> {
        let local = &self.local;
        if boot == local.boot {
            let is_standby =
                !local.slot_states.holds(slot) && local.unreported.has_replica_charges(slot);
            return is_standby.then_some(Target::Local);
        }
        if routes.owner_boot(slot) == Some(boot) {
            return None;
        }
        let member = routes.view.members.iter().find(|it| it.boot == boot)?;
        routes.link_to(&member.node).map(Target::Peer)
    }

    /// Whether the charge was made by a standby that is still a member.
    pub(super) fn has_standby_charge(&self, envelope: &AdjustmentEnvelope) -> bool {
        let (routes, slot) = (self.routes.load(), envelope.slot());
        let standby = |boot| self.charging_standby(&routes, slot, boot);
        envelope.boot.and_then(standby).is_some()
    }

    /// If a standby granted a concurrency permit, sends it the release too. Otherwise its next report of its counts
    /// would restore the permit at the owner.
    pub(super) fn release_at_standby(&self, now: Nanos, granted_by: BootId, release: Adjustment) {
        match self.charging_standby(&self.routes.load(), release.ask.key.slot(), granted_by) {
            Some(Target::Local) => self.local.adjust_replica(now, &release),
            Some(Target::Peer(link)) => {
                // A release is the rollback of a permit. It names the permit, so it needs neither an age nor a boot.
                link.roll_back(now, Nanos::ZERO, release, None);
            }
            Some(Target::Unavailable) | None => {}
        }
    }
}

/// The recipient while the standby that made the charge is unresponsive. A remote owner gets the adjustment after
/// [`STANDBY_TIMEOUT`], or at once if this node is leaving.
fn recipient_without_standby<'a>(
    now: Nanos,
    routes: &Routes,
    queued: &QueuedAdjustment,
    owner: Target<'a>,
) -> Target<'a> {
    let has_waited = now >= queued.queued_at.saturating_add(STANDBY_TIMEOUT);
    let cannot_wait = routes.view.phase() == Phase::Leaving;
    match owner {
        Target::Peer(_) if has_waited || cannot_wait => owner,
        // If this node is the owner, it waits: the standby's report cannot reach it, so it lacks the charge.
        Target::Local | Target::Peer(_) | Target::Unavailable => Target::Unavailable,
    }
}
