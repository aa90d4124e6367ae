//! Token and leaky buckets. The *level* is the used capacity: it rises with each charge and drains at `limit / window`.
//!
//! The token bucket admits while the level stays within its capacity. The leaky bucket also delays each request until
//! the level below it has drained. These are the two forms of the generic cell rate algorithm (ITU-T I.371).
//!
//! *Tiers* (a limit's values for different callers) can share a bucket. The *ceiling* is their largest capacity, and
//! a level above it is *debt*. A *writer* is a node that charges the bucket.
//!
//! Draining whole units would need rounding, so the level is measured in *parts*. A unit has as many parts as the
//! window has nanoseconds. At 5 per second, a unit is 10^9 parts, and exactly 5 parts drain per nanosecond.
//!
//! A bucket's state is a slice of `u64` words:
//!
//! | Word | Content |
//! | --- | --- |
//! | 0, 1 | The level at the last write, as 128 bits |
//! | 2, 3 | The limit and capacity at the last write |
//! | 4 | The running sum of all writers' charges, from which a refund learns how much was charged later |
//! | 5 to 7 | This writer's running totals for [`merge`]: charged, start time, refunded |
//! | 8 to 17 | The [`history`]: the units charged in each recent time slice |
//!
//! Invariants:
//! - The state records usage, not the remaining capacity. If the limit is edited, the new rate applies to all the time
//!   since the last charge. A lowered ceiling clamps the level, but debt is preserved.
//! - A caller gains nothing by switching to another tier and back. After a downgrade, the larger tier's usage stops
//!   counting beyond the smaller capacity within a window. See [`tier_switch`].
//! - A refund leaves the level where it would be without the charge, or higher if that cannot be determined.
//!   It never removes a later charge, so unrefunded admissions stay within the limit.

mod history;
pub(crate) mod merge;
mod position;
mod tier_switch;

use self::tier_switch::TierSwitch;
use crate::{
    algorithm::admission,
    units::{Cost, Nanos, Window},
};

pub(crate) const WORDS: usize = history::END;
const LIMIT: usize = 2;
const CAPACITY: usize = 3;
/// The index of the running sum of charges. A charge's [`position`] holds the sum just after that charge.
///
/// The sum's initial value is not zero but the clock's reading in nanoseconds. Charges average less than a unit per
/// nanosecond, so a recreated counter starts above every position that its predecessor issued.
const CUMULATIVE: usize = 4;
/// The index of the units that this writer has charged. Refunds do not reduce them.
const CHARGED: usize = 5;
/// The index of the time at which this writer's totals started. It changes if the counter is dropped and recreated.
const STARTED_AT: usize = 6;
/// The index of the amount that this writer has refunded, of any writer's charges.
const REFUNDED: usize = 7;
/// Refund totals are in `1 / REFUND_SCALE` of a unit, rounded down, so a replica may miss that fraction of a refund.
const REFUND_SCALE: u64 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BucketParams {
    /// Units that drain per window.
    pub(crate) limit: u64,
    pub(crate) window: Window,
    pub(crate) capacity: u64,
    /// The most that the bucket may hold; see [`Rule::ceiling`](crate::Rule::ceiling).
    pub(crate) ceiling: u64,
}

impl BucketParams {
    /// The parameters for an adjustment (a refund or an extra charge after the check). These are the stored ones,
    /// because the adjustment carries the check's rule, which may be outdated.
    pub(crate) fn as_stored(self, words: &[u64], stored_ceiling: u64) -> Self {
        Self {
            limit: limit_of(words),
            capacity: capacity_of(words),
            ceiling: self.ceiling.max(stored_ceiling),
            ..self
        }
    }

    fn units_to_parts(&self, units: u64) -> u128 {
        parts_per_unit(self.window).saturating_mul(u128::from(units))
    }

    fn parts_to_units(&self, parts: u128) -> u64 {
        parts_to_units(parts, self.window)
    }

    fn drained(&self, time: Nanos) -> u128 {
        u128::from(self.limit).saturating_mul(u128::from(time.as_nanos()))
    }

