//! Reads and writes the fields of a bucket, which is stored and replicated as `u64` words.
//!
//! | Word | Field | Used by |
//! | --- | --- | --- |
//! | 0, 1 | The level (used capacity) at the last write, as 128 bits | Checks |
//! | 2, 3 | The [`Tier`] at the last write: the limit (drain rate) and the capacity | Checks |
//! | 4 | The *charge sum*, described below | Refunds |
//! | 5 to 7 | This node's [`Progress`]: what it has charged and refunded | Merges, to tell new charges from old |
//! | 8 to 17 | The [`history`]: the units charged in each recent time slice | Refunds, to avoid erasing later charges |
//!
//! The level is in [`Parts`], which are fractions of a unit. A unit has as many parts as the window has nanoseconds. A
//! bucket that does not exist has no words, and missing words read as zero.
//!
//! # The charge sum
//!
//! The charge sum is a running sum. Every charge, by any node, advances it by the charged units. The caller keeps
//! the reading after its charge, say 1,010. If the sum is 1,015 when the caller asks for a refund, then 5 units were
//! charged later. Only such differences matter, so the sum may start at any number.
//!
//! An idle bucket is dropped, and the key's next charge creates a new bucket. A caller may still hold a reading from
//! the old bucket, and the new bucket must not mistake that for one of its own. So each bucket needs a starting number
//! above all readings of its predecessors. The clock, in nanoseconds, supplies that number, because it advances faster
//! than units are charged. The first charge from any node sets the sum to the clock. This node's own first write raises
//! the sum to the clock again, and stores that number, so that a refund can tell how far the sum has come since.

use super::{
    history,
    params::{Parts, Tier},
};
use crate::units::{Nanos, Window};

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
    /// When the counts started, or zero if they have not. They restart if the counter is dropped and recreated.
    pub(super) started_at: Nanos,
    /// In units. Refunds do not reduce it.
    pub(super) charged: u64,
    /// Of any node's charges, in `1 / REFUND_SCALE` of a unit.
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

/// Gives the charge sum its starting number, `now`, unless it has one.
pub(super) fn start_charge_sum(words: &mut [u64], now: Nanos) {
    if charge_sum_of(words) == 0 {
        write(words, CHARGE_SUM, now.as_nanos());
    }
}

/// Adds a charge to the charge sum, and returns the new sum. Starts the sum if needed, because another node's charge
/// can be merged in before this node has written anything.
pub(super) fn add_to_charge_sum(words: &mut [u64], now: Nanos, units: u64) -> u64 {
    start_charge_sum(words, now);
    wrapping_add(words, CHARGE_SUM, units);
    charge_sum_of(words)
}

/// Takes the newest charge out of the charge sum again, when that charge is refunded in full.
pub(super) fn subtract_from_charge_sum(words: &mut [u64], units: u64) {
    write(words, CHARGE_SUM, charge_sum_of(words).wrapping_sub(units));
}

/// An upper bound on the units that were charged since this node first wrote to the bucket; `None` if it never has. A
/// reading of the charge sum that lies further back than this comes from a predecessor of the bucket.
pub(super) fn charged_since_first_write(words: &[u64]) -> Option<u64> {
    // The start time is also the number to which the first write raised the sum.
    let initial_sum = read(words, OWN_STARTED_AT);
    (initial_sum > 0).then(|| charge_sum_of(words).wrapping_sub(initial_sum))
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

/// Adds a charge to this node's progress.
pub(super) fn record_own_charge(words: &mut [u64], now: Nanos, units: u64) {
    start_progress(words, now);
    wrapping_add(words, OWN_CHARGED, units);
}

/// Adds a refund to this node's progress. `window` is needed to convert from parts to units.
pub(super) fn record_own_refund(words: &mut [u64], now: Nanos, refund: Parts, window: Window) {
    start_progress(words, now);
    let count = Parts(refund.0.saturating_mul(REFUND_SCALE)).floor_units(window);
    wrapping_add(words, OWN_REFUNDED, count);
}

/// Converts an amount that was counted like [`Progress::refunded`] back to parts.
pub(super) fn refund_count_to_parts(count: u128, window: Window) -> Parts {
    let Parts(one_unit) = Parts::from_units(1, window);
    Parts(one_unit.saturating_mul(count) / REFUND_SCALE)
}

/// On this node's first charge or refund, records `now` as the start of its progress. Also raises the charge sum to at
/// least the same number, which [`charged_since_first_write`] relies on.
fn start_progress(words: &mut [u64], now: Nanos) {
    if read(words, OWN_STARTED_AT) == 0 {
        write(words, OWN_STARTED_AT, now.as_nanos());
        write(words, CHARGE_SUM, charge_sum_of(words).max(now.as_nanos()));
    }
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
