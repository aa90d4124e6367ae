//! Extends a joining node's *warm-up*, its wait for the counters that it will own, while an active member is silent.
//!
//! That member may have crashed. Other nodes hold replicas of its counters, but send them only after gossip has
//! declared it down.

use tollgate_limit::Nanos;
use tollgate_wire::identity::{Identity, Phase};

use crate::gossip::{DETECTION_BOUND, LastHeard};

/// A joining node assumes that a member has crashed once it has left requests unanswered for this long.
const PRESUMED_CRASHED_AFTER: Nanos = Nanos::from_millis(1_000);

#[derive(Debug)]
pub(super) struct SilentMemberWait {
    pub(super) warm_up_started_at: Nanos,
    /// Whether this process had peers before some rejoin, and so may still hold replicas of their counters.
    pub(super) may_hold_replicas: bool,
}

impl SilentMemberWait {
    /// Whether the warm-up must go on, because one of `peers` is silent on the connection that carries checks.
    pub(super) fn applies<'a>(
        &self,
        now: Nanos,
        mut peers: impl Iterator<Item = &'a Identity>,
        data_plane: &dyn LastHeard,
    ) -> bool {
        // A rejoining node may hold replicas of the member's counters itself. It must not wait, because only an active
        // node inherits the member's keys. They would otherwise go to a node that has no counters for them.
        if self.may_hold_replicas {
            return false;
        }
        let seems_crashed = |peer: &Identity| {
            let silence = data_plane.silence(&peer.node);
            peer.phase == Phase::Active && silence.is_some_and(|it| it >= PRESUMED_CRASHED_AFTER)
        };
        // The member may only seem crashed from here. Gossip then never declares it down, so the wait needs a limit.
        now < self.warm_up_started_at.saturating_add(DETECTION_BOUND) && peers.any(seems_crashed)
    }
}
