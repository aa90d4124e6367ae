//! After a restart, works out what became of the members in the *manifest*, the member list that this node saved.
//!
//! The answer determines which saved counters are stale, and how long to wait for other nodes' saved counters. Say that
//! A and B crash together while C keeps running. This node is A, and has just restarted:
//!
//! - C is a *survivor*. Its counters are newer than A's saved ones, so A discards those of which C had a copy.
//! - B is *missing*. The cluster may lack counters that only A and B saved, so A waits for B.
//! - B becomes *restored* once it has restarted and sent its saved counters to their owners. A is in its own manifest,
//!   so A also counts as missing until it has sent its counters.
//!
//! A can recognise C as a survivor in two ways:
//!
//! 1. C still runs the *boot* (one run of a node process) that the manifest lists.
//! 2. A peer sends a [`Departure`] for A's previous boot. That is a record which the members create when they continue
//!    without a boot. Its `lost_with` lists the boots that crashed at about the same time, here B's. Every other member
//!    counts as a survivor. This works even if C has since been restarted or replaced.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_cluster::{MINORITY_TIMEOUT, Placement};
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, Manifest, Progress, SavedMember},
};

use crate::persistence_state::{PeerRecovery, RecoveryStatuses};

/// The longest wait for missing members: five minutes.
pub(super) const MISSING_TIMEOUT: Nanos = MINORITY_TIMEOUT;
/// The wait for a single missing member. It is short because only its unreplicated counts are lost.
const ONE_MISSING_MEMBER_TIMEOUT: Nanos = Nanos::from_millis(15_000);

/// The cluster as this node last saved it. A member that is in neither `survivors` nor `restored` is missing.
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

    pub(super) const fn previous_boot(&self) -> BootId {
        self.manifest.boot
    }

    pub(super) fn had_members_besides(&self, node: &NodeId) -> bool {
        self.manifest.members.iter().any(|it| it.node != *node)
    }

    /// The departure of this node's previous boot, if the cluster has one that applies at the time `unix_ms`.
    pub(super) fn own_departure(
        &self,
        unix_ms: u64,
        recovery: &RecoveryStatuses,
    ) -> Option<Departure> {
        let departure = recovery.departure_of(self.previous_boot())?;
        // A departure says that the boot was gone by `saved_before_ms`. If the boot saved a manifest after that, it had
        // only been cut off and has rejoined, so the departure is out of date.
        let has_rejoined_since = self.manifest.saved_at_ms >= departure.saved_before_ms;
        // If the whole cluster stopped and the others restarted first, they accept this node's counters for a while.
        let is_in_grace_period = unix_ms < departure.effective_at_ms;
        (!has_rejoined_since && !is_in_grace_period).then_some(departure)
    }

    /// Looks for survivors and restored members. Returns whether it found a new survivor.
    ///
    /// `peer_statuses` has the latest message in which each peer named its boot and its progress in restoring.
    pub(super) fn classify_members(
        &mut self,
        current_peers: &[Identity],
        peer_statuses: &BTreeMap<NodeId, PeerRecovery>,
        own_departure: Option<&Departure>,
    ) -> bool {
        let previous_boot = self.previous_boot();
        let mut has_new_survivor = false;
        let members = self.manifest.members.iter();
        for SavedMember { node, boot, .. } in members.filter(|it| it.boot != previous_boot) {
            let status = peer_statuses.get(node);
            // The member list can still show a boot that has just crashed. A status proves that the boot was running
            // after this node restarted.
            let is_staying = |it: &Identity| it.boot == *boot && it.phase != Phase::Leaving;
            let is_still_running =
                status.is_some_and(|it| it.boot == *boot) && current_peers.iter().any(is_staying);
            // This also holds for a member that left gracefully, or that crashed well before this node. The rest of the
            // cluster is assumed to have taken over that member's counters.
            let is_survivor_per_departure =
                own_departure.is_some_and(|it| !it.lost_with.contains(boot));
            if is_still_running || is_survivor_per_departure {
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

    /// Those of `slots` of which a survivor had a copy.
    ///
    /// Up to three members have one: the slot's owner, its standby, and its successor, which is next in line to own the
    /// slot. The last two are the same member unless the cluster has zones.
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

    /// Whether this node may stop waiting for missing members, after it has `waited` this long. The caller gives up
    /// after [`MISSING_TIMEOUT`] in any case.
    ///
    /// At least two nodes save each counter. With two members missing, whole counters may be missing too, so the wait
    /// goes on. With one member missing, only its latest changes are at stake, so the wait is usually short.
    pub(super) fn can_do_without_missing(
        &self,
        waited: Nanos,
        peer_statuses: &BTreeMap<NodeId, PeerRecovery>,
    ) -> bool {
        let missing: Vec<_> = self.missing().collect();
        let only_missing = match missing.as_slice() {
            [] => return true,
            [member] => member,
            [_, _, ..] => return false,
        };
        if let Some(status) = peer_statuses.get(&only_missing.node) {
            // The member is back. Stop waiting once it has nothing more to send.
            return status.progress != Progress::Restoring;
        }
        if !self.survivors.is_empty() {
            // The cluster kept running, so it has already taken over the member's counters.
            return true;
        }
        if self.manifest.members.len() <= 2 {
            // The other node of a pair may have continued alone, and then has the only copy of its counts.
            return false;
        }
        waited >= ONE_MISSING_MEMBER_TIMEOUT
    }
}
