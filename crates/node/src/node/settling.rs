//! Tells the store whether another node may still be writing the counters that this node owns.
//!
//! A counter is the sum of *series*, one for each node that has charged it. If node A fails and B takes over, B counts
//! in a second series, because A may still be running. That costs memory. Once A is known to have stopped writing, B
//! may *continue* A's series: add its own counts to it and keep only that one. Doing so too early loses counts.
//!
//! A planned handoff proves that the old owner has stopped. After a start, a failover or a partition, the store relies
//! on the [`ClusterState`] that this module chooses. The first row that applies wins:
//!
//! | State | Condition | Series are continued |
//! | --- | --- | --- |
//! | `Mixed` | A member's release is too old to stop writing after a handoff | never |
//! | `CutOff` | This node is in a minority, or the majority is [absent](crate::absences) | never |
//! | `Unsettled` | A node is absent, or [`is_in_transition`] | after a handoff, or if memory is short |
//! | `Alone` | There is no other member | in all its slots |
//! | `Settled` | Nothing has changed for [`STABLE_AFTER`]; until then, `Unsettled` | in all its slots |

use std::sync::Arc;

use tollgate_limit::{ClusterState, Nanos};
use tollgate_wire::{identity::Phase, peer::Absence, replica::EXCLUSIVE_VERSION};

use super::Node;
use crate::{absences::Absent, owner::LocalNode, view::View};

/// Time for a member that has returned to offer its counts.
const STABLE_AFTER: Nanos = Nanos::from_millis(3_000);
/// After five minutes a minority becomes a cluster of its own. Only one side of a partition may continue series, so
/// shortly before that, it marks the absent nodes as the majority. That keeps it `CutOff` until their absence ends.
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
    /// Lets a single node become `Alone` as soon as it has restored its counters, ahead of the next periodic review.
    pub(super) fn review_if_alone(&mut self, node: &Node, now: Nanos) {
        if self.state == ClusterState::Unsettled && node.view().members.is_empty() {
            self.review(node, now);
        }
    }

    /// Determines the cluster's state, passes it to the store and returns it.
    pub(super) fn review(&mut self, node: &Node, now: Nanos) -> ClusterState {
        let (view, local) = (node.view(), &node.local);
        self.record_absences(node, now, &view);
        let (absences, is_minority) = (
            &node.server.statuses.absences,
            local.degradation.is_minority(),
        );
        self.minority_since = is_minority.then(|| self.minority_since.unwrap_or(now));
        let absent = absences.review(now, &view);
        if now.saturating_sub(self.minority_since.unwrap_or(now)) >= LASTING_MINORITY {
            absences.mark_absent_as_majority(now);
        }
        let is_changing = absent != Absent::None || is_minority || is_in_transition(local, &view);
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
            local.store.set_cluster_state(now, state);
        }
        absences.record_conflicts(now, local.store.take_conflicts());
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
        // A store that is short of memory continues series without waiting. That matters only if an absent node
        // returns, which changes the view, so it is enough to ask here.
        if node.local.store.take_forced_continuation() {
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

/// Whether a member is joining or leaving, or counters are still on their way from a disk or between nodes.
fn is_in_transition(local: &LocalNode, view: &View) -> bool {
    let mut members = view.members.iter().chain([&view.identity]);
    members.any(|it| it.phase != Phase::Active)
        || local.degradation.is_restoring()
        || !local.handoff.has_copied_slots_for(view)
        || local.handoff.has_moving_slots()
}
