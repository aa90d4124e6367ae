//! Decides when the store may assume that no other node decides its keys, and so reduce each counter to one series.
//!
//! A planned handoff proves that for its own slots. This module covers a start, a failover and a healed partition. The
//! cluster is *settled* once no node is [absent](crate::absences), no slot is moving, all saved counters are restored,
//! and the membership has not changed for [`STABLE_AFTER`].
//!
//! Only one side of a partition may continue series. The side without the majority is *cut off*, and stays so after it
//! has become a cluster of its own.

use std::sync::Arc;

use tollgate_limit::{ClusterState, Nanos};
use tollgate_wire::{identity::Phase, peer::Absence, replica::EXCLUSIVE_VERSION};

use super::Node;
use crate::{absences::Absent, view::View};

/// Time for a member that has returned to offer its counts.
const STABLE_AFTER: Nanos = Nanos::from_millis(3_000);
/// A minority that lasts this long is about to become a cluster of its own, which it does after five minutes.
const LASTING_MINORITY: Nanos = Nanos::from_millis(240_000);

#[derive(Debug, Default)]
pub(super) struct Settling {
    view: Option<Arc<View>>,
    /// The last time at which the cluster was changing.
    changed_at: Nanos,
    minority_since: Option<Nanos>,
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
        let (absences, is_minority) = (
            &node.server.statuses.absences,
            owner.degradation.is_minority(),
        );
        self.minority_since = is_minority.then(|| self.minority_since.unwrap_or(now));
        let absent = absences.review(now, &view);
        if now.saturating_sub(self.minority_since.unwrap_or(now)) >= LASTING_MINORITY {
            absences.set_in_majority(now);
        }
        let mut members = view.members.iter().chain([&view.identity]);
        let is_changing = absent != Absent::Nobody
            || members.any(|it| it.phase != Phase::Active)
            || is_minority
            || owner.degradation.is_restoring()
            || !owner.handoff.is_warm_for(&view)
            || owner.handoff.moving() != (0, 0);
        if is_changing {
            self.changed_at = now;
        }
        let state = if view.cluster_version() < EXCLUSIVE_VERSION {
            ClusterState::Mixed
        } else if is_minority || absent == Absent::Majority {
            ClusterState::CutOff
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
        absences.record_conflicts(now, owner.store.take_conflicts());
        state
    }

    /// Records the members that have gone without leaving, and those whose saved counters have not returned.
    fn record_absences(&mut self, node: &Node, now: Nanos, view: &Arc<View>) {
        let absences = &node.server.statuses.absences;
        if let Some(persister) = &node.persister {
            absences.record(now, persister.take_missing_members());
        }
        let last = self.view.replace(Arc::clone(view));
        let Some(last) = last.filter(|last| !Arc::ptr_eq(last, view)) else {
            return;
        };
        self.changed_at = now;
        if node.owner.store.take_forced_continuation() {
            absences.set_presumed_stopped();
        }
        let gone = last
            .members
            .iter()
            .filter(|it| view.member(&it.node).is_none());
        let lost = gone.filter(|it| it.phase != Phase::Leaving);
        let lost = lost.map(|member| {
            let mut absence = Absence::new(member.node.clone(), Some(member.peer), Nanos::ZERO);
            absence.boot = Some(member.boot);
            absence
        });
        absences.record(now, lost);
    }
}
