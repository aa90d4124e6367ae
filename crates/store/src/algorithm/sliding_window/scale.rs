//! Multiplies by a fraction, without overflow and with a chosen rounding.

use std::num::NonZeroU64;

#[derive(Clone, Copy)]
pub(super) enum Rounding {
    Up,
    Down,
}

/// `value · numerator / denominator`, exact, at most `u64::MAX`.
#[inline]
pub(super) fn scale(
    value: u64,
    numerator: u64,
    denominator: NonZeroU64,
    rounding: Rounding,
) -> u64 {
    if let Some(product) = value.checked_mul(numerator) {
        return match rounding {
            Rounding::Up => product.div_ceil(denominator.get()),
            Rounding::Down => product / denominator,
        };
    }
    let product = u128::from(value).saturating_mul(u128::from(numerator));
    let denominator = u128::from(denominator.get());
    let scaled = match rounding {
        Rounding::Up => product.div_ceil(denominator),
        Rounding::Down => product.checked_div(denominator).unwrap_or(u128::MAX),
    };
    u64::try_from(scaled).unwrap_or(u64::MAX)
}
