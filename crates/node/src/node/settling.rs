//! Tells the store when it is safe to merge the parts of a counter.
//!
//! A counter is the sum of *series*, one for each node that has charged it. If node A fails and B takes over, B counts
//! in a second series, which costs memory. B would rather add its counts to A's series and write only that series from
//! then on. This is called *continuing* A's series.
//!
//! Continuing is safe only if A has stopped writing. If A is merely partitioned from B, both nodes would write the same
//! series, and one node's counts would overwrite the other's. So B waits while A is *absent*: A has disappeared without
//! announcing that it leaves. The absence ends when A returns, when another node appears at A's address, or after a
//! timeout of an hour or more.
//!
//! A *handoff*, the planned move of a *slot* (partition of the keys) to a new owner, proves that the old owner has
//! stopped writing. A start, a failover or a partition gives no such proof. The store then relies on the
//! [`ClusterState`] that this module chooses. The first row that applies wins:
//!
//! | State | Condition | Slots in which the store continues series |
//! | --- | --- | --- |
//! | `MixedReleases` | a member is older than [`EXCLUSIVE_VERSION`], and may write after a handoff | none |
//! | `CutOff` | this node is in a minority, or a [long partition](LASTING_MINORITY) has not healed | none |
//! | `Unsettled` | a node is absent, or the cluster [`is_in_transition`] | those already known to be safe |
//! | `Alone` | there is no other member | all that this node decides |
//! | `Unsettled` | the last change was less than [`STABLE_AFTER`] ago | those already known to be safe |
//! | `Settled` | otherwise | all that this node decides |
//!
//! There is one exception. In `Unsettled`, a store that is nearly full continues series without proof, which is a
//! *forced* continuation. That risks an absent node's last charges, whereas evicting a counter would lose its whole
//! count.

use std::sync::Arc;

use tollgate_limit::{ClusterState, Nanos};
use tollgate_wire::{
    identity::{Identity, Phase},
    peer::Absence,
    replica::EXCLUSIVE_VERSION,
};

use super::Node;
use crate::{absences::AbsentNodes, owner::LocalNode, view::View};

/// Gives a member that has returned the time to send the counts that it made while it was away.
const STABLE_AFTER: Nanos = Nanos::from_millis(3_000);
/// How long this node is in a minority before it records that the absent nodes are the majority.
///
/// Only one side of a partition may continue series. Say that C is cut off from A and B. After five minutes, C's
/// majority test stops counting A and B, so `is_minority` turns false although the partition persists. To bridge that,
/// C records after four minutes that A and B were the majority. The record keeps C `CutOff` until their absence ends,
/// which takes 24 hours if they do not return.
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
        // A forced continuation has treated the absent nodes as stopped. Record that before the new view is applied to
        // the absences. If one of those nodes has just returned, `absences` then warns that counts may be lost.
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
    /// This node is in a minority, or a node that it has recorded as part of the majority is absent.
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
        // For an active node, this means that the handoff state machine has yet to see this view.
        || !local.handoff.is_warm_for(view)
        || local.handoff.has_moving_slots()
}
