//! Records whether callers do their part of a limit, such as taking its permits or waiting for its delay.
//!
//! Once a record is up to date, a check only reads it, so a flood causes no contention.

use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

use super::{Call, Limit};
use crate::{policy::spec::Counted, request::Attributes};

/// Misses are remembered for at least an hour after the last one, in ticks of ten minutes.
const MISSED_TICKS: u16 = 7;
/// A fulfilled duty is remembered for a week, because some work is rare.
const MET_TICKS: u16 = 7 * 24 * 6 + 1;

/// What a caller must do, beside checking, for a limit to work. Members exchange the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Take the permits of a concurrency limit.
    Acquire = 0,
    /// Report how a request ended to a limit that counts failures or refunds responses.
    Report = 1,
    /// Refund a success by its attributes, because a proxy's check leaves no receipt to report with. For a limit that
    /// refunds responses, every caller that is known not to refund misses this.
    Refund = 2,
    /// Send the attribute that holds the cost.
    SendCost = 3,
    /// Wait for a leaky bucket's delay.
    Wait = 4,
    /// Send the attribute that selects a tier.
    SendTier = 5,
    /// Refuse with the policy's statuses.
    UseStatuses = 7,
    /// Report the responses that a limit counts.
    ReportResponse = 8,
    /// Report a failure as one, and not as a success.
    ReportFailure = 9,
    /// Check the policy of a limit that counts failures or responses.
    CheckPolicy = 10,
}

impl Duty {
    pub const ALL: [Self; 10] = [
        Self::Acquire,
        Self::Report,
        Self::Refund,
        Self::SendCost,
        Self::Wait,
        Self::SendTier,
        Self::UseStatuses,
        Self::ReportResponse,
        Self::ReportFailure,
        Self::CheckPolicy,
    ];
    /// One more than the highest number.
    pub(super) const END: usize = 11;
    /// The most misses that a warning needs. A node counts no further.
    pub const MAX_MISSES: u16 = 100;
    /// The cost attribute that a proxy's check may lack, because the check has no body.
    pub const BODY_SIZE: &str = crate::request::BODY_SIZE;
}

/// How callers have treated one duty of one limit on this node.
#[derive(Debug, Default)]
pub struct DutyRecord {
    misses: AtomicU16,
    missed_ticks: AtomicU16,
    met_ticks: AtomicU16,
}

impl DutyRecord {
    pub fn record_miss(&self) {
        if self.misses() < Duty::MAX_MISSES {
            self.misses.fetch_add(1, Relaxed);
        }
        refresh(&self.missed_ticks, MISSED_TICKS);
    }

    pub fn record_met(&self) {
        refresh(&self.met_ticks, MET_TICKS);
    }

    #[must_use]
    pub fn misses(&self) -> u16 {
        self.misses.load(Relaxed)
    }

    #[must_use]
    pub fn is_met(&self) -> bool {
        self.met_ticks.load(Relaxed) > 0
    }
}

fn refresh(ticks: &AtomicU16, full: u16) {
    if ticks.load(Relaxed) != full {
        ticks.store(full, Relaxed);
    }
}

impl Limit {
    #[must_use]
    #[expect(
        clippy::as_conversions,
        clippy::indexing_slicing,
        reason = "each duty has a record"
    )]
    pub fn duty(&self, duty: Duty) -> &DutyRecord {
        &self.tally().duties[duty as usize]
    }

    /// Records a call that is about to charge this limit.
    #[inline]
    pub fn record_call(&self, call: Call) {
        if self.counted() == Counted::Failures || self.refunds_responses() {
            self.duty(Duty::Report).record_miss();
        } else if self.counts_responses() {
            self.duty(Duty::ReportResponse).record_miss();
        } else if call == Call::Acquire && self.is_concurrency() {
            self.duty(Duty::Acquire).record_met();
        }
    }

    /// Records a plain check that matches this concurrency limit, if it could have taken a permit.
    pub(super) fn record_skipped_permit(&self, attributes: &Attributes<'_>) {
        let record = self.duty(Duty::Acquire);
        let is_current = record.misses() >= Duty::MAX_MISSES
            && record.missed_ticks.load(Relaxed) == MISSED_TICKS;
        if !is_current
            && !record.is_met()
            && self.rule_of(attributes).is_some()
            && self.find_key(attributes).is_some()
        {
            record.record_miss();
        }
    }

    /// The attribute that selects its number, or else its cost.
    #[inline]
    #[must_use]
    pub fn selecting_attribute(&self) -> Option<&str> {
        self.tier_attribute().or_else(|| self.cost_tier_attribute())
    }

    /// Records whether a check has the attribute that selects its tier.
    #[inline]
    pub(super) fn record_tier(&self, attributes: &Attributes<'_>) {
        let record = self.duty(Duty::SendTier);
        if let Some(name) = self.selecting_attribute()
            && record.met_ticks.load(Relaxed) != MET_TICKS
        {
            match self.has_attribute(name, attributes) {
                true => record.record_met(),
                false => record.record_miss(),
            }
        }
    }

    /// Records the part of a check's cost that came from attributes. `None` means that the check skips the limit.
    pub(super) fn record_cost(&self, units: Option<u64>, attributes: &Attributes<'_>) {
        let record = self.duty(Duty::SendCost);
        if units.is_some_and(|units| units > 0) {
            record.record_met();
        } else if !record.is_met() {
            let is_miss = match self.charges_body_size() {
                true => !matches!(attributes.value("method"), Some("GET" | "HEAD" | "OPTIONS")),
                // Skipped checks have a warning of their own.
                false => units.is_some(),
            };
            if is_miss {
                record.record_miss();
            }
        }
    }

    #[must_use]
    pub fn charges_body_size(&self) -> bool {
        self.cost_attributes()
            .any(|name| name.eq_ignore_ascii_case(Duty::BODY_SIZE))
    }

    /// Starts again after a change of the limit. Its callers still acquire and report, but it may read other attributes.
    pub(super) fn reset_duties(&self) {
        for record in &self.tally().duties {
            record.misses.store(0, Relaxed);
        }
        for duty in [Duty::SendCost, Duty::SendTier, Duty::ReportResponse] {
            self.duty(duty).met_ticks.store(0, Relaxed);
        }
    }

    /// Lets one tick pass.
    pub(super) fn age_duties(&self) {
        // No check can miss this duty, so each tick does.
        self.duty(Duty::CheckPolicy).record_miss();
        for record in &self.tally().duties {
            if record.missed_ticks.load(Relaxed) == 1 {
                record.misses.store(0, Relaxed);
            }
            for ticks in [&record.missed_ticks, &record.met_ticks] {
                // Only this function lowers the value, so it cannot wrap.
                if ticks.load(Relaxed) > 0 {
                    ticks.fetch_sub(1, Relaxed);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Duty;
    use crate::{AlgorithmSpec, Amount, HashKey, Limit, LimitSpec, Nanos};

    #[test]
    fn a_miss_is_remembered_for_an_hour_and_a_fulfilled_duty_for_a_week() {
        let window = Nanos::from_millis(1_000);
        let algorithm = AlgorithmSpec::FixedWindow { window };
        let spec = LimitSpec::new("a", Amount::Fixed(1), algorithm);
        let limit = Limit::new("p", spec, &HashKey::new([1; 16])).unwrap();
        let record = limit.duty(Duty::Report);
        record.record_miss();
        record.record_met();
        for minutes in (0..8 * 24 * 60).step_by(10) {
            assert_eq!(record.misses() > 0, minutes <= 60);
            assert_eq!(record.is_met(), minutes <= 7 * 24 * 60);
            limit.age_matches();
        }
    }
}
