//! An integral controller that holds utilisation at its target. It has no clock or timer.
//!
//! The shedding level runs from 0 to 3: at 1.25, all of the lowest class and a quarter of the next
//! are shed. It moves in proportion to the distance from the target. There is no dead band, so it
//! returns to 0 under any load below the target.

use tokio::time::Instant;

use super::config::{Priority, ShedConfig};

const CLASSES: usize = Priority::Critical as usize + 1;
/// Shedding stops where the critical class begins.
const MAX_LEVEL: f64 = Priority::Critical as u8 as f64;
/// The time constant of the utilisation average, in ramps.
const SMOOTHING: f64 = 0.01;
/// The longest integration step, in ramps.
const MAX_STEP: f64 = 0.002;
/// The longest gap that is integrated, in ramps. It bounds one update to 1,000 steps.
const MAX_GAP: f64 = 2.0;

#[derive(Debug)]
pub(super) struct Controller {
    config: ShedConfig,
    updated: Instant,
    in_flight: u32,
    utilisation: f64,
    level: f64,
    classes: [ClassStatistics; CLASSES],
    /// The fraction of a request that each class has yet to shed. It spreads shedding evenly.
    debts: [f64; CLASSES],
}

impl Controller {
    pub(super) fn new(config: ShedConfig, now: Instant) -> Self {
        Self {
            config,
            updated: now,
            in_flight: 0,
            utilisation: 0.0,
            level: 0.0,
            classes: Default::default(),
            debts: [0.0; CLASSES],
        }
    }

    /// Decides a request. An admitted one is in flight until [`Self::finish`].
    pub(super) fn admit(&mut self, now: Instant, priority: Priority) -> bool {
        self.advance(now);
        let share = (self.level - f64::from(priority as u8)).min(1.0);
        let class = &mut self.classes[priority as usize];
        let debt = &mut self.debts[priority as usize];
        *debt = if share > 0.0 { *debt + share } else { 0.0 };
        if *debt >= 1.0 {
            *debt -= 1.0;
            class.shed += 1;
            return false;
        }
        class.admitted += 1;
        self.in_flight += 1;
        true
    }

    pub(super) fn finish(&mut self, now: Instant) {
        self.advance(now);
        self.in_flight -= 1;
    }

    pub(super) fn statistics(&mut self, now: Instant) -> ShedStatistics {
        self.advance(now);
        ShedStatistics {
            in_flight: self.in_flight,
            utilisation: self.utilisation,
            level: self.level,
            classes: self.classes,
        }
    }

    /// Integrates the time since the last event, during which `in_flight` was constant.
    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.updated);
        self.updated = now;
        let busy = (f64::from(self.in_flight) / f64::from(self.config.workers)).min(1.0);
        let target = self.config.target_utilisation;
        // Both an idle and a saturated service move the level at full speed.
        let full_speed_error = target.min(1.0 - target);
        let mut ramps = elapsed.div_duration_f64(self.config.ramp).min(MAX_GAP);
        while ramps > 0.0 {
            let step = ramps.min(MAX_STEP);
            ramps -= step;
            self.utilisation += (busy - self.utilisation) * step / SMOOTHING;
            let speed = ((self.utilisation - target) / full_speed_error).clamp(-1.0, 1.0);
            self.level = (self.level + speed * step * MAX_LEVEL).clamp(0.0, MAX_LEVEL);
        }
    }
}

/// A snapshot of a load shedder. In shadow mode it describes what the shedder would do.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ShedStatistics {
    /// Admitted requests that are running or waiting for a worker.
    pub in_flight: u32,
    /// The moving average of the share of busy workers, 0 to 1.
    pub utilisation: f64,
    /// How many classes are shed, 0 to 3. At 1.25, all of `Low` and a quarter of `Normal` are shed.
    pub level: f64,
    classes: [ClassStatistics; CLASSES],
}

impl ShedStatistics {
    /// The totals of one class since the layer was created.
    #[must_use]
    pub const fn class(&self, priority: Priority) -> ClassStatistics {
        self.classes[priority as usize]
    }
}

/// The totals of one priority class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClassStatistics {
    /// Requests that were not selected for shedding.
    pub admitted: u64,
    /// Requests that got 503, or would have in shadow mode.
    pub shed: u64,
}
