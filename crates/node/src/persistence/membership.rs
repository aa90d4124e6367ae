//! Saves the membership history that this node needs when it restarts and reads its log from disk.
//!
//! Say that A stops, and B takes over A's counters and resets one. If A then restored that counter, it would undo the
//! reset. So A must skip the counters of which a member that outlived A's last *boot* (process run) had a copy. Two
//! records tell it which those are:
//!
//! - A's [`Roster`] is its member list (the *manifest*) and the members' zones. From it, A recomputes the placement, and
//!   so which members had a copy of each counter. A node saves a roster once the membership is stable and replicated.
//! - B's [`Departure`] states that the cluster continued without A's boot, whether that boot crashed or left gracefully.
//!   A node records one when a boot has been gone for [`LOSS_WINDOW`].
//!
//! [`History`] decides when to save each record, and [`RosterReader`] reads rosters back.

use std::{borrow::Cow, sync::Arc};

use tollgate_cluster::Placement;
use tollgate_limit::{Nanos, NodeId};
use tollgate_wire::{
    identity::{BootId, Phase, ZoneId},
    replica::saved::{Departure, Manifest, Record, SavedMember},
};

use crate::{
    clock::Clock as _,
    owner::LocalNode,
    persistence_state::{Journal, PersistenceState},
    view::View,
};

/// Members that crash within this time of each other count as lost together: neither is assumed to
/// have taken over the other's counters.
pub(super) const LOSS_WINDOW: Nanos = Nanos::from_millis(10_000);
/// How long a *view* (the current member list) must last before replicas are assumed to be subscribed.
const STABLE_AFTER: Nanos = Nanos::from_millis(1_000);

/// Follows the view to determine when to save a manifest or a departure.
#[derive(Debug, Default)]
pub(super) struct History {
    view: Option<Arc<View>>,
    /// When the view last changed; `None` once a manifest describes it.
    unsaved_since: Option<Nanos>,
    losses: Vec<LostProcess>,
}

/// A process that has recently disappeared from the view.
#[derive(Debug)]
struct LostProcess {
    boot: BootId,
    at: Nanos,
    was_graceful: bool,
    /// Whether this node has considered a departure for the process. It does so only once.
    is_handled: bool,
}

impl History {
    /// Follows the view, and announces and saves the departures that are due.
    ///
    /// `lost_with` lists the boots that crashed within [`LOSS_WINDOW`] of the departed one, so that
    /// its recovery does not take them for survivors. A boot lost at 30 s gets its departure at
    /// 40 s, which lists the crashes since 20 s. So `losses` keeps each loss for two windows.
    pub(super) fn record_departures(
        &mut self,
        now: Nanos,
        view: &Arc<View>,
        local: &LocalNode,
        shared: &PersistenceState,
    ) {
        let last_view = self.view.as_ref();
        if !last_view.is_some_and(|last| Arc::ptr_eq(last, view)) {
            self.handle_view(now, view);
            shared
                .recovery
                .retain_peers(|node| view.peer(node).is_some());
        }
        let age = |loss: &LostProcess| now.saturating_sub(loss.at);
        while let Some(loss) = self
            .losses
            .iter_mut()
            .find(|it| !it.is_handled && age(it) >= LOSS_WINDOW)
        {
            loss.is_handled = true;
            let (boot, lost_at_ms) = (loss.boot, local.clock.unix_millis(loss.at));
            let known = shared.recovery.departure_of(boot);
            // A boot can be lost, rejoin and be lost again. `saved_before_ms` is when a departure was announced, so
            // only a departure from after this loss covers it.
            let is_already_announced = known.is_some_and(|it| it.saved_before_ms > lost_at_ms);
            // A node that is inactive or in a minority cannot claim that the cluster has continued.
            let may_announce = view.phase() == Phase::Active && !local.degradation.is_minority();
            if is_already_announced || !may_announce {
                continue;
            }
            let others = self.losses.iter().filter(|it| it.boot != boot);
            let crashed = others.filter(|it| !it.was_graceful);
            shared.recovery.announce_departures(vec![Departure {
                boot,
                // The departure covers every manifest that the boot has saved until now.
                saved_before_ms: local.clock.unix_millis(now),
                // It takes effect at once.
                effective_at_ms: 0,
                lost_with: crashed.map(|it| it.boot).collect(),
            }]);
            shared.save_departures(now);
        }
        self.losses
            .retain(|it| age(it) < LOSS_WINDOW.saturating_add(LOSS_WINDOW));
    }

