//! Decides whether a standby marks its response `degraded`.
//!
//! If the owner has crashed, a complete replica is as good as the original. But an owner that is only slow, or out of
//! this node's reach, goes on counting for others.

use std::sync::atomic::Ordering;

use tollgate_cluster::SlotStates;
use tollgate_limit::{Ask, MIN_REPLICATED_WINDOW, Nanos};

use super::Degradation;
use crate::{gossip::DETECTION_BOUND, link::Health, routes::Routes};

/// A peer that responds after a failure counts as unreliable, not dead, for this long.
const UNRELIABLE_FOR: Nanos = Nanos::from_millis(5_000);

impl Degradation {
    /// Whether a standby's replica has all counts of the key, so that its decision is not degraded.
    ///
    /// All of these must hold:
    ///
    /// - The window is long enough to be replicated.
    /// - Nothing else degrades this node's decisions, such as being in a minority or having a silent seed.
    /// - The replica is a full copy from the owner's current boot.
    /// - The unresponsive owner does not seem to be serving other nodes, whose charges the replica could lack.
    pub(crate) fn is_replica_exact(
        &self,
        now: Nanos,
        routes: &Routes,
        slots: &SlotStates,
        ask: &Ask,
    ) -> bool {
        let slot = ask.key.slot();
        let owner_boot = routes.owner_boot(slot);
        let owner_link = routes.owner(slot).and_then(|owner| routes.link(owner));
        ask.rule.window().span() >= MIN_REPLICATED_WINDOW
            && !self.is_degraded(now, ask)
            && (self.tokens.is_established.load(Ordering::Relaxed)
                || self.is_receipt_rule(&ask.rule))
            && owner_boot.is_some_and(|boot| slots.has_complete_replica(slot, boot))
            && !owner_link.is_some_and(|link| seems_to_be_running(now, &link.health()))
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
