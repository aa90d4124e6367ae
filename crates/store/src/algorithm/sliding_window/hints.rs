//! Records when a slice's units were charged, in two bytes for each slice. The proof is in
//! `docs/internals/decisions/0022-bound-the-oldest-slice-with-two-hints.md`.
//!
//! A [`Hint`] has two times in its slice. No unit was charged after `last`. From `knee` on, the units were charged at
//! least at the [`Rate`] of the limit. So one window later, they leave at that rate from `knee`, and the rest at `last`.
//!
//! | Charges of a slice, at 60 a minute | `knee` | `last` |
//! | --- | --- | --- |
//! | One each second, from 0 s to 5 s | 0 s | 5 s |
//! | One at 0 s, and 20 at 5 s | 4 s | 5 s |
//! | 20 at 0 s, and one at 5 s | 0 s | 5 s |
//!
//! INV-HINT-BOUND: at every instant, a hint leaves at least the units that were charged after it. Both times are
//! rounded up, and a charge only takes their maximum, so the rounding does not add up.

use std::num::NonZeroU64;

use tollgate_limit::series::hints::LANES_PER_WORD;

use super::scale::{Rounding, scale};
use crate::algorithm::grid::{Cursor, Grid};

/// When the units of a slice were charged, in nanoseconds from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hint {
    pub(super) knee: u64,
    pub(super) last: u64,
    /// A refund may be of another writer's charge. The count then understates this writer's own charges.
    pub(super) has_refund: bool,
}

impl Hint {
    /// The hint of a single charge.
    pub(super) const fn at(offset: u64) -> Self {
        Self {
            knee: offset,
            last: offset,
            has_refund: false,
        }
    }

    /// Makes all units count until `last`, which is right whenever they were charged.
    pub(super) const fn flattened(self) -> Self {
        Self {
            knee: self.last,
            ..self
        }
    }

    pub(super) const fn with_refund(self) -> Self {
        Self {
            has_refund: true,
            ..self
        }
    }

    /// The hint for what remains without `units`, which may have been the earliest.
    pub(super) fn without(self, units: u64, rate: Rate) -> Self {
        let knee = self.knee.saturating_add(rate.time_for(units, Rounding::Up));
        Self {
            knee: knee.min(self.last),
            ..self
        }
    }
}

/// Some units of one slice, and their hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HintedUnits {
    pub(super) units: u64,
    pub(super) hint: Hint,
}

impl HintedUnits {
    /// The sum. The units with the later knee follow the others, unless those have all left by then.
    #[inline]
    pub(super) fn join(self, other: Self, rate: Rate) -> Self {
        let (first, second) = match self.hint.knee <= other.hint.knee {
            true => (self, other),
            false => (other, self),
        };
        let time_for_first = rate.time_for(first.units, Rounding::Down);
        let without_gap = second.hint.knee.saturating_sub(time_for_first);
        Self {
            units: first.units.saturating_add(second.units),
            hint: Hint {
                knee: first.hint.knee.max(without_gap),
                last: first.hint.last.max(second.hint.last),
                has_refund: first.hint.has_refund || second.hint.has_refund,
            },
        }
    }
}

/// The speed at which units leave after the knee: the limit, rounded down to three digits, for each window.
///
/// It is stored with the hints, because a tier or an override can change the limit. A hint also holds at any lower rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rate {
    units: NonZeroU64,
    window: NonZeroU64,
}

impl Rate {
    #[inline]
    pub(super) fn time_for(self, units: u64, rounding: Rounding) -> u64 {
        scale(units, self.window.get(), self.units, rounding)
    }

    /// The units that leave in `nanos`. The first leaves at once.
    #[inline]
    pub(super) fn units_in(self, nanos: u64) -> u64 {
        scale(nanos, self.units.get(), self.window, Rounding::Up)
    }
}

/// The hints of a ring, in *lanes* of 16 bits: one for the rate, and one for each count.
///
/// | Lane | Bits, from the highest |
/// | --- | --- |
/// | The rate | 6 of an exponent and 10 of a mantissa |
/// | A hint, or zero for none | 8 of `last` plus one, in steps; 1 of `has_refund`; 7 of `knee`, in pairs of steps |
#[derive(Clone, Copy, Debug)]
pub(super) struct Hints<W> {
    grid: Grid,
    words: W,
}

impl<W: AsRef<[u64]>> Hints<W> {
    pub(super) const fn new(grid: Grid, words: W) -> Self {
        Self { grid, words }
    }

