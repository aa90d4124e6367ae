//! Announces *departures*: records that the cluster has continued without some *boot* (one run of a node process).
//!
//! Say that A stops, and B takes over A's counters and resets one. If A restarted and restored that counter from its
//! disk, it would undo the reset. So B announces a [`Departure`] for A's boot, and saves it. When A restarts, it
//! receives the departure, and discards the saved counters of which B had a copy.
//!
//! A departure arises in two ways:
//!
//! - A running node sees a peer vanish from the member list: [`DepartureTracker`].
//! - A restarted node has finished its recovery, so the older logs are stale: [`announce_after_recovery`].

use tollgate_limit::Nanos;
use tollgate_wire::{
    identity::{BootId, Phase},
    replica::saved::Departure,
};

use super::survivors::{FormerCluster, MISSING_TIMEOUT};
use crate::{clock::Clock as _, owner::LocalNode, persistence_state::PersistenceState, view::View};

/// Members that crash within this time of each other count as lost together: neither is assumed to have taken over the
/// other's counters.
const CRASH_WINDOW: Nanos = Nanos::from_millis(10_000);
/// The [`Departure::effective_at_ms`] of a departure without a grace period.
const EFFECTIVE_AT_ONCE: u64 = 0;

/// Announces a departure for each peer that has been gone for [`CRASH_WINDOW`].
///
/// It waits that long in order to list the peers that crashed at about the same time. A boot that vanishes at 30 s gets
/// its departure at 40 s, which lists the crashes from 20 s to 40 s. So each boot is remembered for two windows.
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
    /// Notes the peers that have vanished since the `previous` view, and forgets those that are back.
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
            // A boot can vanish, rejoin and vanish again. Only a departure from after the latest time covers it.
            let vanished_at_ms = local.clock.unix_millis(due.vanished_at);
            let known = persistence.recovery.departure_of(due.boot);
            let is_announced = known.is_some_and(|it| it.saved_before_ms > vanished_at_ms);
            // A node that is inactive or in a minority cannot claim that the cluster has continued.
            let may_announce = view.phase() == Phase::Active && !local.degradation.is_minority();
            if may_announce && !is_announced {
                let departure = Departure {
                    boot: due.boot,
                    // It covers everything that the boot has saved until now.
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

/// Announces a departure for this node's previous boot, and for each former member that recovery did without.
///
/// Say that A, B and C stop together, and only A and B restart. If C returns a day later, its departure makes it
/// discard the counters that A and B held. That departure takes effect only after [`MISSING_TIMEOUT`], so a C that is
/// just slow can still restore them.
pub(super) fn announce_after_recovery(
    now: Nanos,
    former: &FormerCluster,
    local: &LocalNode,
    persistence: &PersistenceState,
) {
    let missing: Vec<BootId> = former.missing().map(|it| it.boot).collect();
    // The other members may have stopped a little later than this node.
    let saved_before_ms = former
        .stopped_at_ms
        .saturating_add(CRASH_WINDOW.ceil_millis());
    let departure = |boot, effective_at_ms| Departure {
        boot,
        saved_before_ms,
        effective_at_ms,
        // The missing members have passed on no counters, so they count as crashed together with each boot.
        lost_with: missing.clone(),
    };
    let grace_ends_ms = local.clock.unix_millis(now.saturating_add(MISSING_TIMEOUT));
    let mut departures = Vec::new();
    for boot in &missing {
        departures.push(departure(*boot, grace_ends_ms));
    }
    departures.push(departure(former.own_boot(), EFFECTIVE_AT_ONCE));
    announce_and_save(now, departures, persistence);
}

fn announce_and_save(now: Nanos, departures: Vec<Departure>, persistence: &PersistenceState) {
    persistence.recovery.announce_departures(departures);
    persistence.save_departures(now);
}
