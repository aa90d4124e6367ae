//! The saved manifest, with the zones that say which members were standbys.
//!
//! Format 1 has no record for zones, and a new kind of record would prevent a rollback. The zones are
//! therefore a manifest with a time of zero and zone hashes as boot ids. The real manifest follows
//! and, for older releases, replaces it.

use std::borrow::Cow;

use tollgate_cluster::Placement;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    identity::{BootId, ZoneId},
    replica::saved::{Manifest, Record, SavedMember},
};

use crate::{clock::Clock as _, owner::Owner, persistence_state::Journal, view::View};

#[derive(Clone, Debug)]
pub(super) struct Roster {
    pub(super) manifest: Manifest,
    zones: Option<Manifest>,
}

/// Pairs the manifests of a log with their zones.
#[derive(Debug, Default)]
pub(super) struct RosterReader {
    pub(super) latest: Option<Roster>,
    zones: Option<Manifest>,
}

impl Roster {
    /// Describes the placement of a view.
    pub(super) fn new(now: Nanos, view: &View, owner: &Owner) -> Self {
        let (mut members, mut zones) = (Vec::new(), Vec::new());
        for member in view.members.iter().chain([&view.identity]) {
            let Some(index) = view.placement.index_of(&member.node) else {
                continue;
            };
            let saved = |boot| SavedMember {
                node: member.node.clone(),
                boot,
                weight: member.weight,
            };
            members.push(saved(member.boot));
            zones.extend(
                view.placement
                    .zone(index)
                    .map(|zone| saved(BootId(zone.hash()))),
            );
        }
        let manifest = |saved_at_ms, members| Manifest {
            boot: owner.boot,
            saved_at_ms,
            members,
        };
        Self {
            manifest: manifest(owner.clock.unix_millis(now).max(1), members),
            zones: (!zones.is_empty()).then(|| manifest(0, zones)),
        }
    }

    pub(super) fn save(&self, now: Nanos, journal: &Journal) {
        for manifest in self.zones.iter().chain([&self.manifest]) {
            journal.push(now, &Record::Manifest(Cow::Borrowed(manifest)));
        }
    }

    /// The placement at the time of saving.
    pub(super) fn placement(&self) -> Placement {
        let members = self.manifest.members.iter();
        let weights: Vec<_> = members.map(|it| (it.node.clone(), it.weight)).collect();
        Placement::new(&weights).with_zones(|node: &NodeId| {
            let member = self
                .zones
                .as_ref()?
                .members
                .iter()
                .find(|it| it.node == *node)?;
            Some(ZoneId::new(member.boot.0))
        })
    }
}

impl RosterReader {
    pub(super) fn read(&mut self, manifest: Manifest) {
        if manifest.saved_at_ms == 0 {
            self.zones = Some(manifest);
        } else {
            let zones = self.zones.take().filter(|it| it.boot == manifest.boot);
            self.latest = Some(Roster { manifest, zones });
        }
    }
}
