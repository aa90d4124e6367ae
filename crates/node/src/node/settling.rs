//! Decides when the store may assume that no other node decides its keys, and so reduce each counter to one series.
//!
//! A planned handoff proves that for its own slots. This module covers a start, a failover and a healed partition. The
//! cluster is *settled* once no node is [absent](crate::absences), no slot is moving, all saved counters are restored,
//! and the membership has not changed for [`STABLE_AFTER`].

use std::sync::Arc;

use tollgate_limit::{ClusterState, Nanos};
use tollgate_wire::{identity::Phase, peer::Absence, replica::EXCLUSIVE_VERSION};
use tracing::warn;

use super::Node;
use crate::view::View;

/// Time for a member that has returned to offer its counts.
const STABLE_AFTER: Nanos = Nanos::from_millis(3_000);

#[derive(Debug, Default)]
pub(super) struct Settling {
    view: Option<Arc<View>>,
    /// The last time at which the cluster was changing.
    changed_at: Nanos,
    state: ClusterState,
}

impl Settling {
    /// Lets a single node continue its series from the moment that it has restored them.
    pub(super) fn review_if_alone(&mut self, node: &Node, now: Nanos) {
        if self.state == ClusterState::Unsettled && node.view().members.is_empty() {
            self.review(node, now);
        }
    }

    /// Updates the store's view of the cluster, and returns it.
    pub(super) fn review(&mut self, node: &Node, now: Nanos) -> ClusterState {
        let (view, owner) = (node.view(), &node.owner);
        self.record_absences(node, now, &view);
        let has_absences = node.server.statuses.absences.review(now, &view);
        let mut members = view.members.iter().chain([&view.identity]);
        let is_changing = has_absences
            || members.any(|it| it.phase != Phase::Active)
            || owner.degradation.is_minority()
            || owner.degradation.is_restoring()
            || !owner.handoff.is_warm_for(&view)
            || owner.handoff.moving() != (0, 0);
        if is_changing {
            self.changed_at = now;
        }
        let state = if view.cluster_version() < EXCLUSIVE_VERSION {
            ClusterState::Mixed
        } else if is_changing {
            ClusterState::Unsettled
        } else if view.members.is_empty() {
            ClusterState::Alone
        } else if now.saturating_sub(self.changed_at) >= STABLE_AFTER {
            ClusterState::Settled
        } else {
            ClusterState::Unsettled
        };
        if std::mem::replace(&mut self.state, state) != state {
            owner.store.set_cluster_state(now, state);
        }
        let counters = owner.store.take_conflicts();
        if counters > 0 {
            warn!(
                counters,
                "two nodes continued the same counters: some counts are lost"
            );
        }
        state
    }

    /// Records the members that have gone without leaving, and those whose saved counters have not returned.
    fn record_absences(&mut self, node: &Node, now: Nanos, view: &Arc<View>) {
        let absences = &node.server.statuses.absences;
        if let Some(persister) = &node.persister {
            let missing = persister.take_missing_members().into_iter();
            absences.record(now, missing.map(|id| Absence::new(id, None, Nanos::ZERO)));
        }
        let last = self.view.replace(Arc::clone(view));
        let Some(last) = last.filter(|last| !Arc::ptr_eq(last, view)) else {
            return;
        };
        self.changed_at = now;
        let gone = last
            .members
            .iter()
            .filter(|it| view.member(&it.node).is_none());
        let lost = gone.filter(|it| it.phase != Phase::Leaving);
        absences.record(
            now,
            lost.map(|it| Absence::new(it.node.clone(), Some(it.peer), Nanos::ZERO)),
        );
    }
}
