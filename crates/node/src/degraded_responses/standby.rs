//! Decides whether a standby marks its response `degraded`.
//!
//! If the owner has crashed, a complete replica is as good as the original. But an owner that is only slow, or out of
//! this node's reach, goes on counting for others.

use tollgate_cluster::{Cause, SlotStates};
use tollgate_limit::{CounterRequest, Nanos};
use tollgate_store::MIN_REPLICATED_WINDOW;

use super::Degradation;
use crate::{gossip::DETECTION_BOUND, link::Health, routes::Routes};

/// A peer that responds after a failure counts as unreliable, not dead, for this long.
const UNRELIABLE_FOR: Nanos = Nanos::from_millis(5_000);

impl Degradation {
    /// Why a standby's replica may lack counts of the key.
    pub(crate) fn cause_as_standby(
        &self,
        now: Nanos,
        routes: &Routes,
        slots: &SlotStates,
        request: &CounterRequest,
    ) -> Option<Cause> {
        let slot = request.key.slot();
        let owner_boot = routes.owner_boot(slot);
        let owner_link = routes.owner(slot).and_then(|owner| routes.link(owner));
        let is_complete = request.rule.window().span() >= MIN_REPLICATED_WINDOW
            && owner_boot.is_some_and(|boot| slots.has_complete_replica(slot, boot));
        let is_running = owner_link.is_some_and(|link| seems_to_be_running(now, &link.health()));
        self.cause_as_peer(now, request)
            .or_else(|| (!is_complete).then_some(Cause::IncompleteReplica))
            .or_else(|| is_running.then_some(Cause::OwnerRunning))
    }
}

/// Whether an unresponsive owner probably still serves others: it recently responded late or rejected a connection.
///
/// It is also so after a long silence. The owner is still a member, and gossip would have removed a crashed node by
/// then. So other nodes must be hearing from it.
fn seems_to_be_running(now: Nanos, owner: &Health) -> bool {
    let is_recent = |at: Nanos| now < at.saturating_add(UNRELIABLE_FOR);
    owner.last_unreliable.is_some_and(is_recent) || owner.silence(now) > DETECTION_BOUND
}
