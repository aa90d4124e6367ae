//! Decides when to save the *roster*: the list of the members that hold the cluster's counters, and their zones.
//!
//! A restarted node must not restore a counter of which a running member has a newer copy. From its last roster, it
//! recomputes the placement, and so learns which members had a copy of each counter. For that to be true, a node saves
//! a roster only once the counters are where the placement says: see [`are_counters_in_place`].
//!
//! In the log on disk, a roster is a [`Manifest`] record, preceded by a [`ZoneRecord`] if any member has a zone.

use std::borrow::Cow;

use tollgate_cluster::Placement;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    identity::Phase,
    replica::saved::{Manifest, Record, SavedMember, ZoneRecord},
};

use crate::{owner::LocalNode, persistence_state::Journal, view::View};

/// How long the membership must be unchanged before every new replica is assumed to have asked for its counters.
const STABLE_AFTER: Nanos = Nanos::from_millis(1_000);

#[derive(Clone, Debug)]
pub(super) struct Roster {
    /// The members, including this node, and when the roster was made.
    pub(super) manifest: Manifest,
    zones: Option<ZoneRecord>,
}

impl Roster {
    /// The roster of the members in the current placement.
    pub(super) fn new(saved_at_ms: u64, view: &View, local: &LocalNode) -> Self {
        let placement = &view.placement;
        let all_members = view.members.iter().chain([&view.identity]);
        let members = all_members
            .filter(|it| placement.index_of(&it.node).is_some())
            .map(|it| SavedMember {
                node: it.node.clone(),
                boot: it.boot,
                weight: it.weight,
            });
        let manifest = Manifest {
            boot: local.boot,
            // A time of `MARKER` is reserved for the record of the zones.
            saved_at_ms: saved_at_ms.max(ZoneRecord::MARKER + 1),
            members: members.collect(),
        };
        let zones = ZoneRecord::encode(&manifest, |node| placement.zone(placement.index_of(node)?));
        Self { manifest, zones }
    }

    /// Puts the roster in the journal, the buffer of records that wait to be written to the log.
    pub(super) fn save(&self, now: Nanos, journal: &Journal) {
        if let Some(ZoneRecord(zones)) = &self.zones {
            journal.push(now, &Record::Manifest(Cow::Borrowed(zones)));
        }
        journal.push(now, &Record::Manifest(Cow::Borrowed(&self.manifest)));
    }

    /// The placement at the time of saving.
    pub(super) fn placement(&self) -> Placement {
        let members = self.manifest.members.iter();
        let weights: Vec<_> = members.map(|it| (it.node.clone(), it.weight)).collect();
        Placement::new(&weights).with_zones(|node: &NodeId| self.zones.as_ref()?.zone_of(node))
    }
}

/// Whether the counters have finished moving since the membership changed at `changed_at`.
pub(super) fn are_counters_in_place(
    now: Nanos,
    changed_at: Nanos,
    view: &View,
    local: &LocalNode,
) -> bool {
    now.saturating_sub(changed_at) >= STABLE_AFTER
        && view.phase() == Phase::Active
        && !local.handoff.has_moving_slots()
        && are_replicas_complete(now, view, local)
}

/// Whether each active peer has received all the counters that it replicates from this node.
fn are_replicas_complete(now: Nanos, view: &View, local: &LocalNode) -> bool {
    let mut active_peers = view.members.iter().filter(|it| it.phase == Phase::Active);
    active_peers.all(|peer| {
        let backlog = local.replicator.backlog(now, &peer.node);
        backlog.is_some_and(|it| it.slots_to_copy == 0)
    })
}

/// Finds the last roster among the manifest records of a log.
#[derive(Debug, Default)]
pub(super) struct RosterReader {
    pub(super) latest: Option<Roster>,
    /// Zones whose manifest has not been read yet.
    pending_zones: Option<ZoneRecord>,
}

impl RosterReader {
    pub(super) fn read(&mut self, manifest: Manifest) {
        if manifest.saved_at_ms == ZoneRecord::MARKER {
            self.pending_zones = Some(ZoneRecord(manifest));
            return;
        }
        let is_from_same_process = |ZoneRecord(zones): &ZoneRecord| zones.boot == manifest.boot;
        let zones = self.pending_zones.take().filter(is_from_same_process);
        self.latest = Some(Roster { manifest, zones });
    }
}
