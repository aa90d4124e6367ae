//! Decides the *weight* of a sliding window's oldest slice: how many of its units count against the limit.
//!
//! A window counts its charges per slice of time, and the oldest slice lies partly outside the window.
//!
//! - With `hard` ([`OldestSlice::Full`]), the whole slice counts. No interval as long as the window exceeds the limit.
//! - Otherwise ([`OldestSlice::Weighted`]), the share inside the window counts, rounded up. For example, a 60 s window
//!   has slices of 10 s. At 64 s, 10 units charged in the slice from 0 s to 10 s weigh 6.

use std::num::NonZeroU64;

use crate::{algorithm::grid::Cursor, rule::OldestSlice, units::Nanos};

/// The weight of an oldest slice that holds `units`, at the time of `cursor`.
#[inline]
pub(super) fn weight(oldest: OldestSlice, units: u64, cursor: Cursor) -> u64 {
    match oldest {
        OldestSlice::Full => units,
        OldestSlice::Weighted => share_in_window(units, cursor),
    }
}

/// The oldest slice loses weight as it leaves the window. Returns how long it takes, from when a slice with `units`
/// becomes the oldest, until its weight is at most `room`. `None` if that happens only once it has left entirely.
#[inline]
pub(super) fn time_until_weight_fits(
    oldest: OldestSlice,
    units: u64,
    room: u64,
    cursor: Cursor,
) -> Option<Nanos> {
    if units <= room {
        return Some(Nanos::ZERO);
    }
    match oldest {
        OldestSlice::Full => None,
        // ceil(units · inside / width) <= room  ⇔  inside <= floor(room · width / units)
        OldestSlice::Weighted => {
            let width = cursor.grid.width.get();
            let inside = scale(room, width, NonZeroU64::new(units)?, Rounding::Down);
            (inside > 0).then(|| Nanos::new(width.saturating_sub(inside)))
        }
    }
}

/// The share of the oldest slice's `units` that is still in the window, rounded up.
#[inline]
fn share_in_window(units: u64, cursor: Cursor) -> u64 {
    if units == 0 {
        return 0;
    }
    let width = cursor.grid.width;
    let outside = cursor.clamped_now.as_nanos() % width;
    let inside = width.get().saturating_sub(outside);
    scale(units, inside, width, Rounding::Up)
}

#[derive(Clone, Copy)]
enum Rounding {
    Up,
    Down,
}

/// `value · numerator / denominator`, exact, at most `u64::MAX`.
#[inline]
fn scale(value: u64, numerator: u64, denominator: NonZeroU64, rounding: Rounding) -> u64 {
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
