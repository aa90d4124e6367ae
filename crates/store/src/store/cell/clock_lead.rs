//! Chooses a *clock lead*: how far the clock of one sliding window runs ahead of the store's.
//!
//! Each store cuts time into slices by its own clock. Say this store takes over another's counts, whose 10 s slices
//! begin at 7 s, 17 s and so on by this store's clock. Moving the counts into slices that begin at 10 s and 20 s would
//! make them expire late, again at each change of owner. With a lead of 3 s, the slices keep their boundaries.
//!
//! A lead is stored in 32 bits, as a count of milliseconds or of a coarser unit.
//!
//! Invariant: a lead is rounded down. The window's clock is then slightly slow, so counts never expire early. They are
//! late by less than one unit: 1 ms for a lead of up to 12 days, and at most a hundred-millionth of a longer lead.

use tollgate_limit::{Rule, series::SeriesRef};

use crate::counter::merge;

/// The upper two bits select a unit, in nanoseconds. The last reaches 34 years, which exceeds any window.
const UNITS: [u64; 4] = [1_000_000, 10_000_000, 100_000_000, 1_000_000_000];
const COUNT_BITS: u32 = 30;
const MAX_COUNT: u64 = (1 << COUNT_BITS) - 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::store) struct ClockLead {
    /// Only the lower 32 bits are used.
    pub(super) bits: u64,
}

impl ClockLead {
    /// Chooses the lead that keeps the slices of `base`, and converts `all` series of the counter to the leading clock.
    /// The lead is zero unless the rule is a sliding window. `is_continued` says that the total takes `base` over.
    pub(in crate::store) fn align_with(
        rule: &Rule,
        base: SeriesRef<'_>,
        is_continued: bool,
        all: &mut [SeriesRef<'_>],
    ) -> Self {
        let exact = merge::grid_offset(rule, base, all);
        let lead = Self::at_most(exact);
        for series in all {
            // Say 3.0004 s was rounded to 3 s. Shifted by only 3 s, each of the base's slices would straddle two of the
            // window's. The exact shift maps them one to one, and the rounding only makes the window's clock slow. A
            // series that stays must have the rounded shift, with which it is later subtracted.
            let is_taken_over = is_continued && series.writer == base.writer;
            *series = series.ahead_by(if is_taken_over {
                exact
            } else {
                lead.as_nanos()
            });
        }
        lead
    }

    /// Rounds `nanos` down to the finest unit in which it fits. A value beyond 34 years becomes zero.
    fn at_most(nanos: u64) -> Self {
        let bits = (0_u64..).zip(UNITS).find_map(|(selector, unit)| {
            let count = nanos.checked_div(unit)?;
            (count <= MAX_COUNT).then_some(selector << COUNT_BITS | count)
        });
        bits.map_or_else(Self::default, |bits| Self { bits })
    }

    #[inline]
    pub(in crate::store) fn as_nanos(self) -> u64 {
        let selector = usize::try_from(self.bits >> COUNT_BITS).unwrap_or(0);
        let unit = UNITS.get(selector).copied().unwrap_or(0);
        (self.bits & MAX_COUNT).saturating_mul(unit)
    }
}
