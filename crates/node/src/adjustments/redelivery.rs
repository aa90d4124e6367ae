//! The task that retries the *backlog*: the queue of adjustments (rollbacks, refunds, releases) not yet delivered.
//!
//! An adjustment normally goes to its key's *owner*, the node that decides the key. There is one exception. Say that
//! owner B is unreachable, so node C decides a check in its place. C is the *standby*: it keeps a replica of B's
//! counters, and charges that replica. B learns of the charge only when C reports it. Until then, a rollback of the
//! charge must go to C.
//!
//! So a rollback names the *boot* (one run of a node's process) that made the charge. If that boot is a standby, the
//! rollback goes to the standby. In all other cases it goes to the owner.
//!
//! A peer *rejects* an adjustment if it does not have the counter, for example because the key has moved. The
//! adjustment then returns to the backlog, with a [`Rejection`] that names the peer.

use std::sync::{Arc, Weak};

use tollgate_limit::{Nanos, SlotId};
use tollgate_wire::identity::{BootId, Phase};
use tracing::debug;

use super::{Adjuster, Delivery};
use crate::{
    adjustment_backlog::{QueuedAdjustment, RETRY_INTERVAL, Rejection},
    clock::Clock as _,
    link::Link,
    routes::{Routes, Target},
};

/// How long an adjustment waits for an unresponsive standby, before it goes to the owner instead.
///
/// Gossip normally removes a crashed node sooner. A standby that is still a member after this time is probably alive,
/// and only cut off from this node. It should therefore have reported its charges to the owner.
const STANDBY_TIMEOUT: Nanos = Nanos::from_millis(8_000);
/// How often the idle task checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// A standby that has charged its replica.
pub(super) enum Standby<'a> {
    ThisNode,
    Peer(&'a Arc<Link>),
}

impl Adjuster {
    /// Retries the backlog when it grows, when the routes change and periodically, until the adjuster is dropped.
    pub(crate) async fn run(adjuster: Weak<Self>) {
        while let Some(adjuster) = adjuster.upgrade() {
            let (backlog, routes) = (Arc::clone(&adjuster.backlog), Arc::clone(&adjuster.routes));
            let routes_changed = routes.changed();
            let now = adjuster.local.clock.now();
            backlog.offer_each(|queued| adjuster.redeliver(now, &routes.load(), queued));
            // Do not keep the adjuster alive while waiting.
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
        // While saved counts are being restored from disk, a refund could find nothing to subtract yet.
        if self.must_await_restore(&envelope) {
            return Some(queued);
        }
        let recipient = self.recipient(now, routes, &queued);
        if let Target::Peer(link) = recipient
            && let Some(Rejection { peer, not_before }) = &queued.rejection
            && peer == link.peer()
            && now < *not_before
        {
            // This node thinks that the peer has the counter, but the peer has just rejected the adjustment. The two
            // nodes must disagree on the members. Fetch the peer's member list, and try again later.
            self.control.fetch_member_list(peer);
            return Some(queued);
        }
        // `room` is the adjustment's reserved place in the backlog. A link that takes the adjustment keeps the place
        // reserved. A failed delivery always hands it back, so that the adjustment can stay queued.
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
        recipient_without_standby(now, routes, queued, owner)
    }

    /// Finds the node whose process `charged_by` made a charge in `slot`, the partition of the keys that has the key.
    ///
    /// Returns that node if it is a standby that may still have the charge. `None` means that only the owner can help.
    pub(super) fn charging_standby<'a>(
        &self,
        routes: &'a Routes,
        slot: SlotId,
        charged_by: BootId,
    ) -> Option<Standby<'a>> {
        let local = &self.local;
        if charged_by == local.boot {
            // A node that *holds* a slot decides it as the owner.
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

/// The recipient while the standby that made the charge is unresponsive, or `Unavailable` to keep waiting.
///
/// A remote owner gets the adjustment after [`STANDBY_TIMEOUT`], or at once if this node is leaving the cluster.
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
        // If this node is the owner, it keeps waiting. The standby is cut off from this node, so the standby's report
        // of the charge cannot have arrived here.
        Target::Local | Target::Peer(_) | Target::Unavailable => Target::Unavailable,
    }
}
