//! Reads and writes the fields of a bucket, which is stored and replicated as `u64` words.
//!
//! | Word | Field | Used by |
//! | --- | --- | --- |
//! | 0, 1 | The level at the last write, as 128 bits | Checks |
//! | 2, 3 | The [`Tier`] at the last write: the limit (drain rate) and the capacity | Checks |
//! | 4 | The [charge sum](super::charge_sum): a running sum of all charges | Refunds, to measure later charges |
//! | 5 to 7 | This node's [`Progress`]: what it has charged and refunded | Merges, to tell new charges from old |
//! | 8 to 17 | The [`history`]: the units charged in each recent time slice | Refunds, to avoid erasing later charges |
//!
//! The level is in [`Parts`], which are fractions of a unit. A unit has as many parts as the window has nanoseconds. A
//! bucket that does not exist has no words, and missing words read as zero.

use tollgate_limit::{Nanos, Window};

use super::{
    history,
    params::{Parts, Tier},
};

const LEVEL_HIGH: usize = 0;
const LEVEL_LOW: usize = 1;
const LIMIT: usize = 2;
const CAPACITY: usize = 3;
const CHARGE_SUM: usize = 4;
const OWN_CHARGED: usize = 5;
const OWN_STARTED_AT: usize = 6;
const OWN_REFUNDED: usize = 7;
/// The number of words before the history.
pub(super) const HEADER_WORDS: usize = 8;
pub(crate) const WORDS: usize = HEADER_WORDS + history::WORDS;

/// Refunds are counted in `1 / REFUND_SCALE` of a unit, rounded down, so a replica may miss that fraction of a refund.
const REFUND_SCALE: u128 = 1024;

/// How much one node has charged to a bucket and refunded from it. Both counts only grow, and wrap on overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// The time of the node's first charge or refund; zero before that. A dropped and recreated bucket starts anew.
    pub(super) started_at: Nanos,
    /// In units. Refunds do not reduce it.
    pub(super) charged: u64,
    /// In `1 / REFUND_SCALE` of a unit. It counts the refunds that the node made, whichever node made the charge.
    pub(super) refunded: u64,
}

pub(super) fn level_of(words: &[u64]) -> Parts {
    let high = u128::from(read(words, LEVEL_HIGH));
    Parts(high.unbounded_shl(u64::BITS) | u128::from(read(words, LEVEL_LOW)))
}

pub(super) fn set_level(words: &mut [u64], Parts(level): Parts) {
    let (high, low) = (level >> u64::BITS, level & u128::from(u64::MAX));
    write(words, LEVEL_HIGH, u64::try_from(high).unwrap_or(u64::MAX));
    write(words, LEVEL_LOW, u64::try_from(low).unwrap_or(u64::MAX));
}

/// The limit at the bucket's last write.
pub(crate) fn limit_of(words: &[u64]) -> u64 {
    read(words, LIMIT)
}

/// The capacity at the bucket's last write.
pub(crate) fn capacity_of(words: &[u64]) -> u64 {
    read(words, CAPACITY)
}

pub(super) fn tier_of(words: &[u64]) -> Tier {
    Tier {
        limit: limit_of(words),
        capacity: capacity_of(words),
    }
}

pub(super) fn set_tier(words: &mut [u64], tier: Tier) {
    write(words, LIMIT, tier.limit);
    write(words, CAPACITY, tier.capacity);
}

pub(super) fn charge_sum_of(words: &[u64]) -> u64 {
    read(words, CHARGE_SUM)
}

pub(super) fn set_charge_sum(words: &mut [u64], sum: u64) {
    write(words, CHARGE_SUM, sum);
}

pub(super) fn progress_of(words: &[u64]) -> Progress {
    Progress {
        started_at: Nanos::new(read(words, OWN_STARTED_AT)),
        charged: read(words, OWN_CHARGED),
        refunded: read(words, OWN_REFUNDED),
    }
}

pub(super) fn set_progress(words: &mut [u64], progress: Progress) {
    write(words, OWN_STARTED_AT, progress.started_at.as_nanos());
    write(words, OWN_CHARGED, progress.charged);
    write(words, OWN_REFUNDED, progress.refunded);
}

pub(super) fn record_own_charge(words: &mut [u64], units: u64) {
    wrapping_add(words, OWN_CHARGED, units);
}

/// Adds a refund to this node's progress. `window` is needed to convert from parts to units.
pub(super) fn record_own_refund(words: &mut [u64], refund: Parts, window: Window) {
    let scaled = Parts(refund.0.saturating_mul(REFUND_SCALE)).floor_units(window);
    wrapping_add(words, OWN_REFUNDED, scaled);
}

/// Converts an amount in the scale of [`Progress::refunded`] back to parts.
pub(super) fn scaled_refunds_to_parts(scaled: u128, window: Window) -> Parts {
    let Parts(one_unit) = Parts::from_units(1, window);
    Parts(one_unit.saturating_mul(scaled) / REFUND_SCALE)
}

pub(super) fn history_of(words: &[u64]) -> &[u64] {
    words.get(HEADER_WORDS..WORDS).unwrap_or_default()
}

pub(super) fn history_mut(words: &mut [u64]) -> &mut [u64] {
    words.get_mut(HEADER_WORDS..WORDS).unwrap_or_default()
}

fn read(words: &[u64], index: usize) -> u64 {
    words.get(index).copied().unwrap_or(0)
}

fn write(words: &mut [u64], index: usize, value: u64) {
    if let Some(word) = words.get_mut(index) {
        *word = value;
    }
}

fn wrapping_add(words: &mut [u64], index: usize, amount: u64) {
    write(words, index, read(words, index).wrapping_add(amount));
}
