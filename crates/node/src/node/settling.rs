//! Tells the store when it is safe to merge the parts of a counter.
//!
//! A counter is the sum of *series*, one for each node that has charged it. If node A fails and B takes over, B counts
//! in a second series, which costs memory. B would rather *continue* A's series: merge the two and go on writing A's.
//! But A may only be partitioned from B. Both would then write the same series, and one's counts would overwrite the
//! other's. So B waits while A is *absent*: gone without leaving, and not yet back, replaced or timed out.
//!
//! A planned handoff proves that the old owner has stopped writing. After a start, a failover or a partition, the store
//! relies on the [`ClusterState`] that this module chooses. The first row that applies wins:
//!
//! | State | Condition | Series are continued |
//! | --- | --- | --- |
//! | `MixedReleases` | A member is older than [`EXCLUSIVE_VERSION`], so its handoffs prove nothing | never |
//! | `CutOff` | This node is in a minority, or was in a [lasting one](LASTING_MINORITY) and is still cut off | never |
//! | `Unsettled` | A node is absent, or [`is_in_transition`] | after a handoff, or if memory is short |
//! | `Alone` | There is no other member | in all its slots |
//! | `Settled` | Nothing has changed for [`STABLE_AFTER`]; until then, `Unsettled` | in all its slots |

use std::sync::Arc;

use tollgate_limit::{ClusterState, Nanos};
use tollgate_wire::{
    identity::{Identity, Phase},
    peer::Absence,
    replica::EXCLUSIVE_VERSION,
};

use super::Node;
use crate::{absences::AbsentNodes, owner::LocalNode, view::View};

/// Time for a member that has returned to offer its counts.
const STABLE_AFTER: Nanos = Nanos::from_millis(3_000);
/// How long this node is in a minority before it records that the absent nodes are the majority.
///
/// Only one side of a partition may continue series. Say that C is cut off from A and B. After five minutes C stops
/// counting them as voters, and `is_minority` turns false. So after four minutes C records that they were the majority.
/// That record keeps C `CutOff` until their absence ends.
const LASTING_MINORITY: Nanos = Nanos::from_millis(240_000);

/// Tracks the [`ClusterState`].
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
        let absences = &node.server.statuses.absences;
        self.record_absences(node, now, &view);
        let is_minority = local.degradation.is_minority();
        let time_in_minority = self.track_minority(now, is_minority);
        let absent = absences.update(now, &view);
        if time_in_minority >= LASTING_MINORITY {
            absences.mark_absent_as_majority(now);
        }

        let conditions = Conditions {
            is_cut_off: is_minority || absent == AbsentNodes::Majority,
            is_changing: absent != AbsentNodes::None
                || is_minority
                || is_in_transition(local, &view),
        };
        if conditions.is_changing {
            self.changed_at = now;
        }
        let state = self.choose_state(now, &view, &conditions);
        if state != self.state {
            self.state = state;
            local.store.set_cluster_state(now, state);
        }
        // A conflict is a series that two nodes did write at once. `absences` warns of the lost counts.
        absences.record_conflicts(now, local.store.take_conflicts());
        state
    }

    /// The table at the top of this file.
    fn choose_state(&self, now: Nanos, view: &View, conditions: &Conditions) -> ClusterState {
        if view.cluster_version() < EXCLUSIVE_VERSION {
            ClusterState::MixedReleases
        } else if conditions.is_cut_off {
            ClusterState::CutOff
        } else if conditions.is_changing {
            ClusterState::Unsettled
        } else if view.members.is_empty() {
            ClusterState::Alone
        } else if now.saturating_sub(self.changed_at) >= STABLE_AFTER {
            ClusterState::Settled
        } else {
            ClusterState::Unsettled
        }
    }

    /// Records the nodes that have become absent since the last update.
    fn record_absences(&mut self, node: &Node, now: Nanos, view: &Arc<View>) {
        let absences = &node.server.statuses.absences;
        if let Some(persister) = &node.persister {
            // After a restart, the former members whose saved counters never arrived are absent too.
            absences.record(now, persister.take_unrestored_members());
        }
        let Some(before) = self.view.replace(Arc::clone(view)) else {
            return;
        };
        if Arc::ptr_eq(&before, view) {
            return;
        }
        self.changed_at = now;
        // A store that is short of memory presumes that the absent nodes have stopped, and continues their series. Note
        // that now, so that a warning is logged if this change of view is the return of one of them.
        if node.local.store.take_forced_continuation() {
            absences.set_presumed_stopped();
        }
        absences.record(now, gone_without_leaving(&before, view));
    }

    /// Returns how long this node has been in a minority.
    fn track_minority(&mut self, now: Nanos, is_minority: bool) -> Nanos {
        if !is_minority {
            self.minority_since = None;
            return Nanos::ZERO;
        }
        now.saturating_sub(*self.minority_since.get_or_insert(now))
    }
}

struct Conditions {
    /// This node is in a minority, or still awaits a node of the majority.
    is_cut_off: bool,
    /// A node is absent, this node is in a minority, or the cluster [`is_in_transition`].
    is_changing: bool,
}

fn gone_without_leaving(before: &View, after: &View) -> impl Iterator<Item = Absence> {
    let is_absent = |it: &&Identity| after.peer(&it.node).is_none() && it.phase != Phase::Leaving;
    before.members.iter().filter(is_absent).map(|member| {
        let mut absence = Absence::new(member.node.clone(), Some(member.address()), Nanos::ZERO);
        absence.boot = Some(member.boot);
        absence
    })
}

/// Whether a member is joining or leaving, or counters are still on their way from a disk or between nodes.
fn is_in_transition(local: &LocalNode, view: &View) -> bool {
    let mut members = view.members.iter().chain([&view.identity]);
    members.any(|it| it.phase != Phase::Active)
        || local.degradation.is_recovery_incomplete()
        || !local.handoff.is_warm_for(view)
        || local.handoff.has_moving_slots()
}
