//! After a restart, works out what became of the members in the *manifest*, the member list that this node saved.
//!
//! That determines which saved counters are stale, and how long to wait for other nodes' saved counters. Say that A and
//! B crash together while C keeps running, and this node is A:
//!
//! - C is a *survivor*. Its counters are newer than A's saved ones, so A discards those of which C had a copy.
//! - B is *missing*: the cluster may lack counters that only A and B saved, so A waits for B.
//! - B becomes *restored* once it has restarted and sent its saved counters to their owners. The same holds for A.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_cluster::{MINORITY_TIMEOUT, Placement};
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, Manifest, Progress, SavedMember},
};

use crate::persistence_state::{PeerRecovery, RecoveryStatuses};

/// The longest wait for missing members.
pub(super) const MISSING_TIMEOUT: Nanos = MINORITY_TIMEOUT;
/// The wait for a single missing member. It is short because only its unreplicated counts are lost.
const ONE_MISSING_MEMBER_TIMEOUT: Nanos = Nanos::from_millis(15_000);

/// The cluster as this node last saved it. A member that is in neither of the two sets is missing.
#[derive(Debug)]
pub(super) struct FormerCluster {
    /// The Unix time of the last record that this node saved.
    pub(super) stopped_at_ms: u64,
    manifest: Manifest,
    /// Which members held each slot (partition of the keys) at that time.
    placement: Placement,
    survivors: BTreeSet<NodeId>,
    restored: BTreeSet<NodeId>,
}

impl FormerCluster {
    pub(super) const fn new(manifest: Manifest, placement: Placement, stopped_at_ms: u64) -> Self {
        Self {
            stopped_at_ms,
            manifest,
            placement,
            survivors: BTreeSet::new(),
            restored: BTreeSet::new(),
        }
    }

    /// The id of this node's previous process.
    pub(super) const fn own_boot(&self) -> BootId {
        self.manifest.boot
    }

    pub(super) fn had_members_besides(&self, node: &NodeId) -> bool {
        self.manifest.members.iter().any(|it| it.node != *node)
    }

    /// The record that the cluster has continued without this node's previous process, if one applies at `unix_ms`.
    pub(super) fn own_departure(
        &self,
        unix_ms: u64,
        statuses: &RecoveryStatuses,
    ) -> Option<Departure> {
        let departure = statuses.departure_of(self.own_boot())?;
        let has_rejoined_since = self.manifest.saved_at_ms >= departure.saved_before_ms;
        // If the whole cluster stopped and the others restarted first, they accept this node's counters for a while.
        let is_in_grace_period = unix_ms < departure.effective_at_ms;
        (!has_rejoined_since && !is_in_grace_period).then_some(departure)
    }

    /// Looks for survivors and restored members. Returns whether it found a new survivor.
    ///
    /// A member is a survivor if it still runs the process that the manifest lists, or if `own_departure` shows that it
    /// did not crash together with this node.
    pub(super) fn classify_members(
        &mut self,
        current_peers: &[Identity],
        statuses: &BTreeMap<NodeId, PeerRecovery>,
        own_departure: Option<&Departure>,
    ) -> bool {
        let own_boot = self.own_boot();
        let mut has_new_survivor = false;
        let members = self.manifest.members.iter();
        for SavedMember { node, boot, .. } in members.filter(|it| it.boot != own_boot) {
            let status = statuses.get(node);
            let is_staying = |it: &Identity| it.boot == *boot && it.phase != Phase::Leaving;
            let is_still_running =
                status.is_some_and(|it| it.boot == *boot) && current_peers.iter().any(is_staying);
            let outlived_this_node = own_departure.is_some_and(|it| !it.lost_with.contains(boot));
            if is_still_running || outlived_this_node {
                has_new_survivor |= self.survivors.insert(node.clone());
            } else if status.is_some_and(|it| it.progress == Progress::Restored) {
                self.restored.insert(node.clone());
            }
        }
        has_new_survivor
    }

    pub(super) fn mark_restored(&mut self, node: &NodeId) {
        self.restored.insert(node.clone());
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

    /// Whether the cluster can do without the members that are still missing.
    ///
    /// At least two nodes save each counter, so it can do without one member, but not without two.
    pub(super) fn can_do_without_missing(
        &self,
        waited: Nanos,
        statuses: &BTreeMap<NodeId, PeerRecovery>,
    ) -> bool {
        let missing: Vec<_> = self.missing().collect();
        let [only] = missing.as_slice() else {
            return missing.is_empty();
        };
        match statuses.get(&only.node) {
            // The member is back, so wait until it has sent what it has.
            Some(status) => status.progress != Progress::Restoring,
            // The cluster kept running, so it has already taken over the member's counters.
            None if !self.survivors.is_empty() => true,
            // Give the member some time to restart. A pair has no such timeout: the other node may have continued
            // alone, and then has the only copy of its counts.
            None => self.manifest.members.len() > 2 && waited >= ONE_MISSING_MEMBER_TIMEOUT,
        }
    }
}