    fn handle_view(&mut self, now: Nanos, view: &Arc<View>) {
        let is_gone = |boot| view.members.iter().all(|it| it.boot != boot);
        if let Some(last) = self.view.replace(Arc::clone(view)) {
            let gone = last.members.iter().filter(|it| is_gone(it.boot));
            self.losses.extend(gone.map(|it| LostProcess {
                boot: it.boot,
                at: now,
                was_graceful: it.phase == Phase::Leaving,
                is_handled: false,
            }));
        }
        self.losses.retain(|it| is_gone(it.boot));
        self.unsaved_since = Some(now);
    }

    /// Returns a new manifest once the view is stable, its handoffs are complete and its replicas are copied.
    pub(super) fn poll_roster(
        &mut self,
        now: Nanos,
        view: &View,
        local: &LocalNode,
    ) -> Option<Roster> {
        // Whether this peer has received every slot that it replicates from this node.
        let has_copied = |node| {
            let backlog = local.replicator.backlog(now, node);
            backlog.is_some_and(|it| it.slots_to_copy == 0)
        };
        let mut active_peers = view.members.iter().filter(|it| it.phase == Phase::Active);
        self.unsaved_since.take_if(|since| {
            now.saturating_sub(*since) >= STABLE_AFTER
                && view.phase() == Phase::Active
                && !local.handoff.has_moving_slots()
                && active_peers.all(|it| has_copied(&it.node))
        })?;
        Some(Roster::new(now, view, local))
    }
}

/// A manifest, with the zones that determine which members were standbys.
#[derive(Clone, Debug)]
pub(super) struct Roster {
    pub(super) manifest: Manifest,
    zones: Option<Zones>,
}

/// The members' zones, encoded as a manifest with zone hashes in place of boot ids.
///
/// The log format has no record for zones, and a new kind of record would prevent a downgrade. The real manifest
/// follows this one in the log, and an older release keeps only the last.
#[derive(Clone, Debug)]
struct Zones(Manifest);

impl Zones {
    /// The time that distinguishes zones from a real manifest.
    const SAVED_AT_MS: u64 = 0;

    fn zone_of(&self, node: &NodeId) -> Option<ZoneId> {
        let member = self.0.members.iter().find(|it| it.node == *node)?;
        Some(ZoneId::new(member.boot.0))
    }
}

/// Pairs the manifests of a log with their zones.
#[derive(Debug, Default)]
pub(super) struct RosterReader {
    pub(super) latest: Option<Roster>,
    /// Zones whose manifest has not been read yet.
    zones: Option<Zones>,
}

impl Roster {
    pub(super) fn new(now: Nanos, view: &View, local: &LocalNode) -> Self {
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
            let zone = view.placement.zone(index);
            zones.extend(zone.map(|zone| saved(BootId(zone.hash()))));
        }
        let manifest = |saved_at_ms, members| Manifest {
            boot: local.boot,
            saved_at_ms,
            members,
        };
        let saved_at_ms = local.clock.unix_millis(now).max(Zones::SAVED_AT_MS + 1);
        Self {
            manifest: manifest(saved_at_ms, members),
            zones: (!zones.is_empty()).then(|| Zones(manifest(Zones::SAVED_AT_MS, zones))),
        }
    }

    pub(super) fn save(&self, now: Nanos, journal: &Journal) {
        let zones = self.zones.iter().map(|zones| &zones.0);
        for manifest in zones.chain([&self.manifest]) {
            journal.push(now, &Record::Manifest(Cow::Borrowed(manifest)));
        }
    }

    /// The placement at the time of saving.
    pub(super) fn placement(&self) -> Placement {
        let members = self.manifest.members.iter();
        let weights: Vec<_> = members.map(|it| (it.node.clone(), it.weight)).collect();
        Placement::new(&weights).with_zones(|node: &NodeId| self.zones.as_ref()?.zone_of(node))
    }
}

impl RosterReader {
    pub(super) fn read(&mut self, manifest: Manifest) {
        if manifest.saved_at_ms == Zones::SAVED_AT_MS {
            self.zones = Some(Zones(manifest));
        } else {
            let zones = self.zones.take().filter(|it| it.0.boot == manifest.boot);
            self.latest = Some(Roster { manifest, zones });
        }
    }
}
