//! Decides which counters on a restarted node's disk are stale, so that the node discards them.
//!
//! Say that nodes A and B crash together while C keeps running. C has a copy of one of A's counters, takes it over, and
//! later resets it. If A restarted and restored that counter, it would undo the reset. So A sorts the members that it
//! last saved ([`FormerCluster`]):
//!
//! - C is a *survivor*. Its counters are newer than A's saved ones, so A discards those of which C had a copy.
//! - B is *missing*. The cluster may lack counters that only A and B saved, so A restores those.
//! - B becomes *restored* once it has restarted and sent its saved counters to their owners. A is in its own list, so A
//!   also counts as missing until it has sent its counters.
//!
//! A can recognise C as a survivor in two ways:
//!
//! 1. C still runs the boot that the saved list names.
//! 2. A peer sends a [`Departure`]: a record that the cluster has continued without A's previous boot. Every other
//!    member then counts as a survivor, even if it has since been restarted or replaced.
//!
//! Three fields of a departure limit what A discards:
//!
//! - `lost_with` lists the boots that crashed together with A, here B's. Their copies were lost too.
//! - `saved_before_ms` is a cutoff. A ignores the departure if it saved its member list, or began its log, at or after
//!   that time, because A was then still part of the cluster.
//! - `effective_at_ms` ends a grace period. A ignores the departure until then.
//!
//! A node creates departures, saves them and sends them to its peers on two occasions:
//!
//! - A peer has vanished from the member list: [`DepartureTracker`].
//! - The node itself has restarted, and has finished restoring counters: [`announce_after_recovery`].
//!
//! The cluster remembers its last 512 departures. A minority records them only 10 s after it has regained a majority or
//! become the new cluster. A disk that was not waited for can return with a charge that has since been refunded, which
//! then counts again.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use tollgate_cluster::Placement;
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, MAX_DEPARTURES, Manifest, Progress, SavedMember},
};

use super::missing_nodes::MISSING_TIMEOUT;
use crate::{
    clock::Clock as _,
    owner::LocalNode,
    persistence_state::{PeerRecovery, PersistenceState, RecoveryStatuses},
    view::View,
};

/// How long a node waits for its peers' recovery statuses before it assumes that its saved counters are needed.
const STATUS_TIMEOUT: Nanos = Nanos::from_millis(5_000);
/// Members that crash within this time of each other count as lost together: neither is assumed to have taken over the
/// other's counters.
const CRASH_WINDOW: Nanos = Nanos::from_millis(10_000);
/// The [`Departure::effective_at_ms`] of a departure without a grace period.
const EFFECTIVE_AT_ONCE: u64 = 0;

/// The cluster as this node last saved it. A member that is in neither `survivors` nor `restored` is missing.
#[derive(Debug)]
pub(super) struct FormerCluster {
    /// The Unix times of the first and the last record on this node's disk.
    log_ms: RangeInclusive<u64>,
    /// The member list that this node saved.
    pub(super) manifest: Manifest,
    /// Which members held each slot at that time.
    placement: Placement,
    pub(super) survivors: BTreeSet<NodeId>,
    restored: BTreeSet<NodeId>,
}

impl FormerCluster {
    pub(super) const fn new(
        manifest: Manifest,
        placement: Placement,
        log_ms: RangeInclusive<u64>,
    ) -> Self {
        Self {
            log_ms,
            manifest,
            placement,
            survivors: BTreeSet::new(),
            restored: BTreeSet::new(),
        }
    }

    const fn previous_boot(&self) -> BootId {
        self.manifest.boot
    }

    fn had_members_besides(&self, node: &NodeId) -> bool {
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
        // A later boot can crash after it has replaced the log, but before it has saved its own manifest.
        let is_log_newer = *self.log_ms.start() >= departure.saved_before_ms;
        // If the whole cluster stopped and the others restarted first, they accept this node's counters for a while.
        let is_in_grace_period = unix_ms < departure.effective_at_ms;
        (!has_rejoined_since && !is_log_newer && !is_in_grace_period).then_some(departure)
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
}

/// Whether the search for survivors is over, so that the remaining counters may be restored: every peer has sent its
/// status, or the wait for them has timed out. The times count from the start of recovery, and from becoming active.
pub(super) fn may_restore(
    former: Option<&FormerCluster>,
    view: &View,
    peer_statuses: &BTreeMap<NodeId, PeerRecovery>,
    since_start: Nanos,
    since_active: Nanos,
) -> bool {
    let peers = &view.members;
    if peers.is_empty() {
        // A node without seeds is active before the cluster has found it, so it waits if it used to have peers.
        let had_peers = former.is_some_and(|it| it.had_members_besides(&view.identity.node));
        return !had_peers || since_start >= STATUS_TIMEOUT;
    }
    peers.iter().all(|it| peer_statuses.contains_key(&it.node)) || since_active >= STATUS_TIMEOUT
}

/// Announces a departure for each peer that has been gone for [`CRASH_WINDOW`].
///
/// The delay lets the tracker see which other peers crash at about the same time. Say that a boot vanishes at 30 s. Its
/// departure is announced at 40 s, and `lost_with` lists the crashes from 20 s to 40 s. The tracker therefore remembers
/// each vanished boot for two windows.
#[derive(Debug, Default)]
pub(super) struct DepartureTracker {
    vanished: Vec<VanishedBoot>,
    /// The departures that wait until this node can speak for the cluster; at most [`MAX_DEPARTURES`].
    unannounced: Vec<DueDeparture>,
    postponed_until: Nanos,
}

#[derive(Debug)]
struct DueDeparture {
    vanished: VanishedBoot,
    lost_with: Vec<BootId>,
}

impl DueDeparture {
    fn announce(self, now: Nanos, local: &LocalNode, persistence: &PersistenceState) {
        // Another member may have announced this departure already. But a boot can vanish, rejoin and vanish again.
        // A departure from the first time has an old cutoff, and must be replaced.
        let vanished_at_ms = local.clock.unix_millis(self.vanished.vanished_at);
        let known = persistence.recovery.departure_of(self.vanished.boot);
        if known.is_some_and(|it| it.saved_before_ms > vanished_at_ms) {
            return;
        }
        // A boot that saved a roster after the cutoff kept running behind a partition, so its counters are not stale.
        let departure = Departure {
            boot: self.vanished.boot,
            saved_before_ms: vanished_at_ms.saturating_add(CRASH_WINDOW.ceil_millis()),
            effective_at_ms: EFFECTIVE_AT_ONCE,
            lost_with: self.lost_with,
        };
        announce_and_save(now, vec![departure], persistence);
    }
}

#[derive(Clone, Copy, Debug)]
struct VanishedBoot {
    boot: BootId,
    vanished_at: Nanos,
    /// False if it left gracefully.
    has_crashed: bool,
    /// Each boot is considered for a departure only once.
    is_considered: bool,
}

impl DepartureTracker {
    /// Compares two successive member lists. Notes the peers that have vanished, and forgets those that are back.
    pub(super) fn handle_view_change(&mut self, now: Nanos, previous: &View, view: &View) {
        let is_gone = |boot| view.members.iter().all(|it| it.boot != boot);
        for peer in previous.members.iter().filter(|it| is_gone(it.boot)) {
            self.vanished.push(VanishedBoot {
                boot: peer.boot,
                vanished_at: now,
                has_crashed: peer.phase != Phase::Leaving,
                is_considered: false,
            });
        }
        self.vanished.retain(|it| is_gone(it.boot));
        self.unannounced.retain(|it| is_gone(it.vanished.boot));
    }

