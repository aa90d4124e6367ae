//! Decides the *weight* of a sliding window's oldest slice: how many of its units count against the limit.
//!
//! A window counts its charges per slice of time, and the oldest slice lies partly outside the window. All times here
//! are nanoseconds since the slice became the oldest.

use std::num::NonZeroU64;

use super::{
    hints::{Hint, Rate},
    scale::{Rounding, scale},
};

/// How the units of the oldest slice leave the window.
#[derive(Clone, Copy, Debug)]
pub(super) enum Decay {
    /// No sooner than they really do, so that no interval as long as the window exceeds the limit.
    Hinted { hint: Hint, rate: Rate },
    /// As if they were spread evenly, which is the classic estimate of `slices = 1`. It errs in both directions.
    Even { width: NonZeroU64 },
}

impl Decay {
    /// What remains of `units` at `time`.
    #[inline]
    pub(super) fn weight(self, units: u64, time: u64) -> u64 {
        match self {
            Self::Hinted { hint, .. } if time >= hint.last => 0,
            Self::Hinted { hint, rate } => {
                units.saturating_sub(rate.units_in(time.saturating_sub(hint.knee)))
            }
            Self::Even { width } => {
                scale(units, width.get().saturating_sub(time), width, Rounding::Up)
            }
        }
    }

    /// The first time at which the weight of `units` is at most `room`.
    #[inline]
    pub(super) fn time_until_within(self, units: u64, room: u64) -> u64 {
        let Some(all_but_last_to_leave) = units.saturating_sub(room).checked_sub(1) else {
            return 0;
        };
        match self {
            Self::Hinted { hint, rate } => {
                let after_knee = rate.time_for(all_but_last_to_leave, Rounding::Down);
                let time = hint.knee.saturating_add(after_knee).saturating_add(1);
                time.min(hint.last)
            }
            // ceil(units · inside / width) <= room  ⇔  inside <= floor(room · width / units)
            Self::Even { width } => {
                let units = NonZeroU64::new(units).unwrap_or(NonZeroU64::MIN);
                let inside = scale(room, width.get(), units, Rounding::Down);
                width.get().saturating_sub(inside)
            }
        }
    }
}
