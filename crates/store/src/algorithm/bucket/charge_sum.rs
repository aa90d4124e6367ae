//! Tells a refund how many units a bucket was charged after the charge that it refunds.
//!
//! The *charge sum* is a running sum of the units that any node has charged to a bucket. It is stored in the bucket's
//! `words`. Each charge on this node returns a [`Position`], which holds the sum just after that charge. If a refund
//! presents a position of 1,010 and the sum is now 1,015, then 5 units were charged later.
//!
//! An idle bucket is dropped, and the key's next charge creates a new one, so a position may come from an old bucket.
//! To keep their positions apart, a sum does not start at zero. Its *seed* is the clock's reading in nanoseconds. The
//! clock advances faster than units are charged, so a new seed is above all old positions:
//!
//! | Clock | Event | Sum and position |
//! | --- | --- | --- |
//! | 1,000 | The first charge, of 10 units | 1,010 |
//! | 5,000 | The bucket has been dropped. The first charge of a new bucket, of 3 units | 5,003 |
//!
//! Invariant: a bucket's own positions lie between the time of this node's first write to it and the current sum, here
//! between 5,000 and 5,003. So 1,010 is recognised as old.

use tollgate_limit::Nanos;

use super::layout;

/// The sum in a position wraps, which is harmless unless 2^56 units are charged between a charge and its refund.
const SUM_BITS: u32 = 56;
const SUM_MASK: u64 = (1 << SUM_BITS) - 1;
/// The number of slices after which the slice numbers in positions repeat.
pub(super) const SLICE_PERIOD: u64 = 1 << (u64::BITS - SUM_BITS);

/// The number that a caller keeps to have its charge refunded.
///
/// The low 56 bits hold the charge sum. The high 8 bits hold the charge's slice of time, modulo 256, by which the
/// refund finds the charge in the bucket's history of recent charges.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position(pub(crate) u64);

impl Position {
    pub(super) const fn new(slice: u64, charge_sum: u64) -> Self {
        Self(slice.unbounded_shl(SUM_BITS) | (charge_sum & SUM_MASK))
    }

    /// The full slice number: the most recent match up to `current_slice`. `None` if no slice so far matches.
    pub(super) const fn slice(self, current_slice: u64) -> Option<u64> {
        let slices_ago = current_slice.wrapping_sub(self.0.unbounded_shr(SUM_BITS));
        current_slice.checked_sub(slices_ago % SLICE_PERIOD)
    }

    /// The units charged after this position. For a position from an old bucket, or an invalid one beyond the sum, the
    /// result is too high. That is safe, because it makes the refund smaller.
    pub(super) fn charged_later(self, words: &[u64]) -> u64 {
        // The slice affects only the high bits of the difference, which the mask removes.
        layout::charge_sum_of(words).wrapping_sub(self.0) & SUM_MASK
    }

    /// Whether the position lies in the range that the invariant gives.
    pub(super) fn is_from_this_bucket(self, words: &[u64]) -> bool {
        let first_write = layout::progress_of(words).started_at.as_nanos();
        // Positions wrap, so compare how far each of the two lies below the sum.
        let since_first_write = layout::charge_sum_of(words).wrapping_sub(first_write);
        first_write > 0 && self.charged_later(words) <= since_first_write
    }
}

/// Adds a charge of any node, and returns the new sum.
pub(super) fn add(words: &mut [u64], now: Nanos, units: u64) -> u64 {
    seed_if_unset(words, now);
    let sum = layout::charge_sum_of(words).wrapping_add(units);
    layout::set_charge_sum(words, sum);
    sum
}

/// Takes out the newest charge after its full refund, so that it no longer counts as a later charge for older ones.
pub(super) fn remove_newest(words: &mut [u64], units: u64) {
    layout::set_charge_sum(words, layout::charge_sum_of(words).wrapping_sub(units));
}

/// Records `now` as the time of this node's first write, unless it has written before. Each of this node's charges and
/// refunds calls this.
pub(super) fn record_first_write(words: &mut [u64], now: Nanos) {
    let mut progress = layout::progress_of(words);
    if progress.started_at == Nanos::ZERO {
        progress.started_at = now;
        layout::set_progress(words, progress);
        // Another node's charge may have seeded the sum long ago. The invariant needs a sum of at least `now`.
        layout::set_charge_sum(words, layout::charge_sum_of(words).max(now.as_nanos()));
    }
}

/// Seeds a bucket that this node takes over from another. The bucket keeps that node's time of `first_write`, which is
/// on another clock, and so may be later than `now`.
pub(super) fn seed_inherited(words: &mut [u64], now: Nanos, first_write: Nanos) {
    seed_if_unset(words, now.max(first_write));
}

fn seed_if_unset(words: &mut [u64], seed: Nanos) {
    if layout::charge_sum_of(words) == 0 {
        layout::set_charge_sum(words, seed.as_nanos());
    }
}
