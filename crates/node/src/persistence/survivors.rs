//! After a restart, finds out what became of the members in this node's saved member list, the *manifest*.
//!
//! Each member is in one of three states:
//! - A *survivor* kept running after this node stopped, so its counters are newer than this node's saved ones.
//! - A *restored* member stopped too, and has since given its own saved counters back to the cluster.
//! - A *missing* member has done neither, so the cluster may still lack counters that it saved.
//!
//! A member has survived if it still runs the *boot* (run of its process) that the manifest lists.
//! The cluster may also have a [`Departure`]: a record that it went on without this node's previous
//! boot. Then every member has survived, except those that the record lists as lost together with
//! that boot. If A and B crash together and C records that, then A finds that only C has survived.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_cluster::Placement;
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{Identity, Phase},
    replica::saved::{Departure, Manifest, Progress, SavedMember},
};

use crate::persistence_state::{PeerStatus, RecoveryStatuses};

/// The wait for a single missing member. It is short because only its unreplicated counts are lost.
const ONE_MISSING_MEMBER_TIMEOUT: Nanos = Nanos::from_millis(15_000);

/// The cluster as this node last saved it.
#[derive(Debug)]
pub(super) struct FormerCluster {
    pub(super) manifest: Manifest,
    /// Which members held each slot (partition of the keys) at that time.
    placement: Placement,
    survivors: BTreeSet<NodeId>,
    pub(super) restored: BTreeSet<NodeId>,
}

impl FormerCluster {
    pub(super) const fn new(manifest: Manifest, placement: Placement) -> Self {
        Self {
            manifest,
            placement,
            survivors: BTreeSet::new(),
            restored: BTreeSet::new(),
        }
    }

    /// Classifies the former members by the `current` ones and their statuses. Returns whether it found a new survivor.
    pub(super) fn review(
        &mut self,
        unix_ms: u64,
        current: &[Identity],
        statuses: &BTreeMap<NodeId, PeerStatus>,
        departures: &RecoveryStatuses,
    ) -> bool {
        let (own_boot, saved_at_ms) = (self.manifest.boot, self.manifest.saved_at_ms);
        // A manifest saved after the departure shows that this node had rejoined, so the departure does not apply.
        // Nor does it apply before `effective_at_ms`, until which the cluster still accepts this node's saved counters.
        let departure = departures
            .departure_of(own_boot)
            .filter(|it| saved_at_ms < it.saved_before_ms && it.effective_at_ms <= unix_ms);
        let mut has_new_survivor = false;
        let members = self.manifest.members.iter();
        for SavedMember { node, boot, .. } in members.filter(|it| it.boot != own_boot) {
            let status = statuses.get(node);
            let is_staying = |it: &Identity| it.boot == *boot && it.phase != Phase::Leaving;
            let is_running =
                status.is_some_and(|it| it.boot == *boot) && current.iter().any(is_staying);
            let outlived_this_node = |it: &Departure| !it.lost_with.contains(boot);
            if is_running || departure.as_ref().is_some_and(outlived_this_node) {
                has_new_survivor |= self.survivors.insert(node.clone());
            } else if status.is_some_and(|it| it.progress == Progress::Restored) {
                self.restored.insert(node.clone());
            }
        }
        has_new_survivor
    }

    /// Those of `slots` that a survivor held, as their owner or as a replica. The standby has a replica, and
    /// with zones so does the successor, which is next in line to own the slot.
    pub(super) fn held_by_survivors(&self, slots: &SlotSet) -> SlotSet {
        let placement = &self.placement;
        let members = placement.members().iter();
        let survived: Vec<bool> = members
            .map(|it| self.survivors.contains(&it.node))
            .collect();
        let held = slots.iter().filter(|slot| {
            let holders = [
                placement.owner(*slot),
                placement.standby(*slot),
                placement.successor(*slot),
            ];
            holders.into_iter().flatten().any(|it| survived[it.index()])
        });
        held.collect()
    }

    pub(super) fn missing(&self) -> impl Iterator<Item = &SavedMember> {
        let members = self.manifest.members.iter();
        members.filter(|it| !self.survivors.contains(&it.node) && !self.restored.contains(&it.node))
    }

    /// Whether to stop waiting for missing members. At least two nodes save each counter, so the cluster can
    /// do without one member, but not without two. If that one has sent a status, this node waits
    /// while it restores. If not, this node waits for `ONE_MISSING_MEMBER_TIMEOUT`, unless a survivor
    /// shows that the cluster kept running.
    pub(super) fn has_enough_state(
        &self,
        waited: Nanos,
        statuses: &BTreeMap<NodeId, PeerStatus>,
    ) -> bool {
        let mut missing = self.missing();
        match (missing.next(), missing.next()) {
            (None, _) => true,
            (Some(only), None) => match statuses.get(&only.node) {
                Some(status) => status.progress != Progress::Restoring,
                None if !self.survivors.is_empty() => true,
                // A pair has no such timeout: the other node may have continued alone, and then has
                // the only copy of its counts.
                None => self.manifest.members.len() > 2 && waited >= ONE_MISSING_MEMBER_TIMEOUT,
            },
            (Some(_), Some(_)) => false,
        }
    }
}
