//! After a restart, decides which saved counters are stale, and how long to wait for other nodes' saved counters.
//!
//! Both depend on what became of the members in the *manifest*, the member list that this node saved. Say that A and B
//! crash together while C keeps running, and this node is A:
//!
//! - C is a *survivor*. Its counters are newer than A's saved ones, so A discards those of which C had a copy.
//! - B is *missing*: the cluster may lack counters that only A and B saved, so A waits for B.
//! - B becomes *restored* once it has restarted and sent its saved counters to their owners. A itself is missing too,
//!   until `recovery` adds it to the restored members.
//!
//! A recognises C as a survivor in either of two ways. C still runs the *boot* (process run) that the manifest lists. Or
//! the cluster has a [`Departure`], a record that it continued without A's old boot, which does not list C as lost too.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_cluster::Placement;
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{Identity, Phase},
    replica::saved::{Departure, Manifest, Progress, SavedMember},
};

use crate::persistence_state::{PeerRecovery, RecoveryStatuses};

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

    /// Classifies the former members. Returns whether it found a new survivor.
    ///
    /// `current` lists the present peers, and `statuses` has the progress of the restore that each has announced.
    pub(super) fn review(
        &mut self,
        unix_ms: u64,
        current: &[Identity],
        statuses: &BTreeMap<NodeId, PeerRecovery>,
        recovery_statuses: &RecoveryStatuses,
    ) -> bool {
        let (own_boot, saved_at_ms) = (self.manifest.boot, self.manifest.saved_at_ms);
        // A manifest saved after `saved_before_ms` shows that the boot had rejoined, so the departure is out of date.
        // `effective_at_ms` grants a grace period: if the whole cluster stopped and the others restarted first, they
        // accept this node's saved counters for some minutes more.
        let departure = recovery_statuses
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

    /// Whether to stop waiting for missing members.
    ///
    /// At least two nodes save each counter, so the cluster can do without one member, but not without two.
    pub(super) fn has_enough_state(
        &self,
        waited: Nanos,
        statuses: &BTreeMap<NodeId, PeerRecovery>,
    ) -> bool {
        let mut missing = self.missing();
        match (missing.next(), missing.next()) {
            (None, _) => true,
            (Some(only), None) => match statuses.get(&only.node) {
                // The member is back, so wait until it has sent what it has.
                Some(status) => status.progress != Progress::Restoring,
                // The cluster kept running, so it has already taken over the member's counters.
                None if !self.survivors.is_empty() => true,
                // Give the member some time to restart. A pair has no such timeout: the other node may have continued
                // alone, and then has the only copy of its counts.
                None => self.manifest.members.len() > 2 && waited >= ONE_MISSING_MEMBER_TIMEOUT,
            },
            (Some(_), Some(_)) => false,
        }
    }
}