    pub(super) fn announce_due(
        &mut self,
        now: Nanos,
        view: &View,
        local: &LocalNode,
        persistence: &PersistenceState,
    ) {
        while let Some(due) = self.next_due(now) {
            if self.unannounced.len() == MAX_DEPARTURES {
                self.unannounced.remove(0);
            }
            self.unannounced.push(DueDeparture {
                vanished: due,
                lost_with: self.crashed_boots_except(due.boot),
            });
        }
        // A node that is joining, leaving or in the minority of a partition cannot speak for the cluster.
        let may_announce = view.phase() == Phase::Active && !local.degradation.is_minority();
        if !may_announce && !self.unannounced.is_empty() {
            // When a partition heals, the members return one by one. Give them time.
            self.postponed_until = now.saturating_add(CRASH_WINDOW);
        }
        if now >= self.postponed_until {
            for due in self.unannounced.drain(..) {
                due.announce(now, local, persistence);
            }
        }
        let remembered_for = CRASH_WINDOW.saturating_add(CRASH_WINDOW);
        self.vanished
            .retain(|it| now.saturating_sub(it.vanished_at) < remembered_for);
    }

    /// Returns the next boot that has been gone for a whole window, and marks it as considered.
    fn next_due(&mut self, now: Nanos) -> Option<VanishedBoot> {
        let mut waiting = self.vanished.iter_mut().filter(|it| !it.is_considered);
        let due = waiting.find(|it| now.saturating_sub(it.vanished_at) >= CRASH_WINDOW)?;
        due.is_considered = true;
        Some(*due)
    }

    fn crashed_boots_except(&self, boot: BootId) -> Vec<BootId> {
        let crashed = self.vanished.iter().filter(|it| it.has_crashed);
        crashed.map(|it| it.boot).filter(|it| *it != boot).collect()
    }
}

/// Announces departures once this node has restarted, has restored its counters and has stopped waiting for others.
///
/// Say that A, B and C stop together. No node is left running, so no [`DepartureTracker`] sees them vanish. Only A and
/// B restart, and their counts move on. C is *missing*: it has not restored its counters. A announces:
///
/// - A departure for C's boot. If C returns a day later, it discards the counters of which A or B had a copy. This
///   departure has a grace period of [`MISSING_TIMEOUT`], so a C that is just slow can still restore everything.
/// - A departure for A's own previous boot. The cluster has the counters of that boot now, so they are stale if a later
///   start reads them again.
///
/// `former` describes the cluster as it was when this node stopped.
pub(super) fn announce_after_recovery(
    now: Nanos,
    former: &FormerCluster,
    local: &LocalNode,
    persistence: &PersistenceState,
) {
    let missing: Vec<BootId> = former.missing().map(|it| it.boot).collect();
    // The cutoff is the time at which a boot stopped. This node knows only when it stopped itself, and the other
    // members may have run a little longer.
    let departure = |boot, margin_ms, effective_at_ms| Departure {
        boot,
        saved_before_ms: former.log_ms.end().saturating_add(margin_ms),
        effective_at_ms,
        // The cluster never received the copies that the missing members held, so no restarted node may rely on them.
        // A missing boot also appears in its own list. That is harmless, because a node looks up only its peers there.
        lost_with: missing.clone(),
    };
    let grace_ends_ms = local.clock.unix_millis(now.saturating_add(MISSING_TIMEOUT));
    let mut departures = Vec::new();
    for boot in &missing {
        departures.push(departure(*boot, CRASH_WINDOW.ceil_millis(), grace_ends_ms));
    }
    departures.push(departure(former.previous_boot(), 1, EFFECTIVE_AT_ONCE));
    announce_and_save(now, departures, persistence);
}

fn announce_and_save(now: Nanos, departures: Vec<Departure>, persistence: &PersistenceState) {
    persistence.recovery.announce_departures(departures);
    persistence.save_departures(now);
}