    #[inline]
    pub(super) fn rate(&self) -> Rate {
        let lane = self.lane(RATE_LANE);
        let exponent = u32::from(lane >> MANTISSA_BITS);
        let units = u64::from(lane & MANTISSA_MASK).unbounded_shl(exponent);
        let slices = NonZeroU64::new(self.grid.slices_per_window).unwrap_or(NonZeroU64::MIN);
        Rate {
            units: NonZeroU64::new(units).unwrap_or(NonZeroU64::MIN),
            window: self.grid.width.saturating_mul(slices),
        }
    }

    /// The hint of a slice that holds `units`. Units without a hint, as from 0.10.0, count until the end of their slice.
    #[inline]
    pub(super) fn of(&self, slice: u64, units: u64) -> Option<Hint> {
        let [last, low] = self.lane(self.lane_of(slice)).to_be_bytes();
        let width = self.grid.width.get();
        let Some(last) = last.checked_sub(1) else {
            return (units > 0).then(|| Hint::at(width).with_refund());
        };
        let offset = |steps: u8| u64::from(steps).saturating_mul(self.step()).min(width);
        Some(Hint {
            knee: offset((low & !REFUND_FLAG).saturating_mul(2)),
            last: offset(last),
            has_refund: low & REFUND_FLAG != 0,
        })
    }

    fn step(&self) -> u64 {
        self.grid.width.get().div_ceil(STEPS_PER_SLICE)
    }

    fn lane_of(&self, slice: u64) -> usize {
        let index = slice.checked_rem(self.grid.slices_per_window.saturating_add(1));
        usize::try_from(index.unwrap_or(0)).map_or(0, |index| index.saturating_add(1))
    }

    fn lane(&self, lane: usize) -> u16 {
        let word = self.words.as_ref().get(lane / LANES_PER_WORD);
        let bits = word.map_or(0, |word| word.unbounded_shr(shift_of(lane)));
        u16::try_from(bits & LANE_MASK).unwrap_or(0)
    }
}

impl Hints<&mut [u64]> {
    #[inline]
    pub(super) fn set(&mut self, slice: u64, hint: Option<Hint>) {
        let bits = hint.map_or(0, |hint| {
            let steps = |offset: u64| offset.div_ceil(self.step()).min(STEPS_PER_SLICE);
            let last = u8::try_from(steps(hint.last).saturating_add(1)).unwrap_or(u8::MAX);
            let knee = u8::try_from(steps(hint.knee).div_ceil(2)).unwrap_or(!REFUND_FLAG);
            let flag = if hint.has_refund { REFUND_FLAG } else { 0 };
            u16::from_be_bytes([last, flag | knee])
        });
        self.set_lane(self.lane_of(slice), bits);
    }

    /// Clears the hints of the slices that began since the last charge.
    #[inline]
    pub(super) fn advance(&mut self, cursor: Cursor) {
        let first = cursor.last_charged_slice.saturating_add(1);
        for begun in first.max(cursor.oldest_slice())..=cursor.current_slice {
            self.set(begun, None);
        }
    }

    /// Sets the rate to that of `limit`. If it rises, the knees no longer hold.
    #[inline]
    pub(super) fn adopt_limit(&mut self, limit: u64) {
        let exponent = limit.bit_width().saturating_sub(MANTISSA_BITS);
        let bits = u64::from(exponent) << MANTISSA_BITS | limit.unbounded_shr(exponent);
        let bits = u16::try_from(bits.max(1)).unwrap_or(1);
        // Zero is the rate of a new ring.
        if (1..bits).contains(&self.lane(RATE_LANE)) {
            for slice in 0..=self.grid.slices_per_window {
                self.set(slice, self.of(slice, 0).map(Hint::flattened));
            }
        }
        self.set_lane(RATE_LANE, bits);
    }

    fn set_lane(&mut self, lane: usize, bits: u16) {
        if let Some(word) = self.words.get_mut(lane / LANES_PER_WORD) {
            let others = *word & !LANE_MASK.unbounded_shl(shift_of(lane));
            *word = others | u64::from(bits).unbounded_shl(shift_of(lane));
        }
    }
}

fn shift_of(lane: usize) -> u32 {
    u32::try_from(lane % LANES_PER_WORD).map_or(0, |index| index.saturating_mul(u16::BITS))
}

const LANE_MASK: u64 = 0xffff;
const RATE_LANE: usize = 0;
const MANTISSA_BITS: u32 = 10;
const MANTISSA_MASK: u16 = (1 << MANTISSA_BITS) - 1;
const STEPS_PER_SLICE: u64 = 254;
const REFUND_FLAG: u8 = 0x80;
