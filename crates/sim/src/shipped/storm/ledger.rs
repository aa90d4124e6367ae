//! The bounds of one counter of the `storm` profile: its exact count, and the units that faults have put in doubt.

use std::{collections::VecDeque, mem, time::Duration};

use crate::{DOUBT_SPAN, Network};

/// An owner or a standby has saved a charge after this long.
const SAVED_WITHIN: Duration = Duration::from_secs(2);

/// The units since the key's last reset.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    pub(super) opening: u64,
    /// Admitted since the opening, and not given back.
    pub(super) admitted: u64,
    pub(super) lost_responses: u64,
    /// Refunds that were pending or failed, or that a crash followed before the cluster was calm again.
    pub(super) lost_refunds: u64,
    /// The other refunds since the cluster was last calm. A node that is cut off may not have heard of them.
    pub(super) unsaved_refunds: u64,
    /// All refunds. One whose charge is lost takes another unit.
    pub(super) refunds: u64,
    /// Refunds that may have been applied twice.
    pub(super) repeated_refunds: u64,
    /// Units that a crash found only in memory, or another fault in a fallback.
    pub(super) lost_units: u64,
    /// What fallbacks have admitted in the latest fault. The next one can strike before the owner has those units.
    pub(super) fallback_units: u64,
    /// The permits since the last calm. They are not saved, and may have no replica.
    pub(super) new_permits: u64,
    /// The time and the units of the latest other charges.
    recent: VecDeque<(Duration, u64)>,
    /// Late checks that a break in the near future could still put in doubt.
    late: VecDeque<LateCheck>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LateCheck {
    pub(super) asked: Duration,
    pub(super) answered: Duration,
    /// What its lost responses would have added.
    pub(super) units: u64,
}

impl Ledger {
    pub(super) const fn exact(&self) -> u64 {
        self.opening + self.admitted
    }

    pub(super) fn most(&self) -> u64 {
        let late: u64 = self.late.iter().map(|it| it.units).sum();
        self.exact() + self.lost_responses + late + self.lost_refunds + self.unsaved_refunds
    }

    pub(super) const fn least(&self) -> u64 {
        self.exact()
            .saturating_sub(self.lost_units + self.repeated_refunds)
    }

    pub(super) fn add_saved_soon(&mut self, at: Duration, units: u64) {
        self.recent.push_back((at, units));
    }

    pub(super) fn add_late(&mut self, check: LateCheck) {
        self.late.push_back(check);
    }

    /// Call this at a time until which no node has crashed unnoticed.
    pub(super) fn advance(&mut self, network: &Network) {
        let now = network.now();
        self.recent.retain(|(at, _)| *at + SAVED_WITHIN > now);
        while let Some(check) = self.late.pop_front_if(|it| it.answered + DOUBT_SPAN < now) {
            if network.is_in_doubt(check.asked, check.answered) {
                self.lost_responses += check.units;
            }
        }
    }

    pub(super) fn handle_fault(&mut self) {
        self.lost_units += mem::take(&mut self.fallback_units);
    }

    pub(super) fn handle_loss_of_all(&mut self) {
        self.admitted += mem::take(&mut self.opening);
        self.lost_units = self.admitted;
    }

    pub(super) fn handle_crash(&mut self) {
        let recent: u64 = self.recent.drain(..).map(|(_, units)| units).sum();
        self.lost_units += recent + mem::take(&mut self.new_permits);
        self.lost_refunds += mem::take(&mut self.unsaved_refunds);
    }

    pub(super) const fn handle_calm(&mut self) {
        self.unsaved_refunds = 0;
        self.fallback_units = 0;
        self.new_permits = 0;
    }
}
