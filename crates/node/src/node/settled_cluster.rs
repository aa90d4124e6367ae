//! Tells the store whether the cluster has settled, so that it can safely save memory after a failover.
//!
//! If node A fails and B takes over, B counts in a second series, which costs memory. B would rather continue A's
//! series.
//!
//! That is safe only if A has stopped writing. If A is merely partitioned from B, both would write the same series, and
//! one node's counts would overwrite the other's. When A hands its keys to B in an orderly way, the store knows that A
//! has stopped. For all other keys, the store relies on the [`ClusterState`] that this module chooses.
//!
//! The main danger is an absent node. An absence ends when the node returns, when another node appears at its address,
//! or after a timeout, normally an hour.
//!
//! The first row that applies wins:
//!
//! | State | Condition | Keys whose series the store continues |
//! | --- | --- | --- |
//! | `CutOff` | this node is in a minority, or a partition of several minutes has not healed | none |
//! | `Unsettled` | a node is absent or unreachable, or the cluster [`is_in_transition`] | those already found safe, as by a handover |
//! | `Alone` | there is no other member | all keys that this node owns |
//! | `Unsettled` | the last change was less than [`STABLE_AFTER`] ago | those already found safe |
//! | `Settled` | otherwise | all keys that this node owns |
//!
//! There is one exception: a store that is nearly full continues series in `Unsettled` too, to avoid evictions.

use std::sync::Arc;

use tollgate_limit::Nanos;
use tollgate_store::ClusterState;
use tollgate_wire::identity::Phase;

use super::Node;
use crate::{absences::AbsentNodes, owner::LocalNode, view::View};

/// Gives a member that has returned the time to send the counts that it made while it was away.
const STABLE_AFTER: Nanos = Nanos::from_millis(3_000);

#[derive(Debug, Default)]
pub(super) struct ClusterStateTracker {
    /// The membership at the last update. The `members` of a view exclude this node.
    view: Option<Arc<View>>,
    /// The last time at which the cluster was changing.
    changed_at: Nanos,
    minority_since: Option<Nanos>,
    state: ClusterState,
}

impl ClusterStateTracker {
    /// Lets a single node become `Alone` as soon as it has restored its counters, ahead of the next periodic update.
    pub(super) fn update_if_alone(&mut self, node: &Node, now: Nanos) {
        if self.state == ClusterState::Unsettled && node.view().members.is_empty() {
            self.update(node, now);
        }
    }

    /// Determines the cluster's state, passes it to the store and returns it.
    pub(super) fn update(&mut self, node: &Node, now: Nanos) -> ClusterState {
        let (view, local) = (node.view(), &node.local);
        let is_minority = local.degradation.is_minority();
        let still_absent = self.update_absences(node, now, &view, is_minority);
        // Such a member may be counting as a standby, in a series that a sum would swallow.
        let has_unreachable_member = node.routes.load().links().any(|link| !link.is_usable());
        let is_changing = still_absent != AbsentNodes::None
            || has_unreachable_member
            || is_in_transition(local, &view);
        if is_changing || is_minority {
            self.changed_at = now;
        }
        // The table at the top of this file.
        let state = if is_minority || still_absent == AbsentNodes::Majority {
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
        if state != self.state {
            self.state = state;
            local.store.set_cluster_state(now, state);
        }
        // A node that is still joining may lack some of the series that a sum would supersede.
        local.store.allow_folds(view.own.is_some());
        // A conflict is a series that two nodes did write at once, which causes a warning of lost counts.
        let conflicts = local.store.take_conflicts();
        node.statuses.absences.record_conflicts(now, conflicts);
        state
    }

    /// Ends the absences that are over, and returns what kind of nodes remain absent.
    fn update_absences(
        &mut self,
        node: &Node,
        now: Nanos,
        view: &Arc<View>,
        is_minority: bool,
    ) -> AbsentNodes {
        let absences = &node.statuses.absences;
        if let Some(persister) = &node.persister {
            // After a restart, the former members whose saved counters never arrived are absent too.
            absences.record(now, persister.take_unrestored_members());
        }
        if let Some(before) = self.view.replace(Arc::clone(view))
            && !Arc::ptr_eq(&before, view)
        {
            self.changed_at = now;
            // A nearly full store has presumed that the nodes absent so far have stopped. `absences.update` must know
            // that, so that it can warn of lost counts if one of those nodes is back in this view.
            if node.local.store.take_forced_continuation() {
                absences.set_presumed_stopped();
            }
        }
        let still_absent = absences.update(now, view);
        node.local
            .outages
            .set_member_absent(still_absent != AbsentNodes::None);
        if !is_minority {
            self.minority_since = None;
        } else {
            absences.record_minority(now, *self.minority_since.get_or_insert(now));
        }
        still_absent
    }
}

/// Whether a member is joining or leaving, or counters are still on their way from a disk or between nodes.
fn is_in_transition(local: &LocalNode, view: &View) -> bool {
    let mut members = view.members.iter().chain([&view.identity]);
    members.any(|it| it.phase != Phase::Active)
        || local.degradation.is_recovery_incomplete()
        // All nodes are active here, so this only asks whether the handoff logic has yet to see this view.
        || !local.handoff.is_warm_for(view)
        || local.handoff.has_moving_slots()
}