    /// The time for `parts` to drain, rounded up; [`Nanos::MAX`] if the limit is zero.
    fn time_to_drain(&self, parts: u128) -> Nanos {
        if parts == 0 {
            return Nanos::ZERO;
        }
        match self.limit {
            0 => Nanos::MAX,
            limit => {
                let nanos = parts.div_ceil(u128::from(limit));
                Nanos::new(u64::try_from(nanos).unwrap_or(u64::MAX))
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketUsage {
    params: BucketParams,
    /// In parts.
    level: u128,
    /// The time of the last charge.
    latest: Nanos,
    /// How far the clock has gone back since `latest`. Nothing drains until it catches up, so every wait includes this.
    clock_regression: Nanos,
    /// Set if the reader's tier differs from the one that last charged the bucket.
    switch: Option<TierSwitch>,
}

impl BucketUsage {
    /// Reads a bucket that was last charged at `latest`, under `stored_ceiling`.
    pub(crate) fn at(
        params: BucketParams,
        words: &[u64],
        (stored_ceiling, latest): (u64, Nanos),
        now: Nanos,
    ) -> Self {
        let mut stored = level_of(words);
        if params.ceiling < stored_ceiling {
            // A lowered ceiling clamps the level, but debt above the old ceiling is preserved.
            let debt = stored.saturating_sub(params.units_to_parts(stored_ceiling));
            stored = stored.min(params.units_to_parts(params.ceiling).saturating_add(debt));
        }
        let elapsed = now.saturating_sub(latest);
        let switch = TierSwitch::of(&params, words, stored_ceiling, (stored, elapsed));
        Self {
            params,
            level: match &switch {
                Some(switch) => switch.level(),
                None => stored.saturating_sub(params.drained(elapsed)),
            },
            latest,
            clock_regression: latest.saturating_sub(now),
            switch,
        }
    }

    /// The usage just after a charge of `units`.
    pub(crate) fn after_charge(&self, units: u64) -> Self {
        Self {
            level: self.level.saturating_add(self.params.units_to_parts(units)),
            switch: None,
            ..*self
        }
    }

    /// Handles a write of `units` by a *paced* tier: a small one that sees only part of the level, and derives that
    /// part from the time of the last write (see [`tier_switch`]). Returns the larger tier's usage, and the earlier
    /// time at which to record the write so that the paced tier sees exactly `units` more. Returns `None` for any other
    /// tier.
    pub(crate) fn backdated(&self, now: Nanos, units: u64) -> Option<(Self, Nanos)> {
        let switch = self.switch.as_ref()?;
        let (params, level) = switch.unseen_level()?;
        // The reader's level is its capacity plus one window's drain, minus the drain since the last write.
        let at_write = self.params.capacity.saturating_add(self.params.limit);
        let drained =
            (self.params.units_to_parts(at_write)).saturating_sub(self.after_charge(units).level);
        let at = now.saturating_sub(self.params.time_to_drain(drained));
        let at = at.max(self.latest);
        let usage = Self {
            params,
            level: level.saturating_add(params.drained(now.saturating_sub(at))),
            switch: None,
            ..*self
        };
        Some((usage, at))
    }

    /// The time for the level plus `pending` to drain.
    pub(crate) fn backlog(&self, pending: Cost) -> Nanos {
        let pending = self.params.units_to_parts(pending.units());
        let backlog = self.level.saturating_add(pending);
        self.params
            .time_to_drain(backlog)
            .saturating_add(self.clock_regression)
    }

    fn wait_until_parts(&self, parts: u128) -> Nanos {
        let surplus = self.level.saturating_sub(parts);
        if surplus == 0 {
            return Nanos::ZERO;
        }
        let wait = match &self.switch {
            Some(switch) => switch.wait_until(parts),
            None => self.params.time_to_drain(surplus),
        };
        wait.saturating_add(self.clock_regression)
    }
}

impl admission::Usage for BucketUsage {
    fn used(&self) -> u64 {
        self.params.parts_to_units(self.level)
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        self.wait_until_parts(self.params.units_to_parts(room))
    }

    fn wait_until_empty(&self) -> Nanos {
        self.wait_until_parts(0)
    }
}

/// Adds `units` without checking the limit. Returns the charge's position, for [`refund_at`].
pub(crate) fn charge(words: &mut [u64], usage: &BucketUsage, now: Nanos, units: u64) -> u64 {
    let level = usage.after_charge(units).level;
    let slice = history::charge(words, usage, now, units);
    write_level(words, usage, level);
    record_charged(words, now, units);
    position::encode(slice, add_cumulative(words, now, units))
}

fn record_charged(words: &mut [u64], now: Nanos, units: u64) {
    if let Some([cumulative, charged, started_at]) = words.get_mut(CUMULATIVE..=STARTED_AT) {
        start_totals((cumulative, started_at), now);
        *charged = charged.wrapping_add(units);
    }
}

fn record_refunded(words: &mut [u64], now: Nanos, params: &BucketParams, parts: u128) {
    if let Some([cumulative, _, started_at, refunded]) = words.get_mut(CUMULATIVE..=REFUNDED) {
        start_totals((cumulative, started_at), now);
        let scaled = parts.saturating_mul(u128::from(REFUND_SCALE));
        let scaled = scaled
            .checked_div(parts_per_unit(params.window))
            .unwrap_or(0);
        *refunded = refunded.wrapping_add(u64::try_from(scaled).unwrap_or(u64::MAX));
    }
}

/// Starts this writer's totals on its first charge or refund. Also raises the running sum of charges, which a merge may
/// have started already, above the positions of an earlier counter of this key.
fn start_totals((cumulative, started_at): (&mut u64, &mut u64), now: Nanos) {
    if *started_at == 0 {
        *started_at = now.as_nanos();
        *cumulative = (*cumulative).max(*started_at);
    }
}

/// Adds `units` to the running sum of charges, and returns the new sum.
fn add_cumulative(words: &mut [u64], now: Nanos, units: u64) -> u64 {
    let Some(cumulative) = words.get_mut(CUMULATIVE) else {
        return 0;
    };
    if *cumulative == 0 {
        *cumulative = now.as_nanos();
    }
    *cumulative = cumulative.wrapping_add(units);
    *cumulative
}

/// Refunds what the charge at `position`, at most `age` old, still adds to the level. Returns whether the level fell.
///
/// There are three lower bounds on that contribution, and the largest is refunded:
/// - the level minus all later charges, because older charges drain first;
/// - the cost minus what can have drained in `age`;
/// - the level minus what the unrefunded later charges alone would have produced (the *floor*, from [`history`]).
///
/// Say 1 unit drains per second, and the bucket is charged 10 at 0 s and 5 at 2 s. At 12 s its level is 3, and the 10
/// are refunded. The first two bounds are 0. The 5 alone would have drained by now, so the floor is 0 and all 3 are
/// refunded.
pub(crate) fn refund_at(
    words: &mut [u64],
    usage: &BucketUsage,
    now: Nanos,
    (position, age, cost): (u64, Nanos, Cost),
) -> bool {
    let cumulative = word(words, CUMULATIVE);
    let started_at = word(words, STARTED_AT);
    // An invalid position, beyond the running sum, wraps to a huge difference, so the first bound is zero.
    let charged_after = position::charged_after(position, cumulative);
    let later_charges = usage.params.units_to_parts(charged_after);
    let requested = usage.params.units_to_parts(cost.units());
    let mut refundable = usage.level.saturating_sub(later_charges);
    // The running sum started at the value `started_at`. A lower position is from an earlier counter of this key.
    let charged_to_this_counter = cumulative.wrapping_sub(started_at);
    let is_from_this_counter = started_at > 0 && charged_after <= charged_to_this_counter;
    if is_from_this_counter {
        refundable = refundable.max(requested.saturating_sub(usage.params.drained(age)));
        if let Some(floor) = history::remove_by_position(words, usage, now, (position, age, cost)) {
            refundable = refundable.max(usage.level.saturating_sub(floor));
        }
    }
    if charged_after == 0
        && requested <= refundable
        && let Some(cumulative) = words.get_mut(CUMULATIVE)
    {
        // Undo the newest charge completely, so that it does not count as a later charge for older ones.
        *cumulative = cumulative.wrapping_sub(cost.units());
    }
    lower_level(words, usage, now, requested.min(refundable))
}

/// Like [`refund_at`], for a charge known only by its maximum `age`, so the first bound is unavailable.
pub(crate) fn refund(
    words: &mut [u64],
    usage: &BucketUsage,
    now: Nanos,
    (cost, age): (Cost, Nanos),
) -> bool {
    let requested = usage.params.units_to_parts(cost.units());
    let mut refundable = requested.saturating_sub(usage.params.drained(age));
    if refundable < requested
        && let Some(floor) = history::remove_by_age(words, usage, now, (cost, age))
    {
        refundable = refundable.max(usage.level.saturating_sub(floor));
    }
    lower_level(words, usage, now, requested.min(refundable))
}

/// The capacity at the bucket's last write.
pub(crate) fn capacity_of(words: &[u64]) -> u64 {
    word(words, CAPACITY)
}

/// The limit at the bucket's last write.
pub(crate) fn limit_of(words: &[u64]) -> u64 {
    word(words, LIMIT)
}

/// Lowers the level by up to `parts` and records the refund. Returns whether the level changed.
fn lower_level(words: &mut [u64], usage: &BucketUsage, now: Nanos, parts: u128) -> bool {
    let level = usage.level.saturating_sub(parts);
    if level == usage.level {
        return false;
    }
    let taken = usage.level.saturating_sub(level);
    let instants = (usage.latest, now.max(usage.latest));
    // The caller sets `latest` to `now`, so advance the history's slices too, by recording zero units.
    history::record(words, usage.params.window, instants, 0);
    write_level(words, usage, level);
    record_refunded(words, now, &usage.params, taken);
    true
}

fn write_level(words: &mut [u64], usage: &BucketUsage, parts: u128) {
    set_level(words, parts);
    set_params(words, usage.params.limit, usage.params.capacity);
}

fn word(words: &[u64], index: usize) -> u64 {
    words.get(index).copied().unwrap_or(0)
}

fn level_of(words: &[u64]) -> u128 {
    u128::from(word(words, 0)).unbounded_shl(u64::BITS) | u128::from(word(words, 1))
}

fn set_level(words: &mut [u64], parts: u128) {
    if let [high, low, ..] = words {
        *high = u64::try_from(parts >> u64::BITS).unwrap_or(u64::MAX);
        *low = u64::try_from(parts & u128::from(u64::MAX)).unwrap_or(u64::MAX);
    }
}

fn set_params(words: &mut [u64], limit: u64, capacity: u64) {
    if let Some(params) = words.get_mut(LIMIT..=CAPACITY) {
        params.copy_from_slice(&[limit, capacity]);
    }
}

fn parts_per_unit(window: Window) -> u128 {
    u128::from(window.span().as_nanos()).max(1)
}

/// Rounds up.
fn parts_to_units(parts: u128, window: Window) -> u64 {
    u64::try_from(parts.div_ceil(parts_per_unit(window))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
