//! Tells a restarted node that the counters on its disk are stale.
//!
//! Say that node A stops. Node B has a copy of one of A's counters, takes it over, and later resets it. If A restarted
//! and restored that counter from its disk, it would undo the reset.
//!
//! To prevent that, B creates a [`Departure`]: a record that the cluster has continued without A's *boot* (one run of a
//! node process). B saves the record and sends it to its peers. When A restarts, it receives the record too. A then
//! assumes that the other members kept running, and discards each saved counter of which one of them had a copy.
//!
//! Three fields limit what A discards:
//!
//! - `lost_with` lists the boots that crashed together with A. Their copies were lost too, so A does not rely on them.
//! - `saved_before_ms` is a cutoff. A ignores the departure if it saved its member list at or after that time, because
//!   A was then still part of the cluster.
//! - `effective_at_ms` ends a grace period. A ignores the departure until then.
//!
//! A node creates departures on two occasions:
//!
//! - A peer has vanished from the member list: [`DepartureTracker`].
//! - The node itself has restarted, and has finished restoring counters: [`announce_after_recovery`].

use tollgate_limit::Nanos;
use tollgate_wire::{
    identity::{BootId, Phase},
    replica::saved::Departure,
};

use super::missing_nodes::{FormerCluster, MISSING_TIMEOUT};
use crate::{clock::Clock as _, owner::LocalNode, persistence_state::PersistenceState, view::View};

/// Members that crash within this time of each other count as lost together: neither is assumed to have taken over the
/// other's counters.
const CRASH_WINDOW: Nanos = Nanos::from_millis(10_000);
/// The [`Departure::effective_at_ms`] of a departure without a grace period.
const EFFECTIVE_AT_ONCE: u64 = 0;

/// Announces a departure for each peer that has been gone for [`CRASH_WINDOW`].
///
/// The delay lets the tracker see which other peers crash at about the same time. Say that a boot vanishes at 30 s. Its
/// departure is announced at 40 s, and `lost_with` lists the crashes from 20 s to 40 s. The tracker therefore remembers
/// each vanished boot for two windows.
#[derive(Debug, Default)]
pub(super) struct DepartureTracker {
    vanished: Vec<VanishedBoot>,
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
    }

    /// Announces and saves the departures that are due.
    pub(super) fn announce_due(
        &mut self,
        now: Nanos,
        view: &View,
        local: &LocalNode,
        persistence: &PersistenceState,
    ) {
        while let Some(due) = self.next_due(now) {
            // Another member may have announced this departure already. But a boot can vanish, rejoin and vanish again.
            // A departure from the first time has an old cutoff, and must be replaced.
            let vanished_at_ms = local.clock.unix_millis(due.vanished_at);
            let known = persistence.recovery.departure_of(due.boot);
            let is_announced = known.is_some_and(|it| it.saved_before_ms > vanished_at_ms);
            // A node that is joining, leaving or in the minority of a partition cannot speak for the cluster.
            let may_announce = view.phase() == Phase::Active && !local.degradation.is_minority();
            if may_announce && !is_announced {
                let departure = Departure {
                    boot: due.boot,
                    // Everything that the boot has saved until now is stale.
                    saved_before_ms: local.clock.unix_millis(now),
                    effective_at_ms: EFFECTIVE_AT_ONCE,
                    lost_with: self.crashed_boots_except(due.boot),
                };
                announce_and_save(now, vec![departure], persistence);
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
    // The cutoff is the time at which the cluster stopped. This node knows only when it stopped itself, and the other
    // members may have run a little longer.
    let saved_before_ms = former
        .stopped_at_ms
        .saturating_add(CRASH_WINDOW.ceil_millis());
    let departure = |boot, effective_at_ms| Departure {
        boot,
        saved_before_ms,
        effective_at_ms,
        // The cluster never received the copies that the missing members held, so no restarted node may rely on them.
        // A missing boot also appears in its own list. That is harmless, because a node looks up only its peers there.
        lost_with: missing.clone(),
    };
    let grace_ends_ms = local.clock.unix_millis(now.saturating_add(MISSING_TIMEOUT));
    let mut departures = Vec::new();
    for boot in &missing {
        departures.push(departure(*boot, grace_ends_ms));
    }
    departures.push(departure(former.previous_boot(), EFFECTIVE_AT_ONCE));
    announce_and_save(now, departures, persistence);
}

fn announce_and_save(now: Nanos, departures: Vec<Departure>, persistence: &PersistenceState) {
    persistence.recovery.announce_departures(departures);
    persistence.save_departures(now);
}
