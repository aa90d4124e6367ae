//! The *position* of a charge in a bucket: one `u64` that the caller keeps and presents to have the charge refunded.
//!
//! | Bits | Content | What it tells a refund |
//! | --- | --- | --- |
//! | High 8 | The charge's time slice, modulo 256 | Which of the bucket's per-slice counts has it |
//! | Low 56 | The sum of all charges up to and including this one | How much was charged later |

/// The sum wraps, which is harmless unless 2^56 units are charged between a charge and its refund.
const SUM_BITS: u32 = 56;
const SUM_MASK: u64 = (1 << SUM_BITS) - 1;
/// The number of slices after which the slice numbers in positions repeat.
pub(super) const SLICE_PERIOD: u64 = 1 << (u64::BITS - SUM_BITS);

pub(super) const fn encode(slice: u64, charge_sum: u64) -> u64 {
    slice.unbounded_shl(SUM_BITS) | (charge_sum & SUM_MASK)
}

/// The units charged after the charge at `position`, given the current sum of all charges.
pub(super) const fn charged_after(position: u64, charge_sum: u64) -> u64 {
    // The slice affects only the high bits of the difference, which the mask removes.
    charge_sum.wrapping_sub(position) & SUM_MASK
}

/// The full slice number of `position`: the most recent match up to `current_slice`. `None` if no slice so far matches.
pub(super) const fn slice(position: u64, current_slice: u64) -> Option<u64> {
    let slices_ago = current_slice.wrapping_sub(position.unbounded_shr(SUM_BITS));
    current_slice.checked_sub(slices_ago % SLICE_PERIOD)
}
